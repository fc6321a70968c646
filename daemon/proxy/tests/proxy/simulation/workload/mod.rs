//! A site behind the proxy, with clients, editors and faults, all driven by one seed in virtual time.
//!
//! ```text
//!   clients ───> Proxy::handle ──> origin in memory: responds correctly, or with a fault
//!      │            ^ purges, new settings, outages     │
//!      └── what they got ──> records <── what it said ──┘
//! ```
//!
//! First faults are injected, and every response is checked against what the origin sent. Then the faults stop, and hits must resume.

mod clients;
mod operators;
mod page;
mod records;
mod responses;

use std::cell::Cell;
use std::fmt;
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use isochrone_config::{OriginSpec, RouteSpec};
use isochrone_ident::lock;
use isochrone_proxy::cache::CacheOptions;
use isochrone_proxy::{NoObserver, Proxy, ProxyParts};
use rand::RngExt;
use tokio::task::JoinSet;
use tokio::time::sleep;

use clients::Reading;
use page::Page;
use records::{ClientRequest, ON_DISCONNECT, Records};
use responses::{Behaviour, seeded_rng};

use crate::rig::memory::{Site, in_virtual_time};
use crate::rig::{MemoryOrigin, site_spec};

/// After this long, all refresh pauses and uncacheable markers have expired.
const HEALED_AFTER: Duration = Duration::from_secs(200);

/// Whether a run is determined by its seed alone. Tokio wakes the tasks that wait on one `watch` in random order, which can be seeded only
/// with `--cfg tokio_unstable`. `.cargo/config.toml` sets that. Without it, a run with more than one client takes any of the possible
/// orders.
#[allow(unexpected_cfgs, reason = "tokio_unstable is tokio's own")]
pub(crate) const EXACT: bool = cfg!(tokio_unstable);

/// The parameters of one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    /// The seed for all random choices.
    pub(crate) seed: u64,
    /// How long faults are injected, in virtual time.
    pub(crate) time: Duration,
    /// The number of clients. With `None`, the seed decides.
    pub(crate) clients: Option<u16>,
    /// Prints every event.
    pub(crate) is_shown: bool,
}

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// The violations found.
    pub(crate) violations: Vec<String>,
    /// A digest of every event.
    pub(crate) digest: u64,
    requests: u64,
    hits: u64,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} violations, {} requests, {} hits, trace {:016x}", self.violations.len(), self.requests, self.hits, self.digest)
    }
}

impl Plan {
    /// The default plan for a seed.
    pub(crate) const fn new(seed: u64) -> Self {
        Self { seed, time: Duration::from_secs(30), clients: None, is_shown: false }
    }

    /// Whether the run is independent of real time. Compression runs on separate threads and eviction uses the real clock, so only every
    /// fourth seed enables them.
    pub(crate) const fn is_deterministic(&self) -> bool {
        !self.seed.is_multiple_of(4)
    }
}

/// The command that runs a plan again, and prints every event.
pub(crate) fn again(plan: Plan) -> String {
    let Plan { seed, time, .. } = plan;
    format!("cargo sim-proxy --first {seed} --seconds {} --trace", time.as_secs())
}

/// One run.
#[derive(Clone)]
struct Simulation {
    site: Site,
    records: Arc<Mutex<Records>>,
    is_deterministic: bool,
}

thread_local! {
    static PANICS: Cell<usize> = const { Cell::new(0) };
}

/// Counts task panics, which would otherwise go unnoticed.
fn count_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            PANICS.set(PANICS.get() + 1);
            print(panic);
        }));
    });
    PANICS.set(0);
}

/// Runs a plan on this thread.
pub(crate) fn run(plan: Plan) -> Outcome {
    count_panics();
    let mut outcome = in_virtual_time(plan.seed, async { Simulation::new(plan).run(plan).await });
    if PANICS.get() > 0 {
        outcome.violations.push(format!("{} panics, see above", PANICS.get()));
    }
    outcome
}

