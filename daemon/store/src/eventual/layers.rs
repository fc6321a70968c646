//! Rows that are in the log and not yet in the tables, over those that are.
//!
//! ```text
//!   a batch in the making:   what it changes           seen by nobody else
//!   fresh:                   the round under way       |
//!   settling:                the round before it       |  what readers see, the upper ones first
//!   base:                    the tables                |
//! ```
//!
//! The order of the layers is the order of time, and all of them together are what the last commit left. When the tables have taken over what settles, that layer goes, and
//! nobody can tell.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

use redb::{AccessGuard, Range, ReadOnlyTable, ReadableTable};

use super::tables::{BaseTables, RowTable, TABLES};

/// What a row costs in memory beyond what follows: an allocation and its share of a node, in which most names lie.
const ROW_OVERHEAD_BYTES: u64 = 128;

/// Bytes of a name that lie in the tree itself; one more says how many they are.
const HEAD_BYTES: usize = 31;

/// The name of a row. Most are so short that they lie in the tree itself: a search that goes elsewhere costs more than all else.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RowName<'n> {
    /// The first bytes, zeros behind a shorter name, and how many they are: one more than there is room for when the name goes on. So the order of heads is that of names, but for
    /// long ones that begin alike.
    head: [u8; HEAD_BYTES + 1],
    /// All of a long name; nothing for others.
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

/// A row as a layer has it.
#[derive(Debug)]
pub(crate) struct LayerRow {
    /// `None`: it has been removed.
    pub(crate) value: Option<Box<[u8]>>,
    /// Whether a layer below may have the row, so that its removal has to be remembered.
    covers: bool,
}

impl LayerRow {
    /// Whether it has a value, and no layer below has the row.
    pub(crate) const fn is_new(&self) -> bool {
        self.value.is_some() && !self.covers
    }
}

type LayerRows = BTreeMap<RowName<'static>, LayerRow>;

/// Some of a layer's rows, in order.
type HeldRows<'v> = btree_map::Range<'v, RowName<'static>, LayerRow>;

/// What a batch, or a round of the log, has changed.
#[derive(Debug, Default)]
pub(crate) struct RowLayer {
    tables: [LayerRows; TABLES],
    bytes: u64,
}

fn cost(name: &RowName<'_>, value: Option<&[u8]>) -> u64 {
    name.long.len() as u64 + value.map_or(0, <[u8]>::len) as u64 + ROW_OVERHEAD_BYTES
}

impl RowLayer {
    /// Bytes of memory that it takes up, about.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tables.iter().all(BTreeMap::is_empty)
    }

    /// Rows that it has changed, removals included.
    pub(crate) fn rows(&self) -> usize {
        self.tables.iter().map(BTreeMap::len).sum()
    }

    /// What it has changed of one table, in the order of the rows' names.
    pub(crate) fn of(&self, table: RowTable) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.named_rows(table).map(|(name, row)| (name, row.value.as_deref()))
    }

    /// Likewise, with what else it knows of each row.
    pub(crate) fn named_rows(&self, table: RowTable) -> impl Iterator<Item = (&[u8], &LayerRow)> + Clone {
        self.tables[table as usize].iter().map(|(name, row)| (name.bytes(), row))
    }

    /// Writes a row. `is_new`: no layer below has it.
    pub(crate) fn insert(&mut self, table: RowTable, name: &[u8], value: &[u8], is_new: bool) {
        self.put(table, RowName::owned(name), LayerRow { value: Some(value.into()), covers: !is_new });
    }

    /// Removes a row, whoever has it.
    pub(crate) fn remove(&mut self, table: RowTable, name: &[u8]) {
        self.put(table, RowName::owned(name), LayerRow { value: None, covers: true });
    }

    /// Puts a row over what this layer has of it. One that has come and gone within the layer leaves no trace.
    fn put(&mut self, table: RowTable, name: RowName<'static>, row: LayerRow) {
        let added = cost(&name, row.value.as_deref());
        match self.tables[table as usize].entry(name) {
            btree_map::Entry::Occupied(mut held) => {
                self.bytes -= cost(held.key(), held.get().value.as_deref());
                if row.value.is_none() && !held.get().covers {
                    held.remove();
                } else {
                    held.get_mut().value = row.value;
                    self.bytes += added;
                }
            }
            btree_map::Entry::Vacant(free) => {
                if row.value.is_some() || row.covers {
                    free.insert(row);
                    self.bytes += added;
                }
            }
        }
    }

    /// Takes over what a later layer has changed.
    pub(crate) fn absorb(&mut self, later: Self) {
        for (table, rows) in RowTable::ALL.into_iter().zip(later.tables) {
            rows.into_iter().for_each(|(name, row)| self.put(table, name, row));
        }
    }

    /// The value that it has given a row.
    pub(crate) fn value<'v>(&'v self, table: RowTable, name: &'v [u8]) -> Option<&'v [u8]> {
        self.get(table, &RowName::of(name)).flatten()
    }

    /// What it says of a row: its value, its absence, or nothing.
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

