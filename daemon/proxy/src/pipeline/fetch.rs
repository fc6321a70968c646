//! The fetch phase: sends one request upstream, to the origin or to the URL's home daemon.

use std::collections::BTreeSet;
use std::sync::Arc;

use http::request::Parts;
use http::{Request, response};
use isochrone_freshness::ResponseView;
use isochrone_ident::WallClock;
use isochrone_ident::WallMicros;

use super::ClusterCell;
use super::context::FetchContext;
use super::home::HomeRoute;
use super::peers::ChangedUrls;
use crate::body::{self, RequestBody, ResponseBody};
use crate::cluster::wire::TunnelRequest;
use crate::cluster::{PeerChannel, tunnel};
use crate::message::PreferredUpstream;
use crate::route::{Origin, RoutedRequest, Table};
use crate::upstream::{BorrowedRequest, FetchFailure, Fetched, Pool, PoolSpec, Sending, Try, UpstreamHealth, Upstreams};

/// Sends requests to origins and to home daemons.
pub(super) struct Fetcher {
    pub(super) upstreams: Arc<Upstreams>,
    /// URLs whose home daemon may still have an entry that was invalidated here.
    pub(super) changed: ChangedUrls,
    pub(super) wall: WallClock,
    pub(super) cluster: ClusterCell,
}

/// A response from upstream, as the site's clients may see it: without hop-by-hop headers, and with public paths in `Location` and cookies.
pub(super) struct UpstreamResponse {
    pub(super) head: response::Parts,
    pub(super) body: ResponseBody,
    pub(super) requested: WallMicros,
    pub(super) received: WallMicros,
    pub(super) tries: Vec<Try>,
}

pub(super) type FetchResult = Result<UpstreamResponse, FetchFailure>;

impl UpstreamResponse {
    /// The response for the freshness crate.
    pub(super) fn response_view(&self) -> ResponseView<'_> {
        ResponseView { status: self.head.status, fields: &self.head.headers, requested: self.requested, received: self.received }
    }

    /// The server that sent it. A home daemon reports its own upstream, for large files.
    pub(super) fn upstream(&self) -> Option<PreferredUpstream> {
        let reported = self.head.extensions.get::<PreferredUpstream>().cloned();
        reported.or_else(|| self.tries.last().map(|last| PreferredUpstream(last.upstream.clone())))
    }
}

impl Fetcher {
    pub(super) fn new(upstreams: Arc<Upstreams>, wall: WallClock, cluster: ClusterCell) -> Self {
        Self { upstreams, changed: ChangedUrls::default(), wall, cluster }
    }

    pub(super) fn pool(&self, request: &RoutedRequest) -> Arc<Pool> {
        self.upstreams.pool_for(&request.backend().pool)
    }

    /// The health of an origin's upstreams, and then of those that only its rules have.
    pub(super) fn health(&self, origin: &Origin) -> Vec<UpstreamHealth> {
        let mut listed = BTreeSet::new();
        let all = origin.backends.pools().flat_map(|pool| self.upstreams.pool_for(pool).health());
        all.filter(|health| listed.insert(health.upstream.clone())).collect()
    }

    /// The number of an origin's healthy upstreams. An idle origin without health checks gets no pool for this, and all of them count.
    pub(super) fn upstreams_up(&self, origin: &Origin) -> usize {
        if origin.backends.pools().all(|pool| pool.health.is_none()) && !self.upstreams.has_pool(&origin.name) {
            let urls: BTreeSet<_> = origin.backends.pools().flat_map(|pool| &pool.upstreams).map(|upstream| &upstream.url).collect();
            return urls.len();
        }
        self.health(origin).iter().filter(|upstream| upstream.is_up).count()
    }

    /// The pool that a site's health check is about: its own, or else that of its first rule with upstreams.
    pub(super) fn main_pool(&self, origin: &Origin) -> Option<Arc<Pool>> {
        Some(self.upstreams.pool_for(origin.backends.pools().find(|spec| !spec.upstreams.is_empty())?))
    }

    /// Serves another daemon's tunnel. Only the upstreams of this daemon's own sites can be reached that way.
    pub(super) async fn serve_tunnel(&self, table: Arc<Table>, request: TunnelRequest, channel: Box<dyn PeerChannel>) -> Option<()> {
        let _permit = self.cluster.get()?.tunnels_in.try_acquire(&request.site)?;
        let origin = table.origins().iter().find(|origin| *origin.name == request.site)?;
        let has_url = |spec: &&PoolSpec| spec.may_detour && spec.upstreams.iter().any(|upstream| upstream.url == request.url);
        let pool = self.upstreams.pool_for(origin.backends.pools().find(has_url)?);
        drop(table);
        let (address, upstream) = pool.connect_for_peer(&request.url).await?;
        tunnel::serve(channel, address, upstream).await
    }

    /// Sends a GET whose response may be stored: to the home daemon if `home` is given and there is one, or else to the origin.
    pub(super) async fn get(
        self: &Arc<Self>,
        context: &Arc<FetchContext>,
        head: Parts,
        sending: Sending,
        home: Option<HomeRoute>,
    ) -> FetchResult {
        if let Some(home) = home.filter(|_| self.cluster.get().is_some())
            && let Some(result) = Box::pin(self.fetch_from_home(context, &head, &sending, home)).await
        {
            return result;
        }
        self.send(&context.request, Request::from_parts(head, body::empty()), sending).await
    }

    /// Sends a request to the origin.
    pub(super) async fn send(&self, routed: &RoutedRequest, request: Request<RequestBody>, sending: Sending) -> FetchResult {
        let requested = (self.wall)();
        Ok(self.receive(routed, requested, self.pool(routed).send(request, sending).await?))
    }

    /// Sends the client's own request, which has no body, to the origin, with its conditions, range and `Accept-Encoding`.
    pub(super) async fn send_as_sent(&self, context: &FetchContext) -> FetchResult {
        let (routed, requested) = (&context.request, (self.wall)());
        let request = BorrowedRequest { head: &routed.head, accept_encoding: routed.client_accept_encoding() };
        Ok(self.receive(routed, requested, self.pool(routed).send_borrowed(request, context.sending()).await?))
    }

    fn receive(&self, routed: &RoutedRequest, requested: WallMicros, Fetched { response, tries }: Fetched) -> UpstreamResponse {
        let (mut head, body) = response.into_parts();
        routed.receive(&mut head);
        UpstreamResponse { head, body, requested, received: (self.wall)(), tries }
    }
}
