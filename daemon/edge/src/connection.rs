//! Serves one client or admin connection: detects its protocol, and passes its requests to a handler.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{ALT_SVC, CONNECTION, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::server::conn::http2;
use hyper::service::Service;
use hyper_util::rt::{TokioIo, TokioTimer};
use isochrone_http::activity::{Activity, Watched, Working};
use isochrone_http::fragment::{self, MarkFragments};
use isochrone_http::guard::{ConnectionDriver, End, Guard};
use isochrone_http::http1;
use isochrone_http::limits::EdgeLimits;
use isochrone_http::protocol::{Protocol, tell};
use isochrone_http::transport::Transport;
use isochrone_http::unread_body::{discard, lend};
use isochrone_ident::WallMicros;
use isochrone_listener::accept::Phase;
use isochrone_listener::meter::ConnectionMeter;
use tokio::sync::watch;

use crate::api::{Api, invalid_host};
use crate::body::ResponseBody;
use crate::host::has_valid_host;
use crate::http1_server;
use crate::problem::{ApiProblem, PROBLEM_JSON};
use crate::upload::RequestBody;

/// Handles the requests of a listener.
pub(crate) trait RequestHandler: Clone + Send + Sync + 'static {
    /// The wall clock.
    fn now(&self) -> WallMicros;

    /// Handles a request.
    fn respond<B: RequestBody>(&self, request: Request<B>) -> BoxFuture<'static, Response<ResponseBody>>;

    /// The client API, if this handler is one. Its simple requests then take the fast path.
    fn api(&self) -> Option<&Api> {
        None
    }

    /// How much longer than `request_time` the request may take.
    fn extra_timeout<B>(&self, request: &Request<B>) -> Duration {
        self.api().map_or(Duration::ZERO, |api| api.extra_timeout(request.method(), request.uri()))
    }
}

/// What the connections of a listener share.
pub(crate) struct ConnectionShared<H> {
    pub(crate) handler: H,
    pub(crate) limits: EdgeLimits,
    pub(crate) meter: ConnectionMeter,
    pub(crate) alt_svc: AltSvc,
}

/// The `Alt-Svc` header (RFC 7838) for every response, or `None` if there is no alternative service.
pub(crate) type AltSvc = Arc<ArcSwapOption<HeaderValue>>;

/// Serves a connection until it ends.
pub(crate) async fn serve<T, H>(io: T, protocol: Protocol, shared: Arc<ConnectionShared<H>>, phase: watch::Receiver<Phase>)
where
    T: Transport,
    H: RequestHandler,
{
    let activity = Activity::begin();
    let mut io = Watched::new(io, Arc::clone(&activity), shared.meter.received.clone(), shared.meter.sent.clone()).reporting_waits();
    let mut guard = Guard { activity: Arc::clone(&activity), limits: shared.limits.of_connections(), phase };
    let Some(protocol) = tell(protocol, &mut io, &mut guard).await else { return };
    // Boxed, so that a connection holds the state of only one protocol.
    match protocol {
        Protocol::Http2 => Box::pin(serve_http2(io, &shared, &mut guard)).await,
        _ => Box::pin(http1_server::serve(io, &shared, &mut guard)).await,
    }
}

type Http2Connection<T, H> = http2::Connection<TokioIo<MarkFragments<Watched<T>>>, ConnectionService<H>, StreamSpawner>;

/// Gives each stream a task. A connection that is being shed gets none, because a task would keep its memory until it has run.
#[derive(Clone)]
struct StreamSpawner(Arc<Activity>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamSpawner {
    fn execute(&self, stream: F) {
        if !self.0.is_shed() {
            tokio::spawn(stream);
        }
    }
}

/// hyper's connection as the [`Guard`] sees it.
struct Http2Driver<'a, T: Transport, H: RequestHandler>(Pin<&'a mut Http2Connection<T, H>>);

impl<T: Transport, H: RequestHandler> Future for Http2Driver<'_, T, H> {
    type Output = hyper::Result<()>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx)
    }
}

impl<T: Transport, H: RequestHandler> ConnectionDriver for Http2Driver<'_, T, H> {
    const IS_HTTP1: bool = false;

    fn finish(mut self: Pin<&mut Self>) {
        self.0.as_mut().graceful_shutdown();
    }
}

