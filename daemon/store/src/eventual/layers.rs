//! In-memory layers of rows that are in the WAL but not yet checkpointed, on top of the tables. They work like an LSM tree's memtables.
//!
//! ```text
//!   batch:          the commit in progress                 private to the committer
//!   fresh:          the current segment                    |
//!   checkpointing:  the segment being checkpointed         |  visible to readers; upper layers take precedence
//!   base:           the tables                             |
//! ```
//!
//! Upper layers are newer, and together the layers are the state after the last commit. When a checkpoint ends, the `checkpointing` layer
//! is dropped without any visible change.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

use redb::{AccessGuard, Range, ReadableTable};

use super::tables::{BaseTable, BaseTables, RowTable, TABLES};

/// A row's memory overhead: one allocation and its share of a B-tree node, which holds most keys inline.
const ROW_OVERHEAD_BYTES: u64 = 128;

/// The number of key bytes stored inline in the tree. One more byte holds the length.
const HEAD_BYTES: usize = 31;

/// A row key. Most are short enough to be stored inline, which matters because following pointers would dominate a search.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RowName<'n> {
    /// The first bytes of the key, zero-padded, followed by the length. The length of any longer key is given as `HEAD_BYTES + 1`. Heads
    /// therefore sort like keys, except for long keys with a common prefix.
    head: [u8; HEAD_BYTES + 1],
    /// The whole key if it does not fit inline, and otherwise empty.
    long: Cow<'n, [u8]>,
}

impl<'n> RowName<'n> {
    fn of(bytes: &'n [u8]) -> Self {
        let mut head = [0; HEAD_BYTES + 1];
        let inline = bytes.len().min(HEAD_BYTES);
        head[..inline].copy_from_slice(&bytes[..inline]);
        head[HEAD_BYTES] = bytes.len().min(HEAD_BYTES + 1) as u8;
        Self { head, long: Cow::Borrowed(if bytes.len() > HEAD_BYTES { bytes } else { &[] }) }
    }

    fn owned(bytes: &[u8]) -> RowName<'static> {
        let RowName { head, long } = RowName::of(bytes);
        RowName { head, long: if long.is_empty() { Cow::Borrowed(&[]) } else { Cow::Owned(long.into_owned()) } }
    }

    fn bytes(&self) -> &[u8] {
        if self.long.is_empty() { &self.head[..usize::from(self.head[HEAD_BYTES])] } else { &self.long }
    }
}

impl Ord for RowName<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        let [(ours, _), (theirs, _)] = [self, other].map(|name| name.head.as_chunks());
        for (ours, theirs) in ours.iter().zip(theirs) {
            let order = u64::from_be_bytes(*ours).cmp(&u64::from_be_bytes(*theirs));
            if order.is_ne() {
                return order;
            }
        }
        if self.long.is_empty() { Ordering::Equal } else { self.long.cmp(&other.long) }
    }
}

impl PartialOrd for RowName<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A row in a layer.
#[derive(Debug)]
pub(crate) struct LayerRow {
    /// `None` if the row was removed.
    pub(crate) value: Option<Box<[u8]>>,
    /// Whether a lower layer may have the row, in which case a removal must be recorded.
    may_shadow: bool,
}

impl LayerRow {
    /// Whether the row has a value and is in no lower layer.
    pub(crate) const fn is_new(&self) -> bool {
        self.value.is_some() && !self.may_shadow
    }
}

type LayerRows = BTreeMap<RowName<'static>, LayerRow>;

/// A range of a layer's rows, in key order.
type HeldRows<'v> = btree_map::Range<'v, RowName<'static>, LayerRow>;

/// The changes of one batch or one WAL segment.
#[derive(Debug, Default)]
pub(crate) struct RowLayer {
    tables: [LayerRows; TABLES],
    bytes: u64,
}

fn cost(name: &RowName<'_>, value: Option<&[u8]>) -> u64 {
    name.long.len() as u64 + value.map_or(0, <[u8]>::len) as u64 + ROW_OVERHEAD_BYTES
}

