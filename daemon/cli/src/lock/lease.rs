//! The client's side of a lease: acquiring it, tracking how long it is valid, and renewing it through any reachable daemon.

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

/// How many times each daemon is tried before an acquire or a release fails.
const ROUNDS: u32 = 6;
/// The backoff after all daemons have failed once. It doubles with each further round.
const PAUSE: Duration = Duration::from_millis(50);
/// The longest wait of one request, which is the default of `locks.wait_max`. After that the client queues again.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(300);
/// The pause before queueing again.
const REQUEUE_PAUSE: Duration = Duration::from_millis(250);
/// The shortest timeout of a renewal, however short the lease. It allows for a strong write between continents.
const RENEWAL_MIN: Duration = Duration::from_millis(500);

/// Clients for one lock, which fail over from one daemon to the next.
pub(super) struct LockDaemons {
    /// Clients with a long timeout, for acquisitions, which may wait in the queue.
    long_timeout: Vec<DaemonClient>,
    /// Clients with a short timeout, for all other requests. They skip a slow daemon while the lease is still valid.
    short_timeout: Vec<DaemonClient>,
    current: usize,
    /// The lock's path.
    path: String,
}

/// The response to an acquisition or a renewal.
#[derive(Debug, Deserialize)]
struct GrantedLease {
    token: u64,
    lease: String,
}

impl LockDaemons {
    /// Creates the clients, without sending anything.
    ///
    /// # Errors
    /// As [`DaemonClient::new`].
    pub(super) fn new(args: &LockArgs, path: String) -> Result<Self, CommandFailure> {
        let clients = |timeout: Duration| {
            let access = DaemonAccess { timeout, ..args.access.clone() };
            args.urls.iter().map(|url| DaemonClient::new(url, &access, RetryPatience::NONE, 1)).collect::<Result<Vec<_>, _>>()
        };
        let soon = (args.ttl / 6).max(RENEWAL_MIN).min(args.access.timeout);
        Ok(Self {
            long_timeout: clients(args.wait.min(QUEUE_WAIT_MAX).saturating_add(args.access.timeout))?,
            short_timeout: clients(soon)?,
            current: 0,
            path,
        })
    }

    /// Sends a request to the current daemon. After any failure but `held`, switches to the next daemon.
    async fn send_with_failover(&mut self, clients: fn(&Self) -> &[DaemonClient], request: &ApiRequest) -> Result<Value, CommandFailure> {
        let response = clients(self)[self.current].json(request).await;
        if response.as_ref().is_err_and(|failure| failure.kind() != Some("held")) {
            self.current = (self.current + 1) % self.short_timeout.len();
        }
        response
    }

    /// Backs off if `failures` completes a round over all daemons.
    async fn pause(&self, failures: u32) {
        let count = self.short_timeout.len() as u32;
        if failures.is_multiple_of(count) {
            tokio::time::sleep(PAUSE * (1 << (failures / count - 1).min(5))).await;
        }
    }
}

/// Whether a retry, on this daemon or another, may succeed.
fn is_transient(failure: &CommandFailure) -> bool {
    matches!(failure.exit, ExitReason::Unreachable | ExitReason::NothingApplied | ExitReason::OutcomeUnknown)
        || matches!(failure.kind(), Some("request-in-progress" | "overloaded"))
}

/// A lock that this process holds.
pub(super) struct HeldLease {
    daemons: LockDaemons,
    granted: GrantedLease,
    ttl: Duration,
    /// When the last successful renewal was sent.
    renewed_at: BootTime,
}

/// Acquires the lock. If it has to wait, it calls `on_wait` once with the failure that names the holder.
///
/// # Errors
/// Why the lock was not acquired. If it was granted without this client's knowledge, its lease expires.
pub(super) async fn acquire(
    mut daemons: LockDaemons,
    args: &LockArgs,
    owner: &str,
    on_wait: impl FnOnce(&CommandFailure),
) -> Result<HeldLease, CommandFailure> {
    let end = BootTime::now() + args.wait;
    // The first attempt does not wait, so that the user can be told who holds the lock.
    let (mut wait, mut on_wait) = (Duration::ZERO, Some(on_wait));
    let (mut name, mut sent, mut failures) = (random_name("lock"), BootTime::now(), 0);
    let granted = loop {
        let body = json!({ "owner": owner, "ttl_ms": millis(args.ttl), "wait_ms": millis(wait) }).to_string();
        let request =
            ApiRequest::new(Method::POST, &*daemons.path).header("idempotency-key", &name)?.header("content-type", "application/json")?;
        let refused = match daemons.send_with_failover(|all| &all.long_timeout, &request.payload(RequestPayload::Bytes(body.into()))).await
        {
            Ok(response) => break parse_grant(response)?,
            Err(refused) => refused,
        };
        wait = end.remaining().min(QUEUE_WAIT_MAX);
        if matches!(refused.kind(), Some("held" | "lock-queue-full")) && !wait.is_zero() {
            match on_wait.take() {
                Some(notify) => notify(&refused),
                // The queue is full, or the request's place in it has timed out.
                None => tokio::time::sleep(REQUEUE_PAUSE.min(wait)).await,
            }
            // The old idempotency key has its final response, so use a new one.
            (name, sent) = (random_name("lock"), BootTime::now());
            continue;
        }
        failures += 1;
        if !is_transient(&refused) || failures >= ROUNDS * daemons.short_timeout.len() as u32 {
            return Err(refused);
        }
        daemons.pause(failures).await;
    };
    let mut lease = HeldLease { daemons, granted, ttl: args.ttl, renewed_at: sent };
    if sent.elapsed() > args.ttl / 3 {
        // After waiting in the queue, the client cannot know when the lease started. A renewal counts from when it is sent.
        lease.renewed_at = BootTime::now();
        lease.renew().await?;
    }
    Ok(lease)
}

