//! The workload in the simulator: `cargo sim-cache`.

use std::time::Duration;

use isochrone_command::admin::{DepartureOrder, LifecycleOperator, Operator, PlacementSummary};
use isochrone_ident::lock;
use isochrone_node::Mutation;

use super::{ApiCall, ApiReply, Applications, DAEMONS, Deployment, FAULTS, Links, REGIONS, Report, Scale, backend_calls};
use crate::redis::{CLUSTER_FILE, Connection, Reply};
use crate::scenario::{Scenario, pause, play};
use crate::shape::Shape;
use crate::world::WorldOptions;

const LOG_AGE: Duration = Duration::from_secs(3);
const ROUNDS: usize = 3;

const KEYS_ONLY_FILE: &str = "[[namespace]]\nname = \"cache\"\nmode = \"eventual\"\nreplicate = \"keys\"\n\
                              [[redis_database]]\nnumber = 0\nnamespace = \"cache\"\n\
                              [[redis_database]]\nnumber = 1\nnamespace = \"data\"\n";

/// Runs a seed, until the first round with a wrong result. Also returns the hash of all packets.
///
/// Of each 300 seeds, the second hundred has pages whose deadline is stored apart, and the third has `replicate = "keys"` too.
#[must_use]
pub fn run(seed: u64, mutation: Option<Mutation>) -> (Report, u64) {
    let hundred = seed / 100 % 3;
    let replicates_values = hundred < 2;
    let page_kb = if hundred == 0 { 1 } else { 3 };
    let options = WorldOptions {
        seed,
        shape: Shape::of(REGIONS, 2, false, seed),
        cluster_file: if replicates_values { CLUSTER_FILE } else { KEYS_ONLY_FILE }.to_owned(),
        mutation,
        tune: Some(|options| {
            options.hints.age_max = LOG_AGE;
            options.sweep = (Duration::from_millis(200), 128);
        }),
        is_traced: false,
    };
    let mut budgets = [16 << 10, 48 << 10, 160 << 10].map(|budget| page_kb as u64 * budget);
    budgets.rotate_left(seed as usize / FAULTS.len() % REGIONS);
    play(
        options,
        Duration::from_secs(900),
        |_, _, _| (),
        async move |scenario| {
            lock(&scenario.world.budgets).extend((0..DAEMONS).map(|daemon| (daemon, (budgets[daemon % REGIONS], 16 << 20))));
            // A delete wins by time, so the clocks must differ by less than a write needs to arrive.
            lock(&scenario.world.clocks).iter_mut().for_each(|clock| clock.offset_us /= 4);
            scenario.settle_with_slots().await;
            let scale =
                Scale { budgets, page_bytes: 1000 * page_kb, replicates_values, log_age: LOG_AGE, loss_window: Duration::from_millis(150) };
            let applications = Applications::new(&scenario, scale, seed);
            // Consecutive seeds begin with each fault in turn.
            let mut fault = FAULTS[seed as usize % FAULTS.len()];
            for _ in 0..ROUNDS {
                applications.round(fault, applications.below(DAEMONS)).await;
                if !applications.report.borrow().wrong.is_empty() {
                    break;
                }
                fault = FAULTS[applications.below(FAULTS.len())];
            }
            (applications.finish(), lock(&scenario.world.trace).digest().0)
        },
    )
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
        let id = self.world.shape.nodes[daemon].node;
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
    }

    fn set_links(&self, region: usize, links: Links) {
        let mut net = lock(&self.world.net);
        for from in 0..DAEMONS {
            for to in (0..DAEMONS).filter(|to| (to % REGIONS == region) != (from % REGIONS == region)) {
                net.cut(from, to, links == Links::Cut);
                net.lose(from, to, if links == Links::Lossy { 100_000 } else { 0 });
            }
        }
    }
}
