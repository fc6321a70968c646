//! Spans of the caching proxy.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::header::HOST;
use http::{Request, Response};
use isochrone_edge::{RequestSpan, TRACEPARENT};
use isochrone_proxy::front::{FastPathBody, RequestHandler, SimpleRequest};
use isochrone_proxy::{ClientInfo, Proxy, RequestBody, ResponseBody};

use super::span::RequestSpans;

/// Wraps the proxy when tracing is on. An origin's spans become children of the proxy's.
#[derive(Clone)]
pub(crate) struct TracedProxy {
    pub(crate) proxy: Proxy,
    pub(crate) spans: Arc<RequestSpans>,
}

impl RequestHandler for TracedProxy {
    fn answer(&self, request: Request<RequestBody>, client_info: ClientInfo) -> BoxFuture<'static, Response<ResponseBody>> {
        let (mut head, body) = request.into_parts();
        let Some(mut span) = self.spans.sampled(&head, None) else {
            return RequestHandler::answer(&self.proxy, Request::from_parts(head, body), client_info);
        };
        span.set_text("url.scheme", if client_info.is_tls { "https" } else { "http" });
        span.set_text("url.path", head.uri.path());
        span.set_text("server.address", head.uri.host().or_else(|| head.headers.get(HOST)?.to_str().ok()).unwrap_or_default());
        span.inject(&mut head.headers);
        let (span, pending) = (Box::new(span), RequestHandler::answer(&self.proxy, Request::from_parts(head, body), client_info));
        Box::pin(async move {
            let response = pending.await;
            span.answered(response.status(), response.headers());
            response
        })
    }

    fn try_fast_path(&self, request: &SimpleRequest<'_>, client_info: &ClientInfo, head: &mut Vec<u8>) -> Option<FastPathBody> {
        let has_parent = request.fields.iter().any(|field| field.name == TRACEPARENT);
        if has_parent { None } else { RequestHandler::try_fast_path(&self.proxy, request, client_info, head) }
    }

    fn accepts_authorization(&self) -> bool {
        self.proxy.accepts_authorization()
    }

    fn is_replaced(&self) -> bool {
        RequestHandler::is_replaced(&self.proxy)
    }
}
