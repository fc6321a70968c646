//! The origin of a simulated cluster.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use http::request::Parts;
use http::{Request, Response};
use http_body_util::StreamBody;
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::time::sleep;

use super::ms;
use crate::upstream::MemoryNet;

/// A response, fixed when its request arrives, and its delays.
#[derive(Clone)]
pub(super) struct OriginResponse {
    pub(super) status: u16,
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: Bytes,
    /// The delay before the headers, and before each half of the body.
    pub(super) head_ms: u64,
    pub(super) half_ms: u64,
}

impl OriginResponse {
    pub(super) fn new(cache_control: &str, body: impl Into<Bytes>) -> Self {
        Self { status: 200, headers: vec![("cache-control", cache_control.to_owned())], body: body.into(), head_ms: 5, half_ms: 0 }
    }

    pub(super) fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}

/// A network with an origin at `192.0.2.80`.
pub(super) fn serve(handler: impl Fn(&Parts) -> OriginResponse + Send + Sync + 'static) -> MemoryNet {
    let (net, handler) = (MemoryNet::default(), Arc::new(handler));
    let mut connections = net.listen(([192, 0, 2, 80], 80).into());
    let service = service_fn(move |request: Request<Incoming>| {
        let OriginResponse { status, headers, mut body, head_ms, half_ms } = handler(&request.into_parts().0);
        let head = Response::builder().status(status).header("content-length", body.len());
        let head = headers.into_iter().fold(head, |head, (name, value)| head.header(name, value));
        let halves = stream::iter([body.split_to(body.len() / 2), body]).then(move |half| async move {
            sleep(ms(half_ms)).await;
            Ok::<_, Infallible>(Frame::data(half))
        });
        let response = head.body(StreamBody::new(halves.boxed()));
        async move {
            sleep(ms(head_ms)).await;
            response
        }
    });
    tokio::spawn(async move {
        while let Some(connection) = connections.recv().await {
            tokio::spawn(http1::Builder::new().auto_date_header(false).serve_connection(TokioIo::new(connection), service.clone()));
        }
    });
    net
}
