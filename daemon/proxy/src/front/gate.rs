//! Applies the listeners' checks and limits to requests that another crate has parsed, such as those of HTTP/3.

use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Body;

use super::answerer::Answerer;
use super::certificates::Certificates;
use super::limits::FrontLimits;
use super::refusal::FrontRefusal;
use super::session::check;
use super::upload::{TimedUpload, detect_empty_body};
use crate::body::ResponseBody;
use crate::http1::InvalidRequest;
use crate::message::{ConnectionAuth, starts_connection_auth};
use crate::visitor::Visitor;

/// Responds to requests that arrived over TLS on a listener outside this crate.
#[derive(Clone)]
pub struct Gate<A> {
    answerer: A,
    certificates: Arc<Certificates>,
    limits: FrontLimits,
}

impl<A: Answerer> Gate<A> {
    /// A gate for connections with these certificates. It applies the header limits and `body_idle`.
    pub const fn new(answerer: A, certificates: Arc<Certificates>, limits: FrontLimits) -> Self {
        Self { answerer, certificates, limits }
    }

    /// Responds to a request, or refuses it by the same rules as over HTTP/2.
    pub async fn answer<B>(&self, mut request: Request<B>, visitor: Visitor) -> Response<ResponseBody>
    where
        B: Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Display,
    {
        let certificate = visitor.server_name.as_deref().and_then(|name| self.certificates.of(name));
        let is_tunnel = *request.method() == Method::CONNECT;
        let checked = if is_tunnel {
            Err(FrontRefusal::Invalid(InvalidRequest::Connect))
        } else {
            check(&mut request, certificate.as_deref(), &self.limits)
        };
        if let Err(refusal) = checked {
            return refuse(refusal, &visitor);
        }
        // These requests come without their connection, so an upstream connection that one of them authenticates is not kept for the next.
        if starts_connection_auth(request.headers()) {
            request.extensions_mut().insert(ConnectionAuth::default());
        }
        let mut request = request.map(|body| TimedUpload::new(body, self.limits.body_idle).boxed_unsync());
        match detect_empty_body(&mut request).await {
            Ok(()) => self.answerer.answer(request, visitor).await,
            Err(refusal) => refuse(refusal, &visitor),
        }
    }
}

fn refuse(refusal: FrontRefusal, visitor: &Visitor) -> Response<ResponseBody> {
    refusal.count(visitor.client);
    refusal.response()
}
