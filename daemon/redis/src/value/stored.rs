//! A collection that stays on disk. Only the elements that a batch writes are brought into memory.
//!
//! ```text
//!   the collection  =  stored  -  replaced  +  written
//! ```

use std::fmt::Debug;
use std::ops::Range;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use bytes::Bytes;

use super::elements::{Collection, Elements};
use super::{Hash, Set, SortedSet, Value, ValueType};

/// A stored collection cannot be read. It holds the error reply, with its prefix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ReadFailed(pub String);

pub(crate) type Read<T> = Result<T, ReadFailed>;

/// A field or a member.
#[derive(Clone, Debug, Default)]
pub struct StoredItem {
    /// Its name.
    pub name: Bytes,
    /// The value of a field.
    pub value: Bytes,
    /// Orders the fields of a hash. It is below 2^63.
    pub position: u64,
    /// The score of a member of a sorted set.
    pub score: f64,
}

/// One state of a hash, a set or a sorted set, which never changes. Its methods may wait for a disk.
pub trait StoredItems: Debug + Send + Sync + RefUnwindSafe {
    /// The number of items.
    fn count(&self) -> usize;

    /// The size of their names and values. A score has 8 bytes.
    fn payload_bytes(&self) -> usize;

    /// The item with this name.
    fn get(&self, name: &[u8]) -> Read<Option<StoredItem>>;

    /// The number of items whose [`scan_cursor`](super::scan_cursor) is lower.
    fn count_below(&self, cursor: u64) -> Read<usize>;

    /// Visits the items with these ranks in the order of their scan cursors and names.
    fn by_hash(&self, ranks: Range<usize>, visit: &mut dyn FnMut(StoredItem)) -> Read<()>;

    /// The number of leading members of a sorted set for which `is_before` is true.
    fn count_before(&self, is_before: &dyn Fn(&[u8], f64) -> bool) -> Read<usize>;

    /// The scores and members of a sorted set with these ranks.
    fn by_score(&self, ranks: Range<usize>) -> Read<Vec<(f64, Bytes)>>;
}

/// A stored collection with the changes of a batch.
#[derive(Clone, Debug)]
pub struct StoredCollection {
    pub(super) stored: Arc<dyn StoredItems>,
    /// The stored items that the batch has written, as they were.
    pub(super) replaced: Value,
    /// The items that it has written, as they are now. It may be empty.
    pub(crate) written: Value,
}

impl StoredCollection {
    /// `value_type` is that of a hash, a set or a sorted set.
    pub fn value_of(value_type: ValueType, stored: Arc<dyn StoredItems>) -> Value {
        let empty = || match value_type {
            ValueType::Hash => Value::Hash(Arc::new(Hash::after_stored_fields())),
            ValueType::Set => Value::Set(Arc::new(Set::empty().clone())),
            _ => Value::SortedSet(Arc::new(SortedSet::empty().clone())),
        };
        Value::Stored(Arc::new(Self { stored, replaced: empty(), written: empty() }))
    }

    pub(super) fn len(&self) -> usize {
        self.stored.count() - self.replaced.element_count() + self.written.element_count()
    }

    pub(super) fn payload_bytes(&self) -> usize {
        self.stored.payload_bytes().saturating_sub(self.replaced.payload_bytes()) + self.written.payload_bytes()
    }

    /// Brings an item into memory, so that it can be written. That does not change the collection.
    pub(crate) fn load(&mut self, name: &[u8]) -> Read<()> {
        match (&mut self.written, &mut self.replaced) {
            (Value::Hash(written), Value::Hash(replaced)) => load(&*self.stored, written, replaced, name),
            (Value::Set(written), Value::Set(replaced)) => load(&*self.stored, written, replaced, name),
            (Value::SortedSet(written), Value::SortedSet(replaced)) => load(&*self.stored, written, replaced, name),
            _ => Ok(()),
        }
    }
}

fn load<C: Collection>(stored: &dyn StoredItems, written: &mut Arc<C>, replaced: &mut Arc<C>, name: &[u8]) -> Read<()> {
    if written.table().get(name).is_none()
        && replaced.table().get(name).is_none()
        && let Some(item) = stored.get(name)?
    {
        Arc::make_mut(replaced).put(item.name.clone(), C::item_of(&item));
        Arc::make_mut(written).put(item.name.clone(), C::item_of(&item));
    }
    Ok(())
}

impl PartialEq for StoredCollection {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.stored, &other.stored) && self.replaced == other.replaced && self.written == other.written
    }
}

impl Value {
    /// The same value, all of it in memory.
    pub(crate) fn into_whole(self) -> Read<Self> {
        fn whole<C: Collection>(value: &Value) -> Read<Option<Arc<C>>> {
            Elements::<C>::of(value).map(|elements| Ok(Arc::new(elements.whole()?.into_owned()))).transpose()
        }
        if !matches!(self, Self::Stored(_)) {
            return Ok(self);
        }
        let loaded = match self.value_type() {
            ValueType::Hash => whole(&self)?.map(Self::Hash),
            ValueType::Set => whole(&self)?.map(Self::Set),
            _ => whole(&self)?.map(Self::SortedSet),
        };
        Ok(loaded.unwrap_or(self))
    }

    /// A set or sorted set in memory that has at least the members which this one shares with the whole set `other`.
    pub(crate) fn into_common_with(self, other: &Self) -> Read<Self> {
        /// Reading this many items in order takes about as long as looking one up.
        const ITEMS_PER_LOOKUP: usize = 16;
        fn common<C: Collection>(value: &Value, names: &[&Bytes]) -> Read<Option<Arc<C>>> {
            let Some(elements) = Elements::<C>::of(value) else { return Ok(None) };
            let mut common = C::empty().clone();
            for name in names {
                if let Some(item) = elements.get(name)? {
                    common.put(Bytes::clone(name), item);
                }
            }
            Ok(Some(Arc::new(common)))
        }
        if !matches!(self, Self::Stored(_)) || self.element_count() <= ITEMS_PER_LOOKUP * other.element_count() {
            return self.into_whole();
        }
        let names = match other {
            Self::Set(set) => set.iter().collect(),
            Self::SortedSet(set) => set.iter().map(|(member, _)| member).collect(),
            _ => Vec::new(),
        };
        let loaded = match self.value_type() {
            ValueType::Set => common(&self, &names)?.map(Self::Set),
            _ => common(&self, &names)?.map(Self::SortedSet),
        };
        Ok(loaded.unwrap_or(self))
    }
}
