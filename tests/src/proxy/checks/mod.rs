//! The oracle: compares each exchange with what the origin would have sent that client directly.

mod bodies;
mod collapsing;
mod reuse;
mod sharing;
mod transparency;

use std::time::Duration;

use super::client::Ending;
use super::driver::{Exchange, History, PausedDownloads};
use super::message::Upload;
use super::origin::{Fetch, Moment};
use super::resource::{Caching, Reply, Resource, SECRET};
use super::setup::{Section, Setup, Topology};
use super::workload::Action;
use super::{Form, Invariant, Violation};

/// What the proxy may buffer for one paused connection beyond its budget.
const CONNECTION_BYTES_MAX: usize = 512 << 10;
/// Virtual time in which a fill is stored and a hint reaches the other daemons.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// The broken invariant and what went wrong.
type Checked = Result<(), (Invariant, String)>;

fn require(holds: bool, invariant: Invariant, problem: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err((invariant, problem())) }
}

/// Returns the first violation of each exchange, and those of the run as a whole.
pub(super) fn check(setup: &Setup, history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for resource in &history.resources {
        let exchanges: Vec<_> = history.exchanges.iter().filter(|exchange| exchange.resource == resource.id).collect();
        let fetches: Vec<_> = history.fetches.iter().filter(|fetch| fetch.resource == resource.id).collect();
        for exchange in &exchanges {
            let case = Case { setup, history, resource, exchanges: &exchanges, fetches: &fetches, exchange };
            violations.extend(case.check().err().map(|(invariant, problem)| Violation { invariant, problem, evidence: case.evidence() }));
        }
    }
    let of_run = [check_diagnoses(history), check_memory(setup, history)].into_iter().filter_map(Result::err);
    violations.extend(of_run.map(|(invariant, problem)| Violation { invariant, problem, evidence: String::new() }));
    violations
}

fn check_diagnoses(history: &History) -> Checked {
    let leak = history.diagnoses.iter().find(|output| output.contains(SECRET));
    leak.map_or(Ok(()), |output| Err((Invariant::Isolation, format!("`why` prints a client's credentials: {output}"))))
}

fn check_memory(setup: &Setup, history: &History) -> Checked {
    let (budget, counted) = (setup.memory_bytes(), history.memory_bytes);
    require(counted <= budget + budget / 4, Invariant::BoundedMemory, || {
        format!("a daemon counts {counted} bytes; its budget is {budget}")
    })?;
    let Some(PausedDownloads { clients, held_bytes }) = history.paused_downloads else { return Ok(()) };
    require(held_bytes <= (budget + budget / 4) as usize + clients * CONNECTION_BYTES_MAX, Invariant::BoundedMemory, || {
        format!("the proxy held {} MiB for {clients} paused downloads; its budget is {} MiB", held_bytes >> 20, budget >> 20)
    })
}

/// One exchange, with everything else that happened to its resource.
struct Case<'a> {
    setup: &'a Setup,
    history: &'a History,
    resource: &'a Resource,
    exchanges: &'a [&'a Exchange],
    fetches: &'a [&'a Fetch],
    exchange: &'a Exchange,
}

impl Case<'_> {
    fn check(&self) -> Checked {
        let Exchange { action, ending, response, .. } = self.exchange;
        require(*ending != Ending::Stalled, Invariant::Independence, || "the response stalled while the origin was ready".to_owned())?;
        if matches!(action, Action::Purge | Action::PurgeOtherSite) {
            return require(response.status == 200, Invariant::CompleteKey, || "a permitted purge failed".to_owned());
        }
        if self.exchange.is_forbidden {
            return self.check_refusal();
        }
        if self.exchange.request.upload == Upload::Broken {
            return require(response.status < 500, Invariant::Independence, || "a broken upload is blamed on the origin".to_owned());
        }
        if self.resource.section == Section::Secure && !self.exchange.profile.is_https {
            return self.check_https_redirect();
        }
        self.check_long_poll()?;
        self.check_head()?;
        self.check_collapsing()?;
        self.check_upstream_identity()?;
        self.check_header_sharing()?;
        self.check_status()?;
        self.check_body()?;
        self.check_body_sharing()?;
        self.check_confirmation()?;
        self.check_version()?;
        self.check_withdrawal()?;
        self.check_stale_if_error()?;
        self.check_upstream_requests()?;
        self.check_headers()?;
        self.check_pass_through()?;
        self.check_response_is_used()?;
        self.check_compression()?;
        self.check_hit()
    }

    fn evidence(&self) -> String {
        let fetches = self.own_fetches().take(3).chain(self.source().filter(|source| !source.is_for(self.exchange)));
        format!("{}\n{}{:?}", self.exchange, fetches.map(|fetch| format!("{fetch}\n")).collect::<String>(), self.resource)
    }

    /// The fetches that this exchange caused.
    fn own_fetches(&self) -> impl Iterator<Item = &Fetch> {
        self.fetches.iter().copied().filter(|fetch| fetch.is_for(self.exchange))
    }

    /// The fetch whose headers the response carries.
    fn source(&self) -> Option<&Fetch> {
        self.history.source_of(self.exchange)
    }

    /// The exchanges for the resource that ended before this one began.
    fn earlier(&self) -> impl Iterator<Item = &Exchange> {
        self.exchanges.iter().copied().filter(|other| other.ended < self.exchange.began)
    }

    /// What the origin would have sent this client directly.
    fn direct_reply(&self) -> Reply {
        self.resource.respond(&self.exchange.direct, self.exchange.states[0], self.own_fetches().last().map_or(0, |fetch| fetch.upstream))
    }

    /// Whether the status is the one that the origin would have sent. A 200 has the same bytes as a 206 for `bytes=0-`.
    fn has_status(&self, direct: u16) -> bool {
        let Exchange { request, response, .. } = self.exchange;
        response.status == direct || ((response.status, direct) == (200, 206) && request.head.headers.get("Range") == Some("bytes=0-"))
    }

    fn bypasses(&self, exchange: &Exchange) -> bool {
        self.setup.bypasses(self.resource.section, &exchange.request.head)
    }

    /// Whether the origin forbids a shared cache to store the reply. In `rfc9111`, `Surrogate-Control` overrides `Cache-Control`.
    fn is_private(&self, reply: &Reply) -> bool {
        reply.is_private && (self.setup.is_safe || self.resource.caching != Caching::PrivateWithSurrogate || reply.content.is_none())
    }

    /// Whether only a fetch of its own can serve this exchange.
    fn is_uncacheable(&self) -> bool {
        let is_always_private = match self.resource.caching {
            Caching::Private(_) => true,
            Caching::PrivateWithSurrogate => self.setup.is_safe,
            _ => false,
        };
        is_always_private || self.bypasses(self.exchange)
    }

    /// Whether background work that began at that moment was over when this exchange began. Only virtual time can guarantee that.
    fn has_settled(&self, since: Moment) -> bool {
        self.exchange.is_after_restart || (self.setup.form == Form::Simulated && since.time + SETTLE_TIME <= self.exchange.began.time)
    }

    /// The invariant that a needless difference or a needless fetch breaks.
    fn transparency(&self) -> Invariant {
        if self.setup.topology == Topology::Single { Invariant::Transparency } else { Invariant::OneDaemon }
    }
}
