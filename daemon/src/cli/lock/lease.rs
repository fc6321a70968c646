//! A lease, as its holder sees it: until when it may act, and how it is renewed through whichever daemon answers.

use std::time::Duration;

use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::super::address::{encoded, url_query};
use super::super::args::DaemonAccess;
use super::super::client::{ApiRequest, DaemonClient, RequestPayload, RetryPatience};
use super::super::failure::{CommandFailure, ExitReason};
use super::super::keys::random_name;
use super::args::LockArgs;
use super::clock::BootTime;

/// How often each daemon is asked before a lock is given up that none of them gives.
const ROUNDS: u32 = 6;
/// The pause after all daemons have been asked in vain; each further one is twice as long.
const PAUSE: Duration = Duration::from_millis(50);
/// The longest wait of one request: what daemons allow that were left alone (`locks.wait_max`). Then it stands in line anew.
const LINE: Duration = Duration::from_secs(300);
/// The pause before standing in line anew.
const AGAIN: Duration = Duration::from_millis(250);
/// The shortest time that a renewal gets, however short the lease: a strong write across the Earth.
const RENEWAL_MIN: Duration = Duration::from_millis(500);

/// The same lock at one daemon after the other.
pub(super) struct LockDaemons {
    /// For acquisitions, which may wait in line.
    patient: Vec<DaemonClient>,
    /// For all else: who does not answer soon is passed over while the lease is still good.
    quick: Vec<DaemonClient>,
    current: usize,
    /// The lock's path.
    path: String,
}

/// What a daemon answers to an acquisition or a renewal.
#[derive(Debug, Deserialize)]
struct GrantedLease {
    token: u64,
    lease: String,
}

impl LockDaemons {
    /// Nothing is sent yet.
    ///
    /// # Errors
    /// As [`DaemonClient::new`].
    pub(super) fn new(args: &LockArgs, path: String) -> Result<Self, CommandFailure> {
        let clients = |timeout: Duration| {
            let access = DaemonAccess { timeout, ..args.access.clone() };
            args.urls.iter().map(|url| DaemonClient::new(url, &access, RetryPatience::NONE, 1)).collect::<Result<Vec<_>, _>>()
        };
        let soon = (args.ttl / 6).max(RENEWAL_MIN).min(args.access.timeout);
        Ok(Self { patient: clients(args.wait.min(LINE).saturating_add(args.access.timeout))?, quick: clients(soon)?, current: 0, path })
    }

    /// Asks the current daemon; after a failure the next one is current.
    async fn ask(&mut self, clients: fn(&Self) -> &[DaemonClient], ask: &ApiRequest) -> Result<Value, CommandFailure> {
        let answer = clients(self)[self.current].json(ask).await;
        if answer.as_ref().is_err_and(|failure| failure.kind() != Some("held")) {
            self.current = (self.current + 1) % self.quick.len();
        }
        answer
    }

    /// After so many failures: a pause once every daemon has been asked.
    async fn pause(&self, failures: u32) {
        let count = self.quick.len() as u32;
        if failures.is_multiple_of(count) {
            tokio::time::sleep(PAUSE * (1 << (failures / count - 1).min(5))).await;
        }
    }
}

/// Whether another daemon, or the same a little later, may answer otherwise.
fn is_passing(failure: &CommandFailure) -> bool {
    matches!(failure.exit, ExitReason::Unreachable | ExitReason::NothingApplied | ExitReason::OutcomeUnknown)
        || matches!(failure.kind(), Some("request-in-progress" | "overloaded"))
}

/// A lock that this process holds.
pub(super) struct HeldLease {
    daemons: LockDaemons,
    granted: GrantedLease,
    ttl: Duration,
    /// When the last renewal was sent that succeeded.
    since: BootTime,
}

