//! Released items that have been renamed or replaced. Each keeps its old path.
//!
//! `front::Answerer` is a plain re-export, because a trait cannot have a deprecated alias. The former names of two provided methods,
//! `RequestHandler::glance` and `Observer::glanced`, have to stay in their traits.

use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Request, Response};
use hyper::body::Body;
use isochrone_config::{OriginSpec, RouteExtensions, RouteSettings, SharedSite, Site, SiteList, SiteSpec};
use isochrone_freshness::ForwardReason;
use isochrone_ident::NodeId;
use isochrone_listener::tls::TlsError;
use serde_json::Value;

use crate::account::{AccessLog, Ledger, OriginStats, ResultStats};
use crate::cache::{Cache, CacheEntry, PackedEntry, PackedObject, SliceSet, StoredBody, UrlPattern};
use crate::cluster::{PeerChannel, PurgeReceipt};
use crate::front::{Certificates, FastPathBody, FrontLimits, Gate, RequestHandler, SimpleRequest};
use crate::route::{CacheKey, DirectResponse, ErrorFormat, PurgeError, RoutedRequest, Table, TableError, TableSettings};
use crate::upstream::{Pool, PoolSpec, Upstreams};
use crate::{CacheResult, ClientInfo, Outcome, Proxy, RequestBody, ResponseBody};

/// The former name of [`RoutedRequest`].
#[deprecated(note = "renamed to `RoutedRequest`")]
pub type Errand = RoutedRequest;

/// The former name of [`DirectResponse`].
#[deprecated(note = "renamed to `DirectResponse`")]
pub type DirectAnswer = DirectResponse;

/// The former name of [`CacheKey`].
#[deprecated(note = "renamed to `CacheKey`")]
pub type PageKey = CacheKey;

/// The former name of [`TableError`].
#[deprecated(note = "renamed to `TableError`")]
pub type TableFault = TableError;

/// The former name of [`PurgeError`].
#[deprecated(note = "renamed to `PurgeError`")]
pub type PurgeFault = PurgeError;

/// The former name of [`ErrorFormat`].
#[deprecated(note = "renamed to `ErrorFormat`")]
pub type RefusalForm = ErrorFormat;

/// The former name of [`CacheEntry`].
#[deprecated(note = "renamed to `CacheEntry`")]
pub type Page = CacheEntry;

/// The former name of [`PackedEntry`].
#[deprecated(note = "renamed to `PackedEntry`")]
pub type PackedPage = PackedEntry;

/// The former name of [`UrlPattern`].
#[deprecated(note = "renamed to `UrlPattern`")]
pub type PagePattern = UrlPattern;

/// The former name of [`ResultStats`].
#[deprecated(note = "renamed to `ResultStats`")]
pub type WordFigures = ResultStats;

/// The former name of [`OriginStats`].
#[deprecated(note = "renamed to `OriginStats`")]
pub type OriginFigures = OriginStats;

/// The former name of [`FastPathBody`].
#[deprecated(note = "renamed to `FastPathBody`")]
pub type GlanceBody = FastPathBody;

/// The former name of [`CacheResult`].
#[deprecated(note = "renamed to `CacheResult`")]
pub type AnsweredBy = CacheResult;

/// The former name of [`ClientInfo`].
#[deprecated(note = "renamed to `ClientInfo`")]
pub type Visitor = ClientInfo;

/// The former name of [`crate::client_info`].
#[deprecated(note = "renamed to `client_info`")]
pub mod visitor {
    #[allow(deprecated)]
    pub use super::Visitor;
    pub use crate::client_info::{Interim, NoInterim, NotUpgraded, UpgradeEnd};
}

/// The former name of [`crate::compat::handle`].
#[deprecated(note = "renamed to `handle`")]
pub async fn answer(proxy: &Proxy, head: &Parts, body: &[u8], is_operator: bool) -> Response<Value> {
    crate::compat::handle(proxy, head, body, is_operator).await
}

impl Proxy {
    /// The former name of [`Proxy::handle`].
    #[deprecated(note = "renamed to `handle`")]
    pub async fn answer(&self, request: Request<RequestBody>, client_info: ClientInfo) -> Response<ResponseBody> {
        self.handle(request, client_info).await
    }

    /// The former name of [`Proxy::try_fast_path`].
    #[deprecated(note = "renamed to `try_fast_path`")]
    pub fn glance(&self, request: &SimpleRequest<'_>, client_info: &ClientInfo, head: &mut Vec<u8>) -> Option<FastPathBody> {
        self.try_fast_path(request, client_info, head)
    }

