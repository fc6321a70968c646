//! The client API: turns requests into commands, and results into responses. It has no socket or clock, so the simulator can call it.

mod backend_call;
mod batch;
mod coding;
mod datum;
mod fill;
mod fingerprint;
mod folder;
mod hit;
mod invalidate;
mod list;
mod lock;
mod long_wait;
mod read;
mod saga;
mod terraform;
mod transaction;
mod typed;
mod update;
mod watch;
mod write;

pub(crate) use backend_call::BackendCall;
pub(crate) use invalidate::InvalidationTargets;

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, ORIGIN};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, request};
use isochrone_command::{Backend, Level, Mode, NamespaceView, Refusal, SessionToken};
use isochrone_http::fragment;
use isochrone_http::http1::put_decimal;
use isochrone_http::limits::EdgeLimits;
use isochrone_http::sendfile::Files;
pub use isochrone_ident::WallClock;
use isochrone_ident::{Namespace, WallMicros};
use isochrone_listener::auth::{Auth, ClientIdentity, Right, TokenRejection};
use isochrone_listener::meter::refused;
use tokio::time::{Instant, timeout_at};

use crate::auth::UnknownClient;
use crate::body::ResponseBody;
use crate::budget::{BodyBudget, SMALL_BYTES};
use crate::headers::{self, ISOCHRONE_SESSION};
use crate::host::{has_valid_host, host_name, is_private_name};
use crate::meter::{RequestInFlight, RequestMeter};
use crate::outgoing_budget::OutgoingBudget;
use crate::problem::{ApiProblem, Kind, explain};
use crate::route::{ApiRoute, ROUTES, RouteId, RouteOperation, resolve};
use crate::survey::{ClusterSurvey, SurveyRoutes};
use crate::trace::RequestTracer;
use crate::upload::RequestBody;
use crate::{cors, openapi, path::QueryParameters};

pub(crate) use saga::PAGE as SAGA_PAGE;

/// The header in which a browser reports how the initiating page relates to the request's target.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// How long past its deadline a command may run before the API responds without the backend. A safety net, not a precise timer.
const DEADLINE_GRACE: Duration = Duration::from_secs(1);

/// The size of each thread's cache of namespace names, which saves an allocation per request.
const NAMESPACE_CACHE_MAX: usize = 64;

thread_local! {
    static NAMESPACES: RefCell<Vec<Namespace>> = const { RefCell::new(Vec::new()) };
}

/// The client API. Clones share their state.
#[derive(Clone)]
pub struct Api(Arc<ApiInner>);

struct ApiInner {
    backend: Arc<dyn Backend>,
    auth: Arc<Auth>,
    tracer: Option<Arc<dyn RequestTracer>>,
    limits: EdgeLimits,
    bodies: BodyBudget,
    /// A separate budget, so that large uploads cannot block a lease renewal.
    lock_bodies: BodyBudget,
    outgoing: OutgoingBudget,
    /// `None` if large values are always sent from memory.
    files: Option<Arc<Files<Box<str>>>>,
    wall: WallClock,
    meter: RequestMeter,
    /// The number of commands in flight in the backend.
    in_flight: AtomicUsize,
    openapi: Bytes,
    survey: SurveyRoutes,
}

/// A request's headers, with the results of routing and authentication.
struct RoutedRequest {
    parts: request::Parts,
    identity: ClientIdentity,
    query: QueryParameters,
    /// The client's session token.
    session: Option<SessionToken>,
    /// What follows the route's prefix in the path, still encoded.
    tail: String,
}

impl Api {
    /// Creates the API for a backend.
    #[must_use]
    pub fn new(backend: Arc<dyn Backend>, auth: Arc<Auth>, limits: EdgeLimits, wall: WallClock) -> Self {
        Self::traced(backend, auth, limits, wall, None)
    }

    /// Like [`Api::new`], with a tracer for its requests.
    #[must_use]
    pub fn traced(
        backend: Arc<dyn Backend>,
        auth: Arc<Auth>,
        limits: EdgeLimits,
        wall: WallClock,
        tracer: Option<Arc<dyn RequestTracer>>,
    ) -> Self {
        let openapi = Bytes::from(format!("{}\n", openapi::document(ROUTES, &limits)));
        let bodies = BodyBudget::new(limits.bodies_bytes);
        let lock_bodies = BodyBudget::new((limits.bodies_bytes / 16).max(SMALL_BYTES));
        let outgoing = OutgoingBudget::new(limits.bodies_bytes.saturating_mul(2));
        let files = limits.files.clone().map(|options| Files::new("client", options));
        Self(Arc::new(ApiInner {
            backend,
            auth,
            tracer,
            limits,
            bodies,
            lock_bodies,
            outgoing,
            files,
            wall,
            meter: RequestMeter::of_api(),
            in_flight: AtomicUsize::new(0),
            openapi,
            survey: SurveyRoutes::default(),
        }))
    }

