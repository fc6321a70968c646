//! A rolling upgrade of proxies. With each mix of versions, every daemon's purges and writes must reach all others.

use std::net::SocketAddr;

use isochrone_test_origin::{Origin, Reply};

use super::client::{TokenRequest, content};
use super::fleet;
use super::roll::RollPlan;
use crate::clients::request_queue::Attempt;
use crate::process::{Authority, Daemon, SOON, Spec, free_address, try_request, until};

/// In a sparse mesh, a region's third daemon is neither gateway nor relay.
const REGIONS: [&str; 7] = ["us-east", "us-east", "us-east", "eu-west", "eu-west", "eu-west", "ap-northeast"];
/// One region upgrades its relays first, and another last.
const UPGRADE_ORDER: [usize; 7] = [0, 5, 1, 6, 3, 2, 4];

struct ProxyCluster {
    origin: Origin,
    /// The body that the origin currently sends.
    edition: u32,
    daemons: Vec<Daemon>,
    proxies: Vec<SocketAddr>,
}

/// Upgrades a cluster with that value of `mesh`. Panics if a purge does not settle, or a purged response is served.
pub fn roll_proxies(plan: &RollPlan<'_>, mesh: &str) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let origin = runtime.block_on(Origin::start(|_| Reply::fresh("0")));
    let mut cluster = ProxyCluster::start(plan, origin);
    cluster.daemons[0].apply(&format!("mesh = {mesh:?}\n"));
    for (step, upgraded) in UPGRADE_ORDER.into_iter().enumerate() {
        let daemon = &mut cluster.daemons[upgraded];
        daemon.signal("TERM");
        assert!(daemon.wait_end().success());
        fleet::run(daemon, plan.new);
        for sender in 0..REGIONS.len() {
            cluster.check_purge(sender, None);
            cluster.check_write(sender);
        }
        let next = UPGRADE_ORDER[(step + 1) % REGIONS.len()];
        cluster.check_purge(upgraded, Some(next));
        cluster.check_purge(next, Some(upgraded));
        println!("{mesh} mesh, {} of {} proxies upgraded: {} purges so far", step + 1, REGIONS.len(), cluster.edition);
    }
}

impl ProxyCluster {
    fn start(plan: &RollPlan<'_>, origin: Origin) -> Self {
        let authority = Authority::new();
        let mut daemons: Vec<Daemon> = Vec::new();
        let mut proxies = Vec::new();
        for (region, node) in REGIONS.into_iter().zip(1..) {
            let proxy = free_address();
            let settings = format!("[proxy]\nlisten = \"{proxy}\"\nto = {:?}\n", origin.url());
            let mut spec = Spec::new(region, node).with(fleet::SETTINGS).with(&settings);
            spec.join.extend(daemons.last().map(|seed| seed.peer));
            let mut daemon = Daemon::prepare(&authority, &spec, free_address());
            fleet::run(&mut daemon, plan.old);
            daemons.push(daemon);
            proxies.push(proxy);
        }
        fleet::settle(&daemons);
        Self { origin, edition: 0, daemons, proxies }
    }

    /// Purges a response that all daemons have cached. The `paused` daemon misses the purge, so it has to catch up or report isolation.
    fn check_purge(&mut self, sender: usize, paused: Option<usize>) {
        until("all proxies have cached the current response", || {
            self.proxies.iter().all(|proxy| {
                let (body, status) = fetch(*proxy);
                body == self.edition.to_string() && status.contains("; hit") && !status.contains("isolated")
            })
        });
        self.edition += 1;
        let edition = self.edition;
        self.origin.change(move |_| Reply::fresh(edition.to_string()));

        if let Some(paused) = paused {
            self.daemons[paused].signal("STOP");
        }
        let receipt = content(&TokenRequest::new("POST /v1/admin/purge", r#"{"all": true}"#).succeed(self.daemons[sender].admin));
        if let Some(paused) = paused {
            self.daemons[paused].signal("CONT");
        }

        let context = format!("purge {edition} at daemon {sender}, with {paused:?} paused: {receipt}");
        assert_eq!(receipt["settled"], true, "{context}");
        for index in paused.into_iter().chain(0..REGIONS.len()) {
            let (body, status) = fetch(self.proxies[index]);
            let is_excused = paused == Some(index) && status.contains("isolated");
            assert!(body == edition.to_string() || is_excused, "daemon {index} served {body:?} ({status}) after {context}");
        }
    }

    fn check_write(&self, sender: usize) {
        let path = "/v1/kv/data/edition";
        let value = self.edition.to_string().into_bytes();
        TokenRequest::new(format!("PUT {path}"), self.edition).succeed(self.daemons[sender].http);
        until("all daemons return the write", || self.daemons.iter().all(|daemon| daemon.get(path).as_ref() == Some(&value)));
    }
}

/// Returns the body and `Cache-Status` of the site's only page.
fn fetch(proxy: SocketAddr) -> (String, String) {
    let Attempt::Answered(response) = try_request(proxy, "GET", "http://shop.example/", &[], b"", SOON) else {
        panic!("the proxy at {proxy} did not respond");
    };
    let status = response.headers.get("cache-status").and_then(|status| status.to_str().ok()).unwrap_or_default();
    (String::from_utf8_lossy(&response.body).into_owned(), status.to_owned())
}
