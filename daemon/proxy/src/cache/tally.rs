//! What the cache counts: for the status page, the metrics, and those who ask why a page is not there.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use isochrone_freshness::ForwardReason;
use isochrone_ident::WallMicros;

use super::PackedPage;
use super::page_notes::PageNotes;

/// The bounds of the classes of ages in [`Evictions::ages`]; the last class has none.
pub const EVICTION_AGES: [Duration; 7] = [
    Duration::from_secs(10),
    Duration::from_secs(60),
    Duration::from_secs(600),
    Duration::from_secs(3600),
    Duration::from_secs(6 * 3600),
    Duration::from_secs(24 * 3600),
    Duration::from_secs(7 * 24 * 3600),
];

/// How long it is remembered what became of a page.
const REMEMBERED: Duration = Duration::from_secs(24 * 3600);

/// Answers that are no longer there, by why. All of them only grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct Evictions {
    /// They made room for others.
    pub for_room: u64,
    /// Nobody could have been given them any more.
    pub expired: u64,
    /// They were purged, or forgotten after an unsafe request.
    pub purged: u64,
    /// Their page had too many variants.
    pub variants: u64,
    /// Those that made room, by the time since they were stored or validated last: see [`EVICTION_AGES`]. Where these are short, more memory would help.
    pub ages: [u64; EVICTION_AGES.len() + 1],
}

/// What became of a page that is not there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PageFate {
    /// It was asked for: not let in, or forgotten after an unsafe request.
    Asked = 1,
    Purged = 2,
    Evicted = 3,
    /// It was on the disk before the start, and could not be read back.
    Lost = 4,
}

/// Counts, and what became of pages.
pub(super) struct CacheTally {
    /// The latest time that anybody told.
    now: AtomicU64,
    for_room: AtomicU64,
    expired: AtomicU64,
    purged: AtomicU64,
    variants: AtomicU64,
    ages: [AtomicU64; EVICTION_AGES.len() + 1],
    fates: PageNotes,
}

impl CacheTally {
    /// `fates_bytes`: what the memory of what became of pages may take.
    pub(super) fn new(fates_bytes: u64) -> Self {
        Self {
            now: AtomicU64::default(),
            for_room: AtomicU64::default(),
            expired: AtomicU64::default(),
            purged: AtomicU64::default(),
            variants: AtomicU64::default(),
            ages: Default::default(),
            fates: PageNotes::new(fates_bytes),
        }
    }

    /// Hears of the time.
    pub(super) fn hear(&self, now: WallMicros) {
        self.now.fetch_max(now.0, Ordering::Relaxed);
    }

    fn now(&self) -> WallMicros {
        WallMicros(self.now.load(Ordering::Relaxed))
    }

    /// A page went so that others have room, or a slice of a file.
    pub(super) fn evict(&self, hash: u128, page: Option<&PackedPage>) {
        let now = self.now();
        let objects = page.map_or(&[][..], PackedPage::variants);
        for object in objects {
            let age = Duration::from_micros(now.0.saturating_sub(object.received().0));
            let class = EVICTION_AGES.iter().position(|bound| age < *bound).unwrap_or(EVICTION_AGES.len());
            self.ages[class].fetch_add(1, Ordering::Relaxed);
        }
        self.for_room.fetch_add(objects.len() as u64, Ordering::Relaxed);
        self.remember(hash, PageFate::Evicted);
    }

    /// So many answers were of no use any more.
    pub(super) fn expire(&self, count: usize) {
        self.expired.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// So many answers of a page were purged.
    pub(super) fn purge(&self, count: usize) {
        self.purged.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// So many variants of a page were too many.
    pub(super) fn cut(&self, count: usize) {
        self.variants.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Remembers what became of a page.
    pub(super) fn remember(&self, hash: u128, fate: PageFate) {
        let until = WallMicros(self.now().0.saturating_add(REMEMBERED.as_micros() as u64));
        self.fates.set(hash, fate as u8, until);
    }

    /// Whether anything is remembered of a page: it was here, or asked for.
    pub(super) fn knows(&self, hash: u128) -> bool {
        self.fates.get(hash, self.now()).is_some()
    }

    /// Why a page is not there.
    pub(super) fn absence(&self, hash: u128) -> ForwardReason {
        match self.fates.get(hash, self.now()).map(|(fate, _)| fate) {
            Some(fate) if fate == PageFate::Purged as u8 => ForwardReason::Purged,
            Some(fate) if fate == PageFate::Evicted as u8 => ForwardReason::Evicted,
            Some(fate) if fate == PageFate::Lost as u8 => ForwardReason::Restarted,
            _ => ForwardReason::UriMiss,
        }
    }

    pub(super) fn fates_bytes(&self) -> u64 {
        self.fates.bytes_max()
    }

    pub(super) fn evictions(&self) -> Evictions {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        Evictions {
            for_room: read(&self.for_room),
            expired: read(&self.expired),
            purged: read(&self.purged),
            variants: read(&self.variants),
            ages: std::array::from_fn(|class| read(&self.ages[class])),
        }
    }
}
