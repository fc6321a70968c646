//! A rolling upgrade under load: from a release to the current build, back, and forward again to the finish.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, TryRecvError};

use isochrone_ident::lock;

use super::caches;
use super::client::{TokenRequest, content, look, token_settings};
use super::fleet::{self, REGIONS};
use super::load::{self, FailedAttempt, LoadBalancer};
use super::retries::FirstAttempts;
use crate::process::{Authority, Daemon, until};

const CLIENTS: [&str; 3] = ["ann", "bo", "cy"];

/// The parameters of a rolling upgrade.
pub struct RollPlan<'a> {
    /// The release's binary.
    pub old: &'a Path,
    /// The current build's binary.
    pub new: &'a Path,
    /// The number of requests to serve with each mix of versions.
    pub requests: usize,
}

struct RollingCluster<'a> {
    plan: &'a RollPlan<'a>,
    balancer: &'a LoadBalancer,
    authority: Authority,
    daemons: Vec<Daemon>,
    /// Requests that failed although no daemon had crashed.
    failed: usize,
}

/// Runs the upgrade. Returns the number of requests that failed although no daemon had crashed. Panics on a wrong response or a lost write.
#[must_use]
pub fn roll(plan: &RollPlan<'_>) -> usize {
    let balancer = &LoadBalancer::default();
    let mut cluster = RollingCluster { plan, balancer, authority: Authority::new(), daemons: Vec::new(), failed: 0 };
    (0..3).for_each(|_| cluster.add(plan.old));
    fleet::settle(&cluster.daemons);
    cluster.route_around(None);
    let rounds = std::thread::scope(|scope| {
        let clients = CLIENTS.map(|client| {
            // A client stops when its sender is dropped, as it is by a panic too.
            let (running, stop) = mpsc::channel::<()>();
            let rounds = (0..).take_while(move |_| stop.try_recv() == Err(TryRecvError::Empty));
            (running, scope.spawn(move || rounds.inspect(|&round| balancer.round(client, round)).count()))
        });
        cluster.go_through_all_steps();
        clients.map(|(_, client)| client).map(|client| client.join().expect("every response was correct"))
    });
    cluster.report_step("the clients have stopped", false);
    for daemon in &cluster.daemons {
        CLIENTS.iter().zip(rounds).for_each(|(client, rounds)| load::verify(daemon.http, client, rounds));
    }
    println!("every write of {} requests is at every daemon, once", balancer.requests.load(Ordering::Relaxed));
    cluster.failed
}

impl RollingCluster<'_> {
    fn go_through_all_steps(&mut self) {
        let (&RollPlan { old, new, .. }, finish) = (self.plan, TokenRequest::new("POST /v1/admin/upgrade/finish", ""));
        self.serve();
        caches::turn_over(&self.daemons, "release");
        self.report_step("all run the release", false);
        (0..3).for_each(|at| self.restart("forward", at, new, false));
        (0..3).for_each(|at| self.restart("back", at, old, false));
        self.restart("forward-to-crash", 0, new, false);
        self.restart("back-after-a-crash", 0, old, true);
        self.restart("forward-again", 0, new, false);
        let is_finished = look(self.daemons[0].admin, "/v1/admin/upgrade")["state"] == "finished";
        assert!(is_finished || finish.send(self.daemons[0].admin).is_some_and(|response| response.status == 409), "finished too early");
        self.add(new);
        fleet::settle(&self.daemons);
        self.report_step("a new daemon has joined the mixed cluster, and slots have moved", false);
        (1..3).for_each(|at| self.restart("forward-again", at, new, false));
        let hot_keys = caches::write_hot_keys(&self.daemons);
        let tries = FirstAttempts::send(self.daemons[0].http, "finish");
        assert_eq!(content(&finish.succeed(self.daemons[1].admin))["state"], "finished");
        tries.retry(self.daemons[0].http);
        self.serve();
        caches::turn_over(&self.daemons, "finished");
        assert_eq!(caches::read_hot_keys(&self.daemons), hot_keys, "the finish has cost hot keys");
        self.report_step("the upgrade is finished", false);
    }

    fn add(&mut self, binary: &Path) {
        let seed = self.daemons.last().map(|daemon| daemon.peer);
        let mut daemon = fleet::prepare_with_small_cache(&self.authority, self.daemons.len() + 1, seed, &token_settings());
        fleet::run(&mut daemon, binary);
        self.daemons.push(daemon);
    }

    fn route_around(&self, away: Option<usize>) {
        self.balancer.route_to(self.daemons.iter().enumerate().filter(|(at, _)| Some(*at) != away).map(|(_, daemon)| daemon.http));
    }

    /// Restarts one daemon with another binary, and retries afterwards the requests that it served before.
    fn restart(&mut self, step: &str, at: usize, binary: &Path, crashes: bool) {
        let name = format!("{step}-{}", REGIONS[at]);
        let tries = FirstAttempts::send(self.daemons[at].http, &name);
        self.route_around(Some(at));
        let daemon = &mut self.daemons[at];
        daemon.signal(if crashes { "KILL" } else { "TERM" });
        assert_eq!(daemon.wait_end().success(), !crashes);
        fleet::run(daemon, binary);
        self.route_around(None);
        self.serve();
        // With four daemons, one is not a replica of a given key and never learns of the first attempt.
        let retried_at = if self.daemons.len() > 3 { &self.daemons[at..=at] } else { &self.daemons };
        retried_at.iter().for_each(|daemon| tries.retry(daemon.http));
        caches::turn_over(&self.daemons, &name);
        self.report_step(&name, crashes);
    }

    /// Waits until the clients have sent `plan.requests` more requests.
    fn serve(&self) {
        let sent = || self.balancer.requests.load(Ordering::Relaxed);
        let first = sent();
        (first..first + self.plan.requests).for_each(|count| until("the clients make progress", || sent() > count));
    }

    fn report_step(&mut self, step: &str, has_crashed: bool) {
        let failures = std::mem::take(&mut *lock(&self.balancer.failures));
        println!("{step}: {} requests so far, {} had to be retried", self.balancer.requests.load(Ordering::Relaxed), failures.len());
        for FailedAttempt { at, line, response } in failures {
            let is_old = self.daemons.iter().any(|daemon| daemon.http == at && daemon.binary.as_deref() == Some(self.plan.old));
            println!("    {line}, at {}: {response:?}", if is_old { "the release" } else { "the current build" });
            self.failed += usize::from(!has_crashed);
        }
    }
}
