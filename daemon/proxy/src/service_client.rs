//! An HTTP client for the services that the daemon itself calls: key sets, forward authentication and ACME.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_LENGTH, HOST, USER_AGENT};
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Request, Response};
use http_body_util::{BodyExt, Limited};
use isochrone_config::{TransferSpec, UpstreamSpec};

use crate::upstream::{PoolSpec, Sending, Upstreams};
use crate::{NoInterim, body};

const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Sends requests over the same kind of pools as requests to origins. It follows no redirects.
#[derive(Clone)]
pub struct ServiceClient(pub Arc<Upstreams>);

impl ServiceClient {
    /// Sends a request with an absolute URL, and reads a response of up to 1 MiB. `ca` is the file with the CAs that verify the server.
    ///
    /// # Errors
    /// Why there is no complete response within `timeout`.
    pub fn send(&self, request: Request<Bytes>, ca: Option<String>, timeout: Duration) -> BoxFuture<'_, Result<Response<Bytes>, String>> {
        Box::pin(async move {
            let (mut head, content) = request.into_parts();
            let (scheme, authority) = head.uri.scheme_str().zip(head.uri.authority()).ok_or("the URL is not absolute")?;
            let url = format!("{scheme}://{authority}");
            head.headers.insert(HOST, HeaderValue::from_str(authority.as_str()).map_err(|error| error.to_string())?);
            head.headers.entry(USER_AGENT).or_insert(HeaderValue::from_static(concat!("isochrone/", env!("CARGO_PKG_VERSION"))));
            // Also over HTTP/2 (RFC 9110 section 8.6). Some CAs refuse a POST without it.
            if head.method == Method::POST || !content.is_empty() {
                head.headers.insert(CONTENT_LENGTH, content.len().into());
            }
            head.uri = head.uri.path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/")).into();
            let spec = PoolSpec {
                // No site's name has a line break.
                name: format!("service\n{url}"),
                upstreams: vec![UpstreamSpec { url, weight: 1, backup: false }],
                transfer: TransferSpec { ca, connect_timeout: Duration::from_secs(10), tries: 1, max_fails: 0, ..TransferSpec::default() },
                health: None,
                host: None,
                may_detour: false,
            };
            let exchange = async {
                let sending = Sending { client: Ipv4Addr::LOCALHOST.into(), interim: Arc::new(NoInterim) };
                let request = Request::from_parts(head, if content.is_empty() { body::empty() } else { body::whole(content) });
                let fetched = Box::pin(self.0.pool_for(&spec).send(request, sending)).await.map_err(|failure| failure.to_string())?;
                let (head, content) = fetched.response.into_parts();
                let content = Limited::new(content, RESPONSE_BYTES_MAX).collect().await.map_err(|error| error.to_string())?;
                Ok(Response::from_parts(head, content.to_bytes()))
            };
            tokio::time::timeout(timeout, exchange).await.map_err(|_| format!("no response within {timeout:?}"))?
        })
    }
}

impl std::fmt::Debug for ServiceClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ServiceClient")
    }
}
