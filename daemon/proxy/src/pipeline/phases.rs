//! Takes a request through the phases, in order.

use std::sync::Arc;

use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Body;
use isochrone_config::Isolation;
use isochrone_ident::WallMicros;

use super::access::Decision;
use super::auth::Connection;
use super::cache_status::CacheStatus;
use super::context::FetchContext;
use super::esi::{EsiRequest, Template, is_template};
use super::hit::Hit;
use super::log::{RequestLog, log_hit};
use super::lookup::Lookup;
use super::miss::ROUNDS_MAX;
use super::outcome::CacheResult;
use super::respond::{Source, refusal};
use super::site_health::is_health_check;
use super::{Pipeline, Proxy};
use crate::body::{RequestBody, ResponseBody};
use crate::client_info::ClientInfo;
use crate::front::{FastPathBody, SimpleRequest};
use crate::route::{DirectResponse, RequestHead, Route, RoutedRequest};

/// A response and how it came about.
pub(super) type Served = (Response<ResponseBody>, CacheStatus);

/// Who a request comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Requester {
    Client,
    /// An ESI include in a page for the client.
    Include,
}

/// A request's result before ESI is processed.
pub(super) enum Unassembled {
    Response(Response<ResponseBody>),
    Template(Box<Template>),
}

/// How far a request gets without waiting.
enum Start {
    Hit(Response<ResponseBody>),
    /// With the request as the client sent it, if authentication or ESI needs that.
    Routed(Box<RoutedRequest>, Decision, RequestLog, Option<Box<Parts>>),
    Direct(Box<DirectResponse>, RequestLog),
}

impl Proxy {
    /// Responds to a request.
    pub async fn handle(&self, request: Request<RequestBody>, client_info: ClientInfo) -> Response<ResponseBody> {
        let pipeline = &self.0;
        let (head, body) = request.into_parts();
        if let Some(response) = pipeline.access.auth.challenge_response(&head) {
            return response;
        }
        if pipeline.restart.is_replaced() {
            return self.refuse_unavailable(&head, &client_info, pipeline.storage.now(), "restarting");
        }
        if pipeline.start_gate.is_closed()
            && let Some(refusal) = Box::pin(self.wait_for_start(&head, &client_info)).await
        {
            return refusal;
        }
        if is_health_check(&head) {
            return Box::pin(pipeline.serve_health_check(&head)).await;
        }
        if let Some(form) = self.purge_form(&head, &client_info)
            && let Some(response) = Box::pin(self.serve_purge(form, &head, &client_info)).await
        {
            return response;
        }
        match pipeline.serve(head, body, client_info, Requester::Client).await {
            Unassembled::Response(response) => response,
            Unassembled::Template(template) => Box::pin(self.assemble(*template)).await,
        }
    }

    /// Runs the phases of a request that is still in the connection's buffer, as far as they need no waiting: see
    /// [`crate::front::RequestHandler::try_fast_path`]. If the result is `None`, nothing was counted or logged.
    pub fn try_fast_path(&self, request: &SimpleRequest<'_>, client_info: &ClientInfo, head: &mut Vec<u8>) -> Option<FastPathBody> {
        let table = self.0.table.load();
        let request = RequestHead::of_simple(request);
        let mut route = table.route(&request, client_info).ok()?;
        let now = self.0.storage.now();
        let decision = self.0.access.decide(&route, &request, Connection { client_info, verified: None, signed_page: None }, now);
        let hit = self.0.fresh_hit(&request, &mut route, &decision, client_info, Requester::Client, now)?;
        hit.write_head(route.policy(), head);
        Some(hit.fast_path_body())
    }
}

impl Pipeline {
    /// All phases, except the assembly of an ESI page.
    pub(super) async fn serve(&self, head: Parts, body: RequestBody, client_info: ClientInfo, requester: Requester) -> Unassembled {
        let (mut request, decision, mut log, sent) = match self.start(head, body.is_end_stream(), &client_info, requester) {
            Start::Hit(response) => return Unassembled::Response(response),
            Start::Direct(direct, log) => return Unassembled::Response(log.finish_direct(*direct)),
            Start::Routed(request, decision, log, sent) => (request, decision, log, sent),
        };
        let is_cacheable = request.uses_cache && matches!(request.head.method, Method::GET | Method::HEAD) && body.is_end_stream();
        if let Err(denial) = self.access.enforce(decision, &mut request, sent.as_deref(), requester, self.storage.now()).await {
            return Unassembled::Response(denial.respond(&request, log));
        }
        if request.lacks_upstream() {
            let (response, status) = refusal(&request, StatusCode::NOT_FOUND, "no-upstream", "This site has no such path.");
            return Unassembled::Response(log.finish(response, status));
        }
        if sent.is_some() {
            // The key may have gained an identity.
            log.routed(&request);
        }
        let esi = sent.zip(request.esi()).map(|(sent, settings)| {
            Box::new(EsiRequest { sent: *sent, routed: request.clone(), client_info: client_info.clone(), settings })
        });
        let served = if is_cacheable && !self.bypasses_cache(&request) {
            self.storage.choose_encoding(&mut request);
            match self.access.admit_to_cache(&request.origin).await {
                Ok(admission) => admission.mark(self.serve_cacheable(&FetchContext::for_client(request, client_info.interim)).await),
                Err(denial) => return Unassembled::Response(denial.respond(&request, log)),
            }
        } else {
            Box::pin(self.pass(request, body, &client_info)).await
        };
        match esi.filter(|_| is_template(served.0.extensions())) {
            Some(request) => Unassembled::Template(Box::new(Template { request, served, log })),
            None => Unassembled::Response(log.finish(served.0, served.1)),
        }
    }

