//! From a request to a command, and from its answer to a response. No socket and no clock of its own: the simulator calls it directly.

mod batch;
mod coding;
mod datum;
mod errand;
mod fingerprint;
mod folder;
mod hit;
mod list;
mod lock;
mod read;
mod saga;
mod terraform;
mod transaction;
mod typed;
mod update;
mod watch;
mod write;

pub(crate) use errand::SimpleErrand;
pub(crate) use hit::MemoryHit;

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, ORIGIN};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, request};
pub use isochrone_ident::WallClock;
use isochrone_ident::{Namespace, WallMicros};
use tokio::time::{Instant, timeout_at};

use crate::auth::{Auth, ClientIdentity, Right, UnknownClient};
use crate::body::ResponseBody;
use crate::budget::{BodyBudget, SMALL_BYTES};
use crate::command::{Backend, Level, Mode, NamespaceView, Refusal};
use crate::fields::{self, ISOCHRONE_SESSION};
use crate::host::{host_name, is_called_possibly, is_own_name};
use crate::limits::EdgeLimits;
use crate::meter::{RequestInFlight, RequestMeter, refused};
use crate::outgoing::OutgoingBudget;
use crate::problem::{ApiProblem, Kind, explain};
use crate::route::{ApiRoute, ROUTES, RouteId, RouteOperation, resolve};
use crate::sendfile::Files;
use crate::session::SessionToken;
use crate::survey::{ClusterSurvey, SurveyRoutes};
use crate::trace::RequestTracer;
use crate::upload::RequestBody;
use crate::{cors, fragment, openapi, path::QueryParameters};

pub(crate) use saga::PAGE as SAGA_PAGE;

/// How a browser says where the page is from that makes it send a request.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// How much longer than its deadline a command may take before the API answers for the backend: a guard, not a timer to rely on.
const GUARD: Duration = Duration::from_secs(1);

/// Namespaces that a thread remembers, so that a request for one costs no allocation.
const NAMESPACES_REMEMBERED: usize = 64;

thread_local! {
    static NAMESPACES: RefCell<Vec<Namespace>> = const { RefCell::new(Vec::new()) };
}

/// The client API. Cloning shares it.
#[derive(Clone)]
pub struct Api(Arc<ApiInner>);

struct ApiInner {
    backend: Arc<dyn Backend>,
    auth: Arc<Auth>,
    tracer: Option<Arc<dyn RequestTracer>>,
    /// Whether neither tokens nor traces need a request's header map.
    takes_simple: bool,
    limits: EdgeLimits,
    bodies: BodyBudget,
    /// Apart from the others: a lease is renewed whatever is being uploaded.
    lock_bodies: BodyBudget,
    outgoing: OutgoingBudget,
    /// `None`: large values are sent from memory alone.
    files: Option<Arc<Files<Box<str>>>>,
    wall: WallClock,
    meter: RequestMeter,
    /// Commands that the backend works on.
    at_work: AtomicUsize,
    openapi: Bytes,
    survey: SurveyRoutes,
}

/// A request's head with what has been found out about it.
struct RoutedRequest {
    parts: request::Parts,
    identity: ClientIdentity,
    query: QueryParameters,
    /// What the client has seen before.
    session: Option<SessionToken>,
    /// What follows the route's prefix in the path, still encoded.
    tail: String,
}

impl Api {
    /// The API in front of a backend.
    #[must_use]
    pub fn new(backend: Arc<dyn Backend>, auth: Arc<Auth>, limits: EdgeLimits, wall: WallClock) -> Self {
        Self::traced(backend, auth, limits, wall, None)
    }

