//! The upstreams of an origin: which one gets a request, and what happens when that goes wrong.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::{Request, Response};
use isochrone_config::{BalanceSpec, TransferSpec};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::attempt::{AttemptEnd, TryFault, try_once};
use super::balance::{UpstreamCandidate, by_key, least};
use super::fault::ExchangeFault;
use super::meter::UpstreamMeter;
use super::outgoing::OutgoingRequest;
use super::retry::{UpstreamRetryBudget, deserves_new_connection, is_worth_another};
use super::server::{NoConnection, UpstreamServer};
use super::{FetchFailure, Fetched, LentRequest, Sending, Try, UpstreamError, UpstreamHealth};
use crate::body::{RequestBody, ResponseBody};

/// So often a request gets a new connection in place of a dead one, beside the tries that the settings allow.
const RENEWALS_MAX: usize = 2;

/// How old a connection that many share may be when idle ones are avoided.
const SHARED_AGE_MAX: Duration = Duration::from_secs(1);

/// An upstream's place in a pool.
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
    /// What is wrong with upstreams that were left out.
    pub(super) faults: Vec<String>,
    pub(super) budget: UpstreamRetryBudget,
    /// Grows with each choice: chance starts from it.
    pub(super) seed: AtomicU64,
    pub(super) meter: Arc<UpstreamMeter>,
}

/// Where a request stands.
struct FetchCourse {
    tries: Vec<Try>,
    /// Tries that took a new connection in place of a dead one.
    renewals: usize,
    /// The same upstream again; over a connection that was opened after that moment, where it matters.
    again: Option<(usize, Option<Instant>)>,
}

impl Pool {
    /// Sends a request, and tries again where nothing can have run twice.
    ///
    /// The target's path and query, and `Host`, are what the origin sees. A request with an `Upgrade` field asks for an upgrade; `Connection` is added here.
    ///
    /// # Errors
    /// [`UpstreamError`] tells whether it may have run.
    pub async fn send(&self, request: Request<RequestBody>, sending: Sending) -> Result<Fetched, FetchFailure> {
        self.fetch(&mut OutgoingRequest::new(request, sending, Instant::now())).await
    }

    /// As [`Self::send`].
    pub(crate) async fn send_lent(&self, request: LentRequest<'_>, sending: Sending) -> Result<Fetched, FetchFailure> {
        self.fetch(&mut OutgoingRequest::lent(request, sending)).await
    }

    async fn fetch(&self, outgoing: &mut OutgoingRequest<'_>) -> Result<Fetched, FetchFailure> {
        self.meter.requests.increment(1);
        self.budget.earn();
        let mut course = FetchCourse { tries: Vec::with_capacity(1), renewals: 0, again: None };
        let mut error = None;
        loop {
            let again = course.again.take();
            let Some(index) = again.map(|(index, _)| index).or_else(|| self.choose(outgoing, &course.tries)) else {
                let error = error.unwrap_or_else(|| UpstreamError::Unreachable(self.without_upstream()));
                return Err(FetchFailure { error, tries: course.tries });
            };
            let opened_after = again.and_then(|(_, moment)| moment).or_else(|| self.avoids_idle(outgoing));
            let tried = try_once(&self.members[index].server, &self.transfer, outgoing, opened_after).await;
            match self.judge(tried, index, outgoing, &mut course) {
                RetryVerdict::Answer(response) => return Ok(Fetched { response: *response, tries: course.tries }),
                RetryVerdict::Again(because) => error = Some(because),
                RetryVerdict::GiveUp(error) => return Err(FetchFailure { error, tries: course.tries }),
            }
        }
    }

    /// What follows from a try, which is noted.
    fn judge(&self, tried: AttemptEnd, index: usize, outgoing: &OutgoingRequest<'_>, course: &mut FetchCourse) -> RetryVerdict {
        let upstream = Arc::clone(&self.members[index].server.url);
        let AttemptEnd { result, connected, took, was_used } = tried;
        let failure = result.as_ref().err().map(TryFault::to_string);
        course.tries.push(Try { upstream, connected, took, failure });
        let may_go_on = course.tries.len() - course.renewals < self.transfer.tries as usize && outgoing.can_repeat();
        match result {
            Ok(response) => {
                let is_worth_it = self.transfer.retry_on_5xx && is_worth_another(&outgoing.method, response.status());
                if is_worth_it && may_go_on && self.budget.spend() {
                    let has_other = self.members.iter().any(|member| is_untried(member, &course.tries));
                    course.again = (!has_other).then_some((index, None));
                    return RetryVerdict::Again(UpstreamError::Broken(format!("the origin answered {}", response.status())));
                }
                RetryVerdict::Answer(Box::new(response))
            }
            Err(TryFault::NoConnection(fault)) => {
                let is_full = matches!(fault, NoConnection::Full(_));
                let error = UpstreamError::from(fault);
                if may_go_on && (is_full || self.budget.spend()) { RetryVerdict::Again(error) } else { RetryVerdict::GiveUp(error) }
            }
            Err(TryFault::Exchange(fault)) => {
                let deserves = deserves_new_connection(&fault, was_used, outgoing.is_idempotent());
                if deserves && outgoing.can_repeat() && course.renewals < RENEWALS_MAX {
                    self.budget.owe();
                    course.renewals += 1;
                    course.again = Some((index, Some(Instant::now())));
                    return RetryVerdict::Again(fault.into());
                }
                RetryVerdict::GiveUp(fault.into())
            }
        }
    }

