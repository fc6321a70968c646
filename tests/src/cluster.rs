//! One host of a generated run: a whole daemon, its local clients, and the task that reports its state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use isochrone_config::{ClusterSpec, OriginSpec};
use isochrone_edge::caches::CacheHook;
use isochrone_edge::{Api, Auth, Backend, DepartureOrder, EdgeLimits, LifecycleOperator, Operator};
use isochrone_ident::{Namespace, NodeId, Slot};
use isochrone_node::{Node, NodeParts, OriginHook};
use isochrone_proxy::Proxy;
use isochrone_proxy::cluster::ClusterOptions;
use isochrone_replica::{Record, State};
use isochrone_simulator::host::{node_id, parts, record_fatal, start};
use isochrone_simulator::world::World;
use isochrone_simulator::world::{HostCommand, elapsed};
use xxhash_rust::xxh3::xxh3_128;

use crate::clients::{bank, leased, local, request_queue, strong, unique_keys, watching};
use crate::model::typed::TypedKey;
use crate::proxy::site::{self, SiteClient};
use crate::redis;
use crate::shared::{Report, Shared, Stage, StoredRecord, lock};

/// A namespace with two replicas.
pub const PAIR: &str = "pair";
/// The cluster file of every simulated cluster.
pub const CLUSTER_FILE: &str =
    "[[namespace]]\nname = \"pair\"\nmode = \"eventual\"\nreplicas = 2\n\n[[namespace]]\nname = \"bank\"\nmode = \"strong\"\n";
/// How often a host reports its state.
const REPORT_EVERY: Duration = Duration::from_millis(250);
/// The drain timeout at shutdown. It is short enough that some requests are aborted.
const DRAIN: Duration = Duration::from_millis(200);

/// The defaults of `[proxy.cluster]`.
pub const CLUSTER_OPTIONS: ClusterOptions = ClusterOptions {
    lease: Duration::from_secs(3),
    heartbeat: Duration::from_millis(250),
    plugin_wait: Duration::from_millis(800),
    journal_bytes: 16 << 20,
    home_wait: Duration::from_secs(5),
    fills: 256,
    refreshes: 64,
    hot_hits: 8,
};

/// Runs a host from boot until it crashes. Startup failures and fatal errors are recorded in [`World::fatal`].
///
/// # Errors
/// Never. The harness stops the host.
pub async fn run(shared: Arc<Shared>, me: usize) -> turmoil::Result {
    if !shared.shape.is_initial(me) {
        wait_to_join(&shared).await;
    } else if me >= 3 {
        // Further daemons first start up to 3 s late, when the cluster already exists.
        let start = Duration::from_millis(shared.seed.wrapping_add(me as u64).wrapping_mul(1237) % 3000);
        tokio::time::sleep(start.saturating_sub(elapsed())).await;
    }
    record_clock_at_start(&shared, me);
    match Box::pin(start_as_planned(&shared, me)).await {
        Ok((node, site)) => {
            lock(&shared.disks)[me].made = true;
            let api = api_of(&shared, me, &node);
            // Clients use this in idempotency keys. A replacement machine's incarnation restarts, so the disk's number is added.
            let incarnation = Operator::status(&node).incarnation + ((shared.disks_lost_by(me) as u64) << 16);
            let clients = if shared.is_scripted || shared.only_strong { 0 } else { local::CLIENTS };
            for client in 0..clients {
                tokio::spawn(local::client(Arc::clone(&shared), api.clone(), me, incarnation, client));
            }
            tokio::spawn(local::reread_after_delivery(Arc::clone(&shared), api.clone(), me));
            site.iter().for_each(|site| site.spawn(&node, incarnation));
            request_queue::open(&shared, me, api.clone());
            tokio::spawn(watching::receive(Arc::clone(&shared), node.clone(), me, incarnation));
            if me == 0 {
                tokio::spawn(crate::policy_changes::run(Arc::clone(&shared), node.clone(), incarnation));
            }
            if shared.has_read_leases {
                leased::spawn_all(&shared, &api, me, incarnation);
            }
            if shared.has_redis {
                tokio::spawn(redis::client::run(Arc::clone(&shared), node.clone(), me, incarnation));
            } else if shared.has_turnover {
                tokio::spawn(unique_keys::client(Arc::clone(&shared), api.clone(), me));
            }
            tokio::select! {
                biased;
                () = observe(&shared, me, &node, &api, site.as_ref()) => {}
                () = follow_commands(&shared, me, &node), if shared.has_turnover => {}
            }
            if let Some(site) = &site {
                site.proxy.close_purges().await;
            }
            node.stop().await;
            lock(&shared.commands)[me] = HostCommand::Ended;
        }
        Err(reason) => record_fatal(&shared, me, reason),
    }
    std::future::pending().await
}