    /// The former name of [`Proxy::handle_peer_call`].
    #[deprecated(note = "renamed to `handle_peer_call`")]
    pub async fn answer_call(&self, from: NodeId, body: &[u8]) -> Option<Bytes> {
        self.handle_peer_call(from, body).await
    }

    /// The former name of [`Proxy::handle_peer_channel`].
    #[deprecated(note = "renamed to `handle_peer_channel`")]
    pub async fn answer_channel(&self, channel: Box<dyn PeerChannel>) -> Option<()> {
        self.handle_peer_channel(channel).await
    }
}

impl Cache {
    /// The former name of [`Cache::entry`].
    #[deprecated(note = "renamed to `entry`")]
    pub fn page(&self, key: &CacheKey) -> Option<CacheEntry> {
        self.entry(key)
    }

    /// The former name of [`Cache::miss_reason`].
    #[deprecated(note = "renamed to `miss_reason`")]
    pub fn absence(&self, key: &CacheKey) -> ForwardReason {
        self.miss_reason(key)
    }

    /// The former name of [`Cache::invalidate`].
    #[deprecated(note = "renamed to `invalidate`")]
    pub fn forget(&self, key: &CacheKey) {
        self.invalidate(key);
    }

    /// The former name of [`Cache::invalidate_slices`].
    #[deprecated(note = "renamed to `invalidate_slices`")]
    pub fn forget_slices(&self, set: &SliceSet) {
        self.invalidate_slices(set);
    }

    /// The former name of [`Cache::load_from_disk`].
    #[deprecated(note = "renamed to `load_from_disk`")]
    pub async fn recall(&self, key: &CacheKey) -> Option<CacheEntry> {
        self.load_from_disk(key).await
    }

    /// The former name of [`Cache::load_slice_from_disk`].
    #[deprecated(note = "renamed to `load_slice_from_disk`")]
    pub async fn recall_slice(&self, set: &SliceSet, index: u64) -> Option<Arc<StoredBody>> {
        self.load_slice_from_disk(set, index).await
    }

    /// The former name of [`Cache::sync_purges`].
    #[deprecated(note = "renamed to `sync_purges`")]
    pub async fn purges_kept(&self) {
        self.sync_purges().await;
    }
}

impl PackedObject {
    /// The former name of [`PackedObject::header_block`].
    #[deprecated(note = "renamed to `header_block`")]
    pub fn fields(&self) -> &[u8] {
        self.header_block()
    }

    /// The former name of [`PackedObject::header`].
    #[deprecated(note = "renamed to `header`")]
    pub fn field(&self, name: &str) -> Option<&[u8]> {
        self.header(name)
    }

    /// The former name of [`PackedObject::request_header`].
    #[deprecated(note = "renamed to `request_header`")]
    pub fn asked_field(&self, name: &str) -> Option<&[u8]> {
        self.request_header(name)
    }
}

impl PurgeReceipt {
    /// The former name of [`PurgeReceipt::header`].
    #[deprecated(note = "renamed to `header`")]
    pub fn field(&self) -> (HeaderName, HeaderValue) {
        self.header()
    }
}

impl Ledger {
    /// The former name of [`Ledger::add_point`].
    #[deprecated(note = "renamed to `add_point`")]
    pub fn note(&self, upstreams_up: impl Fn(&str) -> usize) {
        self.add_point(upstreams_up);
    }

    /// The former name of [`Ledger::stats`].
    #[deprecated(note = "renamed to `stats`")]
    pub fn figures(&self, origin: &str) -> OriginStats {
        self.stats(origin)
    }

    /// The former name of [`Ledger::logs_hits`].
    #[deprecated(note = "renamed to `logs_hits`")]
    pub fn tells_hits(&self) -> bool {
        self.logs_hits()
    }
}

impl AccessLog {
    /// The former name of [`AccessLog::log`].
    #[deprecated(note = "renamed to `log`")]
    pub fn tell(&self, outcome: &Outcome) {
        self.log(outcome);
    }

    /// The former name of [`AccessLog::logs_hits`].
    #[deprecated(note = "renamed to `logs_hits`")]
    pub fn tells_hits(&self) -> bool {
        self.logs_hits()
    }
}

impl Certificates {
    /// The former name of [`Certificates::reload_if_changed`].
    #[deprecated(note = "renamed to `reload_if_changed`")]
    pub fn follow(&self) -> Option<Vec<TlsError>> {
        self.reload_if_changed()
    }
}