    /// The same, with who is told of its requests.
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
            takes_simple: auth.is_none() && tracer.is_none(),
            auth,
            tracer,
            limits,
            bodies,
            lock_bodies,
            outgoing,
            files,
            wall,
            meter: RequestMeter::of_api(),
            at_work: AtomicUsize::new(0),
            openapi,
            survey: SurveyRoutes::default(),
        }))
    }

    /// The same, with `/v1/regions` and `/v1/health` answered by a survey. Only the first one counts.
    #[must_use]
    pub fn with_survey(self, survey: Arc<dyn ClusterSurvey>) -> Self {
        let _ = self.0.survey.0.set(survey);
        self
    }

    /// Answers a request. Every request gets an answer; those that are refused get a problem.
    ///
    /// Must be called inside a tokio runtime with time. When the future is dropped, what was begun goes on or is undone by the backend.
    pub async fn handle<B: RequestBody>(&self, mut request: Request<B>) -> Response<ResponseBody> {
        if !is_called_possibly(&request) {
            return impossible_host().into_response();
        }
        if fragment::is_marked(request.headers()) {
            return fragment::refusal().into_response();
        }
        match self.glance(&mut request) {
            Some(response) => response,
            None => self.answer(request).await,
        }
    }

    /// Everything that is not answered at a glance.
    pub(crate) fn answer<B: RequestBody>(&self, request: Request<B>) -> BoxFuture<'static, Response<ResponseBody>> {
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
            let response = api.share(if method == Method::HEAD { without_body(response) } else { response }, origin.as_ref());
            api.0.meter.count(api.0.meter.index(position), &method, response.status(), started.elapsed());
            response
        })
    }

    /// The answer with what a browser must know whose page is of that origin.
    pub(crate) fn share(&self, mut answer: Response<ResponseBody>, origin: Option<&HeaderValue>) -> Response<ResponseBody> {
        for (name, value) in cors::told(&self.0.limits.cors_origins, origin) {
            answer.headers_mut().append(name, value);
        }
        answer
    }

    /// The answer with a session token that stands for what the client had seen as well: it keeps the newest one alone (E9). Locks and sagas know of no keys, so theirs says
    /// nothing of them.
    fn still_having_seen(&self, seen: Option<&SessionToken>, mut answer: Response<ResponseBody>) -> Response<ResponseBody> {
        if let Some(seen) = seen
            && let Some(token) = answer.headers_mut().get_mut(ISOCHRONE_SESSION)
            && let Ok(own) = token.to_str()
        {
            let joined = self.0.backend.join_sessions(&seen.as_str().into(), &own.into());
            *token = fields::value(|out| out.extend_from_slice(joined.as_bytes()));
        }
        answer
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
        let identity = self.identify(route, &parts.headers)?;
        if folder::is_asked(route.id, &parts) {
            check_host(&parts, &identity, &self.0.limits)?;
            return self.folder(&identity, parts.uri.path(), &tail);
        }
        let operation = check_operation(route, &parts.method)?;
        let query = QueryParameters::parse(parts.uri.query(), operation.query)?;
        check_host(&parts, &identity, &self.0.limits)?;
        check_origin(&parts, &identity, &self.0.limits.cors_origins)?;
        let session = fields::session(&parts.headers)?;
        let asked = RoutedRequest { parts, identity, query, session, tail };
        let reader = (asked.parts.method == Method::GET).then(|| asked.identity.clone());
        let answer = match (route.id, &asked.parts.method) {
            (RouteId::Kv, &Method::PUT) => self.put(asked, body).await,
            (RouteId::Kv, &Method::DELETE) => self.delete(asked).await,
            (RouteId::Kv, _) => self.read(asked).await,
            (RouteId::List(kind), _) => self.list(kind, asked).await,
            (RouteId::Typed(kind), method) if method.is_safe() => self.read_typed(kind, asked).await,
            (RouteId::Typed(kind), _) => self.write_typed(kind, asked, body).await,
            (RouteId::Batch, _) => self.batch(asked, body),
            (RouteId::Locks, _) => {
                let seen = asked.session.clone();
                self.lock(asked, body).await.map(|answer| self.still_having_seen(seen.as_ref(), answer))
            }
            (RouteId::Terraform, _) => Box::pin(self.terraform(asked, body)).await,
            (RouteId::Txn, _) => self.transact(asked, body).await,
            (RouteId::Sagas | RouteId::Saga, _) => {
                let seen = asked.session.clone();
                self.saga(route.id, asked, body).await.map(|answer| self.still_having_seen(seen.as_ref(), answer))
            }
            (RouteId::Watch, _) => self.watch(asked).await,
            (RouteId::Regions, _) => self.0.survey.regions(),
            (RouteId::Health, _) => self.0.survey.health(&asked.query),
            (RouteId::Problems, _) => explanation(&asked.tail),
            _ => Ok(whole("application/json", self.0.openapi.clone())),
        }?;
        match reader {
            Some(reader) => self.counted(&reader, answer),
            None => Ok(answer),
        }
    }

    /// The answer to a read, which counts until its reader has taken it.
    fn counted(&self, reader: &ClientIdentity, mut answer: Response<ResponseBody>) -> Result<Response<ResponseBody>, ApiProblem> {
        if let Some(bytes) = answer.body_mut().take_whole() {
            *answer.body_mut() = ResponseBody::whole(self.0.outgoing.count(reader, bytes)?);
        }
        Ok(answer)
    }

    /// What a path takes. Browsers ask so before they send what a page of another origin wants, and show no token.
    fn options(&self, parts: &request::Parts) -> Result<Response<ResponseBody>, ApiProblem> {
        check_host(parts, &ClientIdentity::Anyone, &self.0.limits)?;
        let allow = match resolve(parts.uri.path()) {
            Some((route, _)) => route.allow(),
            None if parts.uri.path() == "*" => "GET, HEAD, PUT, POST, DELETE".to_owned(),
            None => return Err(no_such_route()),
        };
        Ok(cors::options(&self.0.limits.cors_origins, &parts.headers, &allow))
    }

    fn identify(&self, route: &ApiRoute, headers: &HeaderMap) -> Result<ClientIdentity, ApiProblem> {
        if route.is_open() {
            return Ok(ClientIdentity::Anyone);
        }
        identify(&self.0.auth, headers)
    }

    /// The namespace, once it is known that the sender may do this there and that it exists: a stranger learns nothing of it.
    fn enter(&self, asked: &ClientIdentity, right: Right, ns: &Namespace) -> Result<NamespaceView, ApiProblem> {
        if !asked.may(right, Some(ns.as_str())) {
            return Err(forbidden(asked, right, ns.as_str()));
        }
        self.0.backend.namespace(ns).ok_or_else(|| Refusal::NoSuchNamespace(ns.clone()).into())
    }

    /// Has the backend work on something, unless it works on as much as it may: more would only wait longer. A client that is slow to send its body takes nobody's place.
    async fn work<T>(&self, deadline: Instant, work: BoxFuture<'_, Result<T, Refusal>>, late: Refusal) -> Result<T, ApiProblem> {
        let (before, most) = (self.0.at_work.fetch_add(1, Ordering::Relaxed), self.0.limits.requests);
        let _at_work = AtWork(&self.0.at_work);
        if before < most {
            return within(deadline, work, late).await;
        }
        refused("requests");
        let detail = format!("{most} requests are being worked on (`http.max_requests`)");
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
    Kind::NoSuchRoute.because("there is nothing at this path; `/openapi.json` lists what there is")
}

