//! Spans of the caching proxy.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::header::HOST;
use http::{Request, Response};
use isochrone_edge::{RequestSpan, TRACEPARENT};
use isochrone_proxy::front::{Answerer, GlanceBody, SimpleRequest};
use isochrone_proxy::{Proxy, RequestBody, ResponseBody, Visitor};

use super::span::SpanMaker;

/// The proxy as its listeners see it while traces are on. An origin's spans become children of the proxy's.
#[derive(Clone)]
pub(crate) struct TracedProxy {
    pub(crate) proxy: Proxy,
    pub(crate) spans: Arc<SpanMaker>,
}

impl Answerer for TracedProxy {
    fn answer(&self, request: Request<RequestBody>, visitor: Visitor) -> BoxFuture<'static, Response<ResponseBody>> {
        let (mut head, body) = request.into_parts();
        let Some(mut span) = self.spans.sampled(&head, None) else {
            return Answerer::answer(&self.proxy, Request::from_parts(head, body), visitor);
        };
        span.note("url.scheme", if visitor.is_tls { "https" } else { "http" });
        span.note("url.path", head.uri.path());
        span.note("server.address", head.uri.host().or_else(|| head.headers.get(HOST)?.to_str().ok()).unwrap_or_default());
        span.hand_on(&mut head.headers);
        let (span, answer) = (Box::new(span), Answerer::answer(&self.proxy, Request::from_parts(head, body), visitor));
        Box::pin(async move {
            let response = answer.await;
            span.answered(response.status(), response.headers());
            response
        })
    }

    fn glance(&self, request: &SimpleRequest<'_>, visitor: &Visitor, head: &mut Vec<u8>) -> Option<GlanceBody> {
        let has_parent = request.fields.iter().any(|field| field.name == TRACEPARENT);
        if has_parent { None } else { Answerer::glance(&self.proxy, request, visitor, head) }
    }
}
