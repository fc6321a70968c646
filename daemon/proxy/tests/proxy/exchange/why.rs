//! The `why` report.

use std::time::Duration;

use http::HeaderMap;
use tokio::time::sleep;

use crate::rig::memory::Site;
use crate::rig::{Client, respond};

#[tokio::test(start_paused = true)]
async fn why_reports_what_is_stored_and_what_comes_next() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60, stale-while-revalidate=60\nvary: x-tone", "hello"));
    let why = |path: &str| site.proxy.why(&format!("http://site.example{path}").parse().unwrap(), &HeaderMap::new()).unwrap();
    assert_eq!(why("/").next, "forwarded to the origin: uri-miss");
    site.get("/").await;
    site.fetch("GET", "/", "x-tone: soft").await;
    sleep(Duration::from_secs(10)).await;
    let report = why("/");
    assert_eq!(report.next, "hit");
    let variants: Vec<_> =
        report.variants.iter().map(|variant| (variant.bytes, variant.age_s, variant.ttl_s, variant.selected_by.clone())).collect();
    assert_eq!(variants, [(5, 10, 50, vec!["x-tone: (digest f5f44552)".to_owned()]), (5, 10, 50, vec![])]);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(why("/").next, "stale, refreshed in the background");
}

#[tokio::test(start_paused = true)]
async fn why_reports_the_reason_for_not_storing() {
    let site = Site::new(|_| respond(200, "cache-control: private", "mine"));
    site.get("/").await;
    sleep(Duration::from_secs(10)).await;
    let report = site.proxy.why(&"http://site.example/".parse().unwrap(), &HeaderMap::new()).unwrap();
    assert_eq!(report.uncacheable.map(|why| (why.reason, why.seconds)), Some(("private", 110)));
    assert_eq!(report.not_stored.iter().map(|why| (why.reason, why.seconds)).collect::<Vec<_>>(), [("private", 10)]);
    assert_eq!(site.proxy.why(&"http://nowhere.example/".parse().unwrap(), &HeaderMap::new()), None);
}

#[tokio::test(start_paused = true)]
async fn only_authorized_clients_can_purge() {
    for (clients, status, requests) in [("192.0.2.0/24", 200, 2), ("10.0.0.0/8", 405, 1)] {
        let site = Site::with(|_| respond(200, "cache-control: max-age=60", "hello"), |spec| spec.purge_clients = vec![clients.to_owned()]);
        site.get("/").await;
        let purged = site.fetch("PURGE", "/", "").await;
        assert_eq!(purged.status.as_u16(), status);
        assert_eq!(purged.header("isochrone-purge"), if status == 200 { "epoch=1; regions=1/1" } else { "" });
        site.get("/").await;
        assert_eq!(site.origin_requests(), requests);
    }
}
