//! The upstreams of an origin: which one gets a request, and when a request is retried.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::{HeaderValue, Request, Response};
use isochrone_config::{BalanceSpec, TransferSpec};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::attempt::{Attempt, AttemptError, try_once};
use super::backpressure::{MemoryPressure, admit, must_wait, wait_for_memory};
use super::balance::{UpstreamCandidate, by_key, least};
use super::detour::Detour;
use super::error::ExchangeError;
use super::meter::UpstreamMeter;
use super::outgoing::OutgoingRequest;
use super::pinned::ConnectionOwner;
use super::probe::probe_any;
use super::retry::{UpstreamRetryBudget, is_retryable_status, may_retry_on_new_connection};
use super::server::{NoConnection, UpstreamServer};
use super::{BorrowedRequest, FetchFailure, Fetched, Io, Sending, Try, UpstreamError, UpstreamHealth};
use crate::body::{RequestBody, ResponseBody};
use crate::message::{PreferredUpstream, SendOnce};

/// How often a request may get a new connection in place of a dead one. This does not count against `tries`.
const RENEWALS_MAX: usize = 2;

/// How old an HTTP/2 connection may be while idle connections are avoided.
const SHARED_AGE_MAX: Duration = Duration::from_secs(1);

/// An upstream and its role in a pool.
pub(super) struct PoolMember {
    pub(super) server: Arc<UpstreamServer>,
    pub(super) weight: u32,
    pub(super) is_backup: bool,
}

/// The upstreams of one origin.
pub struct Pool {
    pub(super) name: Arc<str>,
    pub(super) members: Vec<PoolMember>,
    pub(super) transfer: TransferSpec,
    /// Why configured upstreams were left out.
    pub(super) errors: Vec<String>,
    pub(super) detour: Option<Box<Detour>>,
    pub(super) budget: UpstreamRetryBudget,
    /// Seeds each random choice, and is incremented by it.
    pub(super) seed: AtomicU64,
    pub(super) meter: Arc<UpstreamMeter>,
}

/// The attempts of one request so far.
struct FetchProgress {
    tries: Vec<Try>,
    /// Attempts that replaced a dead connection.
    renewals: usize,
    /// Retry at this upstream, optionally on a connection opened after this time.
    again: Option<(usize, Option<Instant>)>,
}

impl Pool {
    /// Sends a request, and retries it where that is safe.
    ///
    /// The origin gets the target's path and query, and `Host`. An `Upgrade` header asks for an upgrade; `Connection` is added here.
    ///
    /// # Errors
    /// [`UpstreamError`] says whether the request may have run.
    pub async fn send(&self, request: Request<RequestBody>, sending: Sending) -> Result<Fetched, FetchFailure> {
        self.fetch(&OutgoingRequest::new(request, sending)).await
    }

    /// Like [`Self::send`], without copying the headers.
    pub(crate) async fn send_borrowed(&self, request: BorrowedRequest<'_>, sending: Sending) -> Result<Fetched, FetchFailure> {
        self.fetch(&OutgoingRequest::borrowed(request, sending)).await
    }

    async fn fetch(&self, outgoing: &OutgoingRequest<'_>) -> Result<Fetched, FetchFailure> {
        self.meter.requests.increment(1);
        let mut detour = self.detour.as_deref();
        if !self.is_reachable()
            && let Some(detour) = detour.take()
            && let Some(result) = Box::pin(detour.fetch(self, outgoing)).await
        {
            return result;
        }
        let result = self.fetch_direct(outgoing).await;
        if let (Ok(_), Some(detour)) = (&result, &self.detour) {
            detour.record_direct_response();
        }
        if let Err(FetchFailure { error: UpstreamError::Unreachable(_), .. }) = &result
            && let Some(detour) = detour
            && outgoing.can_retry()
            && let Some(result) = Box::pin(detour.fetch(self, outgoing)).await
        {
            return result;
        }
        result
    }

    fn is_reachable(&self) -> bool {
        self.members.iter().any(|member| member.server.reachability.is_reachable())
    }

    pub(super) fn servers(&self) -> Vec<Arc<UpstreamServer>> {
        self.members.iter().map(|member| Arc::clone(&member.server)).collect()
    }