impl RowLayer {
    /// The approximate memory usage in bytes.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tables.iter().all(BTreeMap::is_empty)
    }

    /// The number of changed rows, including removals.
    pub(crate) fn rows(&self) -> usize {
        self.tables.iter().map(BTreeMap::len).sum()
    }

    /// Iterates over the changes to one table, in key order.
    pub(crate) fn of(&self, table: RowTable) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.named_rows(table).map(|(name, row)| (name, row.value.as_deref()))
    }

    /// Like [`Self::of`], but yields the whole [`LayerRow`].
    pub(crate) fn named_rows(&self, table: RowTable) -> impl Iterator<Item = (&[u8], &LayerRow)> + Clone {
        self.tables[table as usize].iter().map(|(name, row)| (name.bytes(), row))
    }

    /// The keys of the changed rows that start with `prefix`.
    pub(crate) fn names_with_prefix<'v>(&'v self, table: RowTable, prefix: &'v [u8]) -> impl Iterator<Item = &'v [u8]> {
        let rows = self.range(table, (Bound::Included(prefix), Bound::Unbounded));
        rows.map(|(name, _)| name.bytes()).take_while(move |name| name.starts_with(prefix))
    }

    /// Writes a row. `is_new` means that no lower layer has it.
    pub(crate) fn insert(&mut self, table: RowTable, name: &[u8], value: &[u8], is_new: bool) {
        self.put(table, RowName::owned(name), LayerRow { value: Some(value.into()), may_shadow: !is_new });
    }

    /// Removes a row, whichever layer has it.
    pub(crate) fn remove(&mut self, table: RowTable, name: &[u8]) {
        self.put(table, RowName::owned(name), LayerRow { value: None, may_shadow: true });
    }

    /// Inserts or replaces a row in this layer. A row that is created and removed within the layer leaves no entry.
    fn put(&mut self, table: RowTable, name: RowName<'static>, row: LayerRow) {
        let added = cost(&name, row.value.as_deref());
        match self.tables[table as usize].entry(name) {
            btree_map::Entry::Occupied(mut held) => {
                self.bytes -= cost(held.key(), held.get().value.as_deref());
                if row.value.is_none() && !held.get().may_shadow {
                    held.remove();
                } else {
                    held.get_mut().value = row.value;
                    self.bytes += added;
                }
            }
            btree_map::Entry::Vacant(free) => {
                if row.value.is_some() || row.may_shadow {
                    free.insert(row);
                    self.bytes += added;
                }
            }
        }
    }

    /// Merges a newer layer into this one.
    pub(crate) fn absorb(&mut self, later: Self) {
        for (table, rows) in RowTable::ALL.into_iter().zip(later.tables) {
            if self.tables[table as usize].is_empty() {
                for (name, row) in &rows {
                    self.bytes += cost(name, row.value.as_deref());
                }
                self.tables[table as usize] = rows;
                continue;
            }
            for (name, row) in rows {
                self.put(table, name, row);
            }
        }
    }

    /// Returns the value that this layer wrote to a row.
    pub(crate) fn value<'v>(&'v self, table: RowTable, name: &'v [u8]) -> Option<&'v [u8]> {
        self.get(table, &RowName::of(name)).flatten()
    }

    /// Looks up a row. Returns `Some(None)` if this layer removed it, and `None` if this layer did not change it.
    fn get<'v>(&'v self, table: RowTable, name: &RowName<'v>) -> Option<Option<&'v [u8]>> {
        let rows: &BTreeMap<RowName<'v>, LayerRow> = &self.tables[table as usize];
        rows.get(name).map(|row| row.value.as_deref())
    }

    fn range(&self, table: RowTable, (from, to): RowBounds<'_>) -> HeldRows<'_> {
        self.tables[table as usize].range((from.map(RowName::owned), to.map(RowName::owned)))
    }
}

/// Where a range of rows begins and ends.
pub(crate) type RowBounds<'b> = (Bound<&'b [u8]>, Bound<&'b [u8]>);

