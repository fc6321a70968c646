//! The elements of an object, in a persistent hash trie.
//!
//! A clone shares all nodes, and a write copies one path. Two versions are compared by skipping the nodes that they share. Each branch
//! knows the times of its latest change and its earliest removal, so recent changes and settled removals are found without a scan.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use isochrone_ident::{Hlc, LAZY_FREE_ELEMENTS_MIN, free_lazily};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::collection::CollectionKind;
use super::element::{Dot, Element};
use super::spans::{KeptParts, NodeSpan, widen};
use super::unread::Unread;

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

/// Selects [parts](Element::parts) by their kind, their first edit, and whether they are live. If it keeps a part, it must keep the later
/// ones of that node too.
pub(super) type PartFilter<'a> = &'a dyn Fn(CollectionKind, Dot, bool) -> bool;

impl Item {
    pub(super) fn new(kind: CollectionKind, name: Bytes, element: Element) -> Self {
        Self { hash: key_of(kind, &name).0, kind, name, element }
    }

    fn key(&self) -> ItemKey<'_> {
        (self.hash, self.kind, &self.name)
    }

    fn bytes(&self) -> usize {
        self.name.len() + self.element.bytes()
    }

    pub(super) fn is_removed_by(&self, time: Hlc) -> bool {
        self.element.is_removed_by(time)
    }

    pub(super) fn removed_at(&self) -> Option<Hlc> {
        if self.element.is_live() { None } else { Some(self.element.changed_at()) }
    }
}

/// The number of elements of each kind, and their size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ElementCounts {
    live: [u32; CollectionKind::ALL.len()],
    removed: [u32; CollectionKind::ALL.len()],
    bytes: usize,
}

impl ElementCounts {
    pub(super) const fn live_of(&self, kind: CollectionKind) -> usize {
        self.live[kind as usize] as usize
    }

    pub(super) const fn len_of(&self, kind: CollectionKind) -> usize {
        self.live_of(kind) + self.removed[kind as usize] as usize
    }

    pub(super) fn len(&self) -> usize {
        self.live.iter().sum::<u32>() as usize + self.removed()
    }

    pub(super) fn removed(&self) -> usize {
        self.removed.iter().sum::<u32>() as usize
    }

    fn count_of(&mut self, item: &Item) -> &mut u32 {
        let counts = if item.element.is_live() { &mut self.live } else { &mut self.removed };
        &mut counts[item.kind as usize]
    }

    pub(super) fn add(&mut self, item: &Item) {
        *self.count_of(item) += 1;
        self.bytes += item.bytes();
    }

    pub(super) fn subtract(&mut self, item: &Item) {
        let count = self.count_of(item);
        *count = count.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(item.bytes());
    }
}

