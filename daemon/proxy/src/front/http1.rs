//! The long way over HTTP/1.1: one request is served by hyper, which is given the bytes of that message alone. Then the connection comes back, unless it speaks another protocol from there on.

use std::convert::Infallible;
use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{ALT_SVC, CONNECTION, UPGRADE};
use http::{HeaderValue, Request, Response, StatusCode, Version};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::Service;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use isochrone_edge::serving::{Activity, Conduct, End, Guard, Transport, Watched, Working, lend};
use isochrone_ident::lock;
use tokio::sync::oneshot;

use super::head::MessageExtent;
use super::interim::WriteSide;
use super::portion::ConnectionPortion;
use super::refusal::FrontRefusal;
use super::session::VisitorConnection;
use super::tunnel;
use super::upload::{TimedUpload, UploadEnd};
use crate::account::log_refused;
use crate::body::{BodyError, ResponseBody, empty};
use crate::upstream::Io;
use crate::visitor::{NoInterim, NotUpgraded, UpgradeEnd, Visitor};

/// Serves the next request. Gives the connection back where it goes on.
pub(super) async fn serve<T>(
    io: Watched<T>,
    message: MessageExtent,
    session: &Arc<VisitorConnection>,
    guard: &mut Guard,
) -> Option<Watched<T>>
where
    T: Transport,
{
    let bytes = if let MessageExtent::Bytes(bytes) = message { bytes } else { u64::MAX };
    let course = Arc::new(ExchangeCourse::default());
    let limits = &session.front.limits;
    let mut builder = http1::Builder::new();
    builder.header_read_timeout(None).half_close(true).max_header_size(limits.head_bytes).max_headers(limits.fields);
    let service = VisitService { session: Arc::clone(session), course: Arc::clone(&course) };
    let portion = ConnectionPortion::new(io, bytes, Arc::clone(&course.write_side));
    let connection = builder.serve_connection(TokioIo::new(portion), service);
    let mut exchange = HyperExchange { connection, course: Arc::clone(&course), activity: Arc::clone(&session.activity) };
    let end = guard.watch(Pin::new(&mut exchange)).await;
    let parts = exchange.connection.into_parts();
    let mut io = parts.io.into_inner().take_back();
    io.give_back(parts.read_buf);
    match end {
        End::Done(Ok(HyperEnd::Free)) => return Some(io),
        End::Done(Ok(HyperEnd::Over)) => match course.take_accepted() {
            Some(visitor_end) => tunnel::hand_over(io, visitor_end, guard).await,
            None => guard.linger(io).await,
        },
        End::Done(Err(error)) if error.is_parse() => {
            log_refused(session.visitor.client, "malformed", &error);
            guard.linger(io).await;
        }
        End::Done(Err(error)) => tracing::debug!(%error, "a visitor's connection broke"),
        End::Cut(_) => {}
    }
    None
}

/// How far an exchange is, as its service and its driver see it.
#[derive(Default)]
struct ExchangeCourse {
    has_begun: AtomicBool,
    write_side: Arc<WriteSide>,
    upload: Arc<UploadEnd>,
    upgrade: Mutex<PendingUpgrade>,
}

/// Where the connection goes if it changes its protocol.
#[derive(Default)]
enum PendingUpgrade {
    #[default]
    NotAsked,
    Asked(oneshot::Sender<Box<dyn Io>>),
    Accepted(oneshot::Sender<Box<dyn Io>>),
}

impl ExchangeCourse {
    /// A request asks for another protocol.
    fn ask(&self) -> UpgradeEnd {
        let (sender, receiver) = oneshot::channel();
        *lock(&self.upgrade) = PendingUpgrade::Asked(sender);
        UpgradeEnd::new(async { receiver.await.map_err(|_| NotUpgraded) })
    }

    /// It is answered. Tells whether the connection changes its protocol.
    fn answer(&self, status: StatusCode) -> bool {
        let mut upgrade = lock(&self.upgrade);
        *upgrade = match std::mem::take(&mut *upgrade) {
            PendingUpgrade::Asked(sender) if status == StatusCode::SWITCHING_PROTOCOLS => PendingUpgrade::Accepted(sender),
            _ => PendingUpgrade::NotAsked,
        };
        matches!(*upgrade, PendingUpgrade::Accepted(_))
    }

    fn take_accepted(&self) -> Option<oneshot::Sender<Box<dyn Io>>> {
        match std::mem::take(&mut *lock(&self.upgrade)) {
            PendingUpgrade::Accepted(sender) => Some(sender),
            _ => None,
        }
    }
}

/// How hyper is done with a connection.
enum HyperEnd {
    /// Its request was answered, all was read and written, and another one may come.
    Free,
    /// There is no other request.
    Over,
}

/// Hyper's connection, until it has served its request.
struct HyperExchange<T: Transport> {
    connection: http1::Connection<TokioIo<ConnectionPortion<T>>, VisitService>,
    course: Arc<ExchangeCourse>,
    activity: Arc<Activity>,
}

