//! Shopware starts a session on every page, and names a customer's context in `sw-cache-hash`.

use isochrone_test_origin::{OriginRequest, Reply};

use super::Upstream::{Fetch, FetchAs, Hit};
use super::{NO_STORE, check, check_header, check_never_cached, cookie, html, site};
use crate::rig::Client;

const PUBLIC: &str = "public, s-maxage=7200";
const ANN: &str = "session-=ann; sw-cache-hash=member; sw-states=logged-in";

/// The sessions `ann` and `bob` are logged in.
fn shopware(request: &OriginRequest) -> Reply {
    let session = cookie(request, "session-").unwrap_or("new");
    let context = if matches!(session, "ann" | "bob") { "member" } else { cookie(request, "sw-currency").unwrap_or("guest") };
    let page = match request.path() {
        "/" => html("200 OK", PUBLIC, r#"<p><esi:include src="/_esi/header" />"#).header("Surrogate-Control", r#"content="ESI/1.0""#),
        "/reviews" => html("200 OK", PUBLIC, session).header("sw-invalidation-states", "logged-in"),
        "/dynamic" => html("200 OK", PUBLIC, context).header("sw-dynamic-cache-bypass", "1"),
        "/en/account" => html("200 OK", "no-cache, private", session),
        "/store-api/context" => html("200 OK", PUBLIC, "").header("sw-context-token", session),
        _ => html("200 OK", PUBLIC, [context, request.header("sw-access-key")].concat()).header("sw-invalidation-states", ""),
    };
    let page = page.header("Set-Cookie", &format!("session-={session}"));
    if context == "member" { page.header("Set-Cookie", "sw-cache-hash=member").header("sw-cache-hash", "member") } else { page }
}

#[tokio::test(start_paused = true)]
async fn the_origin_gets_all_cookies_and_each_context_has_its_own_entry() {
    let rows = [
        ("/hat", "cookie: _ga=1; session-=x", Fetch("_ga=1; session-=x"), "guest"),
        ("/hat?utm_source=mail&kwid=1", "cookie: session-=y\ncache-control: no-cache", Hit, "guest"),
        ("/hat", "cookie: sw-currency=usd", Fetch("sw-currency=usd"), "usd"),
        ("/hat", &format!("cookie: {ANN}"), Fetch(ANN), "member"),
        ("/hat", "cookie: session-=bob; sw-cache-hash=member; sw-states=logged-in", Hit, "member"),
        ("/hats?p=2&o=1", "", FetchAs("/hats?o=1&p=2"), "guest"),
        ("/hats?o=1&p=2", "", Hit, "guest"),
        ("/theme/a.css", &format!("cookie: {ANN}"), Fetch(""), "guest"),
        ("/theme/a.css", "", Hit, "guest"),
    ];
    check(&site("shopware", shopware), &rows).await;
}

#[tokio::test(start_paused = true)]
async fn i1_a_page_with_an_invalidation_state_is_cached_only_for_clients_without_states() {
    let rows = [
        ("/reviews", "", Fetch(""), "new"),
        ("/reviews", "cookie: session-=x; sw-states=logged-in", Fetch("session-=x; sw-states=logged-in"), "x"),
        ("/reviews", "cookie: session-=y; sw-states=logged-in", Fetch("session-=y; sw-states=logged-in"), "y"),
        ("/reviews", "", Hit, "new"),
    ];
    check(&site("shopware", shopware), &rows).await;
}

#[tokio::test(start_paused = true)]
async fn accounts_and_responses_that_ask_for_it_are_never_cached() {
    let site = site("shopware", shopware);
    check_never_cached(&site, &["/account", "/checkout/cart", "/admin", "/api/order", "/dynamic"].map(|target| (target, ""))).await;
    check_never_cached(&site, &[("/dynamic", &format!("cookie: {ANN}"))]).await;
    check(&site, &[("/administration-book", "", Fetch(""), "guest"), ("/administration-book", "", Hit, "guest")]).await;
}

#[tokio::test(start_paused = true)]
async fn only_uncached_pages_set_cookies_and_browsers_keep_only_assets_and_the_store_api() {
    let site = site("shopware", shopware);
    // Varnish also removes the cookies of some private pages.
    check_header(&site, "set-cookie", &[("/hat", ""), ("/en/account", "session-=new"), ("/dynamic", "session-=new")]).await;
    let rows = [("/cap", NO_STORE), ("/en/account", "no-cache, private"), ("/media/a.png", PUBLIC), ("/store-api/product", PUBLIC)];
    check_header(&site, "cache-control", &rows).await;
    check_header(&site, "sw-invalidation-states", &[("/reviews", "")]).await;
}

#[tokio::test(start_paused = true)]
async fn the_header_is_included_for_the_clients_context() {
    let site = site("shopware", shopware);
    assert_eq!([site.fetch("GET", "/", &format!("cookie: {ANN}")).await.text(), site.get("/").await.text()], ["<p>member", "<p>guest"]);
}

#[tokio::test(start_paused = true)]
async fn i1_unlike_varnish_it_stores_nothing_under_another_context_or_sales_channel() {
    let site = site("shopware", shopware);
    let rows = [
        ("/hat", "cookie: session-=ann", Fetch("session-=ann"), "member"),
        ("/hat", "", Fetch(""), "guest"),
        ("/store-api/product", "sw-access-key: A", Fetch(""), "guestA"),
        ("/store-api/product", "sw-access-key: B", Fetch(""), "guestB"),
        ("/store-api/product", "sw-access-key: A", Hit, "guestA"),
    ];
    check(&site, &rows).await;
    check_never_cached(&site, &[("/hat", "sw-cache-hash: member"), ("/store-api/context", "")]).await;
}
