//! What a namespace's settings change about its entries.

use std::collections::BTreeMap;

use isochrone_ident::Namespace;
use serde::{Deserialize, Serialize};

use crate::codec::{seal, unseal};
use crate::eventual::layers::{RowLayer, RowLayers};
use crate::eventual::tables::RowTable;

/// The row of the `facts` table that holds the policies, so that they apply from the start.
const POLICIES_ROW: &[u8] = b"\xffpolicies";

/// How an evictable namespace is stored. This is part of the on-disk format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachePolicy {
    /// Whether a key without a deadline is *pinned*: it is never evicted.
    pub evicts_only_expiring: bool,
    /// Whether its values are never flushed.
    pub is_memory_only: bool,
}

/// The policies that differ from the default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CachePolicies(BTreeMap<Vec<u8>, CachePolicy>);

impl FromIterator<(Namespace, CachePolicy)> for CachePolicies {
    fn from_iter<I: IntoIterator<Item = (Namespace, CachePolicy)>>(policies: I) -> Self {
        let special = policies.into_iter().filter(|(_, policy)| *policy != CachePolicy::default());
        Self(special.map(|(ns, policy)| (ns.as_str().as_bytes().to_vec(), policy)).collect())
    }
}

impl CachePolicies {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn of(&self, ns: &[u8]) -> CachePolicy {
        self.0.get(ns).copied().unwrap_or_default()
    }

    pub(super) fn read(layers: &RowLayers) -> Result<Self, redb::Error> {
        let row = layers.get(RowTable::Facts, POLICIES_ROW)?;
        Ok(Self(row.and_then(|row| unseal(POLICIES_ROW, row.value()).ok()).unwrap_or_default()))
    }

    pub(super) fn write_row(&self, rows: &mut RowLayer) {
        let mut sealed = Vec::new();
        seal(POLICIES_ROW, &self.0, &mut sealed);
        rows.insert(RowTable::Facts, POLICIES_ROW, &sealed, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_the_policies_never_change() {
        let policy = CachePolicy { evicts_only_expiring: true, is_memory_only: false };
        let mut rows = RowLayer::default();
        CachePolicies::from_iter([(Namespace::new("c").expect("a name"), policy)]).write_row(&mut rows);
        assert_eq!(rows.value(RowTable::Facts, b"\xffpolicies").map(|sealed| &sealed[9..]), Some([1, 1, b'c', 1, 0].as_slice()));
    }
}