    /// Serves `/v1/regions` and `/v1/health` from `survey`. Only the first call has an effect.
    #[must_use]
    pub fn with_survey(self, survey: Arc<dyn ClusterSurvey>) -> Self {
        let _ = self.0.survey.0.set(survey);
        self
    }

    /// Handles a request. Errors are returned as problem responses.
    ///
    /// Must be called inside a tokio runtime with timers enabled. If the future is dropped, the backend completes or rolls back any work
    /// that it has started.
    pub async fn handle<B: RequestBody>(&self, request: Request<B>) -> Response<ResponseBody> {
        if !has_valid_host(&request) {
            return invalid_host().into_response();
        }
        if fragment::has_fragment(request.headers()) {
            return crate::problem::fragment_in_target().into_response();
        }
        self.respond(request).await
    }

    /// The slow path: handles every request that is not a simple one in HTTP/1.1.
    pub(crate) fn respond<B: RequestBody>(&self, request: Request<B>) -> BoxFuture<'static, Response<ResponseBody>> {
        let api = self.clone();
        Box::pin(async move {
            let started = Instant::now();
            let _flight = RequestInFlight::begin(&api.0.meter.in_flight);
            let (parts, body) = request.into_parts();
            let (method, origin) = (parts.method.clone(), parts.headers.get(ORIGIN).cloned());
            let position = resolve(parts.uri.path()).and_then(|(route, _)| ROUTES.iter().position(|own| std::ptr::eq(own, route)));
            let span = api.0.tracer.as_ref().and_then(|tracer| tracer.begin(&parts, position.map(|at| ROUTES[at].template()).as_deref()));
            let response = api.dispatch(parts, body).await.unwrap_or_else(ApiProblem::into_response);
            if let Some(span) = span {
                span.answered(response.status(), response.headers());
            }
            let response = api.add_cors(if method == Method::HEAD { without_body(response) } else { response }, origin.as_ref());
            api.0.meter.count(api.0.meter.index(position), &method, response.status(), started.elapsed());
            response
        })
    }

    /// Adds the CORS headers for `origin` to a response.
    pub(crate) fn add_cors(&self, mut response: Response<ResponseBody>, origin: Option<&HeaderValue>) -> Response<ResponseBody> {
        for (name, value) in cors::response_headers(&self.0.limits.cors_origins, origin) {
            response.headers_mut().append(name, value);
        }
        response
    }

    /// Merges the client's session token into the response's, because the client keeps only the latest one (E9). The tokens of lock and
    /// saga responses cover no keys by themselves.
    fn merge_session(&self, seen: Option<&SessionToken>, mut response: Response<ResponseBody>) -> Response<ResponseBody> {
        if let Some(seen) = seen
            && let Some(token) = response.headers_mut().get_mut(ISOCHRONE_SESSION)
            && let Ok(own) = token.to_str()
        {
            let joined = self.0.backend.join_sessions(&seen.as_str().into(), &own.into());
            *token = headers::value(|out| out.extend_from_slice(joined.as_bytes()));
        }
        response
    }

    async fn dispatch<B: RequestBody>(&self, parts: request::Parts, body: B) -> Result<Response<ResponseBody>, ApiProblem> {
        check_size(&parts, &self.0.limits)?;
        if parts.method == Method::OPTIONS {
            return self.options(&parts);
        }
        let Some((route, tail)) = resolve(parts.uri.path()) else {
            return Err(no_such_route());
        };
        let tail = tail.to_owned();
        let identity = if route.is_open() { ClientIdentity::Anyone } else { identify(&self.0.auth, &parts.headers).await? };
        if folder::is_folder_request(route.id, &parts) {
            check_host(&parts, &identity, &self.0.limits)?;
            return self.folder(&identity, parts.uri.path(), &tail);
        }
        let operation = check_operation(route, &parts.method)?;
        let query = QueryParameters::parse(parts.uri.query(), operation.query)?;
        check_host(&parts, &identity, &self.0.limits)?;
        check_origin(&parts, &identity, &self.0.limits.cors_origins)?;
        let session = headers::session(&parts.headers)?;
        let request = RoutedRequest { parts, identity, query, session, tail };
        let reader = (request.parts.method == Method::GET).then(|| request.identity.clone());
        let response = match (route.id, &request.parts.method) {
            (RouteId::Kv, &Method::PUT) => self.put(request, body).await,
            (RouteId::Kv, &Method::DELETE) => self.delete(request).await,
            (RouteId::Kv, _) => self.read(request).await,
            (RouteId::List(kind), _) => self.list(kind, request).await,
            (RouteId::Typed(kind), method) if method.is_safe() => self.read_typed(kind, request).await,
            (RouteId::Typed(kind), _) => self.write_typed(kind, request, body).await,
            (RouteId::Batch, _) => self.batch(request, body),
            (RouteId::Invalidate, _) => Box::pin(self.invalidate(request)).await,
            (RouteId::Locks, _) => {
                let seen = request.session.clone();
                self.lock(request, body).await.map(|response| self.merge_session(seen.as_ref(), response))
            }
            (RouteId::Terraform, _) => Box::pin(self.terraform(request, body)).await,
            (RouteId::Txn, _) => self.transact(request, body).await,
            (RouteId::Sagas | RouteId::Saga, _) => {
                let seen = request.session.clone();
                self.saga(route.id, request, body).await.map(|response| self.merge_session(seen.as_ref(), response))
            }
            (RouteId::Watch, _) => self.watch(request).await,
            (RouteId::Regions, _) => self.0.survey.regions(),
            (RouteId::Health, _) => self.0.survey.health(&request.query),
            (RouteId::Problems, _) => explanation(&request.tail),
            _ => Ok(whole("application/json", self.0.openapi.clone())),
        }?;
        match reader {
            Some(reader) => self.charge_response(&reader, response),
            None => Ok(response),
        }
    }

    /// Charges a read's response body to the outgoing budget until the client has received it.
    fn charge_response(&self, reader: &ClientIdentity, mut response: Response<ResponseBody>) -> Result<Response<ResponseBody>, ApiProblem> {
        if let Some(bytes) = response.body_mut().take_whole() {
            *response.body_mut() = ResponseBody::whole(self.0.outgoing.count(reader, bytes)?);
        }
        Ok(response)
    }

    /// Responds to `OPTIONS` with the allowed methods. A browser's CORS preflight carries no token, so none is required.
    fn options(&self, parts: &request::Parts) -> Result<Response<ResponseBody>, ApiProblem> {
        check_host(parts, &ClientIdentity::Anyone, &self.0.limits)?;
        let allow = match resolve(parts.uri.path()) {
            Some((route, _)) => route.allow(),
            None if parts.uri.path() == "*" => "GET, HEAD, PUT, POST, DELETE".to_owned(),
            None => return Err(no_such_route()),
        };
        Ok(cors::options(&self.0.limits.cors_origins, &parts.headers, &allow))
    }

    /// Authorizes the client, then looks up the namespace. In this order, an unauthorized client cannot learn whether it exists.
    fn authorize(&self, identity: &ClientIdentity, right: Right, ns: &Namespace) -> Result<NamespaceView, ApiProblem> {
        if !identity.may(right, Some(ns.as_str())) {
            return Err(forbidden(identity, right, ns.as_str()));
        }
        self.0.backend.namespace(ns).ok_or_else(|| Refusal::NoSuchNamespace(ns.clone()).into())
    }

    /// Runs a backend command, or rejects it if `http.max_requests` are in flight, since more would only queue. A client that is still
    /// sending its body does not count towards the limit.
    async fn run_limited<T>(
        &self,
        deadline: Instant,
        work: BoxFuture<'_, Result<T, Refusal>>,
        timed_out: Refusal,
    ) -> Result<T, ApiProblem> {
        let (before, most) = (self.0.in_flight.fetch_add(1, Ordering::Relaxed), self.0.limits.requests);
        let _in_flight = InFlightCommand(&self.0.in_flight);
        if before < most {
            return within(deadline, work, timed_out).await;
        }
        refused("requests");
        let detail = format!("{most} requests are already in flight (`http.max_requests`)");
        Err(ApiProblem { retry_after: Some(Duration::from_secs(1)), ..Kind::Saturated.because(detail) })
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.0.limits.request_time
    }

    pub(crate) fn now(&self) -> WallMicros {
        (self.0.wall)()
    }
}

