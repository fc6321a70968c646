//! The elements of an object, in a persistent hash trie.
//!
//! A clone shares all nodes, and a write copies one path. Two versions are compared by skipping the nodes that they share. Each branch
//! knows the time of its latest change, so recent changes are found without a scan.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use isochrone_ident::Hlc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::collection::CollectionKind;
use super::element::{Dot, Element};

const LEAF_ITEMS_MAX: usize = 16;
/// Each level of the trie uses four bits of the hash.
const DEPTH_MAX: u32 = 16;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Item {
    hash: u64,
    pub(super) kind: CollectionKind,
    pub(super) name: Bytes,
    pub(super) element: Element,
}

type ItemKey<'a> = (u64, CollectionKind, &'a [u8]);

fn key_of(kind: CollectionKind, name: &[u8]) -> ItemKey<'_> {
    (xxh3_64_with_seed(name, kind as u64), kind, name)
}

impl Item {
    fn key(&self) -> ItemKey<'_> {
        (self.hash, self.kind, &self.name)
    }

    fn bytes(&self) -> usize {
        self.name.len() + self.element.bytes()
    }

    pub(super) fn is_removed_by(&self, time: Hlc) -> bool {
        self.element.is_removed_by(time)
    }
}

#[derive(Debug, Clone)]
enum Node {
    /// Sorted by key.
    Leaf(Vec<Arc<Item>>),
    Branch {
        changed_at: Hlc,
        /// The item with the oldest live part. It is computed on demand.
        oldest: OnceLock<Option<Arc<Item>>>,
        children: [Option<Arc<Node>>; 16],
    },
}

const fn child_index(hash: u64, depth: u32) -> usize {
    (hash >> (60 - 4 * depth)) as usize & 15
}

impl Node {
    fn get(&self, key: ItemKey<'_>, depth: u32) -> Option<&Arc<Item>> {
        match self {
            Self::Leaf(items) => items.binary_search_by(|item| item.key().cmp(&key)).ok().map(|index| &items[index]),
            Self::Branch { children, .. } => children[child_index(key.0, depth)].as_ref()?.get(key, depth + 1),
        }
    }

    /// Returns the item that it replaced.
    fn insert(place: &mut Option<Arc<Self>>, item: Arc<Item>, depth: u32) -> Option<Arc<Item>> {
        match Arc::make_mut(place.get_or_insert_with(|| Arc::new(Self::Leaf(Vec::new())))) {
            Self::Branch { changed_at, oldest, children } => {
                let affects = |oldest: &Arc<Item>| {
                    oldest.key() == item.key() || item.element.oldest().is_some_and(|dot| Some(dot) < oldest.element.oldest())
                };
                if oldest.get().is_some_and(|oldest| oldest.as_ref().is_none_or(affects)) {
                    oldest.take();
                }
                *changed_at = item.element.changed_at().max(*changed_at);
                Self::insert(&mut children[child_index(item.hash, depth)], item, depth + 1)
            }
            Self::Leaf(items) => {
                match items.binary_search_by(|held| held.key().cmp(&item.key())) {
                    Ok(index) => return Some(std::mem::replace(&mut items[index], item)),
                    Err(index) => items.insert(index, item),
                }
                if items.len() > LEAF_ITEMS_MAX && depth < DEPTH_MAX {
                    let items = std::mem::take(items);
                    *place = Some(Arc::new(Self::Branch { changed_at: Hlc::ZERO, oldest: OnceLock::new(), children: Default::default() }));
                    items.into_iter().for_each(|item| drop(Self::insert(place, item, depth)));
                }
                None
            }
        }
    }

    fn oldest(&self) -> Option<&Arc<Item>> {
        let age = |item: &&Arc<Item>| item.element.oldest();
        match self {
            Self::Leaf(items) => items.iter().filter(|item| item.element.is_live()).min_by_key(age),
            Self::Branch { oldest, children, .. } => {
                oldest.get_or_init(|| children.iter().flatten().filter_map(|child| child.oldest()).min_by_key(age).cloned()).as_ref()
            }
        }
    }

    /// Visits the items that changed at or after `from`, in the order of their keys.
    fn visit(&self, from: Hlc, visit: &mut dyn FnMut(&Arc<Item>)) {
        match self {
            Self::Leaf(items) => items.iter().filter(|item| from == Hlc::ZERO || item.element.changed_at() >= from).for_each(visit),
            Self::Branch { changed_at, .. } if *changed_at < from => {}
            Self::Branch { children, .. } => children.iter().flatten().for_each(|child| child.visit(from, visit)),
        }
    }

    /// Visits the items that `other` lacks, or has in another state.
    fn visit_different(&self, other: Option<&Self>, depth: u32, visit: &mut dyn FnMut(&Arc<Item>)) {
        match (self, other) {
            (_, Some(other)) if std::ptr::eq(self, other) => {}
            (Self::Branch { children, .. }, Some(Self::Branch { children: others, .. })) => {
                for (child, other) in children.iter().zip(others) {
                    child.iter().for_each(|child| child.visit_different(other.as_deref(), depth + 1, visit));
                }
            }
            _ => self.visit(Hlc::ZERO, &mut |item| {
                if other.and_then(|other| other.get(item.key(), depth)) != Some(item) {
                    visit(item);
                }
            }),
        }
    }
}

