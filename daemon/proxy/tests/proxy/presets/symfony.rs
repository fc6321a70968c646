//! Symfony marks a response `private` if it used the session, and writes ESI tags if the proxy announces them.

use isochrone_test_origin::{OriginRequest, Reply};

use super::Upstream::{Fetch, Hit};
use super::{check, check_header, check_never_cached, cookie, html, site};
use crate::rig::Client;
use crate::rig::memory::Site;

const PUBLIC: &str = "public, s-maxage=600";

fn symfony(request: &OriginRequest) -> Reply {
    match request.path() {
        "/" if request.header("surrogate-capability").contains("ESI/1.0") => {
            html("200 OK", PUBLIC, r#"<p><esi:include src="/_fragment?_hash=a%3D" />"#).header("Surrogate-Control", r#"content="ESI/1.0""#)
        }
        "/_fragment" => html("200 OK", "private", cookie(request, "PHPSESSID").or(cookie(request, "shop")).unwrap_or("guest")),
        "/tracked" => html("200 OK", PUBLIC, "").header("Set-Cookie", "visit=1"),
        _ => html("200 OK", PUBLIC, "news"),
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_session_keeps_a_client_from_the_shared_page() {
    let site = site("symfony", symfony);
    let rows = [
        ("/news", "cookie: _ga=1", Fetch(""), "news"),
        ("/news", "cookie: _ga=2; consent=yes", Hit, "news"),
        ("/news", "cache-control: no-cache", Hit, "news"),
        ("/news", "cookie: PHPSESSID=ann", Fetch("PHPSESSID=ann"), "news"),
    ];
    check(&site, &rows).await;
    check_never_cached(&site, &[("/tracked", ""), ("/news", "authorization: Basic eDp5")]).await;
    check_header(&site, "cache-control", &[("/blog", PUBLIC)]).await;
}

#[tokio::test(start_paused = true)]
async fn i1_a_private_fragment_is_fetched_for_each_client() {
    let site = site("symfony", symfony);
    for (headers, page) in [("cookie: PHPSESSID=ann", "<p>ann"), ("", "<p>guest"), ("cookie: _ga=1", "<p>guest")] {
        assert_eq!(site.fetch("GET", "/", headers).await.text(), page);
    }
    assert_eq!((site.origin.count("/"), site.origin.count("/_fragment?_hash=a%3D")), (2, 3));
}

#[tokio::test(start_paused = true)]
async fn unlike_varnish_it_forwards_other_cookies_unless_the_site_removes_them() {
    check(&site("symfony", symfony), &[("/_fragment", "cookie: _ga=1; shop=ann", Fetch("shop=ann"), "ann")]).await;
    check_never_cached(&site("symfony", symfony), &[("/news", "cookie: REMEMBERME=ann")]).await;
    let strict = Site::configured("preset = 'symfony'\nkey.cookies = []", symfony);
    check(&strict, &[("/_fragment", "cookie: _ga=1; shop=ann", Fetch(""), "guest")]).await;
}