impl<A: RequestHandler> Gate<A> {
    /// The former name of [`Gate::handle`].
    #[deprecated(note = "renamed to `handle`")]
    pub async fn answer<B>(&self, request: Request<B>, client_info: ClientInfo) -> Response<ResponseBody>
    where
        B: Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: std::fmt::Display,
    {
        self.handle(request, client_info).await
    }
}

impl FrontLimits {
    /// The former name of [`FrontLimits::HEADERS_MAX`].
    #[deprecated(note = "renamed to `HEADERS_MAX`")]
    pub const FIELDS_MAX: usize = Self::HEADERS_MAX;
}

fn list_of(sites: &[Arc<SiteSpec>]) -> SiteList {
    sites.iter().map(|site| &**site).collect()
}

impl Proxy {
    /// [`Proxy::activate`] for [`OriginSpec`]s.
    #[deprecated(note = "use `activate`")]
    pub fn apply(&self, origins: &[OriginSpec]) -> Result<(), Vec<TableError>> {
        self.activate(&origins.iter().collect())
    }

    /// [`Proxy::activate`] for [`SiteSpec`]s.
    #[deprecated(note = "use `activate`")]
    pub fn apply_sites(&self, sites: &[Arc<SiteSpec>]) -> Result<(), Vec<TableError>> {
        self.activate(&list_of(sites))
    }

    /// [`Proxy::activate`] for [`SharedSite`]s.
    #[deprecated(note = "use `activate`")]
    pub fn apply_shared(&self, sites: &[SharedSite]) -> Result<(), Vec<TableError>> {
        self.activate(&sites.iter().collect())
    }

    /// [`Proxy::validate`] for [`OriginSpec`]s.
    #[deprecated(note = "use `validate`")]
    pub fn compile(&self, origins: &[OriginSpec]) -> Result<Table, Vec<TableError>> {
        self.validate(&origins.iter().collect())
    }

    /// [`Proxy::validate`] for [`SiteSpec`]s.
    #[deprecated(note = "use `validate`")]
    pub fn compile_sites(&self, sites: &[Arc<SiteSpec>]) -> Result<Table, Vec<TableError>> {
        self.validate(&list_of(sites))
    }

    /// [`Proxy::validate`] for [`SharedSite`]s.
    #[deprecated(note = "use `validate`")]
    pub fn compile_shared(&self, sites: &[SharedSite]) -> Result<Table, Vec<TableError>> {
        self.validate(&sites.iter().collect())
    }
}

impl Table {
    /// [`Table::new`] for [`OriginSpec`]s.
    #[deprecated(note = "use `new`")]
    pub fn compile(origins: &[OriginSpec], settings: TableSettings) -> Result<Self, Vec<TableError>> {
        Self::new(&origins.iter().collect(), settings)
    }

    /// [`Table::new`] for [`SiteSpec`]s.
    #[deprecated(note = "use `new`")]
    pub fn compile_sites(sites: &[Arc<SiteSpec>], settings: TableSettings) -> Result<Self, Vec<TableError>> {
        Self::new(&list_of(sites), settings)
    }

    /// [`Table::successor`] for [`SiteSpec`]s.
    #[deprecated(note = "use `successor`")]
    pub fn compile_next(&self, sites: &[Arc<SiteSpec>], settings: TableSettings) -> Result<Self, Vec<TableError>> {
        self.successor(&list_of(sites), settings)
    }

    /// [`Table::successor`] for [`SharedSite`]s.
    #[deprecated(note = "use `successor`")]
    pub fn compile_shared(&self, sites: &[SharedSite], settings: TableSettings) -> Result<Self, Vec<TableError>> {
        self.successor(&sites.iter().collect(), settings)
    }
}

impl Upstreams {
    /// The pool for this origin. An unused pool is dropped after some minutes.
    #[must_use]
    pub fn pool(&self, spec: &OriginSpec) -> Arc<Pool> {
        self.pool_for(&PoolSpec::of(&spec.into()))
    }
}

/// Whether a route has a setting that release 0.4.0 added.
pub(crate) fn has_extensions(route: &RouteSettings) -> bool {
    let (_, extensions) = route.clone().into();
    extensions != RouteExtensions::default()
}

/// [`crate::route::Origin::spec`].
pub(crate) fn released_form(site: &Site) -> OriginSpec {
    SiteSpec::from(site).origin
}