pub(crate) fn impossible_host() -> ApiProblem {
    refused("malformed");
    ApiProblem::malformed("`Host` names a host and maybe a port, and nothing else")
}

/// A command that the backend works on.
struct AtWork<'a>(&'a AtomicUsize);

impl Drop for AtWork<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Waits for the backend; past the deadline and the guard, `late` is the answer.
async fn within<T>(deadline: Instant, work: BoxFuture<'_, Result<T, Refusal>>, late: Refusal) -> Result<T, ApiProblem> {
    match timeout_at(deadline + GUARD, work).await {
        Ok(result) => result.map_err(ApiProblem::from),
        Err(_) => {
            refused("request_time");
            Err(late.into())
        }
    }
}

/// Who sent these header fields, or the problem that says that it is not known.
pub(crate) fn identify(auth: &Auth, headers: &HeaderMap) -> Result<ClientIdentity, ApiProblem> {
    auth.identify(headers).map_err(|unknown| {
        refused("unauthenticated");
        let mut problem = ApiProblem::unauthenticated(unknown == UnknownClient::Wrong);
        if unknown == UnknownClient::Ambient {
            problem.detail = "`Basic` is not taken from what looks like a browser: send `Authorization: Bearer <token>`".into();
        }
        problem
    })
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

/// 431 where the header is larger than allowed, but not so large that the parser itself refused it.
pub(crate) fn check_size(parts: &request::Parts, limits: &EdgeLimits) -> Result<(), ApiProblem> {
    let fits = parts.headers.len() <= limits.headers && header_bytes(&parts.headers, parts.uri.path().len()) <= limits.header_bytes;
    if fits {
        return Ok(());
    }
    refused("header_bytes");
    Err(Kind::HeadersTooLarge.because(format!("a request's header may have {} bytes and {} fields", limits.header_bytes, limits.headers)))
}

fn header_bytes(headers: &HeaderMap, target: usize) -> usize {
    headers.iter().fold(target, |sum, (name, value)| sum + name.as_str().len() + value.len() + 4)
}

fn check_operation(route: &ApiRoute, method: &Method) -> Result<&'static RouteOperation, ApiProblem> {
    route.operation(method).ok_or_else(|| ApiProblem::method_not_allowed(&route.allow()))
}

