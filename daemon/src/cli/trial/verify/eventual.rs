//! Sessions roam between daemons, each with a key of its own, and all add to one counter. In the end all daemons have to agree.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use http::{HeaderValue, Method};
use isochrone_edge::ServingState;
use isochrone_ident::lock;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{BrokenPromise, PAUSE, TryOutcome, VerifyRun, number_in};
use crate::cli::client::ApiRequest;
use crate::cli::failure::CommandFailure;

const SESSION: &str = "isochrone-session";
const COUNTER: &str = "counter";
/// Of all sessions together: within what `limits.counter_requests` allows by default.
const ADDITIONS_PER_SECOND: u64 = 3;

/// The only writer of its key. It writes 1, 2, 3 and so on; 0 stands for an absent key.
#[derive(Default)]
struct SessionWriter {
    name: String,
    token: Option<HeaderValue>,
    acknowledged: u64,
    /// Such a write may be applied at any later time.
    unknown: BTreeSet<u64>,
    added: u64,
    maybe_added: u64,
}

pub(super) async fn check(run: &VerifyRun<'_>) -> Result<(), CommandFailure> {
    let roaming =
        (0..run.args.clients).map(|client| SessionWriter { name: format!("session-{client}"), ..SessionWriter::default() }.roam(run));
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

    async fn roam(mut self, run: &VerifyRun<'_>) -> Result<Self, CommandFailure> {
        let ns = &run.args.eventual_namespace;
        for value in (1_u64..).take_while(|_| run.goes_on()) {
            match self.send(run, run.any_daemon(), run.keys.write(Method::PUT, "kv", ns, &self.name, value.to_string())).await? {
                TryOutcome::Done { .. } => self.acknowledged = value,
                TryOutcome::Unknown(_) => drop(self.unknown.insert(value)),
                _ => {}
            }
            let daemon = run.any_daemon();
            let outcome = self.send(run, daemon, read(run, &self.name)).await?;
            match shown(&self.name, outcome) {
                Some(value) if self.may_hold(value) => lock(&run.report).session_reads += 1,
                None => {}
                wrong => {
                    let (key, history) = (run.key_text(ns, &self.name), vec![shown_text(run, daemon, wrong)]);
                    run.violated(BrokenPromise { promise: "read-your-writes", key, what: self.expectation(), history, at: 0 });
                }
            }
            if (self.added + self.maybe_added) * u64::from(run.args.clients) <= run.began.elapsed().as_secs() * ADDITIONS_PER_SECOND {
                self.add_twice(run).await?;
            }
        }
        Ok(self)
    }

    async fn send(&mut self, run: &VerifyRun<'_>, daemon: usize, mut ask: ApiRequest) -> Result<TryOutcome, CommandFailure> {
        if let Some(token) = &self.token {
            ask.headers.insert(SESSION, token.clone());
        }
        let outcome = run.send(daemon, &ask).await?;
        if let TryOutcome::Done { headers, .. } = &outcome {
            self.token = headers.get(SESSION).cloned().or(self.token.take());
        }
        Ok(outcome)
    }

    /// Under one `Idempotency-Key`, so it counts once.
    async fn add_twice(&mut self, run: &VerifyRun<'_>) -> Result<(), CommandFailure> {
        let ask = run.keys.write(Method::POST, "counters", &run.args.eventual_namespace, COUNTER, r#"{"add":1}"#);
        let ask = ask.header("content-type", "application/json")?.header("idempotency-key", &format!("{:032x}", rand::random::<u128>()))?;
        match (run.send(run.any_daemon(), &ask).await?, run.send(run.any_daemon(), &ask).await?) {
            (TryOutcome::Done { .. }, _) | (_, TryOutcome::Done { .. }) => self.added += 1,
            (TryOutcome::Unknown(_), _) | (_, TryOutcome::Unknown(_)) => self.maybe_added += 1,
            _ => {}
        }
        Ok(())
    }
}

fn read(run: &VerifyRun<'_>, name: &str) -> ApiRequest {
    run.keys.ask(Method::GET, if name == COUNTER { "counters" } else { "kv" }, &run.args.eventual_namespace, name)
}

/// `None`: the read failed.
fn shown(name: &str, outcome: TryOutcome) -> Option<u64> {
    match outcome {
        TryOutcome::Done { body, .. } if name == COUNTER => {
            Some(serde_json::from_slice::<Value>(&body).ok().and_then(|counter| counter["value"].as_u64()).unwrap_or(u64::MAX))
        }
        TryOutcome::Done { body, .. } => Some(number_in(&body)),
        TryOutcome::Absent => Some(0),
        _ => None,
    }
}

fn shown_text(run: &VerifyRun<'_>, daemon: usize, shown: Option<u64>) -> String {
    let url = &run.daemons[daemon].url;
    match shown {
        None => format!("{url} does not answer"),
        Some(0) => format!("{url} shows no such key"),
        Some(u64::MAX) => format!("{url} shows bytes that nobody wrote"),
        Some(value) => format!("{url} shows {value}"),
    }
}

/// Waits until all daemons show the same right value. They are blamed only if the cluster was whole for all of that time.
async fn converge(run: &VerifyRun<'_>, name: &str, expected: String, is_right: impl Fn(u64) -> bool) -> Result<(), CommandFailure> {
    let (end, ask, mut was_whole) = (Instant::now() + run.args.settle, read(run, name), true);
    while !run.early.is_asked() {
        let is_last = Instant::now() >= end;
        let outcomes = join_all((0..run.daemons.len()).map(|daemon| run.send(daemon, &ask))).await;
        let values = outcomes.into_iter().map(|outcome| Ok(shown(name, outcome?))).collect::<Result<Vec<_>, CommandFailure>>()?;
        if values[0].is_some_and(&is_right) && values.iter().all(|value| *value == values[0]) {
            lock(&run.report).converged_keys += 1;
            break;
        }
        was_whole = was_whole && !values.contains(&None) && is_whole(run).await;
        if is_last && was_whole {
            let history = values.into_iter().enumerate().map(|(daemon, value)| shown_text(run, daemon, value)).collect();
            let what = format!("{expected}; after {:?} (--settle) without writes:", run.args.settle);
            run.violated(BrokenPromise {
                promise: "convergence",
                key: run.key_text(&run.args.eventual_namespace, name),
                what,
                history,
                at: 0,
            });
        } else if is_last {
            let undecided = &mut lock(&run.report).undecided;
            undecided.push("convergence cannot be judged while a daemon is away or cut off".to_owned());
            undecided.dedup();
            break;
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Whether every daemon reaches every other, as far as they tell.
async fn is_whole(run: &VerifyRun<'_>) -> bool {
    join_all(run.daemons.iter().map(|daemon| daemon.regions())).await.into_iter().all(|answer| {
        answer.is_ok_and(|list| {
            list.iter().flat_map(|list| &list.regions).flat_map(|region| &region.daemons).all(|one| one.state <= ServingState::Unknown)
        })
    })
}