/// Elements by kind and name, including removed ones.
#[derive(Debug, Clone, Default)]
pub(super) struct Elements {
    root: Option<Arc<Node>>,
    len: usize,
    live: [usize; CollectionKind::ALL.len()],
    bytes: usize,
}

impl Elements {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn live_count(&self, kind: CollectionKind) -> usize {
        self.live[kind as usize]
    }

    pub(super) fn removed_count(&self) -> usize {
        self.len - self.live.iter().sum::<usize>()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&self, kind: CollectionKind, name: &[u8]) -> Option<&Element> {
        Some(&self.root.as_ref()?.get(key_of(kind, name), 0)?.element)
    }

    pub(super) fn insert(&mut self, kind: CollectionKind, name: Bytes, element: Element) {
        self.insert_item(Arc::new(Item { hash: key_of(kind, &name).0, kind, name, element }));
    }

    fn insert_item(&mut self, item: Arc<Item>) {
        let kind = item.kind as usize;
        self.len += 1;
        self.live[kind] += usize::from(item.element.is_live());
        self.bytes += item.bytes();
        if let Some(old) = Node::insert(&mut self.root, item, 0) {
            self.len -= 1;
            self.live[kind] -= usize::from(old.element.is_live());
            self.bytes -= old.bytes();
        }
    }

    /// Visits all items, in an order that depends only on their names.
    pub(super) fn for_each(&self, visit: &mut dyn FnMut(&Arc<Item>)) {
        self.root.iter().for_each(|root| root.visit(Hlc::ZERO, visit));
    }

    /// Visits the items that `other` lacks, or has in another state.
    pub(super) fn for_each_different(&self, other: &Self, visit: &mut dyn FnMut(&Arc<Item>)) {
        self.root.iter().for_each(|root| root.visit_different(other.root.as_deref(), 0, visit));
    }

    pub(super) fn changed_since(&self, time: Hlc) -> Self {
        let mut changed = Self::default();
        self.root.iter().for_each(|root| root.visit(time.next(), &mut |item| changed.insert_item(Arc::clone(item))));
        changed
    }

    /// The oldest live part, and its item.
    pub(super) fn oldest(&self) -> Option<(Dot, &Item)> {
        let item = self.root.as_ref()?.oldest()?;
        Some((item.element.oldest()?, item))
    }

    /// The [parts](Element::parts) that `keeps` selects.
    pub(super) fn filtered(&self, keeps: &dyn Fn(CollectionKind, Dot, bool) -> bool) -> Self {
        let mut kept = Self::default();
        self.for_each(&mut |item| {
            if item.element.parts().all(|(dot, is_live)| keeps(item.kind, dot, is_live)) {
                kept.insert_item(Arc::clone(item));
                return;
            }
            let element = item.element.filtered(|dot, is_live| keeps(item.kind, dot, is_live));
            if !element.is_empty() {
                kept.insert(item.kind, item.name.clone(), element);
            }
        });
        kept
    }

    /// Drops the elements that were removed by `settled`.
    pub(super) fn prune(&mut self, settled: Hlc) {
        if settled > Hlc::ZERO && self.removed_count() > 0 {
            std::mem::take(self).for_each(&mut |item| {
                if !item.is_removed_by(settled) {
                    self.insert_item(Arc::clone(item));
                }
            });
        }
    }

    /// Merges `other`, and prunes the result. `is_pruned` says for `self` and `other` whether it was pruned with `settled` before.
    pub(super) fn join(&mut self, other: &Self, settled: Hlc, is_pruned: [bool; 2]) {
        let (larger, smaller, is_pruned) =
            if self.len >= other.len { (&*self, other, is_pruned[0]) } else { (other, &*self, is_pruned[1]) };
        let (mut joined, mut needs_pruning) = (larger.clone(), !is_pruned);
        smaller.for_each_different(larger, &mut |item| {
            let item = match larger.get(item.kind, &item.name) {
                None => Arc::clone(item),
                Some(held) => Arc::new(Item { element: held.join_pruned(&item.element, settled), name: item.name.clone(), ..**item }),
            };
            needs_pruning |= item.is_removed_by(settled);
            joined.insert_item(item);
        });
        if needs_pruning {
            joined.prune(settled);
        }
        *self = joined;
    }
}

impl PartialEq for Elements {
    fn eq(&self, other: &Self) -> bool {
        let mut is_equal = (self.len, self.bytes) == (other.len, other.bytes);
        if is_equal {
            self.for_each_different(other, &mut |_| is_equal = false);
        }
        is_equal
    }
}

impl Eq for Elements {}