/// Whether nothing can lie between them.
fn is_empty((from, to): RowBounds<'_>) -> bool {
    use Bound::{Excluded, Included};
    match (from, to) {
        (Included(from), Included(to)) => from > to,
        (Included(from) | Excluded(from), Included(to) | Excluded(to)) => from >= to,
        _ => false,
    }
}

/// The name or the value of a row, wherever it lies.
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
    pub(crate) settling: Option<Arc<RowLayer>>,
    /// `None` when the store is closed, or its disk could not be opened again.
    pub(crate) base: Option<BaseTables>,
}

impl RowLayers {
    pub(crate) fn over(base: BaseTables) -> Self {
        Self { fresh: RowLayer::default(), settling: None, base: Some(base) }
    }

    /// The round is over: the tables are to take over what is fresh. None may be settling.
    pub(crate) fn settle(&mut self) -> Arc<RowLayer> {
        Arc::clone(self.settling.insert(Arc::new(std::mem::take(&mut self.fresh))))
    }

    /// The value of a row.
    pub(crate) fn get<'v>(&'v self, table: RowTable, name: &'v [u8]) -> Result<Option<FoundBytes<'v>>, redb::Error> {
        self.seen(None).get(table, name)
    }

    /// The rows of a table between those bounds, in the order of their names.
    pub(crate) fn range(&self, table: RowTable, bounds: RowBounds<'_>) -> Result<RowWalk<'_>, redb::Error> {
        self.seen(None).range(table, bounds)
    }

    /// The same with a batch on top.
    pub(crate) const fn under<'v>(&'v self, batch: &'v RowLayer) -> SeenRows<'v> {
        self.seen(Some(batch))
    }

    const fn seen<'v>(&'v self, batch: Option<&'v RowLayer>) -> SeenRows<'v> {
        SeenRows { batch, layers: self }
    }
}

/// Layers as one sees them from above.
#[derive(Clone, Copy)]
pub(crate) struct SeenRows<'v> {
    batch: Option<&'v RowLayer>,
    layers: &'v RowLayers,
}

impl<'v> SeenRows<'v> {
    fn held(self) -> impl Iterator<Item = &'v RowLayer> {
        [self.batch, Some(&self.layers.fresh), self.layers.settling.as_deref()].into_iter().flatten()
    }

    fn table(self, table: RowTable) -> Result<&'v ReadOnlyTable<&'static [u8], &'static [u8]>, redb::Error> {
        self.layers.base.as_ref().map(|base| base.of(table)).ok_or(redb::Error::DatabaseClosed)
    }

    pub(crate) fn get(self, table: RowTable, name: &'v [u8]) -> Result<Option<FoundBytes<'v>>, redb::Error> {
        let known = RowName::of(name);
        match self.held().find_map(|layer| layer.get(table, &known)) {
            Some(said) => Ok(said.map(FoundBytes::Held)),
            None => Ok(self.table(table)?.get(name)?.map(FoundBytes::Paged)),
        }
    }

    pub(crate) fn range(self, table: RowTable, bounds: RowBounds<'_>) -> Result<RowWalk<'v>, redb::Error> {
        if is_empty(bounds) {
            return Ok(RowWalk { held: Vec::new(), paged: None, next: None });
        }
        let held = self.held().map(|layer| layer.range(table, bounds).peekable()).collect();
        let mut walk = RowWalk { held, paged: Some(self.table(table)?.range(bounds)?), next: None };
        walk.turn_page()?;
        Ok(walk)
    }
}

type PageGuard<'v> = AccessGuard<'v, &'static [u8]>;

/// Rows in the order of their names, out of all layers at once.
pub(crate) struct RowWalk<'v> {
    /// The upper layers first.
    held: Vec<Peekable<HeldRows<'v>>>,
    paged: Option<Range<'v, &'static [u8], &'static [u8]>>,
    /// The tables' next row.
    next: Option<(PageGuard<'v>, PageGuard<'v>)>,
}

impl<'v> RowWalk<'v> {
    fn turn_page(&mut self) -> Result<Option<(PageGuard<'v>, PageGuard<'v>)>, redb::Error> {
        let next = self.paged.as_mut().and_then(Iterator::next).transpose()?;
        Ok(std::mem::replace(&mut self.next, next))
    }