/// Waits for the lock, and tells `on_wait` who holds it meanwhile.
///
/// # Errors
/// Why it was not had. If it was granted after all, it ends with its lease.
pub(super) async fn acquire(
    mut daemons: LockDaemons,
    args: &LockArgs,
    owner: &str,
    on_wait: impl FnOnce(&CommandFailure),
) -> Result<HeldLease, CommandFailure> {
    let end = BootTime::now() + args.wait;
    // The first time without waiting: whoever has to wait is to know for whom.
    let (mut wait, mut on_wait) = (Duration::ZERO, Some(on_wait));
    let (mut name, mut sent, mut failures) = (random_name("lock"), BootTime::now(), 0);
    let granted = loop {
        let body = json!({ "owner": owner, "ttl_ms": millis(args.ttl), "wait_ms": millis(wait) }).to_string();
        let ask =
            ApiRequest::new(Method::POST, &*daemons.path).header("idempotency-key", &name)?.header("content-type", "application/json")?;
        let refused = match daemons.ask(|all| &all.patient, &ask.payload(RequestPayload::Bytes(body.into()))).await {
            Ok(answer) => break understood(answer)?,
            Err(refused) => refused,
        };
        wait = end.left().min(LINE);
        if matches!(refused.kind(), Some("held" | "lock-queue-full")) && !wait.is_zero() {
            match on_wait.take() {
                Some(tell) => tell(&refused),
                // The line is full, or the place in it was given up.
                None => tokio::time::sleep(AGAIN.min(wait)).await,
            }
            // What was asked under that name has its answer.
            (name, sent) = (random_name("lock"), BootTime::now());
            continue;
        }
        failures += 1;
        if !is_passing(&refused) || failures >= ROUNDS * daemons.quick.len() as u32 {
            return Err(refused);
        }
        daemons.pause(failures).await;
    };
    let mut lease = HeldLease { daemons, granted, ttl: args.ttl, since: sent };
    if sent.ago() > args.ttl / 3 {
        // It waited in line, and cannot know when its time began. That of a renewal begins when it is sent.
        lease.since = BootTime::now();
        lease.renew().await?;
    }
    Ok(lease)
}

fn understood(answer: Value) -> Result<GrantedLease, CommandFailure> {
    serde_json::from_value(answer).map_err(|error| CommandFailure::failed("the daemon's answer is not that of a lock", error.to_string()))
}

impl HeldLease {
    /// The fencing token.
    pub(super) fn token(&self) -> u64 {
        self.granted.token
    }

    /// What renews and gives back the lock.
    pub(super) fn text(&self) -> &str {
        &self.granted.lease
    }

    /// Until when its holder may act (rule L2): 5 % less than the lease, for clocks that run unevenly.
    fn until(&self) -> BootTime {
        self.since + self.ttl.mul_f64(0.95)
    }

    /// Renews it every third of its time, and returns only when it is lost, with the reason.
    pub(super) async fn keep(&mut self) -> CommandFailure {
        loop {
            (self.since + self.ttl / 3).reached().await;
            if let Err(lost) = self.renew().await {
                return lost;
            }
        }
    }

    /// Renews it through the first daemon that does, while it is still good.
    async fn renew(&mut self) -> Result<(), CommandFailure> {
        let body = json!({ "lease": self.granted.lease, "ttl_ms": millis(self.ttl) }).to_string();
        let ask = ApiRequest::new(Method::PUT, &*self.daemons.path)
            .header("content-type", "application/json")?
            .payload(RequestPayload::Bytes(body.into()));
        let (until, mut failures, mut last) = (self.until(), 0, None);
        loop {
            let sent = BootTime::now();
            let renewed = tokio::select! {
                biased;
                () = until.reached() => return Err(expired(last)),
                renewed = self.daemons.ask(|all| &all.quick, &ask) => renewed,
            };
            match renewed {
                Ok(_) => {
                    self.since = sent;
                    return Ok(());
                }
                Err(lost) if lost.kind() == Some("lease-lost") => return Err(lost),
                Err(failure) => last = Some(failure),
            }
            failures += 1;
            tokio::select! {
                biased;
                () = until.reached() => return Err(expired(last)),
                () = self.daemons.pause(failures) => {}
            }
        }
    }

    /// Gives the lock back, unless it is lost already: then it may be somebody else's.
    ///
    /// # Errors
    /// When no daemon took it; it ends by itself then.
    pub(super) async fn release(mut self) -> Result<(), CommandFailure> {
        let path = format!("{}?lease={}", self.daemons.path, url_query(self.granted.lease.as_bytes()));
        let (ask, mut failures) = (ApiRequest::new(Method::DELETE, path), 0);
        while !self.until().left().is_zero() {
            match self.daemons.ask(|all| &all.quick, &ask).await {
                Ok(_) => return Ok(()),
                Err(failure) if failure.kind() == Some("lease-lost") && failures > 0 => return Ok(()),
                Err(failure) if !is_passing(&failure) || failures + 1 >= ROUNDS * self.daemons.quick.len() as u32 => return Err(failure),
                Err(_) => failures += 1,
            }
            self.daemons.pause(failures).await;
        }
        Ok(())
    }
}

fn expired(last: Option<CommandFailure>) -> CommandFailure {
    let detail = last.map_or_else(|| "this machine slept, or was too busy to renew it".to_owned(), |failure| failure.to_string());
    CommandFailure::failed("the lease has ended and could not be renewed", detail)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// A lock's name as the `Isochrone-Fence` header has it, with its token.
pub(super) fn fence(name: &str, token: u64) -> String {
    format!("{}={token}", encoded(name.as_bytes()))
}