/// Carries out the operator's orders, as the real process would. Returns when the listeners have drained.
async fn follow_commands(shared: &Shared, me: usize, node: &Node) {
    while shared.order(me) != HostCommand::Stop {
        if shared.order(me) == HostCommand::Leave {
            let progress = node.departure(node_id(&shared.shape, me, shared.disks_lost_by(me)), DepartureOrder::Begin).await;
            shared.record(format_args!("leaves {me} {progress:?}"));
        }
        tokio::time::sleep(REPORT_EVERY).await;
    }
    node.end_watches();
    lock(&shared.request_queues)[me] = None;
    tokio::time::sleep(DRAIN).await;
}

/// A daemon follows its system clock until it has compared it with its peers.
fn record_clock_at_start(shared: &Shared, me: usize) {
    let ahead_us = lock(&shared.clocks)[me].stepped_us;
    if ahead_us > 60_000_000 {
        lock(&shared.started_ahead).entry(me).and_modify(|most| *most = ahead_us.max(*most)).or_insert(ahead_us);
    }
}

async fn wait_to_join(shared: &Shared) {
    while lock(&shared.joins_at).is_none_or(|at| elapsed() < at) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn start_as_planned(shared: &Arc<Shared>, me: usize) -> Result<(Node, Option<SiteClient>), String> {
    if !shared.has_proxies {
        return Ok((start(&shared.world, me).await?, None));
    }
    let parts = parts(&shared.world, me).await?;
    let proxy = Arc::new(site::proxy(shared, me, Arc::clone(&parts.environment.wall)));
    Ok((start_with_proxy(parts, &proxy).await?, Some(SiteClient { shared: Arc::clone(shared), proxy, me })))
}

/// Starts a node with a proxy attached, as the daemon's process does.
pub(crate) async fn start_with_proxy(parts: NodeParts, proxy: &Arc<Proxy>) -> Result<Node, String> {
    let (cache, origins) = (CacheHook::from(&**proxy), Arc::new(ProxyOrigins(Arc::clone(proxy))));
    let node = Box::pin(Node::start_with(parts, Some(cache), Some(origins))).await.map_err(|error| error.to_string())?;
    proxy.join(node.cache_parts(CLUSTER_OPTIONS).map_err(|error| error.to_string())?);
    Ok(node)
}

/// Passes the cluster file's sites to a proxy.
struct ProxyOrigins(Arc<Proxy>);

impl OriginHook for ProxyOrigins {
    fn check(&self, _: &[OriginSpec]) -> Result<Vec<String>, String> {
        Ok(Vec::new())
    }

    fn activate(&self, _: &[OriginSpec]) -> Result<(), String> {
        unreachable!("the node calls `activate_sites`")
    }

    fn activate_sites(&self, spec: &ClusterSpec) -> Result<(), String> {
        self.0.activate(spec.site_list()).expect("the simulated sites are valid");
        Ok(())
    }
}

pub(crate) fn api_of(world: &World, me: usize, node: &Node) -> Api {
    Api::new(Arc::new(node.clone()) as Arc<dyn Backend>, Arc::new(Auth::none()), EdgeLimits::default(), world.wall(me))
}

/// Periodically reports the daemon's state, and runs each stage's one-time work for this host.
async fn observe(shared: &Arc<Shared>, me: usize, node: &Node, api: &Api, site: Option<&SiteClient>) {
    let (mut leader, mut was_ready) = ((None, 0), false);
    loop {
        tokio::time::sleep(REPORT_EVERY).await;
        let report = report(shared, me, node);
        if !was_ready {
            record_clock_at_start(shared, me);
            was_ready = report.ready;
        }
        if leader != report.leader {
            leader = report.leader.clone();
            shared.record(format_args!("leader {me} {leader:?}"));
        }
        if report.backlog == 0 && !report.is_lapsed() {
            lock(&shared.clean)[me] = elapsed();
        }
        if report.ready {
            remove_lost_member(shared, node).await;
        }
        lock(&shared.reports)[me] = report;
        match shared.stage() {
            Stage::Boot | Stage::Work => {}
            // The final write comes after those of the Redis clients, so that its delivery implies theirs.
            Stage::Heal if lock(&shared.redis).is_busy(me) => {}
            Stage::Heal => {
                if !lock(&shared.reports)[me].wrote && local::write_once(shared, api, me).await && strong::write_once(shared, api, me).await
                {
                    lock(&shared.reports)[me].wrote = true;
                }
            }
            Stage::Verify(end) => {
                if !lock(&shared.reports)[me].verified {
                    let read = local::read_all(shared, api, me, &end).await
                        && local::read_all_typed(shared, api, me).await
                        && strong::read_all(shared, api, me).await
                        && bank::final_read(shared, api).await
                        && redis::verify::read_all(shared, node, me).await
                        && OptionFuture::from(site.map(SiteClient::verify)).await != Some(false);
                    lock(&shared.reports)[me].verified = read;
                }
            }
        }
    }
}

/// Removes the old member of a node that has lost its disk, as an operator would.
async fn remove_lost_member(shared: &Shared, node: &Node) {
    let Some(gone) = lock(&shared.pending_removals).first().copied() else { return };
    let removed = Operator::remove_member(node, gone, false).await;
    shared.record(format_args!("removes {gone} {removed:?}"));
    // An earlier attempt may have succeeded without a response.
    if matches!(removed, Ok(()) | Err(isochrone_edge::OperatorRefusal::NotFound(_))) {
        lock(&shared.pending_removals).retain(|&id| id != gone);
    }
}

fn report(shared: &Shared, me: usize, node: &Node) -> Report {
    let status = Operator::status(node);
    let before = lock(&shared.reports)[me].clone();
    // A scan taken before every daemon has made its final write says nothing about the converged state.
    let is_converging = matches!(shared.stage(), Stage::Heal) && lock(&shared.reports).iter().all(|report| report.wrote);
    let failing = status.checks.iter().filter(|c| !c.ok).map(|c| format!("{}: {}", c.name, c.detail)).collect();
    Report {
        ready: status.ready,
        failing,
        backlog: status.replication.backlog,
        slots_moving: status.placement.slots_moving,
        is_placed: *lock(&shared.awaits_placement) && is_placed(shared, node, &status),
        members: status.members.len(),
        leader: (status.council.leader, status.council.term),
        replication: Operator::replication(node).unwrap_or_default(),
        holds: if is_converging { scan_store(node, node_id(&shared.shape, me, shared.disks_lost_by(me))) } else { before.holds },
        wrote: before.wrote,
        verified: before.verified,
    }
}

fn is_placed(shared: &Shared, node: &Node, status: &isochrone_edge::Status) -> bool {
    let present: BTreeSet<String> =
        (0..shared.shape.nodes.len()).map(|n| node_id(&shared.shape, n, shared.disks_lost_by(n)).to_string()).collect();
    status.placement.slots_moving == 0
        && status.members.iter().filter(|member| member.voter).count() >= 3
        && node.placement()["slots_by_node"].as_object().is_some_and(|shares| present == shares.keys().cloned().collect())
}

/// Scans the whole store, slot by slot. `None` if a read fails.
fn scan_store(node: &Node, id: NodeId) -> Option<BTreeMap<TypedKey, StoredRecord>> {
    let store = node.store();
    let id = id.to_string();
    let mut all = BTreeMap::new();
    for slot in Slot::all().filter(|&slot| store.slot_totals(slot).keys > 0) {
        let mut after = None;
        loop {
            let page = store.scan_slot(slot, after.as_ref(), 1 << 20).ok()?;
            for entry in page.entries {
                let placement = Operator::placement_of(node, &entry.ns, &entry.key);
                let is_replica = placement.is_ok_and(|placement| placement.replicas.iter().any(|replica| replica.node == id));
                all.insert(TypedKey { kind: entry.kind, name: (entry.ns, entry.key.to_string()) }, stored_record(entry.record, is_replica));
            }
            match page.next {
                Some(next) => after = Some(next),
                None => break,
            }
        }
    }
    Some(all)
}

fn stored_record(record: Record, is_replica: bool) -> StoredRecord {
    let canonical = xxh3_128(&postcard::to_vec(&record.state).unwrap_or_default());
    let (value, collectable) = match &record.state {
        State::Live(live) => (Some(live.value.clone()), live.expires_at.map(|_| "an expired value")),
        State::Tombstone => (None, Some("a delete")),
        State::Typed(typed) => (None, typed.expires_at().map(|_| "an expired state")),
    };
    StoredRecord { version: record.version, value, collectable, canonical, record, is_replica }
}

/// Whether a namespace's acknowledged writes must survive.
#[must_use]
pub fn is_durable(ns: &Namespace) -> bool {
    ns.as_str() != "cache"
}
