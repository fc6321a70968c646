//! A request from its arrival to its answer: route, cache, fill, origin.

mod access;
mod ask;
mod cached;
mod encodings;
mod failure;
mod fill;
mod forgotten;
mod give;
mod glance;
mod head;
mod home;
mod joined;
mod keep;
mod notes;
mod outcome;
mod past;
mod pump;
mod purging;
mod quest;
mod rate;
mod record;
mod refresh;
mod slices;
mod uses;
mod visit;
mod why;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use http::{HeaderMap, Method, Request, Response, Uri, Version};
use hyper::body::Body;
use isochrone_config::OriginSpec;
use isochrone_edge::WallClock;
use tokio::runtime::Handle;

use crate::body::{RequestBody, ResponseBody};
use crate::cache::{Cache, CacheOptions, CacheReport};
use crate::cluster::CacheCluster;
use crate::route::{Errand, Prepared, Table, TableFault, TableSettings};
use crate::upstream::{Net, UpstreamHealth, Upstreams};
use crate::visitor::{NoInterim, Visitor};

use access::DeniedSets;
use encodings::CopyJobs;
use failure::RefreshPauses;
use fill::RunningFills;
use forgotten::ForgottenPages;
use glance::{PageChanges, SentRequest};
use joined::ChangedPages;
use notes::AnswerNotes;
use quest::FillErrand;
use rate::RateTable;
use record::RequestRecord;
use slices::SliceFills;
use uses::PageUses;
use why::RefusedPages;

pub use outcome::{AnsweredBy, BodyEnd, NoObserver, Observer, Outcome};
pub use why::{Why, WhyNotStored, WhyVariant};

/// What a proxy is made of.
pub struct ProxyParts {
    /// The wall clock.
    pub wall: WallClock,
    /// The network to the origins.
    pub net: Arc<dyn Net>,
    /// Where chance grows from: which upstream is asked.
    pub seed: u64,
    /// Runs what belongs to no request: the origins' names and their health.
    pub background: Handle,
    /// The bounds of the cache.
    pub cache: CacheOptions,
    /// What the daemon's own settings say about requests.
    pub table: TableSettings,
    /// Who is told of every request when it is over.
    pub observer: Arc<dyn Observer>,
}

/// How many proxies this process has had.
static PROXIES: AtomicU64 = AtomicU64::new(0);

/// The caching proxy. Cloning shares it.
#[derive(Clone)]
pub struct Proxy(Arc<ProxyInner>);

struct ProxyInner {
    table: ArcSwap<Table>,
    settings: TableSettings,
    cache: Arc<Cache>,
    upstreams: Upstreams,
    cluster: OnceLock<Arc<CacheCluster>>,
    changed: ChangedPages,
    denied: DeniedSets,
    /// Made for the first request with a limit.
    rates: OnceLock<RateTable>,
    /// Refreshes under way in the background.
    refreshes: AtomicUsize,
    wall: WallClock,
    observer: Arc<dyn Observer>,
    fills: Arc<RunningFills>,
    slice_fills: SliceFills,
    pauses: RefreshPauses,
    refused: RefusedPages,
    uses: PageUses,
    copies: CopyJobs,
    changes: PageChanges,
    forgotten: ForgottenPages,
    /// Grows with every `apply`.
    table_version: AtomicU64,
    /// Tells the proxies of a process apart.
    number: u64,
    background: Handle,
}

impl Proxy {
    /// A proxy without origins.
    #[must_use]
    pub fn new(parts: ProxyParts) -> Self {
        Self::with_cache(Cache::new(parts.cache.clone()), parts)
    }

    pub(crate) fn with_cache(cache: Cache, parts: ProxyParts) -> Self {
        Self(Arc::new(ProxyInner {
            table: ArcSwap::from_pointee(Table::default()),
            settings: parts.table,
            cache: Arc::new(cache),
            upstreams: Upstreams::new(parts.net, parts.seed, parts.background.clone()),
            cluster: OnceLock::new(),
            changed: ChangedPages::default(),
            denied: DeniedSets::default(),
            rates: OnceLock::new(),
            refreshes: AtomicUsize::new(0),
            wall: parts.wall,
            observer: parts.observer,
            fills: Arc::default(),
            slice_fills: SliceFills::default(),
            pauses: RefreshPauses::default(),
            refused: RefusedPages::default(),
            uses: PageUses::default(),
            copies: CopyJobs::default(),
            changes: PageChanges::default(),
            forgotten: ForgottenPages::default(),
            table_version: AtomicU64::new(0),
            number: PROXIES.fetch_add(1, Ordering::Relaxed),
            background: parts.background,
        }))
    }

