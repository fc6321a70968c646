//! One client's private responses reach no other client, and delay none.

use std::collections::BTreeSet;
use std::time::Duration;

use isochrone_test_origin::{Origin, Reply};

use crate::rig::Client;
use crate::rig::sockets::Site;

#[tokio::test]
async fn a_response_that_sets_a_cookie_is_not_shared() {
    let origin = Origin::start(|request| Reply::fresh("welcome").header("Set-Cookie", &format!("session={}", request.number))).await;
    let site = Site::in_front_of(&origin);
    let mut sessions = BTreeSet::new();
    for _ in 0..5 {
        sessions.insert(site.get("/").await.header("set-cookie").to_owned());
    }
    assert_eq!(sessions.len(), 5, "{sessions:?}");
}

#[tokio::test]
async fn a_response_to_a_logged_in_client_is_not_shared() {
    let origin = Origin::start(|request| Reply::fresh(format!("for {}", request.header("authorization")))).await;
    let site = Site::in_front_of(&origin);
    let owner = site.fetch("GET", "/account", "Authorization: Bearer anna").await;
    assert_eq!(owner.text(), "for Bearer anna");
    assert_eq!(site.get("/account").await.text(), "for ");
    let other = site.fetch("GET", "/account", "Authorization: Bearer ben").await;
    assert!(other.text() == "for Bearer ben" || other.text() == "for ", "{}", other.text());
}

#[tokio::test]
async fn a_public_response_to_credentials_is_shared_only_where_the_route_says_so() {
    let origin = Origin::start(|_| Reply::page("prices").header("Cache-Control", "public, max-age=60")).await;
    for is_cached in [false, true] {
        let site = Site::with(&origin.url(), |spec| spec.route.cache_authorized = is_cached.then_some(true));
        site.fetch("GET", "/prices", "Authorization: Bearer anna").await;
        assert_eq!(site.get("/prices").await.is_hit(), is_cached);
    }
}

#[tokio::test]
async fn requests_for_a_private_page_do_not_queue() {
    let origin = Origin::start(|_| Reply::page("yours").header("Cache-Control", "private").after(Duration::from_millis(500))).await;
    let site = Site::in_front_of(&origin);
    for round in 0..2 {
        let responses = site.get_concurrently(40, "/basket").await;
        assert!(responses.iter().all(|got| got.text() == "yours"), "round {round}");
    }
    assert!(origin.peak_in_flight() >= 20, "only {} of 40 at a time", origin.peak_in_flight());
    assert_eq!(origin.count("/basket"), 80);
}

#[tokio::test]
async fn a_known_private_page_is_fetched_with_the_clients_accept_encoding() {
    let origin = Origin::start(|request| {
        let lines: Vec<_> = request.headers.get_all("accept-encoding").iter().collect();
        Reply::page(format!("{lines:?}")).header("Cache-Control", "private")
    })
    .await;
    let site = Site::in_front_of(&origin);
    assert_eq!(site.fetch("GET", "/basket", "Accept-Encoding: br").await.text(), r#"["identity"]"#);
    assert_eq!(site.fetch("GET", "/basket", "Accept-Encoding: br").await.text(), r#"["br"]"#);
    assert_eq!(site.get("/basket").await.text(), "[]");
}

#[tokio::test]
async fn uncacheable_markers_take_little_memory() {
    let origin = Origin::start(|_| Reply::page(vec![b'x'; 4096]).header("Cache-Control", "private")).await;
    let site = Site::in_front_of(&origin);
    let before = site.proxy.report().memory_bytes;
    for number in 0..300 {
        site.get(&format!("/basket/{number}")).await;
    }
    let grown = site.proxy.report().memory_bytes - before;
    assert!(grown < 300 * 512, "{grown} bytes for 300 pages that are not stored");
}
