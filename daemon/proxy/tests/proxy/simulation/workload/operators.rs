//! Simulated editors, who change and purge pages, and operators, who change settings while requests are in flight.

use std::time::Duration;

use isochrone_config::{RouteSpec, RuleMatch, RuleSpec, UpstreamSpec};
use isochrone_proxy::cache::{Purge, PurgeWhat};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use tokio::time::sleep;

use super::Simulation;
use super::page::HOSTS;

impl Simulation {
    /// Changes pages, also while they are being sent.
    pub(super) async fn edit(self, mut rng: SmallRng, until: Duration) {
        while self.records().now() < until {
            let page = rng.random_range(0..self.records().pages.len());
            self.records().versions[page] += 1;
            sleep(Duration::from_millis(*[5, 100, 1000, 5000].choose(&mut rng).expect("some"))).await;
        }
    }

    /// Sends purges of every kind.
    pub(super) async fn purge(self, mut rng: SmallRng, until: Duration) {
        loop {
            sleep(Duration::from_millis(*[5, 100, 2000, 10_000].choose(&mut rng).expect("some"))).await;
            if self.records().now() >= until {
                return;
            }
            let (began, what) = {
                let mut records = self.records();
                let index = rng.random_range(0..records.pages.len());
                let page = &records.pages[index];
                let what = match rng.random_range(0..9) {
                    0 => PurgeWhat::All(true),
                    1 => PurgeWhat::Host(page.host.to_owned()),
                    2 => PurgeWhat::Prefix(format!("{}/media/", page.host)),
                    3 | 4 => PurgeWhat::Tag(page.tag.clone()),
                    _ => PurgeWhat::Url(format!("{}{}", page.host, page.path)),
                };
                (records.next_order(), what)
            };
            let purge = Purge { what, soft: rng.random_bool(0.3) };
            self.site.proxy.purge(&purge).await;
            let mut records = self.records();
            let now = records.now();
            records.record_purge(purge, began, now);
        }
    }

    /// Changes settings, takes the origin down for a while, and checks memory use.
    pub(super) async fn operate(self, mut rng: SmallRng, until: Duration) {
        while self.records().now() < until {
            match rng.random_range(0..6) {
                0 | 1 => self.apply(&mut rng),
                2 => {
                    self.site.origin.set_down(true);
                    sleep(Duration::from_millis(rng.random_range(5..15_000))).await;
                    self.site.origin.set_down(false);
                }
                _ => {}
            }
            let report = self.site.proxy.report();
            if report.memory_bytes > report.memory_bytes_max {
                self.records().fail(&format!("the cache exceeds its memory budget: {report:?}"));
            }
            sleep(Duration::from_millis(rng.random_range(5..4000))).await;
        }
    }

    /// Applies settings that change how requests are forwarded, but not which responses are correct.
    pub(super) fn apply(&self, rng: &mut SmallRng) {
        let mut spec = self.spec();
        spec.transfer.tries = rng.random_range(1..4);
        spec.transfer.max_connections = *[0, 0, 3].choose(rng).expect("some");
        if rng.random() {
            spec.upstreams.push(UpstreamSpec { url: "http://other.internal:8080".to_owned(), weight: 2, backup: rng.random() });
        }
        if rng.random_bool(0.2) {
            let when = RuleMatch { path: vec!["/media/*".to_owned()], ..RuleMatch::default() };
            spec.rules.push(RuleSpec { when, route: RouteSpec { cache: Some(false), ..RouteSpec::default() }, line: None });
        }
        if rng.random() {
            spec.hosts.push(format!("new.{}", HOSTS[0]));
        }
        self.site.activate(&spec);
    }
}
