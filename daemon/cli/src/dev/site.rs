//! The demo origin of `dev`. Every response has a serial number, so that cache hits are visible.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, SET_COOKIE};
use http::{HeaderName, HeaderValue, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::super::failure::CommandFailure;

/// The connection limit. Each proxy keeps a few open.
const CONNECTIONS_MAX: usize = 1024;
/// The response time of `/slow`.
const SLOW: Duration = Duration::from_millis(300);
const TAGS: HeaderName = HeaderName::from_static("surrogate-key");

/// A page: its path, `Cache-Control` value, tag and description.
struct DemoPage(&'static str, &'static str, &'static str, &'static str);

const PAGES: [DemoPage; 5] = [
    DemoPage("/", "max-age=60", "front", "is cached for a minute: the second client gets it from the nearest region"),
    DemoPage(
        "/news",
        "max-age=5, stale-while-revalidate=60",
        "news",
        "is fresh for five seconds, and then served stale for up to a minute while it is refreshed",
    ),
    DemoPage("/slow", "max-age=60", "news", "takes the origin 300 ms: a hundred concurrent clients cause one upstream request"),
    DemoPage("/basket", "max-age=60", "basket", "sets a cookie, so it is never shared"),
    DemoPage("/account", "private", "account", "is private, so it is never stored"),
];

/// The running site. Dropping it stops the server.
#[derive(Debug)]
pub(super) struct DemoSite {
    address: SocketAddr,
    serving: JoinHandle<()>,
}

impl DemoSite {
    /// Starts it on a free port of this machine.
    ///
    /// # Errors
    /// If no port can be bound.
    pub(super) async fn start() -> Result<Self, CommandFailure> {
        let failed = |error: std::io::Error| CommandFailure::failed("cannot start the demo site", error.to_string());
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        Ok(Self { address, serving: tokio::spawn(serve(listener)) })
    }

    /// The site's base URL.
    pub(super) fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

impl Drop for DemoSite {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

async fn serve(listener: TcpListener) {
    let served = Arc::new(AtomicU64::new(0));
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        let served = Arc::clone(&served);
        tokio::spawn(async move {
            let service = service_fn(move |request| respond(request, Arc::clone(&served)));
            // A proxy closing its connection is not an error.
            let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
            drop(permit);
        });
    }
}

async fn respond(request: Request<Incoming>, served: Arc<AtomicU64>) -> Result<Response<Full<Bytes>>, Infallible> {
    let path = request.uri().path();
    let Some(page) = PAGES.iter().find(|page| page.0 == path) else {
        let mut response = Response::new(Full::new(Bytes::from_static(b"there is no such page\n")));
        *response.status_mut() = StatusCode::NOT_FOUND;
        return Ok(response);
    };
    if page.0 == "/slow" {
        tokio::time::sleep(SLOW).await;
    }
    let number = served.fetch_add(1, Ordering::Relaxed) + 1;
    let mut response = Response::new(Full::new(Bytes::from(text(page, number))));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static(page.1));
    headers.insert(TAGS, HeaderValue::from_static(page.2));
    if let Ok(etag) = HeaderValue::try_from(format!("\"{number}\"")) {
        headers.insert(ETAG, etag);
    }
    if page.0 == "/basket" {
        headers.insert(SET_COOKIE, HeaderValue::from_static("basket=empty; Path=/; HttpOnly"));
    }
    Ok(response)
}

fn text(page: &DemoPage, number: u64) -> String {
    let links: String =
        PAGES.iter().map(|DemoPage(path, _, _, description)| format!("<li><a href=\"{path}\">{path}</a> {description}</li>\n")).collect();
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\"><title>{0}</title>\n\
         <style>body{{font:17px/1.6 system-ui,sans-serif;max-width:42rem;margin:3rem auto;padding:0 1rem}}</style></head>\n\
         <body>\n<h1>{0}</h1>\n<p>The origin numbers its responses; this is number {number}. Reload: the same number \
             means a cache hit.</p>\n\
         <ul>\n{links}</ul>\n</body>\n</html>\n",
        page.0
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_response_is_numbered_and_has_its_caching_headers() {
        isochrone_crypto::install_provider();
        let site = DemoSite::start().await.expect("a port");
        let client = reqwest::Client::new();
        for number in 1..=2 {
            let response = client.get(format!("{}/basket", site.url())).send().await.expect("a response");
            assert_eq!(response.headers()["surrogate-key"], "basket");
            assert!(response.headers().contains_key("set-cookie"));
            assert!(response.text().await.expect("text").contains(&format!("this is number {number}.")));
        }
        assert_eq!(client.get(format!("{}/none", site.url())).send().await.expect("a response").status(), 404);
    }
}
