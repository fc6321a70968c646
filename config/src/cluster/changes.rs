//! What applying a cluster file would change.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use foldhash::fast::FixedState;
use isochrone_ident::Namespace;

use super::ClusterSpec;
use crate::namespace::{Mode, NamespaceSpec};
use crate::site::Site;
use crate::value::{Field, Row};

/// One difference between the active cluster file and a new one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A namespace is new.
    NamespaceAdded(NamespaceSpec),
    /// A namespace is no longer declared. A daemon accepts that only if the name is in `removed_namespaces`.
    NamespaceRemoved(Namespace),
    /// A setting of a namespace differs.
    NamespaceChanged {
        /// Which namespace.
        name: Namespace,
        /// Which of its settings.
        field: &'static str,
        /// The old value.
        from: String,
        /// The new value.
        to: String,
    },
    /// Rejected: the mode of an existing namespace cannot change, because its keys rely on that mode's guarantees.
    ModeRefused {
        /// Which namespace.
        name: Namespace,
        /// The current mode.
        from: Mode,
        /// The requested mode.
        to: Mode,
    },
    /// The number of replicas in the placement changes, so data moves.
    WidthChanged {
        /// The old number.
        from: u8,
        /// The new number.
        to: u8,
    },
    /// The token with this name was added.
    TokenAdded(String),
    /// The token with this name was removed.
    TokenRemoved(String),
    /// The token with this name has a different hash or different rights.
    TokenChanged(String),
    /// The origin with this name was added.
    OriginAdded(String),
    /// The origin with this name was removed. Requests for its hosts get 421, unless another origin serves them: see [`Change::describe`].
    OriginRemoved(String),
    /// A setting of an origin differs. An origin that keeps all of its hosts under a new name has a change of `name`.
    OriginChanged {
        /// The origin's name in the old file.
        name: String,
        /// The setting's name in the file.
        field: String,
        /// The old value and the new one, where both are short and can be shown.
        values: Option<(String, String)>,
    },
}

impl Change {
    /// Whether this change prevents the whole file from being applied.
    #[must_use]
    pub const fn is_refused(&self) -> bool {
        matches!(self, Self::ModeRefused { .. })
    }

    /// One line for each of the `changes` from `old` to `new`. Unlike `Display`, it says which hosts of a removed origin are still served.
    #[must_use]
    pub fn describe(changes: &[Self], old: &ClusterSpec, new: &ClusterSpec) -> Vec<String> {
        if changes.iter().any(|change| matches!(change, Self::OriginRemoved(_))) {
            return describe_with_removals(changes, old, new);
        }
        changes.iter().map(Self::to_string).collect()
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NamespaceAdded(spec) => {
                write!(
                    f,
                    "+ namespace {} (mode {}, kind {}, replicas {})",
                    spec.name,
                    spec.mode.as_str(),
                    spec.keeping.as_str(),
                    spec.replicas
                )
            }
            Self::NamespaceRemoved(name) => write!(f, "- namespace {name} (all of its keys are deleted)"),
            Self::NamespaceChanged { name, field, from, to } => write!(f, "~ namespace {name}: {field} {from} -> {to}"),
            Self::ModeRefused { name, from, to } => write!(
                f,
                "! namespace {name}: mode {} -> {} is refused; make a new namespace and copy the keys",
                from.as_str(),
                to.as_str()
            ),
            Self::WidthChanged { from, to } => write!(f, "~ replicas placed for each slot {from} -> {to} (data moves)"),
            Self::TokenAdded(name) => write!(f, "+ token {name}"),
            Self::TokenRemoved(name) => write!(f, "- token {name}"),
            Self::TokenChanged(name) => write!(f, "~ token {name}"),
            Self::OriginAdded(name) => write!(f, "+ origin {name}"),
            Self::OriginRemoved(name) => write!(f, "- origin {name} (requests for its hosts get 421)"),
            Self::OriginChanged { name, field, values: Some((from, to)) } if field == "name" && from != "unset" && to != "unset" => {
                write!(f, "~ origin {name}: name {from} -> {to} (its cached responses are fetched again)")
            }
            Self::OriginChanged { name, field, values: Some((from, to)) } => write!(f, "~ origin {name}: {field} {from} -> {to}"),
            Self::OriginChanged { name, field, values: None } => write!(f, "~ origin {name}: {field}"),
        }
    }
}