    /// Puts these origins in force. Requests under way keep those that they began with.
    ///
    /// # Errors
    /// Everything that is wrong with them; the ones in force stay.
    pub fn apply(&self, origins: &[OriginSpec]) -> Result<(), Vec<TableFault>> {
        self.0.table.store(Arc::new(Table::compile(origins, self.0.settings.clone())?));
        self.0.table_version.fetch_add(1, Ordering::Release);
        Ok(())
    }

    /// Answers a request.
    pub async fn answer(&self, request: Request<RequestBody>, visitor: Visitor) -> Response<ResponseBody> {
        let (head, body) = request.into_parts();
        let inner = &self.0;
        let sent = SentRequest::of(inner, &head, &visitor);
        if let Some(response) = sent.as_ref().and_then(|sent| self.answer_ready(sent, &head, &body, &visitor)) {
            return response;
        }
        let mut record = RequestRecord::begin(inner.observer.clone(), (inner.wall)(), &head, &visitor);
        let purge = inner.table.load().purge_form(&head, &visitor);
        if let Some(form) = purge
            && let Some((response, notes)) = Box::pin(self.answer_purge(form, &head, &visitor)).await
        {
            return record.answer(response, notes);
        }
        let host = head.headers.get(http::header::HOST).cloned();
        let prepared = inner.table.load().prepare(head, &visitor);
        let (response, notes) = match prepared {
            Prepared::Answer(answer) => {
                record.answered_by_route(&answer, host.as_ref());
                (answer.response, AnswerNotes { detail: Some(answer.reason), ..AnswerNotes::of(AnsweredBy::Daemon) })
            }
            Prepared::Errand(errand) => {
                record.routed(&errand);
                let is_cached = errand.uses_cache && matches!(errand.head.method, Method::GET | Method::HEAD) && body.is_end_stream();
                if let Some(refusal) = inner.turn_away(&errand) {
                    refusal
                } else if is_cached {
                    let quest = FillErrand::new(errand, visitor.interim);
                    let noted = inner.answer_in_touch(quest.clone()).await;
                    if let Some(sent) = sent.filter(|_| noted.1.answered_by == AnsweredBy::Hit) {
                        sent.remember(inner, &quest);
                    }
                    noted
                } else {
                    Box::pin(inner.answer_past(errand, body, &visitor)).await
                }
            }
        };
        record.answer(response, notes)
    }

    /// The origins in force.
    #[must_use]
    pub fn table(&self) -> Arc<Table> {
        self.0.table.load_full()
    }

    #[cfg(test)]
    pub(crate) fn cache(&self) -> &Cache {
        &self.0.cache
    }

    /// How the upstreams of all origins are, by the origin's name.
    #[must_use]
    pub fn upstream_health(&self) -> BTreeMap<Arc<str>, Vec<UpstreamHealth>> {
        let table = self.0.table.load();
        table.origins().iter().map(|origin| (Arc::clone(&origin.name), self.0.upstreams.pool(&origin.spec).health())).collect()
    }

    /// As [`Cache::wants_sweep`].
    #[must_use]
    pub fn wants_sweep(&self) -> bool {
        self.0.cache.wants_sweep()
    }

    /// As [`Cache::sweep`].
    pub fn sweep(&self) -> usize {
        self.0.cache.sweep((self.0.wall)())
    }

    /// Resolves once the disk tier has all that waited for it; at once where there is none. For a daemon that stops.
    pub async fn flush(&self) {
        self.0.cache.purges_kept().await;
    }

    /// How full the cache is.
    #[must_use]
    pub fn report(&self) -> CacheReport {
        self.0.cache.report()
    }
}

impl ProxyInner {
    /// The errand that a GET from this machine itself would be.
    fn errand_for(&self, target: &Uri) -> Option<Box<Errand>> {
        match self.table.load().prepare(why::get(target, &HeaderMap::new())?, &own_visitor(target)) {
            Prepared::Errand(errand) => Some(errand),
            Prepared::Answer(_) => None,
        }
    }
}

/// This machine as its own visitor.
fn own_visitor(target: &Uri) -> Visitor {
    let client = IpAddr::V4(Ipv4Addr::LOCALHOST);
    Visitor {
        peer: SocketAddr::new(client, 0),
        client,
        is_tls: target.scheme_str() == Some("https"),
        server_name: None,
        version: Version::HTTP_11,
        interim: Arc::new(NoInterim),
    }
}