    /// Sends a request to this pool's own upstreams.
    pub(super) async fn fetch_direct(&self, outgoing: &OutgoingRequest<'_>) -> Result<Fetched, FetchFailure> {
        let _permit = admit(MemoryPressure::of_process()).map_err(|error| FetchFailure { error, tries: Vec::new() })?;
        self.budget.earn();
        let mut progress = FetchProgress { tries: Vec::with_capacity(1), renewals: 0, again: None };
        let mut error = None;
        loop {
            let again = progress.again.take();
            let Some(index) = again.map(|(index, _)| index).or_else(|| self.choose(outgoing, &progress.tries)) else {
                let error = error.unwrap_or_else(|| UpstreamError::Unreachable(self.without_upstream()));
                return Err(FetchFailure { error, tries: progress.tries });
            };
            let opened_after = again.and_then(|(_, moment)| moment).or_else(|| self.avoids_idle(outgoing));
            let tried = try_once(&self.members[index].server, &self.transfer, outgoing, opened_after).await;
            match self.decide(tried, index, outgoing, &mut progress) {
                RetryVerdict::Respond(response) => {
                    if must_wait(MemoryPressure::of_process(), response.body())
                        && let Err(error) = Box::pin(wait_for_memory(MemoryPressure::of_process)).await
                    {
                        return Err(FetchFailure { error, tries: progress.tries });
                    }
                    return Ok(Fetched { response, tries: progress.tries });
                }
                RetryVerdict::Retry(cause) => error = Some(cause),
                RetryVerdict::GiveUp(error) => return Err(FetchFailure { error, tries: progress.tries }),
            }
        }
    }

    /// Records an attempt and decides what follows.
    fn decide(&self, tried: Attempt, index: usize, outgoing: &OutgoingRequest<'_>, progress: &mut FetchProgress) -> RetryVerdict {
        let upstream = Arc::clone(&self.members[index].server.url);
        let Attempt { result, connected, took, is_reused } = tried;
        let failure = result.as_ref().err().map(AttemptError::to_string);
        progress.tries.push(Try { upstream, connected, took, failure });
        let may_go_on = progress.tries.len() - progress.renewals < self.transfer.tries as usize && outgoing.can_retry();
        match result {
            Ok(response) => {
                let is_worth_it =
                    self.transfer.retry_on_5xx && !is_sent_once(outgoing) && is_retryable_status(outgoing.method(), response.status());
                if is_worth_it && may_go_on && self.budget.spend() {
                    let has_other = self.members.iter().any(|member| is_untried(member, &progress.tries));
                    progress.again = (!has_other).then_some((index, None));
                    return RetryVerdict::Retry(UpstreamError::Broken(format!("the origin responded with {}", response.status())));
                }
                RetryVerdict::Respond(response)
            }
            Err(AttemptError::NoConnection(error)) => {
                let is_full = matches!(error, NoConnection::Full(_));
                let error = UpstreamError::from(error);
                if may_go_on && (is_full || self.budget.spend()) { RetryVerdict::Retry(error) } else { RetryVerdict::GiveUp(error) }
            }
            Err(AttemptError::Exchange(error)) => {
                let may_retry = may_retry_on_new_connection(&error, is_reused, outgoing.is_idempotent() && !is_sent_once(outgoing));
                if may_retry && outgoing.can_retry() && progress.renewals < RENEWALS_MAX {
                    self.budget.owe();
                    progress.renewals += 1;
                    progress.again = Some((index, Some(Instant::now())));
                    return RetryVerdict::Retry(error.into());
                }
                RetryVerdict::GiveUp(error.into())
            }
        }
    }

    /// If idle connections have often been dead lately, idempotent requests avoid them for a while and so need no retries.
    fn avoids_idle(&self, outgoing: &OutgoingRequest<'_>) -> Option<Instant> {
        let now = (outgoing.is_idempotent() && self.budget.is_in_debt() || is_sent_once(outgoing)).then(Instant::now)?;
        Some(now.checked_sub(SHARED_AGE_MAX).unwrap_or(now))
    }

    /// The index of an upstream that was not tried yet.
    fn choose(&self, outgoing: &OutgoingRequest<'_>, tries: &[Try]) -> Option<usize> {
        if let ([_], []) = (&*self.members, tries) {
            return Some(0);
        }
        if let Some(index) = self.sticky(outgoing, tries) {
            return Some(index);
        }
        let now = Instant::now();
        let candidates = |is_wanted: &dyn Fn(&PoolMember, f64) -> bool| -> Vec<UpstreamCandidate> {
            let members = self.members.iter().enumerate().filter(|(_, member)| is_untried(member, tries));
            let wanted = members.map(|(index, member)| (index, member, member.server.health.share()));
            let wanted = wanted.filter(|(_, member, share)| is_wanted(member, *share));
            let candidate = |(index, member, share): (usize, &PoolMember, f64)| UpstreamCandidate {
                index,
                // If no upstream is healthy, only the weights count.
                weight: f64::from(member.weight.max(1)) * if share > 0.0 { share } else { 1.0 },
                in_flight: member.server.in_flight(),
                latency: member.server.latency.decayed(now),
            };
            wanted.map(candidate).collect()
        };
        // A first attempt finds out whether an upstream is back. A retry may be the last, and does not take that chance.
        let is_usable = |member: &PoolMember, share: f64| share > 0.0 && (tries.is_empty() || member.server.reachability.is_reachable());
        let mut found = candidates(&|member, share| !member.is_backup && is_usable(member, share));
        if found.is_empty() {
            found = candidates(&is_usable);
        }
        if found.is_empty() {
            found = candidates(&|_, share| share > 0.0);
        }
        if found.is_empty() {
            found = candidates(&|_, _| true);
        }
        (!found.is_empty()).then(|| self.pick(&found, outgoing))
    }