/// Whether the range cannot contain any key.
fn is_empty((from, to): RowBounds<'_>) -> bool {
    use Bound::{Excluded, Included};
    match (from, to) {
        (Included(from), Included(to)) => from > to,
        (Included(from) | Excluded(from), Included(to) | Excluded(to)) => from >= to,
        _ => false,
    }
}

/// A row's key or value, borrowed from a layer or from a database page.
pub(crate) enum FoundBytes<'v> {
    Held(&'v [u8]),
    Paged(AccessGuard<'v, &'static [u8]>),
}

impl FoundBytes<'_> {
    pub(crate) fn value(&self) -> &[u8] {
        match self {
            Self::Held(bytes) => bytes,
            Self::Paged(guard) => guard.value(),
        }
    }
}

/// The layers that readers see.
pub(crate) struct RowLayers {
    pub(crate) fresh: RowLayer,
    pub(crate) checkpointing: Option<Arc<RowLayer>>,
    /// `None` if the store is closed or could not be reopened.
    pub(crate) base: Option<BaseTables>,
}

impl RowLayers {
    pub(crate) fn over(base: BaseTables) -> Self {
        Self { fresh: RowLayer::default(), checkpointing: None, base: Some(base) }
    }

    /// Ends the segment by moving `fresh` to `checkpointing`, and returns it for the checkpoint. No other checkpoint may be in progress.
    pub(crate) fn begin_checkpoint(&mut self) -> Arc<RowLayer> {
        Arc::clone(self.checkpointing.insert(Arc::new(std::mem::take(&mut self.fresh))))
    }

    /// The value of a row.
    pub(crate) fn get<'v>(&'v self, table: RowTable, name: &'v [u8]) -> Result<Option<FoundBytes<'v>>, redb::Error> {
        self.view(None).get(table, name)
    }

    /// Iterates over a table's rows within `bounds`, in key order.
    pub(crate) fn range(&self, table: RowTable, bounds: RowBounds<'_>) -> Result<RowWalk<'_>, redb::Error> {
        self.view(None).range(table, bounds)
    }

    /// Returns a view of these layers with `batch` on top.
    pub(crate) const fn view_with<'v>(&'v self, batch: &'v RowLayer) -> RowView<'v> {
        self.view(Some(batch))
    }

    pub(crate) const fn view<'v>(&'v self, batch: Option<&'v RowLayer>) -> RowView<'v> {
        RowView { batch, layers: self }
    }
}

/// A merged view of the layers.
#[derive(Clone, Copy)]
pub(crate) struct RowView<'v> {
    batch: Option<&'v RowLayer>,
    layers: &'v RowLayers,
}

impl<'v> RowView<'v> {
    fn held(self) -> impl Iterator<Item = &'v RowLayer> {
        [self.batch, Some(&self.layers.fresh), self.layers.checkpointing.as_deref()].into_iter().flatten()
    }

    fn table(self, table: RowTable) -> Result<Option<&'v BaseTable>, redb::Error> {
        self.layers.base.as_ref().map(|base| base.of(table)).ok_or(redb::Error::DatabaseClosed)
    }

    pub(crate) fn get(self, table: RowTable, name: &'v [u8]) -> Result<Option<FoundBytes<'v>>, redb::Error> {
        let known = RowName::of(name);
        match self.held().find_map(|layer| layer.get(table, &known)) {
            Some(layered) => Ok(layered.map(FoundBytes::Held)),
            None => Ok(self.table(table)?.map(|table| table.get(name)).transpose()?.flatten().map(FoundBytes::Paged)),
        }
    }

    pub(crate) fn range(self, table: RowTable, bounds: RowBounds<'_>) -> Result<RowWalk<'v>, redb::Error> {
        if is_empty(bounds) {
            return Ok(RowWalk { held: Vec::new(), paged: None, next: None });
        }
        let held = self.held().map(|layer| layer.range(table, bounds).peekable()).collect();
        let mut walk = RowWalk { held, paged: self.table(table)?.map(|table| table.range(bounds)).transpose()?, next: None };
        walk.next_table_row()?;
        Ok(walk)
    }
}

type PageGuard<'v> = AccessGuard<'v, &'static [u8]>;

/// A merging iterator over all layers, in key order.
pub(crate) struct RowWalk<'v> {
    /// The upper layers first.
    held: Vec<Peekable<HeldRows<'v>>>,
    paged: Option<Range<'v, &'static [u8], &'static [u8]>>,
    /// The tables' next row.
    next: Option<(PageGuard<'v>, PageGuard<'v>)>,
}