/// Lists every difference: namespaces by name, then tokens, then origins. If any change [`is_refused`](Change::is_refused), `new` must
/// not be applied.
#[must_use]
pub fn diff(old: &ClusterSpec, new: &ClusterSpec) -> Vec<Change> {
    let mut changes = Vec::new();
    for namespace in new.namespaces() {
        match old.namespace(&namespace.name) {
            None => changes.push(Change::NamespaceAdded(namespace.clone())),
            Some(before) => namespace_changes(&mut changes, before, namespace),
        }
        for ((field, from), (_, to)) in other_fields(old, &namespace.name).into_iter().zip(other_fields(new, &namespace.name)) {
            if from != to && old.namespace(&namespace.name).is_some() {
                changes.push(Change::NamespaceChanged { name: namespace.name.clone(), field, from, to });
            }
        }
    }
    let gone = old.namespaces().filter(|namespace| new.namespace(&namespace.name).is_none());
    changes.extend(gone.map(|namespace| Change::NamespaceRemoved(namespace.name.clone())));
    for name in old.removed_namespaces().symmetric_difference(new.removed_namespaces()).filter(|name| old.namespace(name).is_none()) {
        let [from, to] = [old, new].map(|spec| spec.removed_namespaces().contains(name).to_string());
        changes.push(Change::NamespaceChanged { name: name.clone(), field: "removed", from, to });
    }
    let (from, to) = (old.replica_width(), new.replica_width());
    if from != to {
        changes.push(Change::WidthChanged { from, to });
    }
    token_changes(&mut changes, old, new);
    origin_changes(&mut changes, old, new);
    changes
}

fn namespace_changes(changes: &mut Vec<Change>, old: &NamespaceSpec, new: &NamespaceSpec) {
    if old.mode != new.mode {
        changes.push(Change::ModeRefused { name: new.name.clone(), from: old.mode, to: new.mode });
    }
    for ((field, from), (_, to)) in fields(old).into_iter().zip(fields(new)) {
        if from != to {
            changes.push(Change::NamespaceChanged { name: new.name.clone(), field, from, to });
        }
    }
}

