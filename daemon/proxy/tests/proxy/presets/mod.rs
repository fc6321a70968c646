//! Each preset in front of a model of its application.
//!
//! The expected results follow the Varnish configuration that `config/src/presets/README.md` names, with the differences that it lists.
//! A test's requests are sent in order to one cache.

mod api_platform;
mod drupal;
mod magento;
mod mediawiki;
mod shopware;
mod symfony;
mod typo3;
mod wordpress;

use isochrone_test_origin::{OriginRequest, Reply};

use crate::rig::Client;
use crate::rig::memory::Site;

const NO_STORE: &str = "no-store, no-cache, must-revalidate, max-age=0";

/// What the origin gets for a request.
#[derive(Debug, Clone, Copy)]
enum Upstream<'a> {
    /// Nothing.
    Hit,
    /// The client's target, with this `Cookie` header.
    Fetch(&'a str),
    /// This target, without cookies.
    FetchAs(&'a str),
}

/// A GET's target and header lines, what the origin gets, and the body that the client gets.
type Row<'a> = (&'a str, &'a str, Upstream<'a>, &'a str);

fn site(preset: &str, application: fn(&OriginRequest) -> Reply) -> Site {
    Site::configured(&format!("preset = '{preset}'"), application)
}

async fn check(site: &Site, rows: &[Row<'_>]) {
    for &(target, headers, upstream, body) in rows {
        let before = site.origin_requests();
        let response = site.fetch("GET", target, headers).await;
        let requests = site.origin.requests();
        let got: Vec<_> = requests[before..].iter().map(|request| (request.target.as_str(), request.header("cookie"))).collect();
        let expected = match upstream {
            Upstream::Hit => vec![],
            Upstream::Fetch(cookies) => vec![(target, cookies)],
            Upstream::FetchAs(target) => vec![(target, "")],
        };
        assert_eq!((got, response.text().as_str()), (expected, body), "GET {target} with {headers:?}");
    }
}

/// Requires that the origin gets each request twice if it is sent twice.
async fn check_never_cached(site: &Site, requests: &[(&str, &str)]) {
    for &(target, headers) in requests {
        let before = site.origin_requests();
        site.fetch("GET", target, headers).await;
        site.fetch("GET", target, headers).await;
        assert_eq!(site.origin_requests() - before, 2, "GET {target} with {headers:?}");
    }
}

/// Requires this value of a response header for each target, in the first response and in the second.
async fn check_header(site: &Site, name: &str, rows: &[(&str, &str)]) {
    for &(target, value) in rows.iter().flat_map(|row| [row, row]) {
        assert_eq!(site.get(target).await.header(name), value, "{name} of {target}");
    }
}

fn cookie<'a>(request: &'a OriginRequest, name: &str) -> Option<&'a str> {
    request.header("cookie").split("; ").find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

fn html(status: &str, cache_control: &str, body: impl Into<String>) -> Reply {
    let reply = Reply::status(status).header("Content-Type", "text/html");
    if cache_control.is_empty() { reply } else { reply.header("Cache-Control", cache_control) }.body(body.into())
}
