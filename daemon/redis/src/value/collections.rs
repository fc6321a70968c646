//! Hashes, sets and sorted sets.

use bytes::Bytes;

use super::Value;
use super::elements::Collection;
use super::ranked_list::RankedList;
use super::stored::StoredItem;
use super::table::Table;
use crate::number::parse_integer;

/// Fields with values. It keeps the order of insertion, as Redis does for small hashes.
#[derive(Clone, Debug)]
pub struct Hash {
    fields: Table<Field>,
    value_bytes: usize,
    next_position: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Field {
    pub(crate) value: Bytes,
    position: u64,
}

impl Collection for Hash {
    type Item = Field;

    fn empty() -> &'static Self {
        static EMPTY: Hash = Hash { fields: Table::new(), value_bytes: 0, next_position: 0 };
        &EMPTY
    }

    fn of(value: &Value) -> Option<&Self> {
        if let Value::Hash(collection) = value { Some(collection) } else { None }
    }

    fn table(&self) -> &Table<Field> {
        &self.fields
    }

    fn item_of(stored: &StoredItem) -> Field {
        Field { value: stored.value.clone(), position: stored.position }
    }

    fn put(&mut self, name: Bytes, field: Field) {
        self.insert_field(name, field);
    }
}

impl Hash {
    /// An empty one whose new fields come after all stored ones.
    pub(super) fn after_stored_fields() -> Self {
        Self { next_position: 1 << 63, ..Self::empty().clone() }
    }

    /// Fields and their values, in the order of insertion.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        let mut fields: Vec<_> = self.fields.iter_from(0).collect();
        fields.sort_unstable_by_key(|(_, field)| field.position);
        fields.into_iter().map(|(name, field)| (name, &field.value))
    }

    pub(crate) fn len(&self) -> usize {
        self.fields.len()
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        self.fields.name_bytes() + self.value_bytes
    }

    pub(crate) fn insert(&mut self, name: Bytes, value: Bytes) -> Option<Field> {
        let position = self.fields.get(&name).map_or(self.next_position, |field| field.position);
        self.next_position += 1;
        self.insert_field(name, Field { value, position })
    }

    pub(crate) fn insert_field(&mut self, name: Bytes, field: Field) -> Option<Field> {
        self.value_bytes += field.value.len();
        self.fields.insert(name, field).inspect(|old| self.value_bytes -= old.value.len())
    }

    pub(crate) fn remove(&mut self, name: &[u8]) -> Option<Field> {
        self.fields.remove(name).inspect(|old| self.value_bytes -= old.value.len())
    }
}

impl PartialEq for Hash {
    fn eq(&self, other: &Self) -> bool {
        self.payload_bytes() == other.payload_bytes() && self.iter().eq(other.iter())
    }
}

impl FromIterator<(Bytes, Bytes)> for Hash {
    fn from_iter<I: IntoIterator<Item = (Bytes, Bytes)>>(fields: I) -> Self {
        let mut hash = Self::empty().clone();
        fields.into_iter().for_each(|(name, value)| drop(hash.insert(name, value)));
        hash
    }
}

/// Members without an order.
#[derive(Clone, Debug, PartialEq)]
pub struct Set {
    members: Table<()>,
}

impl Collection for Set {
    type Item = ();

    fn empty() -> &'static Self {
        static EMPTY: Set = Set { members: Table::new() };
        &EMPTY
    }

    fn of(value: &Value) -> Option<&Self> {
        if let Value::Set(collection) = value { Some(collection) } else { None }
    }

    fn table(&self) -> &Table<()> {
        &self.members
    }

    fn item_of(_: &StoredItem) {}

    fn put(&mut self, member: Bytes, (): ()) {
        self.insert(member);
    }
}

impl Set {
    /// The members, in an order that depends only on their bytes.
    pub fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.members.iter_from(0).map(|(member, ())| member)
    }

    /// The members as Redis lists them: a set of up to 512 integers is in ascending order.
    pub(crate) fn listed(&self) -> Vec<&Bytes> {
        let mut members: Vec<_> = self.iter().collect();
        if members.len() <= 512 && members.iter().all(|member| parse_integer(member).is_some()) {
            members.sort_by_cached_key(|member| parse_integer(member));
        }
        members
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    pub(crate) fn contains(&self, member: &[u8]) -> bool {
        self.members.get(member).is_some()
    }

    pub(crate) fn insert(&mut self, member: Bytes) -> bool {
        self.members.insert(member, ()).is_none()
    }

    pub(crate) fn remove(&mut self, member: &[u8]) -> bool {
        self.members.remove(member).is_some()
    }
}

impl FromIterator<Bytes> for Set {
    fn from_iter<I: IntoIterator<Item = Bytes>>(members: I) -> Self {
        let mut set = Self::empty().clone();
        members.into_iter().for_each(|member| _ = set.insert(member));
        set
    }
}

/// Members ordered by score, and by their bytes where scores are equal. A score of -0 or NaN is stored as 0.
#[derive(Clone, Debug)]
pub struct SortedSet {
    scores: Table<f64>,
    order: RankedList<(f64, Bytes)>,
}

fn precedes(score: f64, member: &[u8]) -> impl Fn(&(f64, Bytes)) -> bool {
    move |(other_score, other_member)| (*other_score, &other_member[..]) < (score, member)
}

impl Collection for SortedSet {
    type Item = f64;

    fn empty() -> &'static Self {
        static EMPTY: SortedSet = SortedSet { scores: Table::new(), order: RankedList::new() };
        &EMPTY
    }

    fn of(value: &Value) -> Option<&Self> {
        if let Value::SortedSet(collection) = value { Some(collection) } else { None }
    }

    fn table(&self) -> &Table<f64> {
        &self.scores
    }

    fn item_of(stored: &StoredItem) -> f64 {
        stored.score
    }

    fn put(&mut self, member: Bytes, score: f64) {
        self.insert(member, score);
    }
}

impl SortedSet {
    /// Members and their scores, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, f64)> {
        self.order.iter_from(0).map(|(score, member)| (member, *score))
    }

    pub(super) const fn order(&self) -> &RankedList<(f64, Bytes)> {
        &self.order
    }

    pub(crate) fn len(&self) -> usize {
        self.scores.len()
    }

    pub(crate) fn score(&self, member: &[u8]) -> Option<f64> {
        self.scores.get(member).copied()
    }

    pub(crate) fn insert(&mut self, member: Bytes, score: f64) -> Option<f64> {
        let score = if score == 0.0 || score.is_nan() { 0.0 } else { score };
        let previous = self.scores.insert(member.clone(), score);
        let member = match previous {
            // Keeps the copy that the table shares.
            Some(previous) => self.order.remove(self.order.search(precedes(previous, &member))).1,
            None => member,
        };
        self.order.insert(self.order.search(precedes(score, &member)), (score, member));
        previous
    }

    pub(crate) fn remove(&mut self, member: &[u8]) -> Option<f64> {
        self.scores.remove(member).inspect(|score| drop(self.order.remove(self.order.search(precedes(*score, member)))))
    }
}

impl PartialEq for SortedSet {
    fn eq(&self, other: &Self) -> bool {
        self.scores == other.scores && self.iter().eq(other.iter())
    }
}

impl FromIterator<(Bytes, f64)> for SortedSet {
    fn from_iter<I: IntoIterator<Item = (Bytes, f64)>>(members: I) -> Self {
        let mut set = Self::empty().clone();
        members.into_iter().for_each(|(member, score)| _ = set.insert(member, score));
        set
    }
}
