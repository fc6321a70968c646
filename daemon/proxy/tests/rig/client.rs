//! Requests, and the client interface of both rigs.

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use http::{Request, Response};
use isochrone_proxy::{RequestBody, ResponseBody, body};

use super::{ClientResponse, read};

/// The default host of sites and requests.
pub(crate) const HOST: &str = "site.example";

/// A request without a body. `headers` has one header per line.
pub(crate) fn request(method: &str, target: &str, headers: &str) -> Request<RequestBody> {
    request_to(HOST, method, target, headers)
}

/// Like [`request`], for another host.
pub(crate) fn request_to(host: &str, method: &str, target: &str, headers: &str) -> Request<RequestBody> {
    let mut request = Request::builder().method(method).uri(target).header("host", host);
    for line in headers.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (name, value) = line.split_once(':').expect("a header");
        request = request.header(name, value.strip_prefix(' ').unwrap_or(value).as_bytes());
    }
    request.body(body::empty()).expect("a valid request")
}

/// Sends requests to a proxy.
pub(crate) trait Client {
    /// Sends a request and returns the response with its body unread.
    fn open(&self, request: Request<RequestBody>) -> BoxFuture<'static, Response<ResponseBody>>;

    /// The host of the requests that this client builds.
    fn host(&self) -> &str {
        HOST
    }

    /// Sends a request and reads the response.
    fn send(&self, request: Request<RequestBody>) -> BoxFuture<'static, ClientResponse> {
        let response = self.open(request);
        Box::pin(async { read(response.await).await })
    }

    /// Sends a request with these headers, one per line.
    fn fetch(&self, method: &str, target: &str, headers: &str) -> BoxFuture<'static, ClientResponse> {
        self.send(request_to(self.host(), method, target, headers))
    }

    /// Sends a request with a body.
    fn upload(&self, method: &str, target: &str, text: &'static str) -> BoxFuture<'static, ClientResponse> {
        self.send(request_to(self.host(), method, target, "").map(|_| body::whole(Bytes::from(text))))
    }

    fn get(&self, target: &str) -> BoxFuture<'static, ClientResponse> {
        self.fetch("GET", target, "")
    }

    fn get_concurrently(&self, clients: usize, target: &str) -> BoxFuture<'static, Vec<ClientResponse>> {
        Box::pin(join_all((0..clients).map(|_| self.get(target))))
    }
}