fn no_such_route() -> ApiProblem {
    Kind::NoSuchRoute.because("no route matches this path; `/openapi.json` lists the routes")
}

pub(crate) fn invalid_host() -> ApiProblem {
    refused("malformed");
    ApiProblem::malformed("invalid `Host`: expected a host name or address with an optional port")
}

/// Counts a command as in flight until it is dropped.
struct InFlightCommand<'a>(&'a AtomicUsize);

impl Drop for InFlightCommand<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Waits for the backend. Fails with `timed_out` once the deadline and its grace period have passed.
async fn within<T>(deadline: Instant, work: BoxFuture<'_, Result<T, Refusal>>, timed_out: Refusal) -> Result<T, ApiProblem> {
    match timeout_at(deadline + DEADLINE_GRACE, work).await {
        Ok(result) => result.map_err(ApiProblem::from),
        Err(_) => {
            refused("request_time");
            Err(timed_out.into())
        }
    }
}

/// Authenticates a request by its headers, or returns a 401 problem.
pub(crate) async fn identify(auth: &Auth, headers: &HeaderMap) -> Result<ClientIdentity, ApiProblem> {
    let unknown = match crate::auth::identify(auth, headers) {
        Ok(identity) => return Ok(identity),
        Err(unknown) => unknown,
    };
    let mut problem = ApiProblem::unauthenticated(unknown == UnknownClient::Wrong);
    match Box::pin(crate::auth::verify(auth, headers)).await {
        Ok(identity) => return Ok(identity),
        Err(TokenRejection::Unavailable) => return Err(Kind::NotReady.because("the keys of the token's issuer are unavailable")),
        Err(TokenRejection::Invalid(why)) => problem.detail = why.into(),
        Err(TokenRejection::Unknown) if unknown == UnknownClient::Ambient => {
            problem.detail = "`Basic` authentication is not accepted from browsers; send `Authorization: Bearer <token>`".into();
        }
        Err(TokenRejection::Unknown) => {}
    }
    refused("unauthenticated");
    Err(problem)
}

