//! Sorted runs of entries, read a page at a time. Runs can be filtered, overlaid and merge-joined.

use std::cmp::Ordering;
use std::collections::VecDeque;

use futures_util::stream::{self, Fuse, LocalBoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use isochrone_node::backup::BackupEntry;

use crate::failure::CommandFailure;

/// A stream of entries sorted by `EntryPlace`.
pub(super) struct EntryRun<'a> {
    pages: Fuse<LocalBoxStream<'a, Result<Vec<BackupEntry>, CommandFailure>>>,
    page: VecDeque<BackupEntry>,
}

impl<'a> EntryRun<'a> {
    pub(super) fn of(pages: impl Stream<Item = Result<Vec<BackupEntry>, CommandFailure>> + 'a) -> Self {
        Self { pages: pages.boxed_local().fuse(), page: VecDeque::new() }
    }

    pub(super) fn empty() -> Self {
        Self::of(stream::empty())
    }

    /// Filters a run. It must not have been read yet.
    pub(super) fn only(self, is_wanted: impl Fn(&BackupEntry) -> bool + 'a) -> Self {
        Self::of(self.pages.map_ok(move |page| page.into_iter().filter(&is_wanted).collect()))
    }

    /// Merges this run with a newer one. Where both have a key, the newer entry wins.
    pub(super) fn overlay(self, newer: Self) -> Self {
        Self::of(stream::try_unfold((self, newer), |(mut older, mut newer)| async {
            let mut page = Vec::new();
            while let Some((old, new)) = older.next_pair(&mut newer).await? {
                let ends_a_page = old.is_some() && older.page.is_empty() || new.is_some() && newer.page.is_empty();
                page.extend(new.or(old));
                if ends_a_page {
                    break;
                }
            }
            Ok((!page.is_empty()).then_some((page, (older, newer))))
        }))
    }

    pub(super) async fn peek(&mut self) -> Result<Option<&BackupEntry>, CommandFailure> {
        while self.page.is_empty()
            && let Some(page) = self.pages.try_next().await?
        {
            self.page = page.into();
        }
        Ok(self.page.front())
    }

    pub(super) async fn next(&mut self) -> Result<Option<BackupEntry>, CommandFailure> {
        self.peek().await?;
        Ok(self.page.pop_front())
    }

    /// One step of a merge join. Returns the next key of either run, as the pair of this run's entry and `other`'s.
    pub(super) async fn next_pair(
        &mut self,
        other: &mut Self,
    ) -> Result<Option<(Option<BackupEntry>, Option<BackupEntry>)>, CommandFailure> {
        let order = match (self.peek().await?, other.peek().await?) {
            (None, None) => return Ok(None),
            (Some(own), Some(other)) => own.place.cmp(&other.place),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
        };
        Ok(Some((self.page.pop_front_if(|_| order.is_le()), other.page.pop_front_if(|_| order.is_ge()))))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use futures_util::FutureExt;
    use isochrone_ident::{Key, Kind, Slot, WallMicros};
    use isochrone_node::backup::EntryPlace;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;

    fn entries(layer: BTreeMap<u8, u64>) -> Vec<BackupEntry> {
        let place = |key| EntryPlace { slot: Slot::of_hash(0), kind: Kind::Value, key: Key::new(vec![key]).expect("a key") };
        layer.into_iter().map(|(key, mark)| BackupEntry { place: place(key), content: None, expires: Some(WallMicros(mark)) }).collect()
    }

    proptest! {
        #[test]
        fn the_newest_layer_wins_wherever_pages_end(layers in vec((btree_map(0..30_u8, any::<u64>(), 0..20), 1..8_usize), 0..5)) {
            let (mut run, mut model) = (EntryRun::empty(), BTreeMap::new());
            for (layer, length) in layers {
                model.extend(layer.clone());
                let pages: Vec<_> = entries(layer).chunks(length).flat_map(|page| [Ok(Vec::new()), Ok(page.to_vec())]).collect();
                run = run.overlay(EntryRun::of(stream::iter(pages)));
            }
            let read: Vec<_> = std::iter::from_fn(|| run.next().now_or_never()?.ok()?).collect();
            prop_assert_eq!(read, entries(model));
        }
    }
}
