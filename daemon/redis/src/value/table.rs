//! Elements of a collection by name.

use bytes::Bytes;

use super::ranked_list::{Position, RankedList};

/// Elements ordered by a hash of their name. The order does not depend on the collection's history or on the daemon, so the hash can
/// serve as a scan cursor. Colliding names are ordered by their bytes, so chosen collisions do not slow down lookups.
#[derive(Clone, Debug)]
pub(crate) struct Table<V> {
    elements: RankedList<NamedItem<V>>,
    name_bytes: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct NamedItem<V> {
    pub(super) hash: u64,
    pub(crate) name: Bytes,
    pub(crate) value: V,
}

impl<V> NamedItem<V> {
    pub(super) fn precedes(&self, other: &Self) -> bool {
        (self.hash, &self.name) < (other.hash, &other.name)
    }
}

/// The cursor at which a scan of a collection finds a name. It is never 0, which ends a scan, and at most 2^52, so that it survives
/// conversion to a Lua or JavaScript number.
pub fn scan_cursor(name: &[u8]) -> u64 {
    (xxhash_rust::xxh3::xxh3_64(name) >> 12) + 1
}

impl<V> Table<V> {
    pub(crate) const fn new() -> Self {
        Self { elements: RankedList::new(), name_bytes: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.elements.len()
    }

    pub(crate) fn name_bytes(&self) -> usize {
        self.name_bytes
    }

    fn search(&self, hash: u64, name: &[u8]) -> Position {
        self.elements.search(|element| (element.hash, &element.name[..]) < (hash, name))
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&V> {
        self.elements.get(self.search(scan_cursor(name), name)).filter(|element| element.name == name).map(|element| &element.value)
    }

    pub(crate) fn insert(&mut self, name: Bytes, value: V) -> Option<V> {
        let hash = scan_cursor(&name);
        let position = self.search(hash, &name);
        if let Some(element) = self.elements.get_mut(position).filter(|element| element.name == name) {
            return Some(std::mem::replace(&mut element.value, value));
        }
        self.name_bytes += name.len();
        self.elements.insert(position, NamedItem { hash, name, value });
        None
    }

    pub(crate) fn remove(&mut self, name: &[u8]) -> Option<V> {
        let position = self.search(scan_cursor(name), name);
        self.elements.get(position).filter(|element| element.name == name)?;
        self.name_bytes -= name.len();
        Some(self.elements.remove(position).value)
    }

    pub(crate) fn iter_from(&self, rank: usize) -> impl Iterator<Item = (&Bytes, &V)> {
        self.elements.iter_from(rank).map(|element| (&element.name, &element.value))
    }

    pub(super) const fn items(&self) -> &RankedList<NamedItem<V>> {
        &self.elements
    }
}

impl<V: PartialEq> PartialEq for Table<V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter_from(0).eq(other.iter_from(0))
    }
}
