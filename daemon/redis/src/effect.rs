//! What a command does to one key, and how to undo it.

use std::sync::Arc;

use bytes::Bytes;

use crate::value::{Entry, Field, Value};

/// The operand of an increment.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Amount {
    /// From `INCRBY`, `HINCRBY` and their relatives.
    Integer(i64),
    /// From `INCRBYFLOAT` and `HINCRBYFLOAT`.
    Float(f64),
}

/// A change to one key. An increment carries its operand as well as its result, so that concurrent increments can be added up.
///
/// Writing an element creates the collection if the key does not exist. Removing the last element deletes the key.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Effect {
    /// Replaces the value and its expiry.
    Replace(Entry),
    /// Deletes the key.
    Delete,
    /// Deletes the key because it has expired. Read commands have this effect too.
    Expired,
    /// Sets or removes the expiry, in milliseconds since the Unix epoch.
    SetExpiry(Option<i64>),
    /// Adds to a string, and keeps its expiry.
    Increment {
        /// The operand.
        by: Amount,
        /// The new value.
        result: Bytes,
    },
    /// Sets a field of a hash.
    SetField {
        /// Its name.
        field: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// Adds to a field of a hash.
    IncrementField {
        /// Its name.
        field: Bytes,
        /// The operand.
        by: Amount,
        /// Its new value.
        result: Bytes,
    },
    /// Adds a member to a set. For an eventual key it is recorded even if the member exists, because it wins over a concurrent removal.
    AddMember(Bytes),
    /// Adds a member to a sorted set, or replaces its score.
    SetScore {
        /// The member.
        member: Bytes,
        /// Its new score.
        score: f64,
    },
    /// Adds to a score.
    IncrementScore {
        /// The member.
        member: Bytes,
        /// The operand.
        by: f64,
        /// Its new score.
        result: f64,
    },
    /// Removes a field or a member.
    Remove(Bytes),
    /// Changes nothing. No command has this effect since 0.6.0.
    Disown,
    /// Changes nothing. It follows an increment whose [`Amount::Float`] is rounded, and has the operand as the client wrote it.
    ExactOperand(Bytes),
    /// Replaces consecutive elements of a list.
    Splice {
        /// The position of the first.
        index: usize,
        /// Their number.
        removed: usize,
        /// What takes their place.
        inserted: Vec<Bytes>,
    },
}

/// The state that an effect replaced. Elements are restored one by one, so a write never copies its collection.
#[derive(Debug)]
pub(crate) enum Undo {
    Entry(Option<Entry>),
    Expiry(Option<i64>),
    Element(Bytes, Previous),
    /// The last element was removed, which left this empty entry.
    LastElement(Entry, Bytes, Previous),
    /// The position and the number of the inserted elements, and those that they replaced.
    Splice(usize, usize, Vec<Bytes>),
}

#[derive(Debug)]
pub(crate) enum Previous {
    Absent,
    Field(Field),
    Member,
    Score(f64),
}

impl Effect {
    /// Applies the effect, as the batch that recorded it did. A value of another type is replaced.
    pub fn apply_to(&self, entry: &mut Option<Entry>) {
        self.apply(entry);
    }

    pub(crate) fn apply(&self, slot: &mut Option<Entry>) -> Undo {
        match self {
            Self::Replace(entry) => Undo::Entry(slot.replace(entry.clone())),
            Self::Disown | Self::ExactOperand(_) => Undo::Expiry(slot.as_ref().and_then(|entry| entry.expires_at_ms)),
            Self::Delete | Self::Expired => Undo::Entry(slot.take()),
            Self::SetExpiry(at_ms) => Undo::Expiry(slot.as_mut().and_then(|entry| std::mem::replace(&mut entry.expires_at_ms, *at_ms))),
            Self::Increment { result, .. } => {
                let expires_at_ms = slot.as_ref().and_then(|entry| entry.expires_at_ms);
                Undo::Entry(slot.replace(Entry { value: Value::String(result.clone()), expires_at_ms }))
            }
            Self::SetField { field, value } | Self::IncrementField { field, result: value, .. } => match written(slot) {
                Some(Value::Hash(hash)) => {
                    let previous = Arc::make_mut(hash).insert(field.clone(), value.clone());
                    Undo::Element(field.clone(), previous.map_or(Previous::Absent, Previous::Field))
                }
                _ => create(slot, Value::Hash(Arc::new([(field.clone(), value.clone())].into_iter().collect()))),
            },
            Self::AddMember(member) => match written(slot) {
                Some(Value::Set(set)) => {
                    let added = Arc::make_mut(set).insert(member.clone());
                    Undo::Element(member.clone(), if added { Previous::Absent } else { Previous::Member })
                }
                _ => create(slot, Value::Set(Arc::new([member.clone()].into_iter().collect()))),
            },
            Self::SetScore { member, score } | Self::IncrementScore { member, result: score, .. } => match written(slot) {
                Some(Value::SortedSet(set)) => {
                    let previous = Arc::make_mut(set).insert(member.clone(), *score);
                    Undo::Element(member.clone(), previous.map_or(Previous::Absent, Previous::Score))
                }
                _ => create(slot, Value::SortedSet(Arc::new([(member.clone(), *score)].into_iter().collect()))),
            },
            Self::Splice { index, removed, inserted } => match slot {
                Some(Entry { value: Value::List(list), .. }) if list.elements().len() + inserted.len() > *removed => {
                    Undo::Splice(*index, inserted.len(), Arc::make_mut(list).splice(*index, *removed, inserted))
                }
                _ if inserted.is_empty() => Undo::Entry(slot.take()),
                _ => create(slot, Value::List(Arc::new(inserted.iter().cloned().collect()))),
            },
            Self::Remove(name) => {
                let previous = written(slot).map_or(Previous::Absent, |value| remove(value, name));
                match slot.take_if(|entry| entry.value.element_count() == 0) {
                    Some(empty) => Undo::LastElement(empty, name.clone(), previous),
                    None => Undo::Element(name.clone(), previous),
                }
            }
        }
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        match self {
            Self::Replace(entry) => entry.value.payload_bytes(),
            Self::Delete | Self::Expired | Self::Disown | Self::SetExpiry(_) => 0,
            Self::Increment { result: text, .. } | Self::ExactOperand(text) => text.len(),
            Self::Splice { inserted, .. } => inserted.iter().map(|element| size_of::<Bytes>() + element.len()).sum(),
            Self::SetField { field, value } | Self::IncrementField { field, result: value, .. } => field.len() + value.len(),
            Self::AddMember(name)
            | Self::Remove(name)
            | Self::SetScore { member: name, .. }
            | Self::IncrementScore { member: name, .. } => name.len(),
        }
    }