#[derive(Debug, Clone)]
enum Node {
    /// Sorted by key.
    Leaf(Vec<Arc<Item>>),
    Branch {
        changed_at: Hlc,
        /// No item was removed earlier.
        removed_at: Option<Hlc>,
        /// The item with the oldest live part. It is computed on demand.
        oldest: OnceLock<Option<Arc<Item>>>,
        /// Of all items that it has had. Only the root has them.
        spans: Vec<NodeSpan>,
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
            Self::Branch { changed_at, removed_at, oldest, spans, children } => {
                if depth == 0 {
                    widen(spans, &item.element);
                }
                let affects = |oldest: &Arc<Item>| {
                    oldest.key() == item.key() || item.element.oldest().is_some_and(|dot| Some(dot) < oldest.element.oldest())
                };
                if oldest.get().is_some_and(|oldest| oldest.as_ref().is_none_or(affects)) {
                    oldest.take();
                }
                *changed_at = item.element.changed_at().max(*changed_at);
                *removed_at = removed_at.iter().copied().chain(item.removed_at()).min();
                Self::insert(&mut children[child_index(item.hash, depth)], item, depth + 1)
            }
            Self::Leaf(items) => {
                match items.binary_search_by(|held| held.key().cmp(&item.key())) {
                    Ok(index) => return Some(std::mem::replace(&mut items[index], item)),
                    Err(index) => items.insert(index, item),
                }
                if items.len() > LEAF_ITEMS_MAX && depth < DEPTH_MAX {
                    let items = std::mem::take(items);
                    *place = Some(Arc::new(Self::Branch {
                        changed_at: Hlc::ZERO,
                        removed_at: None,
                        oldest: OnceLock::new(),
                        spans: Vec::new(),
                        children: Default::default(),
                    }));
                    items.into_iter().for_each(|item| drop(Self::insert(place, item, depth)));
                }
                None
            }
        }
    }

    fn removed_at(&self) -> Option<Hlc> {
        match self {
            Self::Leaf(items) => items.iter().filter_map(|item| item.removed_at()).min(),
            Self::Branch { removed_at, .. } => *removed_at,
        }
    }

    fn prune(place: &mut Option<Arc<Self>>, settled: Hlc, counts: &mut ElementCounts) {
        let Some(node) = place.as_mut().filter(|node| node.removed_at().is_some_and(|at| at <= settled)) else { return };
        let is_empty = match Arc::make_mut(node) {
            Self::Leaf(items) => {
                for item in items.extract_if(.., |item| item.is_removed_by(settled)) {
                    counts.subtract(&item);
                }
                items.is_empty()
            }
            Self::Branch { removed_at, children, .. } => {
                for child in children.iter_mut() {
                    Self::prune(child, settled, counts);
                }
                *removed_at = children.iter().flatten().filter_map(|child| child.removed_at()).min();
                children.iter().all(Option::is_none)
            }
        };
        if is_empty {
            *place = None;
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

    fn find(&self, is_wanted: &dyn Fn(&Item) -> bool) -> Option<&Arc<Item>> {
        match self {
            Self::Leaf(items) => items.iter().find(|item| is_wanted(item)),
            Self::Branch { children, .. } => children.iter().flatten().find_map(|child| child.find(is_wanted)),
        }
    }

    /// Whether no other version has this node, or any of the `levels` below it.
    fn is_unshared(self: &Arc<Self>, levels: u32) -> bool {
        Arc::strong_count(self) == 1
            && match &**self {
                Self::Branch { children, .. } if levels > 0 => children.iter().flatten().all(|child| child.is_unshared(levels - 1)),
                _ => true,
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
    counts: ElementCounts,
    /// Set in an excerpt. Every method that reads the trie must declare what it needs of these.
    pub(super) unread: Option<Arc<Unread>>,
}

impl Elements {
    fn total(&self, of: impl Fn(&ElementCounts) -> usize) -> usize {
        of(&self.counts) + self.unread.as_ref().map_or(0, |unread| of(&unread.counts))
    }

    pub(super) fn len(&self) -> usize {
        self.total(ElementCounts::len)
    }

    pub(super) fn live_count(&self, kind: CollectionKind) -> usize {
        self.total(|counts| counts.live_of(kind))
    }

    pub(super) fn removed_count(&self) -> usize {
        self.total(ElementCounts::removed)
    }

    pub(super) fn bytes(&self) -> usize {
        self.total(|counts| counts.bytes)
    }

    pub(super) fn get(&self, kind: CollectionKind, name: &[u8]) -> Option<&Element> {
        let item = self.item(kind, name);
        if item.is_none()
            && let Some(unread) = &self.unread
        {
            unread.require_name(kind, name);
        }
        Some(&item?.element)
    }

    /// Unlike [`Self::get`], it ignores the unread elements.
    pub(super) fn item(&self, kind: CollectionKind, name: &[u8]) -> Option<&Arc<Item>> {
        self.root.as_ref()?.get(key_of(kind, name), 0)
    }

    /// An excerpt must have been asked for the element before.
    pub(super) fn insert(&mut self, kind: CollectionKind, name: Bytes, element: Element) {
        self.insert_item(Arc::new(Item::new(kind, name, element)));
    }

    pub(super) fn insert_item(&mut self, item: Arc<Item>) {
        self.counts.add(&item);
        if let Some(old) = Node::insert(&mut self.root, item, 0) {
            self.counts.subtract(&old);
        }
    }

    fn visit_read(&self, from: Hlc, visit: &mut dyn FnMut(&Arc<Item>)) {
        if let Some(root) = &self.root {
            root.visit(from, visit);
        }
    }

    /// Visits all items, in an order that depends only on their names.
    pub(super) fn for_each(&self, visit: &mut dyn FnMut(&Arc<Item>)) {
        self.require_all();
        self.visit_read(Hlc::ZERO, visit);
    }

    pub(super) fn require_all(&self) {
        if let Some(unread) = &self.unread {
            unread.require_changed_from(Hlc::ZERO);
        }
    }

    /// Visits the items that `other` lacks, or has in another state. If only `other` is an excerpt, it also visits those that are unread there.
    pub(super) fn for_each_different(&self, other: &Self, visit: &mut dyn FnMut(&Arc<Item>)) {
        self.require_unless_shared(other);
        if let Some(root) = &self.root {
            root.visit_different(other.root.as_deref(), 0, visit);
        }
    }

    fn require_unless_shared(&self, other: &Self) {
        if !self.lacks_the_same_as(other) {
            self.require_all();
        }
    }

    pub(super) fn lacks_the_same_as(&self, other: &Self) -> bool {
        self.unread.as_ref().map(Arc::as_ptr) == other.unread.as_ref().map(Arc::as_ptr)
    }

    pub(super) fn changed_since(&self, time: Hlc) -> Self {
        if let Some(unread) = &self.unread {
            unread.require_changed_from(time.next());
        }
        let mut changed = Self::default();
        self.visit_read(time.next(), &mut |item| changed.insert_item(Arc::clone(item)));
        changed
    }

    /// The oldest live part, and its item.
    pub(super) fn oldest(&self) -> Option<(Dot, &Item)> {
        let candidates = [self.root.as_ref().and_then(|root| root.oldest()), self.unread.as_ref().and_then(|unread| unread.oldest())];
        candidates.into_iter().flatten().filter_map(|item| Some((item.element.oldest()?, &**item))).min_by_key(|(dot, _)| *dot)
    }

    /// No part was begun earlier, whether or not it is live. An excerpt also counts the parts that it has had since it was first stored.
    pub(super) fn earliest(&self) -> Option<Hlc> {
        let mut earliest = self.unread.as_ref().and_then(|unread| unread.earliest());
        self.visit_read(Hlc::ZERO, &mut |item| earliest = item.element.dots().map(|dot| dot.at).chain(earliest).min());
        earliest
    }

    /// Some live item of a kind.
    pub(super) fn any_live(&self, kind: CollectionKind) -> Option<&Arc<Item>> {
        self.require_all();
        self.root.as_ref()?.find(&|item| item.kind == kind && item.element.is_live())
    }

    /// It visits only the items that changed after the first part that is kept, and none if all parts are.
    pub(super) fn filtered(&self, keeps: PartFilter<'_>) -> Self {
        let unread = self.unread.clone().filter(|unread| unread.is_kept_by(keeps));
        let kept_parts = match self.root.as_deref() {
            Some(Node::Branch { spans, .. }) => KeptParts::of(spans.iter().copied(), &self.counts, keeps),
            _ => KeptParts::From(Hlc::ZERO),
        };
        let mut kept = Self { root: None, counts: ElementCounts::default(), unread };
        let from = match kept_parts {
            KeptParts::All => return Self { root: self.root.clone(), counts: self.counts, unread: kept.unread.take() },
            KeptParts::Nothing => return kept,
            KeptParts::From(from) => from,
        };
        self.visit_read(from, &mut |item| {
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
        if settled == Hlc::ZERO {
            return;
        }
        if let Some(unread) = &self.unread {
            unread.require_removed_by(settled);
        }
        Node::prune(&mut self.root, settled, &mut self.counts);
    }

    /// Merges `other`, and prunes the result. `is_pruned` says for `self` and `other` whether it was pruned with `settled` before.
    pub(super) fn join(&mut self, other: &Self, settled: Hlc, is_pruned: [bool; 2]) {
        let size = |elements: &Self| (elements.unread.is_some(), elements.len());
        let (larger, smaller, is_pruned) =
            if size(self) >= size(other) { (&*self, other, is_pruned[0]) } else { (other, &*self, is_pruned[1]) };
        let mut joined = larger.clone();
        let mut needs_pruning = !is_pruned;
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

impl Drop for Elements {
    /// Only the last version of a large collection has much to free. One that a write has replaced shares nearly all of its nodes.
    fn drop(&mut self) {
        if self.counts.len() >= LAZY_FREE_ELEMENTS_MIN
            && let Some(root) = self.root.take_if(|root| root.is_unshared(2))
        {
            free_lazily(root);
        }
    }
}

impl PartialEq for Elements {
    fn eq(&self, other: &Self) -> bool {
        let mut is_equal = self.len() == other.len() && self.bytes() == other.bytes();
        if is_equal {
            other.require_unless_shared(self);
            self.for_each_different(other, &mut |_| is_equal = false);
        }
        is_equal
    }
}

impl Eq for Elements {}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use isochrone_ident::{NodeId, lazy_free_queue};
    use proptest::prelude::*;

    use super::super::element::FieldWrite;
    use super::*;

    fn add(elements: &mut Elements, name: u64, node: u128, at: u64) {
        let name = Bytes::from(name.to_string());
        let mut element = elements.get(CollectionKind::Set, &name).cloned().unwrap_or_default();
        element.writes.push(FieldWrite::new(Dot { at: Hlc(at), node: NodeId(node) }, Hlc(at), Bytes::new()));
        elements.insert(CollectionKind::Set, name, element);
    }

    /// Node 1 has added the members at the times 1 to `count`.
    fn set_of(count: u64) -> Elements {
        let mut elements = Elements::default();
        (1..=count).for_each(|number| add(&mut elements, number, 1, number));
        elements
    }

    proptest! {
        #[test]
        fn r15_a_filter_that_skips_items_has_the_result_of_one_that_visits_all(
            writes in prop::collection::vec((0..200_u64, 0..3_u128, 1..100_u64), 0..300),
            cuts in prop::array::uniform3(prop_oneof![Just(0), Just(100), 0..100_u64]),
        ) {
            let mut elements = Elements::default();
            writes.into_iter().for_each(|(name, node, at)| add(&mut elements, name, node, at));
            let keeps = |dot: Dot| dot.at.0 > cuts[dot.node.0 as usize];
            let mut expected = Elements::default();
            elements.for_each(&mut |item| {
                let element = item.element.filtered(|dot, _| keeps(dot));
                if !element.is_empty() {
                    expected.insert(item.kind, item.name.clone(), element);
                }
            });
            prop_assert_eq!(elements.filtered(&|_, dot, _| keeps(dot)), expected);
        }
    }

    #[test]
    fn r15_a_delete_does_not_visit_the_members_that_it_removes() {
        let mut elements = set_of(20_000);
        add(&mut elements, 0, 2, 30_000);
        for (removed_through, kept) in [(0, 20_001), (20_000, 1), (30_000, 0)] {
            let calls = Cell::new(0);
            let keeps = |_, dot: Dot, _| {
                calls.set(calls.get() + 1);
                dot.at.0 > removed_through
            };
            assert_eq!(elements.filtered(&keeps).len(), kept);
            assert!(calls.get() < 100, "{} calls for a delete through {removed_through}", calls.get());
        }
    }

    #[test]
    fn r15_only_the_last_version_of_a_large_collection_is_freed_lazily() {
        let first = set_of(20_000);
        let mut last = first.clone();
        add(&mut last, 0, 1, 30_000);
        let [first_root, last_root] = [&first, &last].map(|elements| Arc::downgrade(elements.root.as_ref().expect("it has members")));
        let queue = lazy_free_queue().expect("no other test takes it");
        drop(first);
        drop(last);
        assert_eq!([first_root.strong_count(), last_root.strong_count()], [0, 1]);
        queue.try_iter().for_each(drop);
        assert_eq!(last_root.strong_count(), 0);
    }
}
