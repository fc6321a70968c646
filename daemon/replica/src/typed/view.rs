//! What a reader sees of a typed key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use isochrone_ident::{Hlc, Kind, NodeId, Version, WallMicros};

use super::Typed;
use super::counter::{CounterState, RemovalBases, saturated, sum};
use super::dots::DottedSet;
use super::lives::{KeyLife, LifeContent};
use super::map::{CounterField, MapElement, MapFields};
use super::register::{RegisterContext, RegisterSibling, RegisterValue};

/// A typed key as a client sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum View {
    /// A counter. It saturates if concurrent increments in several regions overflowed 64 bits.
    Counter(i64),
    /// The members of a set, in order.
    Set(Vec<Bytes>),
    /// The fields of a map.
    Map(BTreeMap<Bytes, FieldView>),
    /// A multi-value register.
    Register {
        /// The values that no write has replaced, in the order of their versions. Empty only if none was ever visible.
        values: Vec<RegisterValue>,
        /// The context to send with a write that replaces them.
        context: RegisterContext,
    },
}

/// A field of a map as a client sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FieldView {
    /// A value.
    Value(Bytes),
    /// A counter.
    Counter(i64),
}

static NO_BASES: RemovalBases = RemovalBases::new();

impl Typed {
    /// What a reader sees at wall time `now`. `None` if nothing was written or everything has expired. Expiry takes effect everywhere at
    /// the deadline plus the skew bound (E8).
    #[must_use]
    pub fn view(&self, now: WallMicros, skew_ms: u64) -> Option<View> {
        let open: Vec<_> = self.open(now, skew_ms).collect();
        if open.is_empty() {
            return None;
        }
        Some(match self.kind {
            Kind::Value => return None,
            Kind::Counter => View::Counter(saturated(sum(&counters(&open)))),
            Kind::Set => View::Set(members(&open).into_iter().cloned().collect()),
            Kind::Map => View::Map(fields(&open)),
            Kind::Register => register(&open),
        })
    }

    /// Whether a reader sees anything.
    #[must_use]
    pub fn is_visible(&self, now: WallMicros, skew_ms: u64) -> bool {
        match &self.object {
            Some(object) => object.expires_at().is_none_or(|at| at.0 > 0 && now < at.plus_millis(skew_ms)),
            None => self.open(now, skew_ms).next().is_some(),
        }
    }

    /// The time of each daemon's latest write in this state, for sessions (E9).
    pub fn seen(&self) -> impl Iterator<Item = (NodeId, Hlc)> {
        let mut seen: BTreeMap<NodeId, Hlc> = self.as_object().into_iter().flat_map(crate::RedisObject::writers).collect();
        let evictors = self.as_object().into_iter().flat_map(crate::RedisObject::evictors);
        let actors = self.lives.values().flat_map(KeyLife::latest).map(|(actor, latest)| (actor.node, latest));
        for (node, latest) in evictors.chain(actors) {
            let mark = seen.entry(node).or_default();
            *mark = latest.max(*mark);
        }
        seen.into_iter()
    }

    /// The lives that a reader sees, oldest first.
    pub(super) fn open(&self, now: WallMicros, skew_ms: u64) -> impl DoubleEndedIterator<Item = (&Version, &KeyLife)> {
        self.lives.iter().filter(move |(_, life)| life.is_open(now, skew_ms))
    }
}

/// The lives that are visible to a reader.
pub(super) type OpenLives<'a> = [(&'a Version, &'a KeyLife)];

pub(super) fn counters<'a>(open: &OpenLives<'a>) -> Vec<(&'a CounterState, &'static RemovalBases)> {
    let of_life = |(_, life): &(&'a Version, &'a KeyLife)| match &life.content {
        LifeContent::Counter(counter) => Some((counter, &NO_BASES)),
        _ => None,
    };
    open.iter().filter_map(of_life).collect()
}

pub(super) fn sets<'a>(open: &OpenLives<'a>) -> impl Iterator<Item = (Version, &'a DottedSet<Bytes>)> + Clone {
    open.iter().filter_map(|(id, life)| match &life.content {
        LifeContent::Set(set) => Some((**id, set)),
        _ => None,
    })
}

pub(super) fn maps<'a>(open: &OpenLives<'a>) -> impl Iterator<Item = (Version, &'a MapFields)> + Clone {
    open.iter().filter_map(|(id, life)| match &life.content {
        LifeContent::Map(fields) => Some((**id, fields)),
        _ => None,
    })
}

pub(super) fn registers<'a>(open: &OpenLives<'a>) -> impl Iterator<Item = (Version, &'a DottedSet<RegisterSibling>)> + Clone {
    open.iter().filter_map(|(id, life)| match &life.content {
        LifeContent::Register(values) => Some((**id, values)),
        _ => None,
    })
}

pub(super) fn members<'a>(open: &OpenLives<'a>) -> Vec<&'a Bytes> {
    let mut members: Vec<_> = sets(open).flat_map(|(_, set)| set.members()).collect();
    if open.len() > 1 {
        members.sort();
        members.dedup();
    }
    members
}

/// The lives of one counter of a map.
pub(super) fn field_counters<'a>(open: &OpenLives<'a>, name: &Bytes) -> Vec<(&'a CounterState, &'a RemovalBases)> {
    let of_field = |field: &'a CounterField| (&field.counter, &field.bases);
    maps(open).filter_map(|(_, fields)| fields.counters.get(name).map(of_field)).collect()
}

fn fields(open: &OpenLives<'_>) -> BTreeMap<Bytes, FieldView> {
    let mut elements: Vec<_> = maps(open).flat_map(|(_, fields)| fields.elements.members()).collect();
    // The last element of each name wins. Counters sort before values, and values sort by version.
    elements.sort_by_key(|element| (element.name(), *element));
    let shown = |element: &MapElement| match element {
        MapElement::Counter(name) => (name.clone(), FieldView::Counter(saturated(sum(&field_counters(open, name))))),
        MapElement::Value { name, value, .. } => (name.clone(), FieldView::Value(value.clone())),
    };
    elements.chunk_by(|one, other| one.name() == other.name()).filter_map(|of_name| of_name.last().copied()).map(shown).collect()
}

fn register(open: &OpenLives<'_>) -> View {
    let siblings: BTreeSet<&RegisterSibling> = registers(open).flat_map(|(_, values)| values.members()).collect();
    let context = RegisterContext(registers(open).map(|(life, values)| (life, values.clock())).collect());
    View::Register { values: siblings.into_iter().map(RegisterValue::from).collect(), context }
}
