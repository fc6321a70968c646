//! TYPO3 gives static pages a `max-age` that is meant for the proxy. A TypoScript condition can read any cookie.

use isochrone_test_origin::{OriginRequest, Reply};

use super::Upstream::{Fetch, FetchAs, Hit};
use super::{NO_STORE, check, check_header, check_never_cached, cookie, html, site};
use crate::rig::Client;
use crate::rig::memory::Site;

fn typo3(request: &OriginRequest) -> Reply {
    let page = match request.path() {
        "/form" => html("200 OK", "private, no-store", ""),
        path if path.starts_with("/_assets/") => return html("200 OK", "max-age=86400", "file"),
        _ => html("200 OK", "max-age=86400", cookie(request, "theme").unwrap_or("plain")).header("Pragma", "public"),
    };
    page.header("TYPO3-Pid", "1").header("Set-Cookie", "visit=1")
}

#[tokio::test(start_paused = true)]
async fn i1_a_cookie_bypasses_the_cache() {
    let site = site("typo3", typo3);
    let rows = [
        ("/", "cookie: theme=dark", Fetch("theme=dark"), "dark"),
        ("/", "", Fetch(""), "plain"),
        ("/", "cache-control: no-cache", Hit, "plain"),
        ("/", "cookie: _ga=1; theme=dark", Fetch("_ga=1; theme=dark"), "dark"),
    ];
    check(&site, &rows).await;
    check_never_cached(&site, &[("/", "cookie: fe_typo_user=1"), ("/", "cookie: be_typo_user=1"), ("/typo3/main", "")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_cached_page_sets_no_cookie_and_browsers_do_not_keep_it() {
    let site = site("typo3", typo3);
    check_header(&site, "set-cookie", &[("/", ""), ("/form", "visit=1")]).await;
    // Varnish removes a page's `Cache-Control` instead.
    check_header(&site, "cache-control", &[("/a", NO_STORE), ("/form", "private, no-store"), ("/_assets/a.css", "max-age=86400")]).await;
    check_header(&site, "typo3-pid", &[("/b", "")]).await;
}

#[tokio::test(start_paused = true)]
async fn unlike_varnish_it_caches_assets_and_ignores_analytics() {
    let rows = [
        ("/?utm_source=mail", "cookie: _ga=1", FetchAs("/"), "plain"),
        ("/", "cookie: _ga=2; _fbp=3", Hit, "plain"),
        ("/_assets/a.css", "", Fetch(""), "file"),
        ("/_assets/a.css", "cookie: consent=yes", Hit, "file"),
    ];
    check(&site("typo3", typo3), &rows).await;
}

#[tokio::test(start_paused = true)]
async fn a_cookie_that_the_site_drops_or_keys_does_not_bypass_the_cache() {
    for key in ["drop_cookies = ['@analytics', 'consent']", "cookies = []", "cookies = 'consent', other_cookies = 'forward'"] {
        let site = Site::configured(&format!("preset = 'typo3'\nkey = {{ {key} }}"), typo3);
        site.fetch("GET", "/", "cookie: consent=yes").await;
        check(&site, &[("/", "cookie: consent=yes; _ga=1", Hit, "plain")]).await;
    }
}