/// Returns the namespace's mutable settings as strings.
fn fields(spec: &NamespaceSpec) -> [(&'static str, String); 7] {
    let or_unset = |value: Option<String>| value.unwrap_or_else(|| "unset".to_owned());
    [
        ("kind", spec.keeping.as_str().to_owned()),
        ("replicas", spec.replicas.to_string()),
        ("ttl_default", or_unset(spec.ttl_default.map(|ttl| ttl.to_string()))),
        ("ttl_max", or_unset(spec.ttl_max.map(|ttl| ttl.to_string()))),
        ("value_bytes", or_unset(spec.value_bytes.map(|bytes| bytes.to_string()))),
        ("max_staleness", or_unset(spec.max_staleness.map(|max| max.to_string()))),
        ("set_members", or_unset(spec.set_members.map(|max| max.to_string()))),
    ]
}

/// The settings that are not part of [`NamespaceSpec`].
fn other_fields(spec: &ClusterSpec, name: &Namespace) -> [(&'static str, String); 10] {
    let cache = spec.cache_settings(name);
    let replication = spec.replication(name);
    let placement = spec.placement(name).cloned().unwrap_or_default();
    let regions = Vec::from_iter(placement.regions.iter().map(isochrone_ident::Region::as_str)).join(", ");
    let per_region = match placement.replicas_per_region {
        Some(each) if placement.is_in_every_region => format!("{each} in every region"),
        each => each.map_or_else(|| "unset".to_owned(), |each| each.to_string()),
    };
    [
        ("regions", if regions.is_empty() { "all".to_owned() } else { regions }),
        ("replicas_per_region", per_region),
        ("follow_traffic", placement.follows_traffic.to_string()),
        ("stay_in_regions", placement.stays_in_regions.to_string()),
        ("evict", if cache.evicts_only_expiring { "expiring" } else { "all" }.to_owned()),
        ("disk", (!cache.is_memory_only).to_string()),
        ("replicate", if replication.sends_only_keys { "keys" } else { "values" }.to_owned()),
        ("compress", (!replication.is_uncompressed).to_string()),
        ("write_lease", replication.needs_write_lease.to_string()),
        ("read_leases", replication.has_read_leases.to_string()),
    ]
}

fn token_changes(changes: &mut Vec<Change>, old: &ClusterSpec, new: &ClusterSpec) {
    for token in &new.tokens {
        match old.tokens.iter().find(|before| before.name == token.name) {
            None => changes.push(Change::TokenAdded(token.name.clone())),
            Some(before) if before != token => changes.push(Change::TokenChanged(token.name.clone())),
            Some(_) => {}
        }
    }
    let gone = old.tokens.iter().filter(|before| !new.tokens.iter().any(|token| token.name == before.name));
    changes.extend(gone.map(|token| Change::TokenRemoved(token.name.clone())));
}

/// The longest value of an origin's setting that is shown, in characters.
const SHOWN_MAX: usize = 60;

fn origin_changes(changes: &mut Vec<Change>, old: &ClusterSpec, new: &ClusterSpec) {
    let (old_range, new_range) = differing(&old.sites.0, &new.sites.0, |one, other| Arc::ptr_eq(&one.site, &other.site));
    let old_origin = |index: usize| &old.sites.0[index].site;
    let new_origins = || new.sites.0[new_range.clone()].iter().map(|listed| &listed.site);
    let mut gone: HashMap<&str, usize, FixedState> = old_range.map(|index| (old_origin(index).name.as_str(), index)).collect();
    let same_names: Vec<Option<usize>> = new_origins().map(|origin| gone.remove(origin.name.as_str())).collect();
    let mut gone: BTreeSet<usize> = gone.into_values().collect();
    let gone_by_host: BTreeMap<&String, usize> = gone.iter().filter_map(|&index| Some((old_origin(index).hosts.first()?, index))).collect();
    for ((origin, source), same_name) in new_origins().zip(&new.sources()[new_range.clone()]).zip(same_names) {
        let keeps_hosts = |index: &usize| old_origin(*index).hosts.iter().all(|host| origin.hosts.contains(host));
        let renamed = || origin.hosts.iter().filter_map(|host| gone_by_host.get(host).copied()).find(keeps_hosts);
        let Some(index) = same_name.or_else(renamed) else {
            changes.push(Change::OriginAdded(origin.name.clone()));
            continue;
        };
        let (name, before) = (&old_origin(index).name, &old.sources()[index]);
        if gone.remove(&index) {
            let values = Some((format!("{name:?}"), format!("{:?}", origin.name)));
            changes.push(Change::OriginChanged { name: name.clone(), field: "name".to_owned(), values });
        }
        if before != source {
            let [mut before, mut after] = [before.expanded(), source.expanded()];
            if same_name.is_none() {
                before.fields.remove("name");
                after.fields.remove("name");
            }
            row_changes(changes, name, &before, &after);
        }
    }
    changes.extend(gone.into_iter().map(|index| Change::OriginRemoved(old_origin(index).name.clone())));
}

/// The parts of two lists between their common prefix and their common suffix.
pub(crate) fn differing<A, B>(old: &[A], new: &[B], is_same: impl Fn(&A, &B) -> bool) -> (Range<usize>, Range<usize>) {
    let prefix = old.iter().zip(new).take_while(|(one, other)| is_same(one, other)).count();
    let suffix = old[prefix..].iter().rev().zip(new[prefix..].iter().rev()).take_while(|(one, other)| is_same(one, other)).count();
    (prefix..old.len() - suffix, prefix..new.len() - suffix)
}

fn origins(spec: &ClusterSpec) -> impl Iterator<Item = &Site> {
    spec.sites.iter()
}

fn describe_with_removals(changes: &[Change], old: &ClusterSpec, new: &ClusterSpec) -> Vec<String> {
    let old_hosts: BTreeMap<&String, &[String]> = origins(old).map(|origin| (&origin.name, origin.hosts.as_slice())).collect();
    let served: BTreeSet<&str> = origins(new).flat_map(|origin| &origin.hosts).map(String::as_str).collect();
    let is_served = |host: &str| {
        let mut wildcards = host.match_indices('.').map(|(dot, _)| format!("*{}", &host[dot..]));
        served.contains(host) || served.contains("*") || wildcards.any(|wildcard| served.contains(wildcard.as_str()))
    };
    let describe = |change: &Change| {
        let Change::OriginRemoved(name) = change else { return change.to_string() };
        let hosts = old_hosts.get(name).copied().unwrap_or_default();
        let lost: Vec<&str> = hosts.iter().map(String::as_str).filter(|host| !is_served(host)).collect();
        match lost.len() {
            count if count == hosts.len() => change.to_string(),
            0 => format!("- origin {name} (other origins serve its hosts)"),
            _ => format!("- origin {name} (requests for {} get 421)", lost.join(", ")),
        }
    };
    changes.iter().map(describe).collect()
}

fn row_changes(changes: &mut Vec<Change>, name: &str, old: &Row, new: &Row) {
    let fields: BTreeSet<&String> = old.fields.keys().chain(new.fields.keys()).collect();
    for field in fields {
        let (from, to) = (old.fields.get(field), new.fields.get(field));
        if from == to {
            continue;
        }
        let shown = |value: Option<&Field>| value.map_or_else(|| "unset".to_owned(), |value| value.to_string());
        let values = Some((shown(from), shown(to))).filter(|(from, to)| from != to && from.len().max(to.len()) <= SHOWN_MAX);
        changes.push(Change::OriginChanged { name: name.to_owned(), field: field.clone(), values });
    }
}
