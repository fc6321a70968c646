//! The workload in the simulator: `cargo sim-cache`.

use std::time::Duration;

use isochrone_command::admin::{DepartureOrder, LifecycleOperator, Operator, PlacementSummary, RepairRequest};
use isochrone_ident::{Namespace, NodeId, lock};
use isochrone_node::{Mutation, NodeOptions};

use super::tracking::TrackedCache;
use super::{ApiCall, ApiReply, Applications, Deployment, FAULTS, Links, REPLICAS, Report, Scale, Wrong, backend_calls};
use crate::host::node_id;
use crate::redis::{CLUSTER_FILE, Connection, Reply};
use crate::scenario::{Scenario, pause, play};
use crate::shape::Shape;
use crate::world::{Disks, WorldOptions};

const LOG_AGE: Duration = Duration::from_secs(3);
const ROUNDS: usize = 3;

const KEYS_ONLY_FILE: &str = "[[namespace]]\nname = \"cache\"\nmode = \"eventual\"\nreplicate = \"keys\"\n\
                              [[redis_database]]\nnumber = 0\nnamespace = \"cache\"\n\
                              [[redis_database]]\nnumber = 1\nnamespace = \"data\"\n";

/// Runs a seed, until the first round with a wrong result. Also returns the hash of all packets.
///
/// Of each 300 seeds, the second hundred has pages whose deadline is stored apart, and the third has `replicate = "keys"` too.
/// Every third has more regions than replicas. In every seventh, an outage exceeds what the daemons keep for an absent member.
/// Alternate tens of seeds invalidate tags and prefixes. In every fifth, a read from disk takes 2 ms.
#[must_use]
pub fn run(seed: u64, mutation: Option<Mutation>) -> (Report, u64) {
    run_clients(seed, mutation, true)
}

/// Runs a seed whose clients refill the cache with plain writes.
#[must_use]
pub fn run_without_fill_tokens(seed: u64) -> Report {
    run_clients(seed, None, false).0
}

fn run_clients(seed: u64, mutation: Option<Mutation>, uses_fill_tokens: bool) -> (Report, u64) {
    let hundred = seed / 100 % 3;
    let replicates_values = hundred < 2;
    let page_kb = if hundred == 0 { 1 } else { 3 };
    let regions = if seed.is_multiple_of(3) { REPLICAS + 1 } else { REPLICAS };
    let is_within_bounds = !seed.is_multiple_of(7);
    let options = WorldOptions {
        seed,
        shape: Shape::of(regions, 2, false, seed),
        cluster_file: if replicates_values { CLUSTER_FILE } else { KEYS_ONLY_FILE }.to_owned(),
        mutation,
        tune: Some(if is_within_bounds { |options| tune(options, 64 << 20) } else { |options| tune(options, 32 << 10) }),
        is_traced: false,
    };
    let budget = page_kb as u64 * (128 << 10);
    let mut budgets = [budget, budget, 3 * budget / 2, 2 * budget];
    budgets[..regions].rotate_left(seed as usize / FAULTS.len() % regions);
    play(
        options,
        Duration::from_secs(900),
        |_, _, _| (),
        async move |scenario| {
            lock(&scenario.world.budgets).extend((0..2 * regions).map(|daemon| (daemon, (budgets[daemon % regions], 16 << 20))));
            if seed.is_multiple_of(5) {
                lock(&scenario.world.disks).iter().for_each(|disks| disks.store.slow_reads(Duration::from_millis(2)));
            }
            // A delete wins by time, so the clocks must differ by less than a write needs to arrive.
            lock(&scenario.world.clocks).iter_mut().for_each(|clock| clock.offset_us /= 4);
            scenario.settle_with_slots().await;
            let scale = Scale {
                regions,
                budgets,
                is_within_bounds,
                page_bytes: 1000 * page_kb,
                replicates_values,
                uses_fill_tokens,
                invalidates: seed / 10 % 2 == 1,
                log_age: LOG_AGE,
                loss_window: Duration::from_millis(150),
            };
            let applications = Applications::new(&scenario, scale, seed);
            // Consecutive seeds begin with each fault in turn.
            let mut fault = FAULTS[seed as usize % FAULTS.len()];
            for _ in 0..ROUNDS {
                let daemon = applications.below(scale.daemons());
                let neighbour = (daemon + regions) % scale.daemons();
                let tracked = TrackedCache::fill(&scenario, neighbour).await;
                applications.round(fault, daemon).await;
                let outdated = tracked.outdated(&scenario, neighbour).await;
                if !outdated.is_empty() {
                    applications
                        .wrong(Wrong::MissedInvalidation, format_args!("a client of daemon {neighbour} holds {outdated:?} ({fault:?})"));
                }
                if !applications.report.borrow().wrong.is_empty() {
                    break;
                }
                fault = FAULTS[applications.below(FAULTS.len())];
            }
            (applications.finish(), lock(&scenario.world.trace).digest().0)
        },
    )
}

