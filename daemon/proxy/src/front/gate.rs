//! Applies the listeners' checks and limits to requests that another crate has parsed, such as those of HTTP/3.

use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Body;

use super::certificates::Certificates;
use super::handler::RequestHandler;
use super::limits::FrontLimits;
use super::refusal::FrontRefusal;
use super::session::check;
use super::upload::{TimedUpload, detect_empty_body};
use crate::body::ResponseBody;
use crate::client_info::ClientInfo;
use crate::http1::InvalidRequest;
use crate::message::{ConnectionAuth, starts_connection_auth};

/// Responds to requests that arrived over TLS on a listener outside this crate.
#[derive(Clone)]
pub struct Gate<A> {
    handler: A,
    certificates: Arc<Certificates>,
    limits: FrontLimits,
}

impl<A: RequestHandler> Gate<A> {
    /// A gate for connections with these certificates. It applies the header limits and `body_idle`.
    pub const fn new(handler: A, certificates: Arc<Certificates>, limits: FrontLimits) -> Self {
        Self { handler, certificates, limits }
    }

    /// Responds to a request, or refuses it by the same rules as over HTTP/2.
    pub async fn handle<B>(&self, mut request: Request<B>, client_info: ClientInfo) -> Response<ResponseBody>
    where
        B: Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Display,
    {
        let certificate = client_info.server_name.as_deref().and_then(|name| self.certificates.of(name));
        let is_tunnel = *request.method() == Method::CONNECT;
        let checked = if is_tunnel {
            Err(FrontRefusal::Invalid(InvalidRequest::Connect))
        } else {
            check(&mut request, certificate.as_deref(), &self.limits)
        };
        if let Err(refusal) = checked {
            return refuse(refusal, &client_info);
        }
        // These requests come without their connection, so an upstream connection that one of them authenticates is not kept for the next.
        if starts_connection_auth(request.headers()) {
            request.extensions_mut().insert(ConnectionAuth::default());
        }
        let (head, body) = request.into_parts();
        let (body, in_flight) = TimedUpload::new(body, self.limits.body_idle);
        let mut request = Request::from_parts(head, body.boxed_unsync());
        if let Err(refusal) = detect_empty_body(&mut request).await {
            return refuse(refusal, &client_info);
        }
        let has_upload = !request.body().is_end_stream();
        let response = self.handler.answer(request, client_info).await;
        if !has_upload {
            return response;
        }
        in_flight.begin();
        // The listener drops the body, and so this closure, when the response ends.
        let hold = move |error| {
            let _held = &in_flight;
            error
        };
        response.map(|body| body.map_err(hold).boxed_unsync())
    }
}

fn refuse(refusal: FrontRefusal, client_info: &ClientInfo) -> Response<ResponseBody> {
    refusal.count(client_info.client);
    refusal.response()
}