impl<'v> RowWalk<'v> {
    fn next_table_row(&mut self) -> Result<Option<(PageGuard<'v>, PageGuard<'v>)>, redb::Error> {
        let next = self.paged.as_mut().and_then(Iterator::next).transpose()?;
        Ok(std::mem::replace(&mut self.next, next))
    }

    /// Returns the next key in any layer, with its value or removal from the newest layer that has it.
    fn step(&mut self) -> Result<Option<(FoundBytes<'v>, Option<FoundBytes<'v>>)>, redb::Error> {
        let least = self.held.iter_mut().filter_map(|rows| rows.peek().map(|(name, _)| name.bytes())).min();
        let paged = self.next.as_ref().map(|(name, _)| name.value());
        let Some(name) = least.filter(|name| paged.is_none_or(|paged| *name <= paged)) else {
            return Ok(self.next_table_row()?.map(|(name, value)| (FoundBytes::Paged(name), Some(FoundBytes::Paged(value)))));
        };
        if paged == Some(name) {
            self.next_table_row()?;
        }
        let mut layered = None;
        for rows in &mut self.held {
            if let Some((_, row)) = rows.next_if(|(held, _)| held.bytes() == name) {
                layered.get_or_insert(row.value.as_deref());
            }
        }
        Ok(Some((FoundBytes::Held(name), layered.flatten().map(FoundBytes::Held))))
    }
}

impl<'v> Iterator for RowWalk<'v> {
    type Item = Result<(FoundBytes<'v>, FoundBytes<'v>), redb::Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.step() {
                Ok(Some((name, Some(value)))) => return Some(Ok((name, value))),
                Ok(Some((_, None))) => {}
                Ok(None) => return None,
                Err(error) => return Some(Err(error)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use redb::backends::InMemoryBackend;
    use redb::{Builder, Database};

    use super::*;
    use crate::eventual::frames;
    use crate::log::wal::new_frame;

    const TABLE: RowTable = RowTable::Facts;

    #[derive(Debug, Clone)]
    enum Step {
        Put(u8, u8),
        Remove(u8),
        /// The batch becomes visible.
        Publish,
        /// A segment ends, unless a checkpoint is in progress.
        EndSegment,
        /// The checkpoint completes.
        Settled,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0..12_u8, any::<u8>()).prop_map(|(name, value)| Step::Put(name, value)),
            3 => (0..12_u8).prop_map(Step::Remove),
            3 => Just(Step::Publish),
            1 => Just(Step::EndSegment),
            1 => Just(Step::Settled),
        ]
    }

    fn database() -> Database {
        let database = Builder::new().create_with_backend(InMemoryBackend::new()).expect("creates");
        checkpoint(&database, &RowLayer::default());
        database
    }

    fn checkpoint(database: &Database, layer: &RowLayer) {
        let write = database.begin_write().expect("begins");
        for table in RowTable::ALL {
            let mut rows = write.open_table(table.definition()).expect("opens");
            for (name, value) in layer.of(table) {
                match value {
                    Some(value) => drop(rows.insert(name, value).expect("writes")),
                    None => drop(rows.remove(name).expect("removes")),
                }
            }
        }
        write.commit().expect("commits");
    }

    type Model = BTreeMap<Vec<u8>, Vec<u8>>;

