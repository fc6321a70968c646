//! The order in which a restore writes.
//!
//! A store indexes records by slot and names by key, and a backup is sorted by slot. In that order, every checkpoint would rewrite pages
//! all over the name table, and restore time would be quadratic in the number of keys. So a window of entries is split into tiles. Each
//! tile holds a contiguous range of key names, and is sorted by slot.

use isochrone_ident::Slot;
use isochrone_node::backup::BackupEntry;

/// A tile has about this many keys per slot, enough for a few consecutive pages of records.
const TILE_KEYS_PER_SLOT: usize = 64;

/// The offsets of an entry in the window's buffer: first its key, then the whole encoded entry.
#[derive(Clone, Copy)]
struct WindowSpan {
    key_at: usize,
    entry_at: usize,
}

/// A buffer of entries waiting to be written. They must be pushed in `EntryPlace` order.
pub(super) struct WriteWindow {
    bytes_max: usize,
    encoded: Vec<u8>,
    spans: Vec<WindowSpan>,
    last_slot: Option<Slot>,
    slots: usize,
}

impl WriteWindow {
    pub(super) fn new(bytes_max: u64) -> Self {
        let (bytes_max, mut encoded) = (usize::try_from(bytes_max).unwrap_or(usize::MAX), Vec::new());
        // Only the pages that are used take memory. If the reservation fails, the buffer grows on demand.
        let _ = encoded.try_reserve_exact(bytes_max);
        Self { bytes_max, encoded, spans: Vec::new(), last_slot: None, slots: 0 }
    }

    pub(super) fn push(&mut self, entry: &BackupEntry) {
        self.slots += usize::from(self.last_slot.replace(entry.place.slot) != Some(entry.place.slot));
        let key_at = self.encoded.len();
        self.encoded.extend_from_slice(entry.place.key.as_bytes());
        self.spans.push(WindowSpan { key_at, entry_at: self.encoded.len() });
        postcard::to_extend(entry, &mut self.encoded).expect("plain values always encode");
    }

    pub(super) fn is_full(&self) -> bool {
        self.encoded.len() + size_of_val(self.spans.as_slice()) >= self.bytes_max
    }

    /// Returns all entries, tile by tile.
    pub(super) fn drain_tiles(&mut self) -> impl Iterator<Item = BackupEntry> {
        split_into_tiles(&mut self.spans, &self.encoded, self.slots * TILE_KEYS_PER_SLOT);
        self.spans.iter().map(|span| postcard::from_bytes(&self.encoded[span.entry_at..]).expect("it was encoded here"))
    }

    pub(super) fn clear(&mut self) {
        self.encoded.clear();
        self.spans.clear();
        (self.last_slot, self.slots) = (None, 0);
    }
}

fn split_into_tiles(spans: &mut [WindowSpan], encoded: &[u8], tile_keys: usize) {
    if spans.len() <= tile_keys + tile_keys / 2 {
        return spans.sort_unstable_by_key(|span| span.key_at);
    }
    let half = spans.len() / 2;
    spans.select_nth_unstable_by_key(half, |span| &encoded[span.key_at..span.entry_at]);
    let (lower, upper) = spans.split_at_mut(half);
    split_into_tiles(lower, encoded, tile_keys);
    split_into_tiles(upper, encoded, tile_keys);
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Key, Kind, WallMicros};
    use isochrone_node::backup::EntryPlace;

    use super::*;

    /// Builds sorted entries with these keys, spread over four slots.
    fn entries(numbers: impl Iterator<Item = u64>) -> Vec<BackupEntry> {
        let place = |number| EntryPlace {
            slot: Slot::of_hash(number % 4),
            kind: Kind::Value,
            key: Key::new(format!("{number:04}")).expect("a key"),
        };
        let mut entries: Vec<_> =
            numbers.map(|number| BackupEntry { place: place(number), content: None, expires: Some(WallMicros(number)) }).collect();
        entries.sort_by(|left, right| left.place.cmp(&right.place));
        entries
    }

    #[test]
    fn each_entry_is_returned_once_in_tiles_of_adjacent_keys_sorted_by_slot() {
        let mut window = WriteWindow::new(1 << 20);
        for from in [0, 2000] {
            entries(from..from + 1024).iter().for_each(|entry| window.push(entry));
            let tiles: Vec<_> = (0..4).flat_map(|tile| entries((from + tile * 256..).take(256))).collect();
            assert_eq!(window.drain_tiles().collect::<Vec<_>>(), tiles);
            window.clear();
        }
        assert_eq!(window.drain_tiles().count(), 0);
    }

    #[test]
    fn a_window_is_full_at_its_byte_limit() {
        // Four bytes of key, ten of entry, sixteen of span.
        for (bytes_max, most) in [(0, 1), (300, 10), (301, 11)] {
            let mut window = WriteWindow::new(bytes_max);
            let fills = |entry: &BackupEntry| {
                window.push(entry);
                window.is_full()
            };
            assert_eq!(entries(0..100).iter().position(fills), Some(most - 1));
        }
    }
}