    /// Idle connections died too often of late: idempotent requests do without them for a while, and so need no retries.
    fn avoids_idle(&self, outgoing: &OutgoingRequest<'_>) -> Option<Instant> {
        let now = (outgoing.is_idempotent() && self.budget.is_in_debt()).then(Instant::now)?;
        Some(now.checked_sub(SHARED_AGE_MAX).unwrap_or(now))
    }

    /// An upstream that was not tried yet, by the place in the pool.
    fn choose(&self, outgoing: &OutgoingRequest<'_>, tries: &[Try]) -> Option<usize> {
        if let ([_], []) = (&*self.members, tries) {
            return Some(0);
        }
        let now = Instant::now();
        let candidates = |is_wanted: &dyn Fn(&PoolMember, f64) -> bool| -> Vec<UpstreamCandidate> {
            let members = self.members.iter().enumerate().filter(|(_, member)| is_untried(member, tries));
            let wanted = members.map(|(index, member)| (index, member, member.server.health.share()));
            let wanted = wanted.filter(|(_, member, share)| is_wanted(member, *share));
            let candidate = |(index, member, share): (usize, &PoolMember, f64)| UpstreamCandidate {
                index,
                // Where nobody is well, weights alone count.
                weight: f64::from(member.weight.max(1)) * if share > 0.0 { share } else { 1.0 },
                in_flight: member.server.in_flight(),
                latency: member.server.latency.faded(now),
            };
            wanted.map(candidate).collect()
        };
        let mut found = candidates(&|member, share| !member.is_backup && share > 0.0);
        if found.is_empty() {
            found = candidates(&|member, share| member.is_backup && share > 0.0);
        }
        if found.is_empty() {
            found = candidates(&|_, _| true);
        }
        (!found.is_empty()).then(|| self.pick(&found, outgoing))
    }

    fn pick(&self, candidates: &[UpstreamCandidate], outgoing: &OutgoingRequest<'_>) -> usize {
        let by_key = |key: &[u8]| by_key(candidates, key, |index| xxh3_64(self.members[index].server.url.as_bytes()));
        let cookie = match &self.transfer.balance {
            BalanceSpec::Client => return by_key(outgoing.sending.client.to_string().as_bytes()),
            BalanceSpec::Uri => return by_key(outgoing.target()),
            BalanceSpec::Cookie(name) => outgoing.cookie(name),
            BalanceSpec::Least => None,
        };
        match cookie {
            Some(value) => by_key(value),
            None => least(candidates, &mut SmallRng::seed_from_u64(self.seed.fetch_add(1, Ordering::Relaxed))),
        }
    }

    fn without_upstream(&self) -> String {
        if self.faults.is_empty() { format!("{} has no upstream", self.name) } else { self.faults.join("; ") }
    }

    /// How its upstreams are.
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

fn is_untried(member: &PoolMember, tries: &[Try]) -> bool {
    tries.iter().all(|tried| !Arc::ptr_eq(&tried.upstream, &member.server.url))
}

/// What becomes of a request after a try.
enum RetryVerdict {
    Answer(Box<Response<ResponseBody>>),
    Again(UpstreamError),
    GiveUp(UpstreamError),
}

impl From<NoConnection> for UpstreamError {
    fn from(fault: NoConnection) -> Self {
        match fault {
            NoConnection::Unreachable(text) => Self::Unreachable(text),
            NoConnection::Full(text) => Self::Full(text),
        }
    }
}

impl From<ExchangeFault> for UpstreamError {
    fn from(fault: ExchangeFault) -> Self {
        match fault {
            ExchangeFault::Unsent(text) => Self::Unreachable(text),
            ExchangeFault::Silent(text) | ExchangeFault::Broken(text) | ExchangeFault::Visitor(text) => Self::Broken(text),
            ExchangeFault::Garbage(text) => Self::Garbage(text),
            ExchangeFault::Late => Self::Late,
        }
    }
}