pub(crate) fn forbidden(identity: &ClientIdentity, right: Right, place: &str) -> ApiProblem {
    refused("forbidden");
    let right = match right {
        Right::Read => "read",
        Right::Write => "write",
        Right::Admin => "admin",
    };
    Kind::Forbidden.because(format!("the token `{}` lacks the right `{right}` for `{place}`", identity.name()))
}

/// Returns a 431 if the headers exceed the limits but were small enough for the parser to accept.
pub(crate) fn check_size(parts: &request::Parts, limits: &EdgeLimits) -> Result<(), ApiProblem> {
    let fits = parts.headers.len() <= limits.headers && header_bytes(&parts.headers, parts.uri.path().len()) <= limits.header_bytes;
    if fits {
        return Ok(());
    }
    refused("header_bytes");
    Err(Kind::HeadersTooLarge
        .because(format!("a request may have at most {} bytes of headers and {} header fields", limits.header_bytes, limits.headers)))
}

fn header_bytes(headers: &HeaderMap, target: usize) -> usize {
    headers.iter().fold(target, |sum, (name, value)| sum + name.as_str().len() + value.len() + 4)
}

fn check_operation(route: &ApiRoute, method: &Method) -> Result<&'static RouteOperation, ApiProblem> {
    route.operation(method).ok_or_else(|| ApiProblem::method_not_allowed(&route.allow()))
}

/// Prevents DNS rebinding by checking `Host`. Where no token is required, a web page whose host name resolves to this machine would
/// otherwise have the same origin as the daemon.
pub(crate) fn check_host(parts: &request::Parts, identity: &ClientIdentity, limits: &EdgeLimits) -> Result<(), ApiProblem> {
    let Some(known) = limits.hosts.as_ref().filter(|_| matches!(identity, ClientIdentity::Anyone)) else { return Ok(()) };
    let Some(host) = public_host_name(&parts.uri, &parts.headers) else { return Ok(()) };
    if known.iter().any(|known| host_name(known.as_bytes()).eq_ignore_ascii_case(host)) {
        return Ok(());
    }
    refused("misdirected");
    let detail = format!("unknown host name `{}`: add it to `http.hosts`, or require tokens (`auth.mode`)", host.escape_ascii());
    Err(Kind::Misdirected.because(detail))
}