impl<T: Transport> Future for HyperExchange<T> {
    type Output = Result<HyperEnd, hyper::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { connection, course, activity } = &mut *self;
        let ended = course.upload.ended();
        if let Poll::Ready(end) = Pin::new(connection).poll(cx) {
            return Poll::Ready(end.map(|()| HyperEnd::Over));
        }
        let is_answered = course.has_begun.load(Ordering::Relaxed) && course.write_side.is_flushed() && !activity.is_working();
        if !is_answered || course.upload.is_open(cx) {
            return Poll::Pending;
        }
        if course.upload.ended() != ended {
            // Hyper may have looked before the body was over.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Ok(HyperEnd::Free))
    }
}

impl<T: Transport> Conduct for HyperExchange<T> {
    const IS_HTTP1: bool = true;

    fn finish(mut self: Pin<&mut Self>) {
        Pin::new(&mut self.connection).graceful_shutdown();
    }
}

/// Passes requests on from hyper.
struct VisitService {
    session: Arc<VisitorConnection>,
    course: Arc<ExchangeCourse>,
}

impl Service<Request<Incoming>> for VisitService {
    type Response = Response<OutgoingAnswer>;
    type Error = Infallible;
    type Future = VisitAnswer;

    fn call(&self, mut request: Request<Incoming>) -> VisitAnswer {
        let Self { session, course } = self;
        let working = session.activity.work();
        course.has_begun.store(true, Ordering::Relaxed);
        if !request.body().is_end_stream() {
            course.upload.begin();
        }
        let protocol = request.extensions_mut().remove::<OnUpgrade>().and_then(|_| request.headers().get(UPGRADE).cloned());
        if protocol.is_some() {
            request.extensions_mut().insert(course.ask());
        }
        let answer = match session.check(&mut request) {
            Ok(()) => self.answer(request),
            Err(refusal) => {
                refusal.count(session.visitor.client);
                Box::pin(ready(refusal.response()))
            }
        };
        let alternative = session.front.alternative.load().as_deref().cloned();
        let (course, activity) = (Arc::clone(course), Arc::clone(&session.activity));
        VisitAnswer { answer, response: None, working: Some(working), course, activity, protocol, alternative }
    }
}

impl VisitService {
    fn answer(&self, request: Request<Incoming>) -> BoxFuture<'static, Response<ResponseBody>> {
        let VisitorConnection { front, visitor, .. } = &*self.session;
        let version = request.version();
        let interim = if version == Version::HTTP_11 { self.course.write_side.open() } else { Arc::new(NoInterim) };
        let visitor = Visitor { version, interim, ..visitor.clone() };
        if request.body().is_end_stream() {
            return front.answerer.answer_any(request.map(|_| empty()), visitor);
        }
        let (request, unread) = lend(request);
        let upload = |body| TimedUpload::new(body, front.limits.body_idle, Arc::clone(&self.course.upload)).boxed_unsync();
        let answer = front.answerer.answer_any(request.map(upload), visitor);
        Box::pin(async move { unread.settle(answer.await).await })
    }
}

/// An answer that is being made.
struct VisitAnswer {
    answer: BoxFuture<'static, Response<ResponseBody>>,
    /// It is there, and waits for the interim answers before it.
    response: Option<Response<ResponseBody>>,
    working: Option<Working>,
    course: Arc<ExchangeCourse>,
    activity: Arc<Activity>,
    /// What the connection is to change to.
    protocol: Option<HeaderValue>,
    /// Where else the same is served.
    alternative: Option<HeaderValue>,
}

impl Future for VisitAnswer {
    type Output = Result<Response<OutgoingAnswer>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if self.response.is_none() {
            self.response = Some(std::task::ready!(self.answer.as_mut().poll(cx)));
        }
        std::task::ready!(self.course.write_side.poll_close(cx));
        let (response, working) = (self.response.take(), self.working.take());
        let (response, working) = response.zip(working).expect("hyper polls an answer to its end once");
        Poll::Ready(Ok(self.finish(response).map(|body| OutgoingAnswer { body, _working: working })))
    }
}

impl VisitAnswer {
    /// Adds what belongs to the connection.
    fn finish(&mut self, mut response: Response<ResponseBody>) -> Response<ResponseBody> {
        let is_changing = self.course.answer(response.status());
        if response.status() == StatusCode::SWITCHING_PROTOCOLS && !is_changing {
            response = FrontRefusal::NotAsked.response();
        }
        let fields = response.headers_mut();
        if let Some(protocol) = self.protocol.take().filter(|_| is_changing) {
            fields.insert(CONNECTION, HeaderValue::from_static("upgrade"));
            fields.entry(UPGRADE).or_insert(protocol);
        } else if self.activity.is_draining() {
            fields.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if let Some(alternative) = self.alternative.take() {
            fields.insert(ALT_SVC, alternative);
        }
        response
    }
}

/// An answer's body on its way out. The connection counts as busy until it was sent or given up.
struct OutgoingAnswer {
    body: ResponseBody,
    _working: Working,
}

impl Body for OutgoingAnswer {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