    /// Whether a restart keeps this process from using its cache. A site that refuses requests while it may miss purges is served from
    /// its origin, because the network is not partitioned.
    fn bypasses_cache(&self, request: &RoutedRequest) -> bool {
        let would_refuse = || self.access.is_isolated() && request.origin.site.isolation == Isolation::Refuse;
        self.restart.relay().is_some() && (self.restart.is_retired() || would_refuse())
    }

    /// The route and cache key phases, and all the others for a fresh hit.
    fn start(&self, parts: Parts, is_bodiless: bool, client_info: &ClientInfo, requester: Requester) -> Start {
        let table = self.table.load();
        let head = RequestHead::of(&parts);
        let now = self.storage.now();
        let connection = Connection { client_info, verified: parts.extensions.get(), signed_page: parts.extensions.get() };
        let mut route = table.route(&head, client_info).map(|route| (self.access.decide(&route, &head, connection, now), route));
        if let Ok((decision, route)) = &mut route
            && is_bodiless
            && let Some(hit) = self.fresh_hit(&head, route, decision, client_info, requester, now)
        {
            return Start::Hit(hit.response(route.policy(), head.method));
        }
        let mut log = RequestLog::begin(self.observer.clone(), now, &parts, client_info);
        log.set_requester(requester);
        let host = parts.headers.get(http::header::HOST).cloned();
        let sent = route.as_ref().is_ok_and(|(_, route)| route.is_guarded() || route.esi().is_some()).then(|| Box::new(parts.clone()));
        match route.and_then(|(decision, route)| Ok((decision, table.upstream_request(route, parts)?))) {
            Ok((decision, request)) => {
                log.routed(&request);
                Start::Routed(request, decision, log, sent)
            }
            Err(direct) => {
                log.set_host(host.as_ref());
                Start::Direct(direct, log)
            }
        }
    }

    /// The lookup and log phases on the borrowed request. `None` if it is not admitted yet or has to wait, or if the response is more
    /// than a fresh entry or its 304. [`Pipeline::serve_cacheable`] then gives the same result for a hit, only slower.
    fn fresh_hit(
        &self,
        head: &RequestHead<'_>,
        route: &mut Route<'_>,
        decision: &Decision,
        client_info: &ClientInfo,
        requester: Requester,
        now: WallMicros,
    ) -> Option<Hit> {
        let clearance = decision.as_ref().ok().filter(|clearance| !clearance.is_pending)?;
        let is_plain = route.uses_cache && head.is_read() && !head.summary.is_complex && !route.forwards_authorization(head);
        if !is_plain || route.origin.purge_form(head, || route.client()).is_some() || self.access.is_isolated() || self.restart.is_retired()
        {
            return None;
        }
        if clearance.identities().next().is_none() {
            return self.admitted_hit(head, route, client_info, requester, now);
        }
        // The slow path starts from the key without an identity.
        let shared_key = route.key.clone();
        clearance.identities().for_each(|identity| identity.add_to(&mut route.key));
        let hit = self.admitted_hit(head, route, client_info, requester, now);
        route.key = shared_key;
        hit
    }

    fn admitted_hit(
        &self,
        head: &RequestHead<'_>,
        route: &Route<'_>,
        client_info: &ClientInfo,
        requester: Requester,
        now: WallMicros,
    ) -> Option<Hit> {
        let hit = Hit::select(self.storage.fresh_entry(head, route, now)?, head, route, now)?;
        // The rate limit comes last, so that a request is not counted here and again on the slow path.
        if !self.access.charge_at_once(route, requester) {
            return None;
        }
        log_hit(&self.observer, head, route, client_info, &hit, now, requester);
        Some(hit)
    }

    /// The phases from lookup to respond, for a GET or HEAD that may use the cache. Other daemons' misses and `warm` enter here too.
    pub(super) async fn serve_cacheable(&self, context: &Arc<FetchContext>) -> Served {
        for round in 1..=ROUNDS_MAX {
            let found = match self.storage.lookup(context).await {
                Lookup::Hit { entry, status, refresh } => {
                    if let Some(miss) = refresh {
                        self.misses.refresh_in_background(context, miss);
                    }
                    Some((Source::Entry(entry, None), status))
                }
                Lookup::Miss(miss) => Box::pin(self.misses.handle(context, miss, round)).await,
                Lookup::OnlyIfCached => {
                    let explanation = "The request accepts only a cached response, and there is none.";
                    return refusal(&context.request, StatusCode::GATEWAY_TIMEOUT, "only-if-cached", explanation);
                }
            };
            if let Some((source, status)) = found
                && let Some(served) = self.responder.respond(context, source, status).await
            {
                return served;
            }
        }
        // The file changed upstream in every round.
        let status = CacheStatus::forwarded(CacheResult::Miss, isochrone_freshness::ForwardReason::Partial);
        let (response, status) = Box::pin(self.misses.forward_uncached(context, status)).await;
        self.responder.respond_uncached(context, response, status)
    }
}