/// Where no token is asked for, a page on the web whose name leads to this machine would be of the same origin as the daemon (DNS rebinding): refused by its `Host`.
pub(crate) fn check_host(parts: &request::Parts, identity: &ClientIdentity, limits: &EdgeLimits) -> Result<(), ApiProblem> {
    let Some(known) = limits.hosts.as_ref().filter(|_| matches!(identity, ClientIdentity::Anyone)) else { return Ok(()) };
    let Some(host) = foreign_name(&parts.uri, &parts.headers) else { return Ok(()) };
    if known.iter().any(|known| host_name(known.as_bytes()).eq_ignore_ascii_case(host)) {
        return Ok(());
    }
    refused("misdirected");
    let detail = format!("`{}` is no name of this daemon: add it to `http.hosts`, or ask for tokens (`auth.mode`)", host.escape_ascii());
    Err(Kind::Misdirected.because(detail))
}

/// The name by which a request calls the daemon, unless it can only lead to a machine of one's own.
fn foreign_name<'a>(target: &'a Uri, headers: &'a HeaderMap) -> Option<&'a [u8]> {
    let named = target.authority().map(|own| own.as_str().as_bytes()).or_else(|| headers.get(HOST).map(HeaderValue::as_bytes));
    named.map(host_name).filter(|host| !is_own_name(host))
}

/// Where no token is asked for, a page on the web could make a browser send a write in its user's name: refused by its `Origin`, unless that is one of `known`. Behind a proxy that
/// puts another `Host` the daemon's own pages are known by `Sec-Fetch-Site`, which no page can set (Fetch Metadata, section 2.3).
pub(crate) fn check_origin(parts: &request::Parts, identity: &ClientIdentity, known: &[String]) -> Result<(), ApiProblem> {
    let Some(origin) = parts.headers.get(ORIGIN) else { return Ok(()) };
    if cors::names(known, origin) || parts.headers.get(SEC_FETCH_SITE).is_some_and(|site| site == "same-origin") {
        return Ok(());
    }
    if parts.method.is_safe() || matches!(identity, ClientIdentity::Bearer(_)) {
        return Ok(());
    }
    let host = parts.headers.get(HOST).map(HeaderValue::as_bytes).or_else(|| parts.uri.authority().map(|own| own.as_str().as_bytes()));
    let own =
        |scheme: &[u8]| host.is_some_and(|host| origin.as_bytes().strip_prefix(scheme).is_some_and(|rest| rest.eq_ignore_ascii_case(host)));
    if own(b"http://") || own(b"https://") {
        return Ok(());
    }
    refused("cross_origin");
    Err(Kind::CrossOrigin.because("the request comes from a web page of another origin, and no token is asked for here"))
}

/// The level of a request, held against the namespace's mode. What a strong namespace has two names for has one from here on.
fn level_in(ns: &Namespace, view: &NamespaceView, asked: Option<Level>) -> Result<Level, ApiProblem> {
    match (view.mode, asked.unwrap_or(view.mode.default_level())) {
        (Mode::Eventual, Level::Strong) => Err(wrong_mode(ns, "consistency `strong`")),
        (Mode::Strong, Level::Quorum) => Ok(Level::Strong),
        (_, level) => Ok(level),
    }
}

fn wrong_mode(ns: &Namespace, asked: &'static str) -> ApiProblem {
    Refusal::WrongMode { ns: ns.clone(), asked: asked.into(), allowed_by: "mode = \"strong\"".into() }.into()
}

fn explanation(name: &str) -> Result<Response<ResponseBody>, ApiProblem> {
    let text = explain(name).ok_or_else(|| Kind::NoSuchRoute.because("there is no such problem type"))?;
    Ok(whole("text/plain; charset=utf-8", Bytes::from(text)))
}

/// 200 with this JSON, its line ended.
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

/// What HEAD answers: the header that GET would, and no body.
pub(crate) fn without_body(mut response: Response<ResponseBody>) -> Response<ResponseBody> {
    let may_have_one = response.status() != StatusCode::NO_CONTENT && response.status() != StatusCode::NOT_MODIFIED;
    if let (true, Some(length)) = (may_have_one, response.body().len()) {
        let value = fields::value(|out| fields::put_decimal(out, length as u64));
        response.headers_mut().entry(CONTENT_LENGTH).or_insert(value);
    }
    *response.body_mut() = ResponseBody::empty();
    response
}

/// The namespace of that name as this thread remembers it.
fn remembered(name: &str) -> Option<Namespace> {
    NAMESPACES.with_borrow(|list| list.iter().find(|ns| ns.as_str() == name).cloned())
}

/// Remembers a namespace that exists.
fn remember(ns: &Namespace) {
    NAMESPACES.with_borrow_mut(|list| {
        if list.len() < NAMESPACES_REMEMBERED && !list.contains(ns) {
            list.push(ns.clone());
        }
    });
}