    /// The field or member that it writes.
    #[doc(hidden)]
    pub const fn element_name(&self) -> Option<&Bytes> {
        match self {
            Self::SetField { field: name, .. }
            | Self::IncrementField { field: name, .. }
            | Self::AddMember(name)
            | Self::SetScore { member: name, .. }
            | Self::IncrementScore { member: name, .. }
            | Self::Remove(name) => Some(name),
            _ => None,
        }
    }

    /// Whether `value` already has this member or score. Redis does not count that as a write, unlike setting an equal string or field.
    pub(crate) fn is_redundant(&self, value: &Value) -> bool {
        match (self, value.written()) {
            (Self::AddMember(member), Value::Set(set)) => set.contains(member),
            (Self::SetScore { member, score } | Self::IncrementScore { member, result: score, .. }, Value::SortedSet(set)) => {
                set.score(member) == Some(*score)
            }
            _ => false,
        }
    }

    /// Whether the effect can make a value larger. The others are allowed on a value that is over a limit.
    pub(crate) fn can_grow(&self) -> bool {
        match self {
            Self::Delete | Self::Expired | Self::Disown | Self::ExactOperand(_) | Self::SetExpiry(_) | Self::Remove(_) => false,
            Self::Splice { inserted, .. } => !inserted.is_empty(),
            _ => true,
        }
    }
}

fn written(slot: &mut Option<Entry>) -> Option<&mut Value> {
    Some(slot.as_mut()?.value.written_mut())
}

fn create(slot: &mut Option<Entry>, value: Value) -> Undo {
    Undo::Entry(slot.replace(Entry { value, expires_at_ms: None }))
}

fn remove(value: &mut Value, name: &[u8]) -> Previous {
    let previous = match value {
        Value::RemoteString | Value::String(_) | Value::List(_) | Value::Stored(_) => None,
        Value::Hash(hash) => Arc::make_mut(hash).remove(name).map(Previous::Field),
        Value::Set(set) => Arc::make_mut(set).remove(name).then_some(Previous::Member),
        Value::SortedSet(set) => Arc::make_mut(set).remove(name).map(Previous::Score),
    };
    previous.unwrap_or(Previous::Absent)
}

impl Undo {
    pub(crate) fn restore(self, slot: &mut Option<Entry>) {
        match (self, slot) {
            (Self::Entry(entry), slot) => *slot = entry,
            (Self::LastElement(empty, name, previous), slot) => {
                *slot = Some(empty);
                Self::Element(name, previous).restore(slot);
            }
            (Self::Expiry(at_ms), Some(entry)) => entry.expires_at_ms = at_ms,
            (Self::Element(name, previous), Some(entry)) => match (previous, entry.value.written_mut()) {
                (Previous::Field(field), Value::Hash(hash)) => drop(Arc::make_mut(hash).insert_field(name, field)),
                (Previous::Member, Value::Set(set)) => _ = Arc::make_mut(set).insert(name),
                (Previous::Score(score), Value::SortedSet(set)) => _ = Arc::make_mut(set).insert(name, score),
                (_, value) => drop(remove(value, &name)),
            },
            (Self::Splice(index, count, removed), Some(Entry { value: Value::List(list), .. })) => {
                Arc::make_mut(list).splice(index, count, &removed);
            }
            (Self::Expiry(_) | Self::Element(..), None) | (Self::Splice(..), _) => {}
        }
    }
}
