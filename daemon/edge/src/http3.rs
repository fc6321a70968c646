//! HTTP/3 for the API. The listener is that of [`isochrone_http::http3`].

use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body_util::BodyExt;
pub use isochrone_http::http3::*;

use crate::Api;
#[allow(deprecated)]
pub use crate::deprecated::{AnswerBody, AnswerError, Http3Answerer, InterimAnswers, TlsInForce};

impl Http3Handler for Api {
    fn answer(&self, request: Request<Upload>, _peer: Peer) -> BoxFuture<'_, Response<Http3Body>> {
        Box::pin(async move { self.handle(request).await.map(|body| body.map_err(|never| match never {}).boxed_unsync()) })
    }
}
