//! WordPress sends no caching headers, and personalises pages by several cookies.

use std::time::Duration;

use isochrone_test_origin::{OriginRequest, Reply};
use tokio::time::sleep;

use super::Upstream::{Fetch, FetchAs, Hit};
use super::{check, check_header, check_never_cached, cookie, html, site};
use crate::rig::Client;

fn wordpress(request: &OriginRequest) -> Reply {
    let page = html("200 OK", "", cookie(request, "wordpress_logged_in_1").unwrap_or("guest"));
    if request.path().contains("tracked") { page.header("Set-Cookie", "visit=1") } else { page }
}

#[tokio::test(start_paused = true)]
async fn anonymous_clients_share_a_page_whatever_their_cookies_and_campaigns() {
    let rows = [
        ("/?y=1&utm_source=mail&x=2", "cookie: _ga=1; consent=yes", FetchAs("/?x=2&y=1"), "guest"),
        ("/?x=2&y=1", "", Hit, "guest"),
        ("/?x=2&y=1&gclid=7", "cookie: wordpress_test_cookie=WP; wp-settings-1=a", Hit, "guest"),
        ("/?x=2&y=1", "cookie: _ga=2\ncache-control: no-cache", Hit, "guest"),
        ("/?x=2&y=1", "cookie: _ga=2; wordpress_logged_in_1=ann", Fetch("_ga=2; wordpress_logged_in_1=ann"), "ann"),
        ("/?x=2&y=1", "", Hit, "guest"),
    ];
    check(&site("wordpress", wordpress), &rows).await;
}

#[tokio::test(start_paused = true)]
async fn sessions_and_dynamic_pages_are_never_cached() {
    let site = site("wordpress", wordpress);
    let cookies =
        ["wordpress_sec_1", "wp-postpass_1", "comment_author_1", "woocommerce_cart_hash", "wp_woocommerce_session_1", "PHPSESSID"];
    for name in cookies {
        check_never_cached(&site, &[("/", &format!("cookie: {name}=1"))]).await;
    }
    let targets = ["/wp-admin/", "/wp-login.php", "/cart/", "/my-account/orders/", "/signup/", "/?nocache=1", "/?edd_action=a", "/tracked"];
    check_never_cached(&site, &targets.map(|target| (target, ""))).await;
    check_never_cached(&site, &[("/", "authorization: Basic eDp5")]).await;
}

#[tokio::test(start_paused = true)]
async fn assets_are_shared_with_users_for_a_day_and_set_no_cookie() {
    let site = site("wordpress", wordpress);
    check(&site, &[("/wp-content/tracked.css", "cookie: wordpress_logged_in_1=ann", Fetch(""), "guest")]).await;
    sleep(Duration::from_hours(23)).await;
    check(&site, &[("/wp-content/tracked.css", "", Hit, "guest")]).await;
    check_header(&site, "set-cookie", &[("/wp-content/tracked.js", ""), ("/tracked", "visit=1")]).await;
}

#[tokio::test(start_paused = true)]
async fn the_origin_gets_no_proxy_header() {
    let site = site("wordpress", wordpress);
    site.fetch("POST", "/", "proxy: elsewhere.example").await;
    assert_eq!(site.origin.last().find_header("proxy"), None);
}

#[tokio::test(start_paused = true)]
async fn unlike_varnish_it_caches_products_and_not_previews_or_members_documents() {
    let site = site("wordpress", wordpress);
    for target in ["/product/hat/", "/cartoons/"] {
        check(&site, &[(target, "", Fetch(""), "guest"), (target, "", Hit, "guest")]).await;
    }
    check_never_cached(&site, &["/?p=1&preview=true", "/?add-to-cart=1", "/wp-json/", "/blog/wp-admin/"].map(|target| (target, ""))).await;
    check(&site, &[("/wp-content/a.pdf", "cookie: wordpress_logged_in_1=ann", Fetch("wordpress_logged_in_1=ann"), "ann")]).await;
}
