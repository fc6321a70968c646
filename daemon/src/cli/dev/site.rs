//! The demonstration site that `dev` puts its regions before: an origin whose every page tells how often it was made.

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

/// Connections at a time; the proxies keep a few each.
const CONNECTIONS_MAX: usize = 1024;
/// What the slow page takes.
const SLOW: Duration = Duration::from_millis(300);
const TAGS: HeaderName = HeaderName::from_static("surrogate-key");

/// A page: its path, what it tells caches, its tag, what it is there to show.
struct DemoPage(&'static str, &'static str, &'static str, &'static str);

const PAGES: [DemoPage; 5] = [
    DemoPage("/", "max-age=60", "front", "is kept for a minute: the second visitor gets it from the region nearby"),
    DemoPage(
        "/news",
        "max-age=5, stale-while-revalidate=60",
        "news",
        "is kept for five seconds, and given out for a minute more while a new one is fetched",
    ),
    DemoPage("/slow", "max-age=60", "news", "takes the site 300 ms: a hundred visitors at once cost one request"),
    DemoPage("/basket", "max-age=60", "basket", "sets a cookie, so it is never shared"),
    DemoPage("/account", "private", "account", "is private, so it is never stored"),
];

/// A running site. Dropping it ends it.
#[derive(Debug)]
pub(super) struct DemoSite {
    address: SocketAddr,
    serving: JoinHandle<()>,
}

impl DemoSite {
    /// Starts it on a free port of this machine.
    ///
    /// # Errors
    /// When there is none.
    pub(super) async fn start() -> Result<Self, CommandFailure> {
        let failed = |error: std::io::Error| CommandFailure::failed("the demonstration site cannot start", error.to_string());
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        Ok(Self { address, serving: tokio::spawn(serve(listener)) })
    }

    /// Where it is.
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
    let made = Arc::new(AtomicU64::new(0));
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok(place) = Arc::clone(&places).acquire_owned().await else { return };
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        let made = Arc::clone(&made);
        tokio::spawn(async move {
            let answer = service_fn(move |request| answer(request, Arc::clone(&made)));
            // A proxy that closes its connection says nothing by it.
            let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), answer).await;
            drop(place);
        });
    }
}

async fn answer(request: Request<Incoming>, made: Arc<AtomicU64>) -> Result<Response<Full<Bytes>>, Infallible> {
    let path = request.uri().path();
    let Some(page) = PAGES.iter().find(|page| page.0 == path) else {
        let mut response = Response::new(Full::new(Bytes::from_static(b"there is no such page\n")));
        *response.status_mut() = StatusCode::NOT_FOUND;
        return Ok(response);
    };
    if page.0 == "/slow" {
        tokio::time::sleep(SLOW).await;
    }
    let number = made.fetch_add(1, Ordering::Relaxed) + 1;
    let mut response = Response::new(Full::new(Bytes::from(text(page, number))));
    let fields = response.headers_mut();
    fields.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    fields.insert(CACHE_CONTROL, HeaderValue::from_static(page.1));
    fields.insert(TAGS, HeaderValue::from_static(page.2));
    if let Ok(etag) = HeaderValue::try_from(format!("\"{number}\"")) {
        fields.insert(ETAG, etag);
    }
    if page.0 == "/basket" {
        fields.insert(SET_COOKIE, HeaderValue::from_static("basket=empty; Path=/; HttpOnly"));
    }
    Ok(response)
}

fn text(page: &DemoPage, number: u64) -> String {
    let links: String = PAGES.iter().map(|DemoPage(path, _, _, what)| format!("<li><a href=\"{path}\">{path}</a> {what}</li>\n")).collect();
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\"><title>{0}</title>\n\
         <style>body{{font:17px/1.6 system-ui,sans-serif;max-width:42rem;margin:3rem auto;padding:0 1rem}}</style></head>\n\
         <body>\n<h1>{0}</h1>\n<p>The site has made {number} pages so far; this is number {number}. Load it again: while the number stays, the site was not asked.</p>\n\
         <ul>\n{links}</ul>\n</body>\n</html>\n",
        page.0
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_page_is_made_anew_and_says_what_caches_may_do() {
        // An error means that one is installed already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let site = DemoSite::start().await.expect("a port");
        let client = reqwest::Client::new();
        for number in 1..=2 {
            let answer = client.get(format!("{}/basket", site.url())).send().await.expect("an answer");
            assert_eq!(answer.headers()["surrogate-key"], "basket");
            assert!(answer.headers().contains_key("set-cookie"));
            assert!(answer.text().await.expect("text").contains(&format!("this is number {number}.")));
        }
        assert_eq!(client.get(format!("{}/none", site.url())).send().await.expect("an answer").status(), 404);
    }
}