    fn check(view: RowView<'_>, model: &Model) {
        for name in 0..12_u8 {
            let found = view.get(TABLE, &[name]).expect("reads").map(|value| value.value().to_vec());
            assert_eq!(found.as_ref(), model.get([name].as_slice()));
        }
        for from in 0..12_u8 {
            let (start, end) = ([from], [from.saturating_add(5)]);
            let walk = view.range(TABLE, (Bound::Excluded(&start), Bound::Included(&end))).expect("reads");
            let rows: Model =
                walk.map(|row| row.expect("reads")).map(|(name, value)| (name.value().to_vec(), value.value().to_vec())).collect();
            let expected: Model = model
                .range::<[u8], _>((Bound::Excluded(&start[..]), Bound::Included(&end[..])))
                .map(|(n, v)| (n.clone(), v.clone()))
                .collect();
            assert_eq!(rows, expected);
        }
    }

    /// Generates keys with common prefixes, some of them too long to be stored inline.
    fn name() -> impl Strategy<Value = Vec<u8>> {
        (0..=HEAD_BYTES + 2, prop::collection::vec(0..2_u8, 0..4)).prop_map(|(zeros, rest)| [vec![0; zeros], rest].concat())
    }

    proptest! {
        #[test]
        fn names_have_the_order_of_their_bytes(one in name(), other in name()) {
            let names = [RowName::of(&one), RowName::owned(&other)];
            prop_assert_eq!(names.each_ref().map(RowName::bytes), [one.as_slice(), other.as_slice()]);
            prop_assert_eq!(names[0].cmp(&names[1]), one.cmp(&other));
            prop_assert_eq!(names[0] == names[1], one == other);
        }

        #[test]
        fn layers_over_tables_are_one_table(steps in prop::collection::vec(step(), 0..80)) {
            let database = database();
            let mut layers = RowLayers::over(BaseTables::read(&database).expect("reads"));
            let (mut batch, mut model, mut logged) = (RowLayer::default(), Model::new(), new_frame());
            for step in steps {
                match step {
                    Step::Put(name, value) => {
                        let is_new = layers.view_with(&batch).get(TABLE, &[name]).expect("reads").is_none();
                        batch.insert(TABLE, &[name], &[value], is_new);
                        model.insert(vec![name], vec![value]);
                    }
                    Step::Remove(name) => {
                        batch.remove(TABLE, &[name]);
                        model.remove([name].as_slice());
                    }
                    Step::Publish => {
                        frames::append(&batch, &mut logged);
                        layers.fresh.absorb(std::mem::take(&mut batch));
                        check(layers.view(None), &model);
                    }
                    Step::EndSegment if layers.checkpointing.is_none() => drop(layers.begin_checkpoint()),
                    Step::EndSegment => {}
                    Step::Settled => {
                        if let Some(checkpointing) = layers.checkpointing.take() {
                            checkpoint(&database, &checkpointing);
                            layers.base = Some(BaseTables::read(&database).expect("reads"));
                        }
                    }
                }
                check(layers.view_with(&batch), &model);
            }
            frames::append(&batch, &mut logged);
            let mut replayed = RowLayer::default();
            frames::read(&logged[new_frame().len()..], &mut replayed).expect("reads back");
            let replayed: Model = replayed.of(TABLE).filter_map(|(name, value)| Some((name.to_vec(), value?.to_vec()))).collect();
            prop_assert_eq!(replayed, model, "replaying the log gives the same rows");
        }

        #[test]
        fn a_layers_size_is_the_sum_of_its_rows(steps in prop::collection::vec((0..12_u8, any::<Option<u8>>()), 0..60)) {
            let mut layer = RowLayer::default();
            for (name, value) in steps {
                match value {
                    Some(value) => layer.insert(TABLE, &[name], &vec![0; usize::from(value)], value % 2 == 0),
                    None => layer.remove(TABLE, &[name]),
                }
            }
            prop_assert_eq!(layer.bytes(), layer.of(TABLE).map(|(name, value)| cost(&RowName::of(name), value)).sum::<u64>());
        }

        #[test]
        fn a_malformed_frame_never_causes_a_panic(body: Vec<u8>) {
            let _ = frames::read(&body, &mut RowLayer::default());
        }
    }
}
