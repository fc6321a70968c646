//! A purged response is not served again.

use std::time::Duration;

use isochrone_proxy::cache::{Purge, PurgeWhat};
use isochrone_test_origin::{Origin, Reply, until_async};

use crate::rig::Client;
use crate::rig::sockets::{Site, TIMEOUT};

async fn numbered(delay: Duration) -> (Origin, Site) {
    let origin = Origin::start(move |request| {
        Reply::fresh(format!("edition {}", request.number)).header("Surrogate-Key", "news sport").after(delay)
    })
    .await;
    let site = Site::in_front_of(&origin);
    (origin, site)
}

fn purge(what: PurgeWhat) -> Purge {
    Purge { what, soft: false }
}

#[tokio::test]
async fn a_url_purge_ignores_the_scheme() {
    let (_origin, site) = numbered(Duration::ZERO).await;
    for scheme in ["http", "https"] {
        let before = site.get("/news").await.text();
        assert_eq!(site.get("/news").await.text(), before);
        site.proxy.purge(&purge(PurgeWhat::Url(format!("{scheme}://site.example/news")))).await;
        assert_ne!(site.get("/news").await.text(), before, "by {scheme}");
    }
}

#[tokio::test]
async fn a_purge_removes_only_what_it_matches() {
    let others = [
        PurgeWhat::Url("http://site.example/new".to_owned()),
        PurgeWhat::Prefix("site.example/sport".to_owned()),
        PurgeWhat::Host("other.example".to_owned()),
        PurgeWhat::Tag("new".to_owned()),
    ];
    let its_own = [
        PurgeWhat::Url("http://site.example/news".to_owned()),
        PurgeWhat::Prefix("site.example/ne".to_owned()),
        PurgeWhat::Host("site.example".to_owned()),
        PurgeWhat::Tag("sport".to_owned()),
        PurgeWhat::All(true),
    ];
    let (_origin, site) = numbered(Duration::ZERO).await;
    let mut edition = site.get("/news").await.text();
    for what in others {
        site.proxy.purge(&purge(what.clone())).await;
        assert_eq!(site.get("/news").await.text(), edition, "{what:?}");
    }
    for what in its_own {
        site.proxy.purge(&purge(what.clone())).await;
        let next = site.get("/news").await.text();
        assert_ne!(next, edition, "{what:?}");
        edition = next;
    }
}

#[tokio::test]
async fn a_response_in_flight_during_a_purge_is_not_stored() {
    let (origin, site) = numbered(Duration::from_millis(500)).await;
    let (early, ()) = tokio::join!(site.get("/news"), async {
        until_async("the origin has the request", TIMEOUT, || origin.count("/news") > 0).await;
        site.proxy.purge(&purge(PurgeWhat::All(true))).await;
    });
    assert_eq!(early.text(), "edition 1");
    assert_eq!(site.get("/news").await.text(), "edition 2");
}

#[tokio::test]
async fn an_unauthorized_purge_is_rejected_and_not_forwarded() {
    let (origin, site) = numbered(Duration::ZERO).await;
    site.get("/news").await;
    let refused = site.fetch("PURGE", "/news", "").await;
    assert_eq!(refused.status.as_u16(), 405);
    assert!(site.get("/news").await.is_hit());
    assert_eq!(origin.requests().len(), 1);
}

#[tokio::test]
async fn a_purge_request_of_a_known_client_works() {
    let (origin, _) = numbered(Duration::ZERO).await;
    let site = Site::with(&origin.url(), |spec| spec.purge_clients = vec!["127.0.0.0/8".to_owned()]);
    let before = site.get("/news").await.text();
    assert_eq!(site.fetch("PURGE", "/news", "").await.status.as_u16(), 200);
    assert_ne!(site.get("/news").await.text(), before);
}