fn tune(options: &mut NodeOptions, hint_bytes: u64) {
    options.hints.age_max = LOG_AGE;
    options.hints.bytes_max = hint_bytes;
    // A faster sweep would hide what the records of former replicas do.
    options.sweep = NodeOptions::default().sweep;
    // More frequent anti-entropy would hide what replication misses.
    options.repair.interval = NodeOptions::default().repair.interval;
}

fn id_of(scenario: &Scenario, daemon: usize) -> NodeId {
    node_id(&scenario.world.shape, daemon, scenario.world.disks_lost_by(daemon))
}

impl Deployment for Scenario {
    async fn send(&self, daemon: usize, database: u32, commands: Vec<String>) -> Option<Vec<Reply>> {
        self.try_at(daemon, async move |node, _| Connection::open(&node).pipeline(database, &commands).await).await
    }

    async fn call(&self, daemon: usize, key: String, call: ApiCall) -> Result<ApiReply, String> {
        let result = self.try_at(daemon, async move |node, _| backend_calls::run(&node, &key, call).await).await;
        result.ok_or("the daemon is down")?.map_err(|refusal| refusal.to_string())
    }

    async fn order_departure(&self, daemon: usize, order: DepartureOrder) {
        let id = id_of(self, daemon);
        self.at(daemon, async move |node, _| node.departure(id, order).await).await.expect("it accepts the order");
    }

    async fn placement(&self, daemon: usize) -> PlacementSummary {
        self.at(daemon, async |node, _| node.status().placement).await
    }

    async fn stop(&self, daemon: usize) {
        Scenario::stop(self, daemon).await;
    }

    async fn kill(&self, daemon: usize) {
        self.power_off(daemon).await;
    }

    async fn start(&self, daemon: usize) {
        self.restart(daemon, true).await;
        while !self.at(daemon, async |node, _| node.is_ready()).await {
            pause(50).await;
        }
        if self.world.disks_lost_by(daemon) > 0 && self.at(daemon, async |node, _| node.status().incarnation).await == 1 {
            self.settle_with_slots().await;
        }
    }

    async fn remove(&self, daemon: usize) {
        let id = id_of(self, daemon);
        let other = (daemon + 1) % self.world.shape.nodes.len();
        while self.at(other, async move |node, _| node.status().members.len()).await == self.world.shape.nodes.len() {
            drop(self.at(other, async move |node, _| node.remove_member(id, false).await).await);
            pause(200).await;
        }
        lock(&self.world.disks)[daemon] = Disks::default();
        lock(&self.world.disks_lost)[daemon] += 1;
    }

    async fn differing_keys(&self, daemon: usize) -> u64 {
        self.at(daemon, async |node, _| {
            let mut progress = node.repair(RepairRequest { namespace: Namespace::new("cache").ok() }).await.expect("it begins a repair");
            let done = progress.wait_for(|progress| progress.done).await.expect("the repair ends");
            done.keys_differing
        })
        .await
    }

    fn set_links(&self, region: usize, links: Links) {
        let mut net = lock(&self.world.net);
        let daemons = self.world.shape.nodes.len();
        let regions = daemons / 2;
        for from in 0..daemons {
            for to in (0..daemons).filter(|to| (to % regions == region) != (from % regions == region)) {
                net.cut(from, to, links == Links::Cut);
                net.lose(from, to, if links == Links::Lossy { 100_000 } else { 0 });
            }
        }
    }
}