/// The request's host name, or `None` if it is a private name that public DNS cannot rebind.
fn public_host_name<'a>(target: &'a Uri, headers: &'a HeaderMap) -> Option<&'a [u8]> {
    let named = target.authority().map(|own| own.as_str().as_bytes()).or_else(|| headers.get(HOST).map(HeaderValue::as_bytes));
    named.map(host_name).filter(|host| !is_private_name(host))
}

/// Prevents cross-site request forgery. Where no token is required, a web page could make a browser send a write, so a write's `Origin`
/// must be the daemon's own or in `known`. Behind a proxy that rewrites `Host`, the daemon's own pages are recognized by `Sec-Fetch-Site`,
/// which no page can set (Fetch Metadata, section 2.3).
pub(crate) fn check_origin(parts: &request::Parts, identity: &ClientIdentity, known: &[String]) -> Result<(), ApiProblem> {
    let Some(origin) = parts.headers.get(ORIGIN) else { return Ok(()) };
    if cors::is_listed(known, origin) || parts.headers.get(SEC_FETCH_SITE).is_some_and(|site| site == "same-origin") {
        return Ok(());
    }
    if parts.method.is_safe() || matches!(identity, ClientIdentity::Bearer(..)) {
        return Ok(());
    }
    let host = parts.headers.get(HOST).map(HeaderValue::as_bytes).or_else(|| parts.uri.authority().map(|own| own.as_str().as_bytes()));
    let own =
        |scheme: &[u8]| host.is_some_and(|host| origin.as_bytes().strip_prefix(scheme).is_some_and(|rest| rest.eq_ignore_ascii_case(host)));
    if own(b"http://") || own(b"https://") {
        return Ok(());
    }
    refused("cross_origin");
    Err(Kind::CrossOrigin.because("cross-origin writes are rejected, because this listener requires no token"))
}

/// Checks a request's consistency level against the namespace's mode. In a strong namespace, `quorum` is normalized to `strong`.
fn effective_level(ns: &Namespace, view: &NamespaceView, requested: Option<Level>) -> Result<Level, ApiProblem> {
    match (view.mode, requested.unwrap_or(view.mode.default_level())) {
        (Mode::Eventual, Level::Strong) => Err(wrong_mode(ns, "consistency `strong`")),
        (Mode::Strong, Level::Quorum) => Ok(Level::Strong),
        (_, level) => Ok(level),
    }
}

fn wrong_mode(ns: &Namespace, operation: &'static str) -> ApiProblem {
    Refusal::WrongMode { ns: ns.clone(), asked: operation.into(), allowed_by: "mode = \"strong\"".into() }.into()
}

fn explanation(name: &str) -> Result<Response<ResponseBody>, ApiProblem> {
    let text = explain(name).ok_or_else(|| Kind::NoSuchRoute.because("there is no such problem type"))?;
    Ok(whole("text/plain; charset=utf-8", Bytes::from(text)))
}

/// A 200 with this JSON body and a trailing newline.
pub(crate) fn json_line(mut text: String) -> Response<ResponseBody> {
    text.push('\n');
    whole("application/json", text.into())
}

/// 200 with this body.
pub(crate) fn whole(content_type: &'static str, bytes: Bytes) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::whole(bytes));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn empty(status: StatusCode, headers: HeaderMap) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::empty());
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}

/// Turns a GET response into a HEAD response: the same headers, and no body.
pub(crate) fn without_body(mut response: Response<ResponseBody>) -> Response<ResponseBody> {
    let may_have_one = response.status() != StatusCode::NO_CONTENT && response.status() != StatusCode::NOT_MODIFIED;
    if let (true, Some(length)) = (may_have_one, response.body().len()) {
        let value = headers::value(|out| put_decimal(out, length as u64));
        response.headers_mut().entry(CONTENT_LENGTH).or_insert(value);
    }
    *response.body_mut() = ResponseBody::empty();
    response
}

/// Looks up a namespace name in this thread's cache.
fn cached_namespace(name: &str) -> Option<Namespace> {
    NAMESPACES.with_borrow(|list| list.iter().find(|ns| ns.as_str() == name).cloned())
}

/// Adds an existing namespace to this thread's cache.
fn cache_namespace(ns: &Namespace) {
    NAMESPACES.with_borrow_mut(|list| {
        if list.len() < NAMESPACE_CACHE_MAX && !list.contains(ns) {
            list.push(ns.clone());
        }
    });
}
