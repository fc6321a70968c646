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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Credits(u8);

impl Credits {
    const LOCAL_MAX: u8 = 3;
    const SHARED_MAX: u8 = 31;
    const WAS_USED: u8 = 1 << 7;

    pub(super) const fn local(self) -> u8 {
        self.0 & Self::LOCAL_MAX
    }

    pub(super) const fn shared(self) -> u8 {
        self.0 >> 2 & Self::SHARED_MAX
    }

    /// Whether the entry has ever had one.
    pub(super) const fn was_used(self) -> bool {
        self.0 & Self::WAS_USED != 0
    }

    fn set(&mut self, local: u8, shared: u8) {
        let was_used = if local > 0 || shared > 0 { Self::WAS_USED } else { self.0 & Self::WAS_USED };
        self.0 = was_used | shared.min(Self::SHARED_MAX) << 2 | local.min(Self::LOCAL_MAX);
    }

    pub(super) fn add_local(&mut self, uses: u8) {
        self.set(self.local() + uses, self.shared());
    }

    pub(super) fn add_shared(&mut self, report: UseReport) {
        let shared = match report {
            UseReport::Used => 2 * self.shared() + 1,
            UseReport::Credits(credits) => self.shared().max(credits),
        };
        self.set(self.local(), shared);
    }

    pub(super) fn spend(&mut self) {
        self.set(self.local().saturating_sub(1), self.shared().saturating_sub(1));
    }
}

/// What a daemon reports of some keys. This is part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub enum UseReport {
    /// Its clients have used them again.
    Used,
    /// They would survive this many passes of its eviction policy.
    Credits(u8),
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
        let report = |credits: Credits| UseReport::Credits(credits.shared().max(credits.local()).max(1));
        used.map(|(state, hash)| (report(state.credits), KeyTag::new(slot, *hash))).collect()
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
