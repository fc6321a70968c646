//! Reads the Redis databases of a healed cluster, and compares them with the history and with each other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isochrone_ident::{Kind, Namespace};
use isochrone_node::Node;
use isochrone_simulator::world::elapsed;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::eventual::{Scope, Snapshot};
use super::{CACHE, Connection, NAMESPACES, Reply, client};
use crate::model::typed::TypedKey;
use crate::shared::{Report, Shared, Stage, lock};
use crate::violation::{RunViolation, ViolationKind};

/// The pause between rereads. It is also the time allowed for the last write to invalidate read copies.
const REREAD_EVERY: Duration = Duration::from_secs(1);

/// Reads the types and contents of keys. Returns `None` if a read fails.
async fn read_keys(connection: &mut Connection, database: u32, keys: &BTreeSet<String>) -> Option<Snapshot> {
    let types = connection.pipeline(database, &keys.iter().map(|key| format!("TYPE {key}")).collect::<Vec<_>>()).await;
    let types = types.iter().map(Reply::text).collect::<Option<Vec<_>>>()?;
    let existing: Vec<(&String, &str)> = keys.iter().zip(types).filter(|(_, value_type)| *value_type != "none").collect();
    let command = |&(key, value_type): &(&String, &str)| match value_type {
        "string" => format!("GET {key}"),
        "hash" => format!("HGETALL {key}"),
        "set" => format!("SMEMBERS {key}"),
        _ => format!("ZRANGE {key} 0 -1 WITHSCORES"),
    };
    let replies = connection.pipeline(database, &existing.iter().map(command).collect::<Vec<_>>()).await;
    let mut snapshot = Snapshot::new();
    for ((key, value_type), reply) in existing.into_iter().zip(replies) {
        let elements: BTreeMap<String, String> = match reply {
            Reply::Error(_) => return None,
            Reply::Nil => BTreeMap::new(),
            Reply::Text(value) => BTreeMap::from([(String::new(), value)]),
            Reply::Array(members) if value_type == "set" => members.iter().map(|member| (member.to_string(), String::new())).collect(),
            Reply::Array(pairs) => pairs.as_chunks().0.iter().map(|[field, value]| (field.to_string(), value.to_string())).collect(),
        };
        snapshot.extend((!elements.is_empty()).then(|| (key.clone(), (value_type.to_owned(), elements))));
    }
    Some(snapshot)
}

/// Reads keys and checks them against the history. Returns them.
async fn check_keys(
    shared: &Shared,
    node: &Node,
    daemon: usize,
    (database, keys): (u32, &BTreeSet<String>),
    scope: Scope,
) -> Option<Snapshot> {
    let shown = read_keys(&mut Connection::open(node), database, keys).await?;
    let history = lock(&shared.redis);
    let scope = if database == CACHE && (history.is_cache_lossy || shared.hint_bytes.is_some()) { Scope::Lossy } else { scope };
    if let Some(RunViolation { kind, detail }) = history.eventual.check(&history.ops, database, keys, &shown, scope) {
        lock(&shared.history).violate(kind, format!("at daemon {daemon}, {detail}"));
    }
    Some(shown)
}

/// Keeps reading once every write is delivered. These reads span the time in which tombstones are collected, and in which a deleted key
/// could therefore return. Each reads only some keys, because a read copy would hide that return for the rest of the run.
pub(super) async fn reread_after_delivery(shared: &Shared, node: &Node, daemon: usize) {
    let mut rng = StdRng::seed_from_u64(shared.seed ^ 0x4ed2 ^ (daemon as u64) << 32);
    while matches!(shared.stage(), Stage::Heal) {
        tokio::time::sleep(REREAD_EVERY).await;
        if lock(&shared.delivered_since).is_none_or(|since| elapsed() < since + REREAD_EVERY) {
            continue;
        }
        let databases = lock(&shared.redis).eventual.keys.clone();
        for (database, mut keys) in databases {
            keys.retain(|_| rng.random_ratio(1, 8));
            check_keys(shared, node, daemon, (database, &keys), Scope::Delivered).await;
        }
    }
}

/// Reads every key at a daemon, and checks it against the history, the daemon's listing and the other daemons. Returns whether every
/// read succeeded.
pub(crate) async fn read_all(shared: &Shared, node: &Node, daemon: usize) -> bool {
    let databases = lock(&shared.redis).eventual.keys.clone();
    for (database, keys) in databases {
        let Some(shown) = check_keys(shared, node, daemon, (database, &keys), Scope::Final).await else { return false };

        let Reply::Array(listed) = Connection::open(node).send(database, "KEYS *").await else { return false };
        let listed: BTreeSet<String> = listed.iter().map(Reply::to_string).filter(|key| !key.starts_with("healed-")).collect();
        let diverge = |detail: String| {
            lock(&shared.history).violate(ViolationKind::Divergence, format!("in database {database}, daemon {daemon} {detail}"));
        };
        if let Some(key) = listed.iter().chain(shown.keys()).find(|key| listed.contains(*key) != shown.contains_key(*key)) {
            diverge(format!("returns {:?} for {key}, which disagrees with its listing", shown.get(key)));
        }
        let mut history = lock(&shared.redis);
        let (first, expected) = history.final_states.entry(database).or_insert_with(|| (daemon, shown.clone()));
        if let Some(key) = keys.iter().find(|key| shown.get(*key) != expected.get(*key)) {
            diverge(format!("returns {:?} for {key}, and daemon {first} {:?}", shown.get(key), expected.get(key)));
        }
    }
    client::read_strong_keys(shared, node, daemon).await
}

/// Finds a deleted, expired or flushed durable key that a daemon still stores. The run continues until there is none, so the final
/// reads come after their collection.
pub(crate) fn uncollected(shared: &Shared, reports: &[Report]) -> Option<RunViolation> {
    let history = lock(&shared.redis);
    let keys = history.eventual.items.iter().filter(|item| item.place.database != CACHE && item.place.element.is_empty());
    keys.filter(|item| history.eventual.is_removed(&history.ops, item)).find_map(|item| {
        let ns = Namespace::new(NAMESPACES[item.place.database as usize]).ok()?;
        let key = TypedKey { kind: Kind::Value, name: (ns, item.place.key.clone()) };
        let daemon = reports.iter().position(|report| report.holds.as_ref().is_some_and(|holds| holds.contains_key(&key)))?;
        let commands = history.eventual.describe(&history.ops, item);
        Some(ViolationKind::Resurrection.because(format!("daemon {daemon} still stores {key}, which was removed:{commands}")))
    })
}
