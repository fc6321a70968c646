//! A cache of large collections in the form that commands work on, so that a command does not have to build it from the record.
//!
//! A view is kept together with its record, and is brought up to date from the differences to the current one. So it is never stale.

use std::collections::BTreeMap;
use std::sync::Mutex;

use isochrone_ident::{Key, Namespace, Slot, lock};
use isochrone_redis::{Entry, Value};
use isochrone_replica::{Record, RedisObject, State};

use super::records::{entry_of, updated_entry};

const STRIPES: usize = 16;
/// The budget of each stripe. A stripe keeps its newest view even if that is larger.
const STRIPE_BYTES_MAX: usize = 4 << 20;
/// A collection in a smaller plain value is parsed for each command.
const PLAIN_BYTES_MIN: usize = 1 << 10;
/// The approximate memory of a view, as a multiple of its plain value.
const PLAIN_GROWTH: usize = 6;

type ViewName = (Key, Namespace);

struct View {
    record: Record,
    entry: Entry,
    used: u64,
}

#[derive(Default)]
struct Stripe {
    views: BTreeMap<ViewName, View>,
    by_use: BTreeMap<u64, ViewName>,
    uses: u64,
    bytes: usize,
}

impl Stripe {
    fn remove(&mut self, name: &ViewName) -> Option<View> {
        let view = self.views.remove(name)?;
        self.by_use.remove(&view.used);
        self.bytes -= memory_bytes(&view.record);
        Some(view)
    }
}

fn memory_bytes(record: &Record) -> usize {
    record.as_object().map_or_else(|| PLAIN_GROWTH * record.bytes(), RedisObject::memory_bytes)
}

fn may_have_view(record: &Record) -> bool {
    match &record.state {
        State::Live(live) => live.content_type.is_some() && live.value.len() >= PLAIN_BYTES_MIN,
        _ => record.as_object().is_some_and(|object| !object.is_small()),
    }
}

/// Views by key, with the least recently used evicted first.
#[derive(Default)]
pub(super) struct CollectionViews([Mutex<Stripe>; STRIPES]);

impl CollectionViews {
    /// The entry of `record`. A cached one leaves the cache, so that a command can change it in place.
    pub(super) fn take(&self, slot: Slot, ns: &Namespace, key: &Key, record: &Record) -> Option<Entry> {
        let view = may_have_view(record).then(|| lock(&self.0[slot.index() % STRIPES]).remove(&(key.clone(), ns.clone())));
        match view.flatten() {
            Some(view) => updated_entry(&view.record, view.entry, record),
            None => entry_of(record),
        }
    }

    /// Caches the entry of `record`, if it is a large collection.
    pub(super) fn keep(&self, slot: Slot, ns: &Namespace, key: &Key, record: Option<Record>, entry: Option<Entry>) {
        let (Some(record), Some(entry)) = (record, entry) else { return };
        if matches!(entry.value, Value::String(_)) || !may_have_view(&record) {
            return;
        }
        let (mut stripe, name) = (lock(&self.0[slot.index() % STRIPES]), (key.clone(), ns.clone()));
        stripe.remove(&name);
        let bytes = memory_bytes(&record);
        while stripe.bytes + bytes > STRIPE_BYTES_MAX
            && let Some(oldest) = stripe.by_use.values().next().cloned()
        {
            stripe.remove(&oldest);
        }
        let used = stripe.uses + 1;
        (stripe.uses, stripe.bytes) = (used, stripe.bytes + bytes);
        stripe.by_use.insert(used, name.clone());
        stripe.views.insert(name, View { record, entry, used });
    }
}
