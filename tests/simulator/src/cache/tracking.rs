//! A client that keeps pages in its own memory until its daemon invalidates them (C12).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use isochrone_command::RedisBackend;
use isochrone_command::internal::KeyListener;
use isochrone_ident::{Key, Namespace, lock};

use super::Deployment;
use crate::redis::{CACHE, Reply};
use crate::scenario::Scenario;

const PAGES: usize = 100;

/// The first bytes of each page. A key is added before it is read, so that an invalidation can overtake the reply.
#[derive(Default)]
pub(super) struct TrackedCache(Mutex<BTreeMap<String, Reply>>);

impl KeyListener for TrackedCache {
    fn changed(&self, key: &Key) {
        lock(&self.0).remove(&*String::from_utf8_lossy(key.as_bytes()));
    }

    fn missed(&self) {
        lock(&self.0).clear();
    }

    fn ended(&self) {
        self.missed();
    }
}

impl TrackedCache {
    pub(super) async fn fill(scenario: &Scenario, daemon: usize) -> Arc<Self> {
        let cache = Arc::new(Self::default());
        let listener = Arc::downgrade(&cache);
        let ns = Namespace::new("cache").expect("a valid name");
        scenario.at(daemon, async move |node, _| node.listen(&ns, listener).await).await.expect("it accepts a listener");
        lock(&cache.0).extend((0..PAGES).map(|page| (format!("page:{}", 100 + page), Reply::Nil)));
        for (key, reply) in cache.read(scenario, daemon).await {
            lock(&cache.0).entry(key).and_modify(|held| *held = reply);
        }
        lock(&cache.0).retain(|_, held| held.number().is_some());
        cache
    }

    async fn read(&self, scenario: &Scenario, daemon: usize) -> Vec<(String, Reply)> {
        let keys = Vec::from_iter(lock(&self.0).keys().cloned());
        let replies = scenario.send(daemon, CACHE, keys.iter().map(|key| format!("GETRANGE {key} 0 11")).collect()).await;
        keys.into_iter().zip(replies.expect("the daemon runs")).collect()
    }

    /// The keys that it holds with another value than its daemon.
    pub(super) async fn outdated(&self, scenario: &Scenario, daemon: usize) -> Vec<String> {
        let current = self.read(scenario, daemon).await;
        let held = lock(&self.0);
        current.into_iter().filter(|(key, reply)| held.get(key).is_some_and(|held| held != reply)).map(|(key, _)| key).collect()
    }
}
