//! The uses of entries, here and at other daemons (C9).

use isochrone_ident::{Key, Namespace, Slot, Version};

use super::Cache;
use super::entries::EntryFlags;
use crate::eventual::memory::BorrowedName;

/// A key's slot and 16 bits of its hash. Daemons exchange these in place of names, where a collision does no harm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyTag(pub u32);

impl KeyTag {
    /// The tag of a key.
    #[must_use]
    pub fn of(slot: Slot, key: &[u8]) -> Self {
        Self::new(slot, BorrowedName { key, ..BorrowedName::default() }.tag())
    }

    pub(super) fn new(slot: Slot, hash: u16) -> Self {
        Self(u32::from(slot.number()) << u16::BITS | u32::from(hash))
    }

    /// The key's slot.
    #[must_use]
    pub fn slot(self) -> Slot {
        Slot::of_hash((self.0 >> u16::BITS).into())
    }

    const fn hash(self) -> u16 {
        self.0 as u16
    }
}

/// How many passes of the eviction policy an entry survives for its uses here, and for those that all replicas learn of.
///
/// A report stands for any number of reads, and the next one may take several passes. So each one doubles the second count.
///
/// A replica that gains slots or catches up can make dozens of passes at once. So an entry that has reached the maximum is *hot*: it spends
/// its local credits slowly, and one report restores the others. Only repeated use makes it so, or a scan by several regions would.
///
/// ```text
///   hot (1 bit) | shared credits plus one, or 0 if it was never used (5 bits) | local credits (2 bits)
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Credits(u8);

impl Credits {
    const LOCAL_MAX: u8 = 3;
    const SHARED_MAX: u8 = 30;
    const UNREPEATED_MAX: u8 = 7;
    const HOT: u8 = 1 << 7;
    const SHARED_PER_LOCAL: u8 = Self::SHARED_MAX / Self::LOCAL_MAX;

    pub(super) const fn local(self) -> u8 {
        self.0 & Self::LOCAL_MAX
    }

    pub(super) const fn shared(self) -> u8 {
        ((self.0 & !Self::HOT) >> 2).saturating_sub(1)
    }

    /// Whether the entry has ever had one.
    pub(super) const fn was_used(self) -> bool {
        self.0 != 0
    }

    const fn is_hot(self) -> bool {
        self.0 & Self::HOT != 0
    }

    fn set(&mut self, local: u8, shared: u8) {
        if local == 0 && shared == 0 && !self.was_used() {
            return;
        }
        let hot = if shared >= Self::SHARED_MAX || self.is_hot() { Self::HOT } else { 0 };
        self.0 = hot | (shared.min(Self::SHARED_MAX) + 1) << 2 | local.min(Self::LOCAL_MAX);
    }

    pub(super) fn add_local(&mut self, uses: u8) {
        self.set(self.local() + uses, self.shared());
    }

    pub(super) fn add_shared(&mut self, report: UseReport) {
        let doubled = 2 * self.shared() + 1;
        match report {
            UseReport::Used | UseReport::Repeated if self.is_hot() => self.set(self.local(), Self::SHARED_MAX),
            UseReport::Used => self.set(self.local(), doubled.min(Self::UNREPEATED_MAX).max(self.shared())),
            UseReport::Repeated => self.set(self.local(), doubled),
            // This daemon has not been serving the key, so the uses may be those of its own region.
            UseReport::Credits(credits) => self.set(self.local().max(credits.div_ceil(Self::SHARED_PER_LOCAL)), self.shared().max(credits)),
        }
    }

    /// What another replica is told. A hot entry that was used recently becomes hot there too.
    fn reported(self) -> u8 {
        if self.is_hot() && self.shared() > Self::SHARED_MAX - Self::SHARED_PER_LOCAL {
            return Self::SHARED_MAX;
        }
        self.shared().max(self.local()).max(1)
    }

    pub(super) fn spend(&mut self) {
        let shared = self.shared().saturating_sub(1);
        let spends_local = !self.is_hot() || shared.is_multiple_of(Self::SHARED_PER_LOCAL);
        self.set(self.local().saturating_sub(spends_local.into()), shared);
    }
}