fn parse_grant(response: Value) -> Result<GrantedLease, CommandFailure> {
    serde_json::from_value(response).map_err(|error| CommandFailure::failed("the daemon sent an invalid lock response", error.to_string()))
}

impl HeldLease {
    /// The fencing token.
    pub(super) fn token(&self) -> u64 {
        self.granted.token
    }

    /// The lease string, which is needed to renew or release the lock.
    pub(super) fn text(&self) -> &str {
        &self.granted.lease
    }

    /// Until when the holder may act (rule L2). That is 5 % less than the TTL, to allow for clock drift.
    fn valid_until(&self) -> BootTime {
        self.renewed_at + self.ttl.mul_f64(0.95)
    }

    /// Renews the lease after each third of its TTL. Returns only when the lease is lost, with the reason.
    pub(super) async fn keep_alive(&mut self) -> CommandFailure {
        loop {
            (self.renewed_at + self.ttl / 3).sleep_until().await;
            if let Err(lost) = self.renew().await {
                return lost;
            }
        }
    }

    /// Renews the lease, trying each daemon in turn until one succeeds or the lease expires.
    async fn renew(&mut self) -> Result<(), CommandFailure> {
        let body = json!({ "lease": self.granted.lease, "ttl_ms": millis(self.ttl) }).to_string();
        let request = ApiRequest::new(Method::PUT, &*self.daemons.path)
            .header("content-type", "application/json")?
            .payload(RequestPayload::Bytes(body.into()));
        let (until, mut failures, mut last) = (self.valid_until(), 0, None);
        loop {
            let sent = BootTime::now();
            let renewed = tokio::select! {
                biased;
                () = until.sleep_until() => return Err(expired(last)),
                renewed = self.daemons.send_with_failover(|all| &all.short_timeout, &request) => renewed,
            };
            match renewed {
                Ok(_) => {
                    self.renewed_at = sent;
                    return Ok(());
                }
                Err(lost) if lost.kind() == Some("lease-lost") => return Err(lost),
                Err(failure) => last = Some(failure),
            }
            failures += 1;
            tokio::select! {
                biased;
                () = until.sleep_until() => return Err(expired(last)),
                () = self.daemons.pause(failures) => {}
            }
        }
    }

    /// Releases the lock. Does nothing if the lease has expired, because another client may hold the lock by then.
    ///
    /// # Errors
    /// When no daemon accepted the release. The lease then expires by itself.
    pub(super) async fn release(mut self) -> Result<(), CommandFailure> {
        let path = format!("{}?lease={}", self.daemons.path, url_query(self.granted.lease.as_bytes()));
        let (request, mut failures) = (ApiRequest::new(Method::DELETE, path), 0);
        while !self.valid_until().remaining().is_zero() {
            match self.daemons.send_with_failover(|all| &all.short_timeout, &request).await {
                Ok(_) => return Ok(()),
                Err(failure) if failure.kind() == Some("lease-lost") && failures > 0 => return Ok(()),
                Err(failure) if !is_transient(&failure) || failures + 1 >= ROUNDS * self.daemons.short_timeout.len() as u32 => {
                    return Err(failure);
                }
                Err(_) => failures += 1,
            }
            self.daemons.pause(failures).await;
        }
        Ok(())
    }
}

fn expired(last: Option<CommandFailure>) -> CommandFailure {
    let detail = last.map_or_else(|| "this machine was suspended, or was too busy to renew it".to_owned(), |failure| failure.to_string());
    CommandFailure::failed("the lease expired before it could be renewed", detail)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a lock's name and token for the `Isochrone-Fence` header.
pub(super) fn fence(name: &str, token: u64) -> String {
    format!("{}={token}", encoded(name.as_bytes()))
}
