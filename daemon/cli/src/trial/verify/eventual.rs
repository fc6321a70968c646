//! The eventual consistency check. Sessions move between daemons. Each writes its own key, and all increment one counter. At the end, all
//! daemons must agree.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use http::{HeaderValue, Method};
use isochrone_edge::ServingState;
use isochrone_ident::lock;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{AttemptOutcome, GuaranteeViolation, RETRY_DELAY, VerifyRun, number_in};
use crate::client::ApiRequest;
use crate::failure::CommandFailure;

const SESSION: &str = "isochrone-session";
const COUNTER: &str = "counter";
/// The total rate for all sessions. It stays within the default of `limits.counter_requests`.
const ADDITIONS_PER_SECOND: u64 = 3;

/// A session that is the only writer of its key. It writes 1, 2, 3 and so on. 0 stands for an absent key.
#[derive(Default)]
struct SessionWriter {
    name: String,
    token: Option<HeaderValue>,
    acknowledged: u64,
    /// The values of writes with an unknown outcome. These may be applied at any later time.
    unknown: BTreeSet<u64>,
    added: u64,
    maybe_added: u64,
}

pub(super) async fn check(run: &VerifyRun<'_>) -> Result<(), CommandFailure> {
    let roaming = (0..run.args.clients)
        .map(|client| SessionWriter { name: format!("session-{client}"), ..SessionWriter::default() }.write_through_each_daemon(run));
    let writers = join_all(roaming).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    let (least, more) = writers.iter().fold((0, 0), |(least, more), writer| (least + writer.added, more + writer.maybe_added));
    lock(&run.report).additions = least;
    let values = writers.iter().map(|writer| converge(run, &writer.name, writer.expectation(), |value| writer.may_hold(value)));
    let expected = format!("{least} additions were acknowledged, and {more} more have an unknown outcome");
    let (values, counter) = tokio::join!(join_all(values), converge(run, COUNTER, expected, |sum| (least..=least + more).contains(&sum)));
    if lock(&run.report).violations.is_empty() {
        run.keys.delete(&run.daemons, &run.args.eventual_namespace, writers.iter().map(|writer| writer.name.clone())).await;
    }
    values.into_iter().chain([counter]).collect()
}

impl SessionWriter {
    fn may_hold(&self, value: u64) -> bool {
        value == self.acknowledged || self.unknown.contains(&value)
    }

    fn expectation(&self) -> String {
        format!("the last acknowledged value is {}", self.acknowledged)
    }

    async fn write_through_each_daemon(mut self, run: &VerifyRun<'_>) -> Result<Self, CommandFailure> {
        let ns = &run.args.eventual_namespace;
        for value in (1_u64..).take_while(|_| run.should_continue()) {
            match self.send(run, run.any_daemon(), run.keys.write(Method::PUT, "kv", ns, &self.name, value.to_string())).await? {
                AttemptOutcome::Done { .. } => self.acknowledged = value,
                AttemptOutcome::Unknown(_) => drop(self.unknown.insert(value)),
                _ => {}
            }
            let daemon = run.any_daemon();
            let outcome = self.send(run, daemon, read(run, &self.name)).await?;
            match observed(&self.name, outcome) {
                Some(value) if self.may_hold(value) => lock(&run.report).session_reads += 1,
                None => {}
                wrong => {
                    let (key, history) = (run.key_text(ns, &self.name), vec![observed_text(run, daemon, wrong)]);
                    run.report_violation(GuaranteeViolation { promise: "read-your-writes", key, what: self.expectation(), history, at: 0 });
                }
            }
            if (self.added + self.maybe_added) * u64::from(run.args.clients) <= run.began.elapsed().as_secs() * ADDITIONS_PER_SECOND {
                self.add_twice(run).await?;
            }
        }
        Ok(self)
    }

    async fn send(&mut self, run: &VerifyRun<'_>, daemon: usize, mut request: ApiRequest) -> Result<AttemptOutcome, CommandFailure> {
        if let Some(token) = &self.token {
            request.headers.insert(SESSION, token.clone());
        }
        let outcome = run.send(daemon, &request).await?;
        if let AttemptOutcome::Done { headers, .. } = &outcome {
            self.token = headers.get(SESSION).cloned().or(self.token.take());
        }
        Ok(outcome)
    }

