//! Magento starts a session on every page, and marks catalog pages and GraphQL responses `public` for customers too.

use isochrone_test_origin::{OriginRequest, Reply};

use super::Upstream::{Fetch, FetchAs, Hit};
use super::{NO_STORE, check, check_header, check_never_cached, cookie, html, site};
use crate::rig::Client;
use crate::rig::memory::Site;

const PUBLIC: &str = "max-age=86400, public, s-maxage=86400";

/// The sessions `ann` and `bob` are of the customer group `trade`.
fn magento(request: &OriginRequest) -> Reply {
    if request.path() == "/graphql" {
        let context = format!("{}{}", if request.header("authorization").is_empty() { "guest" } else { "trade" }, request.header("store"));
        return Reply::page(context.clone()).header("Cache-Control", PUBLIC).header("X-Magento-Cache-Id", &context);
    }
    let session = cookie(request, "PHPSESSID").unwrap_or("new");
    let group = if matches!(session, "ann" | "bob") { "trade" } else { "guest" };
    let page = match request.path() {
        "/wishlist/" => html("200 OK", NO_STORE, session),
        "/moved.html" => html("301 Moved", PUBLIC, "").header("Location", "/bag.html"),
        "/home.html" => {
            html("200 OK", PUBLIC, r#"<p><esi:include src="http://site.example/page_cache/block/esi/blocks/%5B%22a%22%5D/" />"#)
        }
        _ => html("200 OK", PUBLIC, group),
    };
    let page = page.header("Set-Cookie", &format!("PHPSESSID={session}"));
    if group == "trade" { page.header("Set-Cookie", "X-Magento-Vary=trade; path=/") } else { page }
}

#[tokio::test(start_paused = true)]
async fn the_origin_gets_all_cookies_and_each_customer_group_has_its_own_entry() {
    let rows = [
        ("/bag.html", "cookie: _ga=1; PHPSESSID=x", Fetch("_ga=1; PHPSESSID=x"), "guest"),
        ("/bag.html?utm_source=mail&_bta_c=1", "cookie: PHPSESSID=y\ncache-control: no-cache", Hit, "guest"),
        ("/bag.html", "cookie: PHPSESSID=ann; X-Magento-Vary=trade", Fetch("PHPSESSID=ann; X-Magento-Vary=trade"), "trade"),
        ("/bag.html", "cookie: X-Magento-Vary=trade; PHPSESSID=bob", Hit, "trade"),
        ("/wishlist/", "cookie: PHPSESSID=ann", Fetch("PHPSESSID=ann"), "ann"),
        ("/hat.html?gclid=1", "", FetchAs("/hat.html"), "guest"),
    ];
    check(&site("magento", magento), &rows).await;
}

#[tokio::test(start_paused = true)]
async fn i1_a_customer_without_the_vary_cookie_does_not_fill_the_guests_entry() {
    let rows = [("/bag.html", "cookie: PHPSESSID=ann", Fetch("PHPSESSID=ann"), "trade"), ("/bag.html", "", Fetch(""), "guest")];
    check(&site("magento", magento), &rows).await;
}

#[tokio::test(start_paused = true)]
async fn i1_graphql_responses_are_shared_only_within_their_context_in_either_profile() {
    let rows = [
        // A token without an id, and an id that the response contradicts.
        ("/graphql", "authorization: Bearer ann", Fetch(""), "trade"),
        ("/graphql", "", Fetch(""), "guest"),
        ("/graphql", "authorization: Bearer ann", Fetch(""), "trade"),
        ("/graphql", "authorization: Bearer ann\nx-magento-cache-id: guest", Fetch(""), "trade"),
        ("/graphql", "authorization: Bearer bob\nx-magento-cache-id: guest", Fetch(""), "trade"),
        ("/graphql", "x-magento-cache-id: guest", Fetch(""), "guest"),
        ("/graphql", "x-magento-cache-id: guest\ncookie: X-Magento-Vary=trade", Hit, "guest"),
        // Customers of one context share an entry, which the id alone does not reach.
        ("/graphql", "authorization: Bearer ann\nx-magento-cache-id: trade", Fetch(""), "trade"),
        ("/graphql", "authorization: Bearer bob\nx-magento-cache-id: trade", Hit, "trade"),
        ("/graphql", "x-magento-cache-id: trade", Fetch(""), "guest"),
        ("/graphql", "store: de", Fetch(""), "guestde"),
        ("/graphql", "content-currency: USD", Fetch(""), "guest"),
        ("/graphql", "", Hit, "guest"),
    ];
    for profile in ["safe", "rfc9111"] {
        check(&Site::configured(&format!("preset = 'magento'\nprofile = '{profile}'"), magento), &rows).await;
    }
}

#[tokio::test(start_paused = true)]
async fn customer_pages_and_redirects_are_never_cached() {
    let targets = ["/customer/account/", "/de/checkout/cart/", "/health_check.php", "/moved.html"];
    check_never_cached(&site("magento", magento), &targets.map(|target| (target, ""))).await;
}

#[tokio::test(start_paused = true)]
async fn only_uncached_pages_set_cookies_and_browsers_keep_only_static_files() {
    let site = site("magento", magento);
    check_header(&site, "set-cookie", &[("/bag.html", ""), ("/wishlist/", "PHPSESSID=new")]).await;
    let rows = [("/hat.html", NO_STORE), ("/graphql", NO_STORE), ("/static/Magento_Customer/js/customer-data.js", PUBLIC)];
    check_header(&site, "cache-control", &rows).await;
}

#[tokio::test(start_paused = true)]
async fn blocks_are_included_without_surrogate_control() {
    let site = site("magento", magento);
    for (cookies, page) in [("PHPSESSID=ann; X-Magento-Vary=trade", "<p>trade"), ("PHPSESSID=x", "<p>guest"), ("_ga=1", "<p>guest")] {
        assert_eq!(site.fetch("GET", "/home.html", &format!("cookie: {cookies}")).await.text(), page);
    }
    assert_eq!(site.origin_requests(), 4);
}