impl Simulation {
    fn new(plan: Plan) -> Self {
        let mut random = seeded_rng(plan.seed, 1);
        let count = random.random_range(3..12);
        let has_large = random.random_bool(0.1);
        let pages = (0..count).map(|index| Page::any(index, has_large && index == 1, &mut random)).collect();
        let behaviour = Behaviour { faults: random.random_range(0.0..0.4), is_slow: true };
        let mut records = Records::new(pages, behaviour, seeded_rng(plan.seed, 2));
        records.is_shown = plan.is_shown;
        let records = Arc::new(Mutex::new(records));
        let at_origin = records.clone();
        let origin = MemoryOrigin::start(Box::new(move |seen| lock(&at_origin).respond(seen)));
        let memory_bytes = if plan.is_deterministic() { 64 << 20 } else { random.random_range(1..16) << 20 };
        let cache = CacheOptions { memory_bytes, variants_max: 8, ..CacheOptions::default() };
        let site = Site::start(&origin, |parts| Proxy::new(ProxyParts { seed: plan.seed, cache, observer: Arc::new(NoObserver), ..parts }));
        Self { site, records, is_deterministic: plan.is_deterministic() }
    }

    fn records(&self) -> std::sync::MutexGuard<'_, Records> {
        lock(&self.records)
    }

    async fn run(self, plan: Plan) -> Outcome {
        self.apply(&mut seeded_rng(plan.seed, 3));
        let mut tasks = JoinSet::new();
        let clients = plan.clients.unwrap_or_else(|| seeded_rng(plan.seed, 4).random_range(2..16));
        for client in 1..=clients {
            tasks.spawn(self.clone().run_client(client, seeded_rng(plan.seed, 100 + u64::from(client)), plan.time));
        }
        tasks.spawn(self.clone().edit(seeded_rng(plan.seed, 5), plan.time));
        tasks.spawn(self.clone().purge(seeded_rng(plan.seed, 6), plan.time));
        tasks.spawn(self.clone().operate(seeded_rng(plan.seed, 7), plan.time));
        tasks.join_all().await;
        self.heal().await;
        let records = self.records();
        Outcome { violations: records.violations.clone(), digest: records.digest(), requests: records.requests, hits: records.hits }
    }

    /// Stops the faults, then checks that the current version of each shareable page is served from the cache and that nothing has leaked.
    async fn heal(&self) {
        self.site.origin.set_down(false);
        self.site.activate(&self.spec());
        self.records().behaviour = Behaviour { faults: 0.0, is_slow: false };
        sleep(HEALED_AFTER).await;
        let pages = self.records().pages.clone();
        for (index, page) in pages.iter().enumerate() {
            let is_shared = matches!(page.audience, page::Audience::All | page::Audience::Authorized);
            // A full cache admits no entry on its first request, and never admits one that is too large.
            let is_small = self.is_deterministic || page.length < 10_000;
            let mut last = None;
            for _ in 0..4 {
                let planned = self.records().begin(ClientRequest {
                    client: 99,
                    page: index,
                    method: "GET",
                    headers: vec![("cookie", "client=99".to_owned())],
                    ..ClientRequest::default()
                });
                last = self.fetch(&planned, Reading::Quick).await;
            }
            let status = last.map(|got| got.cache_status().to_owned()).unwrap_or_default();
            if is_shared && is_small && !status.contains("; hit") {
                self.records().fail(&format!("no hit after the faults stopped: {page:?}: {status}"));
            }
        }
        sleep(HEALED_AFTER).await;
        let report = self.site.proxy.report();
        if report.reserved_bytes != 0 {
            self.records().fail(&format!("memory is still reserved for finished bodies: {report:?}"));
        }
    }

    fn spec(&self) -> OriginSpec {
        let mut spec = OriginSpec {
            route: RouteSpec { compress: Some(!self.is_deterministic), stale_on_disconnect: Some(ON_DISCONNECT), ..RouteSpec::default() },
            ..site_spec(&page::HOSTS, "http://origin.internal:80")
        };
        spec.transfer.first_byte_timeout = Duration::from_secs(8);
        spec.transfer.between_bytes_timeout = Duration::from_secs(5);
        spec
    }
}
