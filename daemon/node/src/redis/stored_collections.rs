//! Large durable collections, of which a batch reads only the elements that it needs (R15).

use std::ops::Range;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use bytes::Bytes;
use isochrone_command::Refusal;
use isochrone_redis::internal::{ReadFailed, StoredCollection, StoredItem, StoredItems};
use isochrone_redis::{Effect, Entry, ValueType};
use isochrone_replica::internal::{Selection, StoredElement, shows_stored_elements};
use isochrone_replica::{CollectionKind, Live, Record};
use isochrone_store::ReadError;
use isochrone_store::internal::CollectionSnapshot;

use super::local::LoadedKey;
use super::{RedisPath, records};

pub(super) fn refusal_of_read(error: &ReadError) -> Refusal {
    Refusal::Internal { detail: error.to_string().into() }
}

fn failed(error: &ReadError) -> ReadFailed {
    ReadFailed(refusal_of_read(error).to_redis_error())
}

/// The live elements of a snapshot.
#[derive(Debug)]
struct SnapshotItems {
    snapshot: CollectionSnapshot,
    kind: CollectionKind,
    count: usize,
}

/// A snapshot only reads, so a panic cannot leave it half changed. The released `Value` must stay unwind safe.
impl RefUnwindSafe for SnapshotItems {}

fn item_of(element: &StoredElement) -> Option<StoredItem> {
    Some(StoredItem {
        name: element.name().clone(),
        value: element.value()?,
        position: element.position()?.0,
        score: element.score().unwrap_or_default(),
    })
}

impl StoredItems for SnapshotItems {
    fn count(&self) -> usize {
        self.count
    }

    fn payload_bytes(&self) -> usize {
        self.snapshot.totals().payload_bytes() as usize
    }

    fn get(&self, name: &[u8]) -> Result<Option<StoredItem>, ReadFailed> {
        Ok(self.snapshot.get(self.kind, name).map_err(|error| failed(&error))?.as_ref().and_then(item_of))
    }

    fn count_below(&self, cursor: u64) -> Result<usize, ReadFailed> {
        self.snapshot.count_below(cursor).map_err(|error| failed(&error))
    }

    fn by_hash(&self, ranks: Range<usize>, visit: &mut dyn FnMut(StoredItem)) -> Result<(), ReadFailed> {
        let mut visit_element = |element| {
            if let Some(item) = item_of(&element) {
                visit(item);
            }
        };
        self.snapshot.by_hash(ranks, &mut visit_element).map_err(|error| failed(&error))
    }

    fn count_before(&self, is_before: &dyn Fn(&[u8], f64) -> bool) -> Result<usize, ReadFailed> {
        self.snapshot.count_before(is_before).map_err(|error| failed(&error))
    }

    fn by_score(&self, ranks: Range<usize>) -> Result<Vec<(f64, Bytes)>, ReadFailed> {
        self.snapshot.by_score(ranks).map_err(|error| failed(&error))
    }
}

/// The entry of an excerpt, if commands can read its elements from the snapshot.
fn stored_entry(snapshot: &CollectionSnapshot, excerpt: &Record) -> Option<Entry> {
    let object = excerpt.as_object()?.effective();
    if !shows_stored_elements(&object, snapshot.totals()) {
        return None;
    }
    let (kind, count) = snapshot.totals().live()?;
    let value_type = match kind {
        CollectionKind::Hash => ValueType::Hash,
        CollectionKind::Set => ValueType::Set,
        CollectionKind::SortedSet => ValueType::SortedSet,
    };
    let value = StoredCollection::value_of(value_type, Arc::new(SnapshotItems { snapshot: snapshot.clone(), kind, count }));
    Some(Entry { value, expires_at_ms: records::millis_of(object.deadline()) })
}

/// The elements that the effects write.
pub(super) fn selection_of(snapshot: &CollectionSnapshot, effects: &[Effect]) -> Selection {
    let mut selection = Selection::default();
    if let Some((kind, _)) = snapshot.totals().live() {
        for name in effects.iter().filter_map(Effect::element_name) {
            selection.add(kind, name.clone());
        }
    }
    selection
}

impl RedisPath {
    /// Loads a key's head. It has no record until its effects are recorded.
    pub(super) fn load_collection(&self, loaded: &mut LoadedKey<'_>, snapshot: CollectionSnapshot) -> Result<(), Refusal> {
        let entry_of = |excerpt: &Record| {
            let record = self.local.flushes.apply(&loaded.spec.name, loaded.key.as_bytes(), excerpt.clone());
            stored_entry(&snapshot, &record).or_else(|| records::entry_of(&record))
        };
        loaded.entry = snapshot.with_record(Selection::default(), entry_of).map_err(|error| refusal_of_read(&error))?;
        loaded.stored = Some(snapshot.version());
        loaded.record = None;
        loaded.collection = Some(snapshot);
        Ok(())
    }

    /// An empty string with the collection's deadline. That is all that another daemon needs to run a `DEL` of it.
    pub(super) fn placeholder_for(&self, loaded: &LoadedKey<'_>, snapshot: &CollectionSnapshot) -> Result<Record, ReadError> {
        let deadline_of =
            |excerpt: &Record| self.local.flushes.apply(&loaded.spec.name, loaded.key.as_bytes(), excerpt.clone()).expires_at();
        let expires_at = snapshot.with_record(Selection::default(), deadline_of)?;
        Ok(Record::live(snapshot.version(), Live { value: Bytes::new(), content_type: None, expires_at }))
    }
}
