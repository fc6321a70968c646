//! Writes that were told and may be at one daemon alone.

use std::collections::VecDeque;

use isochrone_ident::{Hlc, Key, WallMicros};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Writes that are told apart; with more, it is no longer known which they were.
const KEYS_MAX: usize = 32;
/// After so long, in microseconds, a write has reached every daemon that can be reached at all.
const ALONE_MICROS: u64 = 2_000_000;

/// What a daemon has taken itself and told at once, before any other had it. Should it die then, its watchers have seen what nobody else knows of until it is back:
/// no reason to read everything anew, unless others have written the very same keys meanwhile.
///
/// In a strong namespace it lists the revisions that were told last, so that a watch goes on exactly behind them.
///
/// Keys are kept as 4 bytes of their hash: two with the same cost a gap that was not needed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Lone {
    /// Everything told that was taken after this is in `keys`.
    since: Hlc,
    keys: VecDeque<(Hlc, u32)>,
}

fn hash(key: &Key) -> u32 {
    xxh3_64(key.as_bytes()) as u32
}

fn revision_hash(key: &Key, revision: u64) -> u32 {
    xxh3_64_with_seed(key.as_bytes(), revision) as u32
}

impl Lone {
    /// A write that this daemon took at that time is told.
    pub fn note(&mut self, key: &Key, at: Hlc) {
        self.push(at, hash(key));
    }

    fn push(&mut self, at: Hlc, hash: u32) {
        if self.keys.len() == KEYS_MAX {
            self.drop_oldest();
        }
        self.keys.push_back((at, hash));
    }

    /// Leaves out what is old enough.
    pub fn prune(&mut self, now: WallMicros) {
        let is_old = |(at, _): &(Hlc, u32)| at.wall().0.saturating_add(ALONE_MICROS) < now.0;
        while self.keys.front().is_some_and(is_old) {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        if let Some((at, _)) = self.keys.pop_front() {
            self.since = self.since.max(at);
        }
    }

    /// Whether a write of that key may be missing at a daemon that has everything which was taken up to `has`.
    #[must_use]
    pub fn may_have(&self, key: &Key, has: Hlc) -> bool {
        !self.is_whole_after(has) || self.keys.iter().any(|(_, known)| *known == hash(key))
    }

    /// Whether it lists everything that was told after that time.
    #[must_use]
    pub fn is_whole_after(&self, time: Hlc) -> bool {
        time >= self.since
    }

    /// Up to that time things may have been told that it does not list.
    pub fn doubt_until(&mut self, time: Hlc) {
        self.since = self.since.max(time);
    }

    /// In a strong namespace: this revision of a key is told at that time.
    pub fn note_revision(&mut self, key: &Key, revision: u64, at: Hlc) {
        self.push(at, revision_hash(key, revision));
    }

    /// Whether it lists that revision of a key.
    #[must_use]
    pub fn has_revision(&self, key: &Key, revision: u64) -> bool {
        self.keys.iter().any(|(_, known)| *known == revision_hash(key, revision))
    }

    /// Its parts, as a cursor carries them: the times of the writes are of no more use.
    pub(super) fn parts(&self) -> (Hlc, impl ExactSizeIterator<Item = u32> + '_) {
        (self.since, self.keys.iter().map(|(_, hash)| *hash))
    }

    /// One more key, as a cursor had it. `false` when there are as many as there may be.
    pub(super) fn add(&mut self, hash: u32) -> bool {
        self.keys.push_back((Hlc::ZERO, hash));
        self.keys.len() <= KEYS_MAX
    }

    pub(super) fn new(since: Hlc) -> Self {
        Self { since, keys: VecDeque::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: usize) -> Key {
        Key::new(format!("key-{n}")).expect("a key")
    }

    fn at(ms: u64) -> Hlc {
        Hlc::at(WallMicros(ms * 1000))
    }

    #[test]
    fn only_keys_that_were_written_may_be_missing_as_long_as_they_are_few_and_young() {
        let mut lone = Lone::default();
        lone.note(&key(1), at(100));
        assert!(lone.may_have(&key(1), at(50)) && !lone.may_have(&key(2), at(50)));
        for n in 0..KEYS_MAX {
            lone.note(&key(n + 10), at(200 + n as u64));
        }
        assert!(lone.may_have(&key(2), at(50)), "the first one was dropped, and might have been any");
        assert!(!lone.may_have(&key(2), at(100)), "who has that one knows the others");
        lone.prune(WallMicros(9_000_000));
        assert!(lone.keys.is_empty() && !lone.may_have(&key(10), at(300)));
    }
}
