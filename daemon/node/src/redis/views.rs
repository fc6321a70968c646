//! A cache of large collections in the form that commands work on, so that a command does not have to build it from the record.
//!
//! A view is kept together with its record, and is brought up to date from the differences to the current one. So it is never stale.

use std::collections::BTreeMap;
use std::sync::Mutex;

use isochrone_ident::{Key, LAZY_FREE_ELEMENTS_MIN, Namespace, free_lazily, lock};
use isochrone_redis::{Entry, Value};
use isochrone_replica::{Live, Record, RedisObject, State};

use super::records::{entry_of, updated_entry};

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

impl View {
    fn free(self) {
        if self.record.as_object().is_some_and(|object| object.live_count() >= LAZY_FREE_ELEMENTS_MIN) {
            free_lazily(self);
        }
    }
}

#[derive(Default)]
struct ViewsByUse {
    views: BTreeMap<ViewName, View>,
    by_use: BTreeMap<u64, ViewName>,
    uses: u64,
    bytes: usize,
}

impl ViewsByUse {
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

/// The memory that a record takes while a command works on it.
pub(super) fn loaded_bytes(record: &Record) -> usize {
    let is_plain_collection = |live: &Live| live.content_type.as_deref().is_some_and(|text| text.starts_with("application/vnd.isochrone."));
    match &record.state {
        State::Live(live) if !is_plain_collection(live) => record.bytes(),
        _ => memory_bytes(record),
    }
}

fn may_have_view(record: &Record) -> bool {
    match &record.state {
        State::Live(live) => live.content_type.is_some() && live.value.len() >= PLAIN_BYTES_MIN,
        _ => record.as_object().is_some_and(|object| !object.is_small()),
    }
}

/// Views by key, with the least recently used evicted first. Its lock is never held while a view is built or dropped.
pub(super) struct CollectionViews {
    cached: Mutex<ViewsByUse>,
    /// The newest view is kept even if it is larger.
    bytes_max: usize,
}

impl CollectionViews {
    /// `bytes_max` counts the memory of the views' records. They usually share it with the store's cache.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { cached: Mutex::default(), bytes_max }
    }

    /// The entry of `record`. A cached one leaves the cache, so that a command can change it in place.
    pub(super) fn take(&self, ns: &Namespace, key: &Key, record: &Record) -> Option<Entry> {
        match self.remove(ns, key, record) {
            Some(view) => updated_entry(&view.record, view.entry, record),
            None => entry_of(record),
        }
    }

    /// Frees the view of a record that is about to be deleted.
    pub(super) fn discard(&self, ns: &Namespace, key: &Key, record: &Record) {
        if let Some(view) = self.remove(ns, key, record) {
            view.free();
        }
    }

    fn remove(&self, ns: &Namespace, key: &Key, record: &Record) -> Option<View> {
        if !may_have_view(record) {
            return None;
        }
        lock(&self.cached).remove(&(key.clone(), ns.clone()))
    }

    /// Caches the entry of `record`, if it is a large collection.
    pub(super) fn keep(&self, ns: &Namespace, key: &Key, record: Option<Record>, entry: Option<Entry>) {
        let (Some(record), Some(entry)) = (record, entry) else { return };
        if matches!(entry.value, Value::String(_) | Value::RemoteString | Value::List(_)) || !may_have_view(&record) {
            return;
        }
        let (mut cached, name, bytes) = (lock(&self.cached), (key.clone(), ns.clone()), memory_bytes(&record));
        let mut evicted = Vec::from_iter(cached.remove(&name));
        while cached.bytes + bytes > self.bytes_max
            && let Some(oldest) = cached.by_use.values().next().cloned()
        {
            evicted.extend(cached.remove(&oldest));
        }
        let used = cached.uses + 1;
        (cached.uses, cached.bytes) = (used, cached.bytes + bytes);
        cached.by_use.insert(used, name.clone());
        cached.views.insert(name, View { record, entry, used });
        drop(cached);
        evicted.into_iter().for_each(View::free);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use isochrone_ident::{Hlc, Version, WallMicros};
    use isochrone_replica::{CollectionKind, Edit, EditStamp};

    use super::*;

    #[test]
    fn a_view_that_is_brought_up_to_date_has_the_fields_in_their_order_of_insertion() {
        let mut now = WallMicros(1_000_000);
        let mut edited = |record: Option<Record>, edits: Vec<Edit>| {
            edits.into_iter().fold(record, |record, edit| {
                now = now.plus_millis(1);
                let version = Version { hlc: Hlc::at(now), ..Version::default() };
                Some(Record::edited(record, edit, &EditStamp { version, now, stable: Hlc::ZERO, settled: Hlc::ZERO }))
            })
        };
        let field = |number: u32| Bytes::from(number.to_string());
        let set = |number| Edit::Set(CollectionKind::Hash, field(number), Bytes::from_static(b"value"));
        let ns = Namespace::new("cache").expect("a name");
        let key = Key::new("hash").expect("a key");
        let views = CollectionViews::new(1 << 20);
        let earlier = edited(None, Vec::from_iter((0..30).map(set)));
        views.keep(&ns, &key, earlier.clone(), earlier.as_ref().and_then(entry_of));

        let later = edited(earlier, Vec::from_iter((30..50).map(set).chain([Edit::Remove(field(3)), set(3), set(7)])));
        let entry = views.take(&ns, &key, &later.expect("a record")).expect("it exists");
        let Value::Hash(hash) = entry.value else { panic!("not a hash") };
        let expected = (0..50).filter(|number| *number != 3).chain([3]).map(field);
        assert_eq!(Vec::from_iter(hash.iter().map(|(name, _)| name.clone())), Vec::from_iter(expected));
    }

    #[test]
    fn any_views_that_fit_the_budget_are_kept_and_the_least_recently_used_is_evicted() {
        let members = (0..1000).map(|number: u32| (number.to_string().into(), Bytes::new()));
        let record = Record::live(Version::default(), CollectionKind::Set.encode(members, None));
        let (views, ns) = (CollectionViews::new(3 * memory_bytes(&record)), Namespace::new("cache").expect("a name"));
        let key = |name: &'static str| Key::new(name).expect("a key");
        for key in ["a", "b", "c", "a", "d"].map(key) {
            views.keep(&ns, &key, Some(record.clone()), views.take(&ns, &key, &record));
        }
        assert_eq!(lock(&views.cached).views.keys().map(|(key, _)| key.clone()).collect::<Vec<_>>(), ["a", "c", "d"].map(key));
    }
}
