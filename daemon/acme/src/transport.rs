//! Connects `instant-acme` to the daemon's HTTP client, and keeps the `Retry-After` that the library drops.

use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use isochrone_ident::{WallClock, lock};

use crate::Http;

/// The connection to one CA for one attempt. Clones share their state.
#[derive(Clone)]
pub(crate) struct CaTransport {
    http: Arc<dyn Http>,
    ca: Option<String>,
    wall: WallClock,
    retry_after: Arc<Mutex<Option<i64>>>,
}

impl CaTransport {
    pub(crate) fn new(http: Arc<dyn Http>, ca: Option<String>, wall: WallClock) -> Self {
        Self { http, ca, wall, retry_after: Arc::default() }
    }

    /// The `Retry-After` of the last response, in seconds.
    pub(crate) fn retry_after(&self) -> Option<i64> {
        *lock(&self.retry_after)
    }

    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
        let (head, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        metrics::counter!("isochrone_acme_requests_total").increment(1);
        let response = self.http.send(Request::from_parts(head, body.to_bytes()), self.ca.clone()).await;
        *lock(&self.retry_after) = response.as_ref().ok().and_then(|response| self.seconds_to_wait(response));
        let (parts, body) = response.map_err(|error| Error::Other(error.into()))?.into_parts();
        // The library reads a directory and a nonce without looking at the status, and expects JSON from a load balancer.
        if parts.status.is_server_error() || parts.status == StatusCode::TOO_MANY_REQUESTS {
            let is_problem = parts.headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/problem+json"));
            let problem = serde_json::from_slice::<Problem>(&body).ok().filter(|problem| is_problem && problem.r#type.is_some());
            let status = Some(parts.status.as_u16());
            let other = || Error::Other(format!("it responded with {}", parts.status).into());
            return Err(problem.map_or_else(other, |problem| Error::Api(Problem { status, ..problem })));
        }
        Ok(BytesResponse { parts, body: Box::new(body) })
    }

    fn seconds_to_wait(&self, response: &Response<Bytes>) -> Option<i64> {
        let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?.trim();
        let until = || httpdate::parse_http_date(text).ok()?.duration_since(UNIX_EPOCH).ok();
        text.parse().ok().or_else(|| Some(until()?.as_secs().cast_signed() - ((self.wall)().millis() / 1000).cast_signed()))
    }
}

impl HttpClient for CaTransport {
    fn request(&self, request: Request<BodyWrapper<Bytes>>) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        Box::pin(self.clone().send(request))
    }
}