/// What a daemon reports of some keys. This is part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub enum UseReport {
    /// Its clients have read them in this pass, and not in the previous one.
    Used,
    /// They would survive this many passes of its eviction policy.
    Credits(u8),
    /// Its clients have read them in two passes in a row. A write counts as much.
    Repeated,
}

/// A live value in the cache.
#[derive(Debug, Clone)]
pub struct CachedKey {
    /// Its namespace.
    pub ns: Namespace,
    /// Its name.
    pub key: Key,
    /// Its version.
    pub version: Version,
    /// Whether it is a string whose bytes are not here (C8).
    pub lacks_bytes: bool,
    /// Whether it has been read or written again.
    pub was_used: bool,
}

impl Cache {
    pub(crate) fn record_uses(&self, report: UseReport, tags: &[KeyTag]) {
        for of_slot in tags.chunk_by(|one, next| one.slot() == next.slot()) {
            let mut entries = self.lock(of_slot[0].slot());
            for tag in of_slot {
                entries.record_use(tag.hash(), report);
            }
        }
    }

    pub(crate) fn used_keys(&self, slot: Slot) -> Vec<(UseReport, KeyTag)> {
        let Some(entries) = self.lock_if_used(slot) else { return Vec::new() };
        let used = entries.states().iter().zip(entries.tags()).filter(|(state, _)| state.credits.was_used());
        used.map(|(state, hash)| (UseReport::Credits(state.credits.reported()), KeyTag::new(slot, *hash))).collect()
    }

    pub(crate) fn cached_keys(&self, slot: Slot, only: Option<KeyTag>) -> Vec<CachedKey> {
        let Some(entries) = self.lock_if_used(slot) else { return Vec::new() };
        let mut keys = Vec::new();
        for (position, (state, hash)) in entries.states().iter().zip(entries.tags()).enumerate() {
            if only.is_none_or(|tag| tag.hash() == *hash)
                && state.is_live()
                && let Some((ns, isochrone_ident::Kind::Value, key)) = entries.name_at(position).parse()
            {
                let lacks_bytes = state.flags.has(EntryFlags::REMOTE);
                keys.push(CachedKey { ns, key, version: entries.version_at(position), lacks_bytes, was_used: state.credits.was_used() });
            }
        }
        keys
    }

    /// Whether a key has its contents here. `None` if it is missing.
    pub(crate) fn has_bytes(&self, slot: Slot, name: BorrowedName<'_>) -> Option<bool> {
        let entries = self.lock_if_used(slot)?;
        let state = entries.states()[entries.position_of(name)?];
        state.is_live().then(|| !state.flags.has(EntryFlags::REMOTE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(reports: &[UseReport], passes: usize) -> Credits {
        let mut credits = Credits::default();
        for report in reports {
            credits.add_shared(*report);
        }
        for _ in 0..passes {
            credits.spend();
        }
        credits
    }

    #[test]
    fn c9_one_report_restores_a_hot_entry_after_a_burst_of_passes() {
        for (reports, expected) in [(4, 1), (5, Credits::SHARED_MAX)] {
            let mut credits = after(&vec![UseReport::Repeated; reports], 30);
            assert!(credits.was_used() && credits.shared() == 0);
            credits.add_shared(UseReport::Used);
            assert_eq!(credits.shared(), expected);
        }
        assert!(!after(&[], 1).was_used());
    }

    #[test]
    fn c9_a_scan_by_many_daemons_makes_no_entry_hot() {
        assert_eq!(after(&[UseReport::Used; 20], 0).reported(), Credits::UNREPEATED_MAX);
    }

    #[test]
    fn c8_a_new_replica_keeps_the_bytes_of_a_hot_entry_longer_than_others() {
        let passes_with_bytes = |reports| {
            let handed_over = UseReport::Credits(after(&vec![UseReport::Repeated; reports], 1).reported());
            (0..).find(|passes| after(&[handed_over], *passes).local() == 0)
        };
        assert_eq!([3, 5].map(passes_with_bytes), [Some(1), Some(30)]);
    }
}
