//! A `SET` that follows its connection's miss of the key, in a database with `fill_guard` (F6).

use isochrone_command::internal::MissTime;
use isochrone_redis::{Effect, Entry, Value};
use isochrone_replica::internal::{FillOrder, lacks_bytes, last_change};

use super::RedisPath;
use super::local::LoadedKey;

/// Whether the effects set a string, and at most change its deadline afterwards.
pub(super) fn is_fill(effects: &[Effect]) -> bool {
    let mut effects = effects.iter().filter(|effect| **effect != Effect::Expired);
    matches!(effects.next(), Some(Effect::Replace(Entry { value: Value::String(_), .. })))
        && effects.all(|effect| matches!(effect, Effect::SetExpiry(_)))
}

impl RedisPath {
    /// The order of a key's fill, or `None` if another client has changed the key since the miss.
    pub(super) fn fill_order(&self, loaded: &LoadedKey<'_>, miss: MissTime) -> Option<FillOrder> {
        let ns = &loaded.spec.name;
        let key = loaded.key.as_bytes();
        let now = self.local.now();
        let held = self.reads.known_record(ns, &loaded.key).map(|record| self.local.flushes.apply(ns, key, record));
        let mut changed = held.as_ref().map(last_change).max(self.local.flushes.of(ns).map(|flush| flush.hlc)).unwrap_or_default();
        self.local.flushes.invalidations.table().for_each_match(ns, key, &[], |invalidated| changed = changed.max(invalidated.time));
        let exists = held.is_some_and(|record| record.is_visible(now, 0) && !lacks_bytes(&record));
        let is_lost = exists || changed > miss.clock || self.local.stamps.observe(miss.clock, now).is_err();
        metrics::counter!("isochrone_fills_total", "outcome" => if is_lost { "lost" } else { "stored" }).increment(1);
        let mut order = FillOrder::new(miss.safe);
        order.follow(changed);
        (!is_lost).then_some(order)
    }
}
