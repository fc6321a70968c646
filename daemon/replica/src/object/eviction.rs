//! An object whose base is an [eviction](crate::eviction).

use isochrone_ident::{Hlc, NodeId, Version};

use super::{RedisObject, after};

impl RedisObject {
    pub(crate) fn eviction(named: Hlc, made: Version) -> Self {
        Self { is_evicted: true, evictors: [(made.node, made.hlc)].into(), ..Self::begun_after(named) }
    }

    /// Like an eviction that no node has made, for a reader that knows of an invalidation (F5).
    pub(crate) fn invalidation(named: Hlc) -> Self {
        Self { is_evicted: true, ..Self::begun_after(named) }
    }

    pub(crate) fn begun_after(time: Hlc) -> Self {
        Self { base: after(time), ..Self::default() }
    }

    pub(crate) fn evictors(&self) -> impl Iterator<Item = (NodeId, Hlc)> {
        self.evictors.iter().copied()
    }

    /// The version that it would have if evictions had no time of their own. `None` if there are none.
    pub(crate) fn version_without_evictions(&self) -> Option<Version> {
        if self.evictors.is_empty() {
            return None;
        }
        let is_plain_write = self.writers[..] == [(self.base.node, self.base.hlc)] && !self.is_remote && self.cache_options.is_none();
        Some(if is_plain_write { self.base } else { self.version_with(&[]) })
    }

    pub(crate) fn evicted_through(&self) -> Option<Hlc> {
        let is_unwritten = self.created == Hlc::ZERO && self.deletion.latest.is_none() && !self.exists();
        (self.is_evicted && is_unwritten).then(|| self.base.hlc.previous())
    }

    pub(crate) fn evicts_edits_of(&self, other: &Self) -> bool {
        self.is_evicted && other.base < self.base && other.exists() && other.version_with(&[]) > self.base
    }

    /// Adopts the base of `other` if that is later. The edits that an eviction takes stay as removed parts, so that no replica can bring
    /// some of them back.
    pub(super) fn adopt_base(&mut self, other: &Self) {
        if other.base <= self.base {
            return;
        }
        self.reset_to(other.base);
        if other.is_evicted {
            self.counter.evict();
            self.elements.clone().for_each(&mut |item| {
                let mut element = item.element.clone();
                element.evict();
                self.elements.insert(item.kind, item.name.clone(), element);
            });
            self.elements.prune(self.settled);
        }
    }
}
