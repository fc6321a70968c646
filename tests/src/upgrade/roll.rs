//! Rolls a cluster under load from a release to today's build, back, and forward for good.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, TryRecvError};

use isochrone_ident::lock;

use super::client::{TokenRequest, content, look, token_settings};
use super::fleet::{self, REGIONS};
use super::load::{self, FailedTry, LoadBalancer};
use super::repeats::FirstTries;
use crate::process::{Authority, Daemon, until};

const CLIENTS: [&str; 3] = ["ann", "bo", "cy"];

/// What is rolled.
pub struct RollPlan<'a> {
    /// The release's binary.
    pub old: &'a Path,
    /// Today's.
    pub new: &'a Path,
    /// Requests that each mix of the two has to answer.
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

/// Gives the number of requests that failed although no daemon had crashed. Panics at a wrong answer or a lost write.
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
        clients.map(|(_, client)| client).map(|client| client.join().expect("every answer was right"))
    });
    cluster.tell("the clients have stopped", false);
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
        self.tell("all run the release", false);
        (0..3).for_each(|at| self.restart("forward", at, new, false));
        (0..3).for_each(|at| self.restart("back", at, old, false));
        self.restart("forward-to-crash", 0, new, false);
        self.restart("back-after-a-crash", 0, old, true);
        self.restart("forward-again", 0, new, false);
        let is_finished = look(self.daemons[0].admin, "/v1/admin/upgrade")["state"] == "finished";
        assert!(is_finished || finish.send(self.daemons[0].admin).is_some_and(|answer| answer.status == 409), "finished too early");
        self.add(new);
        fleet::settle(&self.daemons);
        self.tell("a new daemon has joined the mixed cluster, and slots have moved", false);
        (1..3).for_each(|at| self.restart("forward-again", at, new, false));
        let tries = FirstTries::send(self.daemons[0].http, "finish");
        assert_eq!(content(&finish.succeed(self.daemons[1].admin))["state"], "finished");
        tries.repeat(self.daemons[0].http);
        self.serve();
        self.tell("the upgrade is finished", false);
    }

    fn add(&mut self, binary: &Path) {
        let seed = self.daemons.last().map(|daemon| daemon.peer);
        let mut daemon = fleet::prepare(&self.authority, self.daemons.len() + 1, seed, &token_settings());
        fleet::run(&mut daemon, binary);
        self.daemons.push(daemon);
    }

    fn route_around(&self, away: Option<usize>) {
        self.balancer.route_to(self.daemons.iter().enumerate().filter(|(at, _)| Some(*at) != away).map(|(_, daemon)| daemon.http));
    }

    /// Gives one daemon another binary. What it answered before is repeated afterwards.
    fn restart(&mut self, step: &str, at: usize, binary: &Path, crashes: bool) {
        let name = format!("{step}-{}", REGIONS[at]);
        let tries = FirstTries::send(self.daemons[at].http, &name);
        self.route_around(Some(at));
        let daemon = &mut self.daemons[at];
        daemon.signal(if crashes { "KILL" } else { "TERM" });
        assert_eq!(daemon.wait_end().success(), !crashes);
        fleet::run(daemon, binary);
        self.route_around(None);
        self.serve();
        // Of four daemons one is no replica of a key, and does not hear what was answered.
        let repeated_at = if self.daemons.len() > 3 { &self.daemons[at..=at] } else { &self.daemons };
        repeated_at.iter().for_each(|daemon| tries.repeat(daemon.http));
        self.tell(&name, crashes);
    }

    /// Lets the clients work.
    fn serve(&self) {
        let sent = || self.balancer.requests.load(Ordering::Relaxed);
        let first = sent();
        (first..first + self.plan.requests).for_each(|count| until("the clients get on", || sent() > count));
    }

    fn tell(&mut self, step: &str, has_crashed: bool) {
        let failures = std::mem::take(&mut *lock(&self.balancer.failures));
        println!("{step}: {} requests so far, {} had to be repeated", self.balancer.requests.load(Ordering::Relaxed), failures.len());
        for FailedTry { at, line, answer } in failures {
            let is_old = self.daemons.iter().any(|daemon| daemon.http == at && daemon.binary.as_deref() == Some(self.plan.old));
            // The releases give up a quorum read when the replica that they mend stops, whatever that one runs.
            let is_known = is_old && line.starts_with("GET") && line.ends_with("consistency=quorum");
            println!("    {line}, at {}: {answer:?}", if is_old { "the release" } else { "today's build" });
            self.failed += usize::from(!has_crashed && !is_known);
        }
    }
}
