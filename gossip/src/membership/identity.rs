//! A member's identity in the SWIM pools. It implements foca's `Identity`, and is versioned by (incarnation, rejoins).

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use isochrone_ident::{Incarnation, NodeId, Region, StoreId, Zone};
use serde::{Deserialize, Serialize};

use crate::wire::Profile;

/// An address that is empty, is too long for a datagram, or contains characters that are invalid in `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} must be 1 to {max} printable ASCII characters without spaces", max = Address::BYTES_MAX)]
pub struct InvalidAddress(pub String);

/// Where a daemon can be reached, as host:port: 1 to 128 printable ASCII characters. Cloning shares the text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address(Arc<str>);

impl Address {
    /// The maximum length in bytes. A pool message's header may hold three identities, and must fit in one datagram.
    pub const BYTES_MAX: usize = 128;

    /// Validates an address.
    ///
    /// # Errors
    /// [`InvalidAddress`] when it is empty, longer than [`Address::BYTES_MAX`], or not printable ASCII.
    pub fn new(text: &str) -> Result<Self, InvalidAddress> {
        let valid = (1..=Self::BYTES_MAX).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_graphic());
        if valid { Ok(Self(text.into())) } else { Err(InvalidAddress(text.chars().take(Self::BYTES_MAX).collect())) }
    }

    /// The address as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Address {
    type Error = InvalidAddress;

    fn try_from(text: String) -> Result<Self, InvalidAddress> {
        Self::new(&text)
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.0.as_ref().to_owned()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Address({self})")
    }
}

/// One version of a member's identity in a pool (M5). Of two identities with the same node id, the one with the higher (incarnation,
/// rejoins) is newer. A restart therefore immediately replaces all earlier state of the node. A node that was wrongly declared down returns
/// by incrementing `rejoins`, without changing the incarnation on its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PoolIdentity {
    /// The node id, which foca uses as the address.
    pub(crate) node: NodeId,
    /// Its region.
    pub(crate) region: Region,
    /// Its zone in that region.
    pub(crate) zone: Option<Zone>,
    /// Its durable store.
    pub(crate) store: StoreId,
    /// Its incarnation, which increases at each start (M1).
    pub(crate) incarnation: Incarnation,
    /// How often it has rejoined the pool in this incarnation. It only increases while the process runs.
    pub(crate) rejoins: u32,
    /// Where it can be dialled.
    pub(crate) address: Address,
}

impl PoolIdentity {
    /// A daemon's initial identity after a start.
    pub(crate) fn of(profile: &Profile) -> Result<Self, InvalidAddress> {
        Ok(Self {
            node: profile.identity.node,
            region: profile.identity.region.clone(),
            zone: profile.zone.clone(),
            store: profile.store,
            incarnation: profile.incarnation,
            rejoins: 0,
            address: Address::new(&profile.address)?,
        })
    }

    /// The identity of a node that is known only from the council. It is older than any identity that the node itself announces.
    pub(crate) fn unconfirmed(node: NodeId, region: Region, address: Address) -> Self {
        Self { node, region, zone: None, store: StoreId(0), incarnation: Incarnation(0), rejoins: 0, address }
    }

    /// The key that orders the identities of one node.
    pub(crate) fn version(&self) -> (Incarnation, u32) {
        (self.incarnation, self.rejoins)
    }

    /// A total order on one node's identities: by version, with ties broken by content so that all nodes resolve a conflict alike.
    fn compare(&self, other: &Self) -> Ordering {
        let content = |id: &Self| (id.store, id.address.clone(), id.zone.clone(), id.region.clone());
        self.version().cmp(&other.version()).then_with(|| content(self).cmp(&content(other)))
    }
}

impl foca::Identity for PoolIdentity {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Self { rejoins: self.rejoins.checked_add(1)?, ..self.clone() })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.compare(adversary).is_ge()
    }
}

#[cfg(test)]
mod tests {
    use foca::Identity as _;

    use super::*;

    fn identity(incarnation: u64, rejoins: u32) -> PoolIdentity {
        let region = Region::new("eu-west").expect("a name");
        let address = Address::new("10.0.0.1:4000").expect("an address");
        PoolIdentity { incarnation: Incarnation(incarnation), rejoins, ..PoolIdentity::unconfirmed(NodeId(1), region, address) }
    }

    #[test]
    fn a_restart_beats_any_number_of_rejoins() {
        assert!(identity(2, 0).win_addr_conflict(&identity(1, 77)));
        assert!(!identity(1, 77).win_addr_conflict(&identity(2, 0)));
    }

    #[test]
    fn a_renewed_identity_beats_the_one_before_it_and_keeps_the_incarnation() {
        let before = identity(3, 0);
        let after = before.renew().expect("there is room");
        assert!(after.win_addr_conflict(&before) && !before.win_addr_conflict(&after));
        assert_eq!(after.incarnation, before.incarnation);
        assert_eq!(identity(3, u32::MAX).renew(), None);
    }

    #[test]
    fn an_address_with_spaces_or_of_no_length_is_refused() {
        assert!(Address::new("").is_err());
        assert!(Address::new("a b:1").is_err());
        assert!(Address::new(&"a".repeat(129)).is_err());
        let bytes = postcard::to_vec("not an address").expect("encodes");
        assert!(postcard::from_bytes::<Address>(&bytes).is_err());
    }
}