async fn serve_http2<T: Transport, H: RequestHandler>(io: Watched<T>, shared: &ConnectionShared<H>, guard: &mut Guard) {
    let service =
        ConnectionService { handler: shared.handler.clone(), activity: Arc::clone(&guard.activity), alt_svc: Arc::clone(&shared.alt_svc) };
    let mut builder = http2::Builder::new(StreamSpawner(Arc::clone(&guard.activity)));
    let header_bytes = u32::try_from(shared.limits.header_bytes_hard()).unwrap_or(u32::MAX);
    builder.timer(TokioTimer::new()).max_concurrent_streams(shared.limits.h2_streams).max_header_list_size(header_bytes);
    let connection = pin!(builder.serve_connection(TokioIo::new(MarkFragments::new(io, header_bytes)), service));
    if let End::Done(Err(error)) = guard.watch(pin!(Http2Driver(connection))).await {
        tracing::debug!(%error, "an HTTP/2 connection failed");
    }
}

/// Serializes a problem as an HTTP/1.1 response with `Connection: close`.
pub(crate) fn closing_response(problem: &ApiProblem, now: WallMicros) -> Bytes {
    let body = problem.line();
    let status = problem.kind.status();
    let mut text = Vec::with_capacity(512);
    http1::begin(&mut text, status, now, None);
    http1::put_field(&mut text, CONTENT_TYPE.as_str(), PROBLEM_JSON.as_bytes());
    if status == StatusCode::SERVICE_UNAVAILABLE {
        http1::put_field(&mut text, RETRY_AFTER.as_str(), b"1");
    }
    http1::put_field(&mut text, CONNECTION.as_str(), b"close");
    http1::end_with_length(&mut text, body.len());
    text.extend_from_slice(body.as_bytes());
    text.into()
}

/// The hyper service of one HTTP/2 connection.
#[derive(Clone)]
struct ConnectionService<H> {
    handler: H,
    activity: Arc<Activity>,
    alt_svc: AltSvc,
}

impl<H: RequestHandler> Service<Request<Incoming>> for ConnectionService<H> {
    type Response = Response<ResponseBody>;
    type Error = h2::Error;
    type Future = ResponseFuture;

    fn call(&self, request: Request<Incoming>) -> ResponseFuture {
        let Some(working) = self.activity.work_on_stream() else {
            return ResponseFuture { state: ResponseState::Refused, working: None, alt_svc: None };
        };
        let state = match host_or_target_error(&request) {
            Some(problem) => {
                discard(request.into_body());
                ResponseState::Ready(Some(problem.into_response()))
            }
            None => {
                self.activity.allow(self.handler.extra_timeout(&request));
                let (request, unread) = lend(request);
                let pending = self.handler.respond(request);
                ResponseState::Boxed(Box::pin(async move { unread.discard_http2_body(pending.await) }))
            }
        };
        let alt_svc = self.alt_svc.load().as_deref().cloned();
        ResponseFuture { state, working: Some(working), alt_svc }
    }
}

/// Checks that the host is valid, and that the target has no `#`.
pub(crate) fn host_or_target_error<B>(request: &Request<B>) -> Option<ApiProblem> {
    if !has_valid_host(request) {
        return Some(invalid_host());
    }
    fragment::has_fragment(request.headers()).then(crate::problem::fragment_in_target)
}

/// A response that is ready or in progress.
struct ResponseFuture {
    state: ResponseState,
    working: Option<Working>,
    alt_svc: Option<HeaderValue>,
}

enum ResponseState {
    Ready(Option<Response<ResponseBody>>),
    Boxed(BoxFuture<'static, Response<ResponseBody>>),
    Refused,
}

impl Future for ResponseFuture {
    type Output = Result<Response<ResponseBody>, h2::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut response = match &mut self.state {
            ResponseState::Boxed(pending) => std::task::ready!(pending.as_mut().poll(cx)),
            ResponseState::Ready(response) => response.take().expect("hyper does not poll a completed future"),
            // hyper resets the stream with this reason.
            ResponseState::Refused => return Poll::Ready(Err(h2::Reason::REFUSED_STREAM.into())),
        };
        if let Some(working) = self.working.take() {
            response.body_mut().hold(working);
        }
        if let Some(alt_svc) = self.alt_svc.take() {
            response.headers_mut().insert(ALT_SVC, alt_svc);
        }
        Poll::Ready(Ok(response))
    }
}