    /// The upstream that the request asks for, or that its client has authenticated with, if it is healthy and was not tried yet.
    fn sticky(&self, outgoing: &OutgoingRequest<'_>, tries: &[Try]) -> Option<usize> {
        let find = |is_wanted: &dyn Fn(&Arc<str>) -> bool| {
            self.members
                .iter()
                .position(|member| is_wanted(&member.server.url) && is_untried(member, tries) && member.server.health.share() > 0.0)
        };
        if let ConnectionOwner::Client(pinned, client) = &outgoing.owner
            && let Some(index) = find(&|url| pinned.has(url, *client))
        {
            return Some(index);
        }
        let PreferredUpstream(preferred) = outgoing.extensions().get()?;
        find(&|url| url == preferred)
    }

    fn pick(&self, candidates: &[UpstreamCandidate], outgoing: &OutgoingRequest<'_>) -> usize {
        let by_key = |key: &[u8]| by_key(candidates, key, |index| xxh3_64(self.members[index].server.url.as_bytes()));
        let cookie = match &self.transfer.balance {
            BalanceSpec::Client => return by_key(outgoing.sending.client.to_string().as_bytes()),
            BalanceSpec::Uri => return by_key(outgoing.target().as_bytes()),
            BalanceSpec::Cookie(name) => outgoing.cookie(name),
            BalanceSpec::Least => None,
        };
        match cookie {
            Some(value) => by_key(value),
            None => least(candidates, &mut SmallRng::seed_from_u64(self.seed.fetch_add(1, Ordering::Relaxed))),
        }
    }

    fn without_upstream(&self) -> String {
        if self.errors.is_empty() { format!("{} has no upstream", self.name) } else { self.errors.join("; ") }
    }

    /// Whether an upstream that health checks have not marked down can be reached with this `Host`. It probes them.
    pub(crate) async fn has_healthy_upstream(&self, host: &str, within: Duration) -> bool {
        let host = HeaderValue::from_bytes(self.transfer.host.as_deref().unwrap_or(host).as_bytes()).ok();
        let mut servers = self.servers();
        servers.retain(|server| !server.health.is_down());
        probe_any(&servers, host.as_ref(), within.min(self.transfer.connect_timeout)).await
    }

    /// Whether requests take a detour, and that works.
    pub(crate) async fn has_detour(&self, host: &str, within: Duration) -> bool {
        let Some(detour) = self.detour.as_ref().and_then(|detour| detour.pool()) else { return false };
        !self.is_reachable() && detour.has_healthy_upstream(host, within).await
    }

    /// Connects to an upstream for another daemon, unless health checks have marked it down.
    pub(crate) async fn connect_for_peer(&self, url: &str) -> Option<(SocketAddr, Box<dyn Io>)> {
        let server = self.members.iter().map(|member| &member.server).find(|server| *server.url == *url && !server.health.is_down())?;
        let within = self.transfer.connect_timeout;
        tokio::time::timeout(within, server.opener.reach(within)).await.ok()?.ok()
    }

    /// The health of its upstreams.
    #[must_use]
    pub fn health(&self) -> Vec<UpstreamHealth> {
        let health = |member: &PoolMember| {
            let server = &member.server;
            let is_up = server.health.share() > 0.0;
            UpstreamHealth {
                upstream: Arc::clone(&server.url),
                is_up,
                reason: if is_up { None } else { server.health.reason() },
                in_flight: server.in_flight(),
                latency: server.latency.last(),
            }
        };
        self.members.iter().map(health).collect()
    }
}

fn is_sent_once(outgoing: &OutgoingRequest<'_>) -> bool {
    outgoing.extensions().get::<SendOnce>().is_some()
}

fn is_untried(member: &PoolMember, tries: &[Try]) -> bool {
    tries.iter().all(|tried| !Arc::ptr_eq(&tried.upstream, &member.server.url))
}

/// What happens to a request after an attempt.
enum RetryVerdict {
    Respond(Response<ResponseBody>),
    Retry(UpstreamError),
    GiveUp(UpstreamError),
}

impl From<NoConnection> for UpstreamError {
    fn from(error: NoConnection) -> Self {
        match error {
            NoConnection::Unreachable(text) => Self::Unreachable(text),
            NoConnection::Full(text) => Self::Full(text),
        }
    }
}

impl From<ExchangeError> for UpstreamError {
    fn from(error: ExchangeError) -> Self {
        match error {
            ExchangeError::NotSent(text) => Self::Unreachable(text),
            ExchangeError::NoResponse(text) | ExchangeError::Reset(text) | ExchangeError::Client(text) => Self::Broken(text),
            ExchangeError::Invalid(text) => Self::Garbage(text),
            ExchangeError::Timeout => Self::Late,
        }
    }
}
