//! Which replica sets a key has, in a slot where some namespaces have a table of their own (Q21).
//!
//! A namespace's table also holds the locks whose names start with the namespace and a slash, and the sessions and transaction records
//! whose ids start with its tag. All of that is a function of the key and the slot's phase.

use std::sync::Arc;

use isochrone_ident::Namespace;
use xxhash_rust::xxh3::xxh3_64;

use crate::{Configuration, KeyName, Member, Phase, SlotState, TableHash, locks_namespace, sessions_namespace, transactions_namespace};

/// The leading bytes of an id that name its table. The other 96 bits keep ids unique.
type IdTag = [u8; 4];

fn tag_of(ns: &Namespace) -> IdTag {
    (xxh3_64(ns.as_str().as_bytes()) as u32).to_be_bytes()
}

/// Changes the id of a session or a transaction so that its register is on the table of `ns`.
#[must_use]
pub fn id_in_namespace(id: u128, ns: &Namespace) -> u128 {
    let mut bytes = id.to_be_bytes();
    bytes[..size_of::<IdTag>()].copy_from_slice(&tag_of(ns));
    u128::from_be_bytes(bytes)
}

/// The namespaces that have a table of their own. Clones share them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OwnTables(Arc<[(Namespace, IdTag)]>);

impl FromIterator<Namespace> for OwnTables {
    fn from_iter<I: IntoIterator<Item = Namespace>>(namespaces: I) -> Self {
        let with_tag = |ns| {
            let tag = tag_of(&ns);
            (ns, tag)
        };
        Self(namespaces.into_iter().map(with_tag).collect())
    }
}

impl OwnTables {
    /// The namespace whose table holds a register, or `None` if the default table does.
    #[must_use]
    pub fn namespace_of(&self, name: &KeyName) -> Option<&Namespace> {
        self.index_of(name).map(|index| &self.0[index].0)
    }

    /// Whether a namespace has a table of its own.
    #[must_use]
    pub fn contains(&self, ns: &Namespace) -> bool {
        self.0.iter().any(|(own, _)| own == ns)
    }

    fn index_of(&self, name: &KeyName) -> Option<usize> {
        if self.0.is_empty() {
            return None;
        }
        let key = name.key.as_bytes();
        let mut tables = self.0.iter();
        if name.namespace == *locks_namespace() {
            tables.position(|(ns, _)| key.strip_prefix(ns.as_str().as_bytes()).is_some_and(|rest| rest.starts_with(b"/")))
        } else if name.namespace == *sessions_namespace() || name.namespace == *transactions_namespace() {
            tables.position(|(_, tag)| key.starts_with(tag))
        } else {
            tables.position(|(ns, _)| *ns == name.namespace)
        }
    }
}

/// The configurations of one slot in one phase: that of the default table, and that of each namespace with a table of its own. They differ
/// in [`Configuration::table`], by which a request without a key names one of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotTables {
    default: Arc<Configuration>,
    namespaces: OwnTables,
    /// In the order of `namespaces`.
    own: Vec<Arc<Configuration>>,
}

impl From<Arc<Configuration>> for SlotTables {
    fn from(default: Arc<Configuration>) -> Self {
        Self { default, namespaces: OwnTables::default(), own: Vec::new() }
    }
}

impl SlotTables {
    /// `own` returns a namespace's configuration, which must have the slot and the phase of `default`.
    pub fn new(default: Arc<Configuration>, namespaces: OwnTables, own: impl FnMut(&Namespace) -> Arc<Configuration>) -> Self {
        let own = namespaces.0.iter().map(|(ns, _)| ns).map(own).collect();
        Self { default, namespaces, own }
    }

    /// The configuration of the default table. Only its keys can be granted (Q18).
    #[must_use]
    pub const fn default_table(&self) -> &Arc<Configuration> {
        &self.default
    }

    /// The slot's phase.
    #[must_use]
    pub fn phase(&self) -> Phase {
        self.default.phase
    }

    /// The namespaces that have a table of their own.
    #[must_use]
    pub const fn namespaces(&self) -> &OwnTables {
        &self.namespaces
    }

    /// A register's configuration.
    #[must_use]
    pub fn of_key(&self, key: &KeyName) -> &Arc<Configuration> {
        self.namespaces.index_of(key).map_or(&self.default, |index| &self.own[index])
    }

    /// The configuration of a namespace's keys.
    #[must_use]
    pub fn of_namespace(&self, ns: &Namespace) -> &Arc<Configuration> {
        self.own().find(|(own, _)| *own == ns).map_or(&self.default, |(_, configuration)| configuration)
    }

    /// The configuration with this digest.
    #[must_use]
    pub fn of_digest(&self, table: TableHash) -> Option<&Arc<Configuration>> {
        self.iter().find(|configuration| configuration.table == table)
    }

    /// Each namespace with a table of its own, and its configuration.
    pub fn own(&self) -> impl Iterator<Item = (&Namespace, &Arc<Configuration>)> {
        self.namespaces.0.iter().map(|(ns, _)| ns).zip(&self.own)
    }

    /// All configurations, the default one first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Configuration>> {
        std::iter::once(&self.default).chain(&self.own)
    }

    /// Whether `member` keeps every key that it held under `earlier`, where its slot had the state `state`.
    pub(crate) fn keeps_all_keys(&self, earlier: &Self, member: Member, state: &SlotState) -> bool {
        let is_kept = |then: &Configuration, now: &Configuration| then.joined(member).is_none() || now.keeps_keys(member, state);
        let mut namespaces = self.own().chain(earlier.own()).map(|(ns, _)| ns);
        is_kept(&earlier.default, &self.default) && namespaces.all(|ns| is_kept(earlier.of_namespace(ns), self.of_namespace(ns)))
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::Key;

    use super::*;
    use crate::{SessionId, TransactionId, lock_register};

    #[test]
    fn q21_locks_sessions_and_records_are_on_the_table_that_their_names_say() {
        let [eu, us, other] = ["eu", "us", "other"].map(|name| Namespace::new(name).expect("a name"));
        let tables = OwnTables::from_iter([eu.clone(), us.clone()]);
        let key = |text: &'static str| Key::new(text).expect("a key");
        for (name, expected) in [
            (KeyName { namespace: us.clone(), key: key("eu/key") }, Some(&us)),
            (KeyName { namespace: other.clone(), key: key("eu/key") }, None),
            (lock_register(key("eu/job/7")), Some(&eu)),
            (lock_register(key("eu")), None),
            (lock_register(key("europe/job")), None),
            (SessionId(id_in_namespace(7, &us)).register(), Some(&us)),
            (SessionId(7).register(), None),
            (TransactionId(id_in_namespace(u128::MAX, &eu)).record(), Some(&eu)),
            (TransactionId(id_in_namespace(7, &other)).record(), None),
        ] {
            assert_eq!(tables.namespace_of(&name), expected, "{name:?}");
        }
    }
}
