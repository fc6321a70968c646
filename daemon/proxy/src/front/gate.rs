//! For requests that another part of the daemon has read from its own connections, as over HTTP/3: the checks and bounds that this room's listeners have.

use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{Method, Request, Response};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::Body;

use super::answerer::Answerer;
use super::certificates::Certificates;
use super::limits::FrontLimits;
use super::refusal::FrontRefusal;
use super::session::check;
use super::upload::TimedUpload;
use crate::body::{BodyError, RequestBody, ResponseBody, empty};
use crate::visitor::Visitor;

/// Answers requests that came by TLS, but by none of this room's listeners.
#[derive(Clone)]
pub struct Gate<A> {
    answerer: A,
    certificates: Arc<Certificates>,
    limits: FrontLimits,
}

impl<A: Answerer> Gate<A> {
    /// One for connections that have these certificates. Of the limits, those on heads and on silence in bodies are looked at.
    pub const fn new(answerer: A, certificates: Arc<Certificates>, limits: FrontLimits) -> Self {
        Self { answerer, certificates, limits }
    }

    /// Answers a request, or refuses it as one of HTTP/2 would be refused.
    pub async fn answer<B>(&self, mut request: Request<B>, visitor: Visitor) -> Response<ResponseBody>
    where
        B: Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Display,
    {
        let certificate = visitor.server_name.as_deref().and_then(|name| self.certificates.of(name));
        let is_tunnel = *request.method() == Method::CONNECT;
        let checked = if is_tunnel { Err(FrontRefusal::Tunnel) } else { check(&mut request, certificate.as_deref(), &self.limits) };
        if let Err(refusal) = checked {
            return refuse(refusal, &visitor);
        }
        let may_be_cached = matches!(*request.method(), Method::GET | Method::HEAD);
        let (head, body) = request.into_parts();
        let body = TimedUpload::new(body, self.limits.body_idle, Arc::default()).boxed_unsync();
        let body = if may_be_cached { told_whether_empty(body).await } else { Ok(body) };
        let body = match body {
            Ok(body) => body,
            Err(refusal) => return refuse(refusal, &visitor),
        };
        self.answerer.answer(Request::from_parts(head, body), visitor).await
    }
}

fn refuse(refusal: FrontRefusal, visitor: &Visitor) -> Response<ResponseBody> {
    refusal.count(visitor.client);
    refusal.response()
}

/// Only the end of its stream says that a request has no body, and only one that has none is answered from the cache. So its first piece is waited for.
async fn told_whether_empty(mut body: RequestBody) -> Result<RequestBody, FrontRefusal> {
    match body.frame().await {
        None => Ok(empty()),
        Some(Err(BodyError::Silent)) => Err(FrontRefusal::Silent),
        Some(first) => Ok(StreamBody::new(stream::iter([first]).chain(BodyStream::new(body))).boxed_unsync()),
    }
}