    /// The row that comes next in any layer, and the uppermost one's word on it.
    fn step(&mut self) -> Result<Option<(FoundBytes<'v>, Option<FoundBytes<'v>>)>, redb::Error> {
        let least = self.held.iter_mut().filter_map(|rows| rows.peek().map(|(name, _)| name.bytes())).min();
        let paged = self.next.as_ref().map(|(name, _)| name.value());
        let Some(name) = least.filter(|name| paged.is_none_or(|paged| *name <= paged)) else {
            return Ok(self.turn_page()?.map(|(name, value)| (FoundBytes::Paged(name), Some(FoundBytes::Paged(value)))));
        };
        if paged == Some(name) {
            self.turn_page()?;
        }
        let mut said = None;
        for rows in &mut self.held {
            if let Some((_, row)) = rows.next_if(|(held, _)| held.bytes() == name) {
                said.get_or_insert(row.value.as_deref());
            }
        }
        Ok(Some((FoundBytes::Held(name), said.flatten().map(FoundBytes::Held))))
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
    use crate::log::redo::new_frame;

    const TABLE: RowTable = RowTable::Facts;

    #[derive(Debug, Clone)]
    enum Step {
        Put(u8, u8),
        Remove(u8),
        /// What the batch has changed becomes visible.
        Show,
        /// A round ends, unless one is under way.
        Turn,
        /// The tables have taken it over.
        Settled,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0..12_u8, any::<u8>()).prop_map(|(name, value)| Step::Put(name, value)),
            3 => (0..12_u8).prop_map(Step::Remove),
            3 => Just(Step::Show),
            1 => Just(Step::Turn),
            1 => Just(Step::Settled),
        ]
    }

    fn database() -> Database {
        let database = Builder::new().create_with_backend(InMemoryBackend::new()).expect("creates");
        take_over(&database, &RowLayer::default());
        database
    }

    fn take_over(database: &Database, layer: &RowLayer) {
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

    fn check(seen: SeenRows<'_>, model: &Model) {
        for name in 0..12_u8 {
            let found = seen.get(TABLE, &[name]).expect("reads").map(|value| value.value().to_vec());
            assert_eq!(found.as_ref(), model.get([name].as_slice()));
        }
        for from in 0..12_u8 {
            let (start, end) = ([from], [from.saturating_add(5)]);
            let walk = seen.range(TABLE, (Bound::Excluded(&start), Bound::Included(&end))).expect("reads");
            let rows: Model =
                walk.map(|row| row.expect("reads")).map(|(name, value)| (name.value().to_vec(), value.value().to_vec())).collect();
            let expected: Model = model
                .range::<[u8], _>((Bound::Excluded(&start[..]), Bound::Included(&end[..])))
                .map(|(n, v)| (n.clone(), v.clone()))
                .collect();
            assert_eq!(rows, expected);
        }
    }

    /// Bytes of which many begin alike, some beyond what lies in a tree.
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
                        let is_new = layers.under(&batch).get(TABLE, &[name]).expect("reads").is_none();
                        batch.insert(TABLE, &[name], &[value], is_new);
                        model.insert(vec![name], vec![value]);
                    }
                    Step::Remove(name) => {
                        batch.remove(TABLE, &[name]);
                        model.remove([name].as_slice());
                    }
                    Step::Show => {
                        frames::append(&batch, &mut logged);
                        layers.fresh.absorb(std::mem::take(&mut batch));
                        check(layers.seen(None), &model);
                    }
                    Step::Turn if layers.settling.is_none() => drop(layers.settle()),
                    Step::Turn => {}
                    Step::Settled => {
                        if let Some(settling) = layers.settling.take() {
                            take_over(&database, &settling);
                            layers.base = Some(BaseTables::read(&database).expect("reads"));
                        }
                    }
                }
                check(layers.under(&batch), &model);
            }
            frames::append(&batch, &mut logged);
            let mut replayed = RowLayer::default();
            frames::read(&logged[new_frame().len()..], &mut replayed).expect("reads back");
            let replayed: Model = replayed.of(TABLE).filter_map(|(name, value)| Some((name.to_vec(), value?.to_vec()))).collect();
            prop_assert_eq!(replayed, model, "the log alone says the same");
        }

        #[test]
        fn what_a_layer_costs_is_what_its_rows_cost(steps in prop::collection::vec((0..12_u8, any::<Option<u8>>()), 0..60)) {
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
        fn garbage_in_a_frame_is_refused_and_never_a_panic(body: Vec<u8>) {
            let _ = frames::read(&body, &mut RowLayer::default());
        }
    }
}
