//! The generated test of the caching proxy: one seed makes a site, its origin and its clients, and every response is compared with what the
//! origin would have sent that client directly.
//!
//! ```text
//!   seed ──> setup       preset, profile, topology, load balancer, upstreams, memory, disk
//!        ──> resource    how the origin personalises each URL, and how it is careless
//!        ──> workload    who requests what, and when the origin changes or fails
//!                │
//!   driver ──> simulated | sockets ──> the proxy ──> origin
//!                │                                     │
//!            exchanges ───────> checks <─────────── fetches
//!                                 └──> violations of I1 to I8
//! ```
//!
//! The proxy is a black box. The checks use the origin's log, the clients' responses and the manual's description of the settings. A response
//! may be shared only where the origin or the configuration explicitly allows it.

pub mod access;
mod applications;
mod checks;
mod client;
mod content;
mod driver;
mod http1;
mod message;
mod origin;
mod protocols;
mod resource;
mod setup;
mod simulated;
pub mod site;
mod sockets;
mod workload;

use std::fmt;

pub use setup::{Setup, Topology};

/// An invariant of the proxy. The numbers are the rule ids I1 to I8 in `docs/rules.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// I1: a client never gets what was made for another.
    Isolation = 1,
    /// I2: the cache key is complete, and an invalidation removes every entry of a URL.
    CompleteKey,
    /// I3: the proxy changes nothing that it need not.
    Transparency,
    /// I4: bodies are whole and right.
    WholeBodies,
    /// I5: one client, site or connection does not hold up another.
    Independence,
    /// I6: memory is counted until it is freed, and does not bound the disk tier.
    BoundedMemory,
    /// I7: a cluster behaves like one daemon.
    OneDaemon,
    /// I8: a client that must be refused is refused.
    AccessControl,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "I{}", *self as u8)
    }
}

/// Where the daemons run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// In the simulator, in virtual time. Clients call the proxy directly.
    Simulated,
    /// As processes of the real binary. Clients connect over HTTP/1.1, HTTP/2 and HTTP/3.
    Sockets,
}

/// What to run.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// The seed of everything.
    pub seed: u64,
    /// Where the daemons run.
    pub form: Form,
    /// Runs only the requests for this resource.
    pub only: Option<usize>,
    /// Prints every exchange and every fetch.
    pub is_traced: bool,
}

impl Plan {
    /// Runs everything that the seed generates.
    #[must_use]
    pub const fn new(seed: u64, form: Form) -> Self {
        Self { seed, form, only: None, is_traced: false }
    }

    /// The command that runs this plan again.
    #[must_use]
    pub fn replay_command(&self) -> String {
        let form = if self.form == Form::Sockets { " --sockets" } else { "" };
        let only = self.only.map(|resource| format!(" --resource {resource}")).unwrap_or_default();
        format!("cargo sim --proxy{form} --seed {}{only}", self.seed)
    }
}

/// A broken invariant.
#[derive(Debug, Clone)]
pub struct Violation {
    /// Which one.
    pub invariant: Invariant,
    /// What went wrong.
    pub problem: String,
    /// The request, its response and its resource, where one request shows the problem.
    pub evidence: String,
}

/// The result of a run.
#[derive(Debug, Clone)]
pub struct Report {
    /// What was run.
    pub plan: Plan,
    /// The set-up that the seed chose.
    pub setup: Setup,
    /// Requests that clients sent.
    pub requests: usize,
    /// Responses that came from the cache or from another client's fetch.
    pub shared: usize,
    /// Empty if every invariant held.
    pub violations: Vec<Violation>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { plan, setup, requests, shared, violations } = self;
        write!(f, "seed {}: {setup}; {requests} requests, {shared} shared responses, {} violations", plan.seed, violations.len())?;
        for Violation { invariant, problem, evidence } in violations {
            write!(f, "\n  {invariant}: {problem}")?;
            evidence.lines().try_for_each(|line| write!(f, "\n      {line}"))?;
        }
        if violations.is_empty() { Ok(()) } else { write!(f, "\n  replay: {}", plan.replay_command()) }
    }
}

/// Runs a plan and checks all invariants.
///
/// # Panics
/// If a daemon does not start, panics or refuses the generated configuration.
#[must_use]
pub fn run(plan: Plan) -> Report {
    let workload = workload::Workload::generate(plan);
    let setup = workload.setup.clone();
    let history = match plan.form {
        Form::Simulated => simulated::run(plan.seed, workload),
        Form::Sockets => sockets::run(&workload),
    };
    if plan.is_traced {
        history.print();
    }
    let shared = history.exchanges.iter().filter(|exchange| history.source_of(exchange).is_some_and(|fetch| !fetch.is_for(exchange)));
    Report { plan, requests: history.exchanges.len(), shared: shared.count(), violations: checks::check(&setup, &history), setup }
}