    /// Sends one increment twice with the same `Idempotency-Key`, so it must count once.
    async fn add_twice(&mut self, run: &VerifyRun<'_>) -> Result<(), CommandFailure> {
        let request = run.keys.write(Method::POST, "counters", &run.args.eventual_namespace, COUNTER, r#"{"add":1}"#);
        let request =
            request.header("content-type", "application/json")?.header("idempotency-key", &format!("{:032x}", rand::random::<u128>()))?;
        match (run.send(run.any_daemon(), &request).await?, run.send(run.any_daemon(), &request).await?) {
            (AttemptOutcome::Done { .. }, _) | (_, AttemptOutcome::Done { .. }) => self.added += 1,
            (AttemptOutcome::Unknown(_), _) | (_, AttemptOutcome::Unknown(_)) => self.maybe_added += 1,
            _ => {}
        }
        Ok(())
    }
}

fn read(run: &VerifyRun<'_>, name: &str) -> ApiRequest {
    run.keys.request(Method::GET, if name == COUNTER { "counters" } else { "kv" }, &run.args.eventual_namespace, name)
}

/// Returns the value that a read observed, or `None` if the read failed.
fn observed(name: &str, outcome: AttemptOutcome) -> Option<u64> {
    match outcome {
        AttemptOutcome::Done { body, .. } if name == COUNTER => {
            Some(serde_json::from_slice::<Value>(&body).ok().and_then(|counter| counter["value"].as_u64()).unwrap_or(u64::MAX))
        }
        AttemptOutcome::Done { body, .. } => Some(number_in(&body)),
        AttemptOutcome::Absent => Some(0),
        _ => None,
    }
}

fn observed_text(run: &VerifyRun<'_>, daemon: usize, observed: Option<u64>) -> String {
    let url = &run.daemons[daemon].url;
    match observed {
        None => format!("{url} does not respond"),
        Some(0) => format!("{url} shows no such key"),
        Some(u64::MAX) => format!("{url} shows a value that no client wrote"),
        Some(value) => format!("{url} shows {value}"),
    }
}

/// Waits until all daemons return the same correct value. A timeout is a violation only if the cluster was fully connected throughout.
async fn converge(run: &VerifyRun<'_>, name: &str, expected: String, is_right: impl Fn(u64) -> bool) -> Result<(), CommandFailure> {
    let (end, request, mut was_connected) = (Instant::now() + run.args.settle, read(run, name), true);
    while !run.stop.is_set() {
        let is_last = Instant::now() >= end;
        let outcomes = join_all((0..run.daemons.len()).map(|daemon| run.send(daemon, &request))).await;
        let values = outcomes.into_iter().map(|outcome| Ok(observed(name, outcome?))).collect::<Result<Vec<_>, CommandFailure>>()?;
        if values[0].is_some_and(&is_right) && values.iter().all(|value| *value == values[0]) {
            lock(&run.report).converged_keys += 1;
            break;
        }
        was_connected = was_connected && !values.contains(&None) && is_fully_connected(run).await;
        if is_last && was_connected {
            let history = values.into_iter().enumerate().map(|(daemon, value)| observed_text(run, daemon, value)).collect();
            let what = format!("{expected}; after {:?} (--settle) without writes:", run.args.settle);
            run.report_violation(GuaranteeViolation {
                promise: "convergence",
                key: run.key_text(&run.args.eventual_namespace, name),
                what,
                history,
                at: 0,
            });
        } else if is_last {
            let undecided = &mut lock(&run.report).undecided;
            undecided.push("convergence cannot be checked while a daemon is down or partitioned".to_owned());
            undecided.dedup();
            break;
        }
        sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Whether every daemon reports that it can reach all the others.
async fn is_fully_connected(run: &VerifyRun<'_>) -> bool {
    join_all(run.daemons.iter().map(|daemon| daemon.regions())).await.into_iter().all(|response| {
        response.is_ok_and(|list| {
            list.iter()
                .flat_map(|list| &list.regions)
                .flat_map(|region| &region.daemons)
                .all(|daemon| daemon.state <= ServingState::Unknown)
        })
    })
}
