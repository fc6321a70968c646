//! Keys that are not values: counters, sets, maps and multi-value registers (E1, E2, E3, E8, E12).
//!
//! ```text
//!   a client's Change ──change──> Typed' + Delta        at the daemon that takes it: dots are given out, limits are kept
//!   a Delta ──apply──> Changed | Covered | Gap          at the replicas; a gap is closed by pulling the state (E2)
//!   a state ──join──> Typed'                            any two states of one key, in any order, as often as one likes
//!   Typed ──view──> what a reader sees
//! ```
//!
//! # Lives
//! A typed key is a small map from the version of a life's first write to the life (E8). A write joins the newest life that its stamp finds open, else it
//! begins one; a life's deadline is the longest of its writes'. Lives are joined one by one and readers see all that are open together: the
//! sum of their counters, the union of their sets. So a write that extends a life is never lost to a reader elsewhere who saw it expire, and what has
//! expired never counts again. Spent lives go with [`Typed::prune`]. While stability stands still, a key with short deadlines could
//! gather lives without bound: beyond 8 the *floor* rises to the ninth newest, and what is at or below it and had expired when that one began goes.
//! Nobody writes into a life at or below the floor, since dots that were given out in it may be forgotten here (E3).
//!
//! # Bytes
//! Encoded with postcard, node ids at random, writes within a minute, no deadline, members of 12 bytes: see the test `sizes_are_as_documented`.
//!
//! | state | bytes |
//! |---|---|
//! | counter, 1 actor | 53 |
//! | counter, 3 actors | 129 |
//! | set of 1 member, 1 actor | 66 |
//! | set of 10 members, 1 actor | 213 |
//! | set of 1,000 members, 1 actor | 16,993 |

use std::collections::BTreeMap;

use isochrone_ident::{Hlc, Kind, NodeId, Version, WallMicros};

use crate::Conflict;

mod change;
mod counter;
mod delta;
mod dots;
mod lives;
mod map;
mod register;
mod shared_map;
mod view;
mod wire;
mod write;

pub use change::{Actor, Change, ChangeRefused, ClaimId, Stamp, TypedLimits, Upkeep};
pub use delta::{Applied, Delta};
pub use register::{RegisterContext, RegisterValue};
pub use view::{FieldView, View};

use counter::CounterState;
use delta::{DeltaBody, DeltaFit, FieldPart, LifePart, MembersWrite, RemovedDots, StateClash};
use dots::{DottedMember, DottedSet};
use lives::{KeyLife, LifeContent};
use map::MapElement;

/// Lives that are kept whether they have expired or not.
const LIVES_KEPT: usize = 8;

/// The state of a counter, a set, a map or a multi-value register. Encoded with `serde`, equal states have equal bytes (E6).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Typed {
    kind: Kind,
    /// Nobody writes into lives that began then or before; only grows.
    floor: Hlc,
    lives: BTreeMap<Version, KeyLife>,
}

impl Typed {
    const fn empty(kind: Kind) -> Self {
        Self { kind, floor: Hlc::ZERO, lives: BTreeMap::new() }
    }

    /// What the key holds; never [`Kind::Value`].
    #[must_use]
    pub const fn kind(&self) -> Kind {
        self.kind
    }

    /// Joins another state of the key. `true`: that changed something. Commutative, associative and idempotent.
    ///
    /// # Errors
    /// [`Conflict`] when the states are of two kinds, or one actor tells two stories (E3); nothing was joined.
    pub fn join(&mut self, other: &Self) -> Result<bool, Conflict> {
        if self.kind != other.kind {
            return Err(other.conflict());
        }
        let mut joined = Vec::new();
        for (id, theirs) in &other.lives {
            let life = match self.lives.get(id) {
                Some(ours) if ours == theirs => continue,
                None => theirs.clone(),
                Some(ours) => {
                    let mut life = ours.clone();
                    life.join(theirs).map_err(|StateClash| Conflict(*id))?;
                    if life == *ours {
                        continue;
                    }
                    life
                }
            };
            joined.push((*id, life));
        }
        let marks = |typed: &Self| (typed.floor, typed.lives.len());
        let before = marks(self);
        let grown = joined.iter().any(|(id, _)| self.lives.contains_key(id));
        let begun: Vec<Version> = joined.iter().map(|(id, _)| *id).filter(|id| !self.lives.contains_key(id)).collect();
        self.lives.extend(joined);
        self.floor = self.floor.max(other.floor);
        self.drop_dead_lives();
        Ok(grown || self.floor != before.0 || begun.iter().any(|id| self.lives.contains_key(id)) || self.lives.len() != before.1)
    }

    /// Whether joining `other` would change this state. States that cannot be joined would not.
    #[must_use]
    pub fn lacks(&self, other: &Self) -> bool {
        self != other && self.clone().join(other).unwrap_or(false)
    }

    /// A client's write at the daemon that takes it: the state after it, and what the replicas need to come there.
    ///
    /// # Errors
    /// [`ChangeRefused`]; no dot was given out.
    pub fn change(
        held: Option<&Self>,
        kind: Kind,
        change: &Change,
        stamp: &Stamp,
        limits: &TypedLimits,
    ) -> Result<(Self, Delta), ChangeRefused> {
        if change.kind() != kind || held.is_some_and(|held| held.kind != kind) {
            return Err(ChangeRefused::WrongKind { asked: kind, given: change.kind() });
        }
        let empty = Self::empty(kind);
        let held = held.unwrap_or(&empty);
        let delta = Delta(write::prepare(held, change, stamp, limits)?);
        match Self::apply(Some(held), &delta) {
            Ok(Applied::Changed(next)) => Ok((next, delta)),
            _ => Err(ChangeRefused::Exhausted),
        }
    }

    /// A write that another daemon has taken.
    ///
    /// # Errors
    /// [`Conflict`] when it is of another kind than the state, or its actor has told another story (E3); nothing was applied.
    pub fn apply(held: Option<&Self>, delta: &Delta) -> Result<Applied, Conflict> {
        let empty = Self::empty(delta.kind());
        let held = held.unwrap_or(&empty);
        if held.kind != delta.kind() {
            return Err(held.conflict());
        }
        match &delta.0 {
            DeltaBody::Counter(parts) => held.apply_parts(parts),
            DeltaBody::Set(write) => held.apply_write(write, &[], set_of),
            DeltaBody::Map(write, counters) => held.apply_write(write, counters, elements_of),
            DeltaBody::Register(write) => held.apply_write(write, &[], values_of),
        }
    }

    fn apply_parts(&self, parts: &[LifePart]) -> Result<Applied, Conflict> {
        let mut next = self.clone();
        let mut changed = false;
        for LifePart { life: id, expires_at, actor, part } in parts {
            let life = next.life(*id, *expires_at).ok_or(Conflict(*id))?;
            let LifeContent::Counter(counter) = &mut life.content else { return Err(Conflict(*id)) };
            changed |= counter.put(*actor, part).map_err(|StateClash| Conflict(*id))?;
        }
        next.drop_dead_lives();
        Ok(if changed || next != *self { Applied::Changed(next) } else { Applied::Covered })
    }

    fn apply_write<M: DottedMember>(
        &self,
        write: &MembersWrite<M>,
        counters: &[FieldPart],
        dots_of: fn(&mut LifeContent) -> Option<&mut DottedSet<M>>,
    ) -> Result<Applied, Conflict> {
        let conflict = || Conflict(write.life);
        let mut next = self.clone();
        let life = next.life(write.life, write.expires_at).ok_or_else(conflict)?;
        match dots_of(&mut life.content).ok_or_else(conflict)?.fit(write) {
            DeltaFit::Covered => return Ok(Applied::Covered),
            DeltaFit::Gap => return Ok(Applied::Gap),
            DeltaFit::Next => {}
        }
        for removed in &write.removed {
            if !next.remove(removed, dots_of) {
                return Ok(Applied::Gap);
            }
        }
        for change in counters {
            if !next.take_counter(change).map_err(|StateClash| conflict())? {
                return Ok(Applied::Gap);
            }
        }
        let life = next.lives.get_mut(&write.life).ok_or_else(conflict)?;
        dots_of(&mut life.content).ok_or_else(conflict)?.add(write).map_err(|StateClash| conflict())?;
        next.drop_dead_lives();
        Ok(Applied::Changed(next))
    }

    /// A removal of dots that are not known here is a gap, and not put off as the crate can do it: what was put off would be a part of the state that
    /// nobody sees, and of the bytes that replicas compare, until a write arrives that may have been pruned elsewhere.
    fn remove<M: DottedMember>(&mut self, removed: &RemovedDots<M>, dots_of: fn(&mut LifeContent) -> Option<&mut DottedSet<M>>) -> bool {
        let Some(life) = self.lives.get_mut(&removed.life) else { return removed.life.hlc <= self.floor };
        match dots_of(&mut life.content) {
            Some(dots) if dots.covers(&removed.dots) => {
                dots.remove(removed);
                true
            }
            _ => false,
        }
    }

    fn take_counter(&mut self, change: &FieldPart) -> Result<bool, StateClash> {
        match self.lives.get_mut(&change.life).map(|life| &mut life.content) {
            Some(LifeContent::Map(fields)) => fields.take(change).map(|()| true),
            Some(_) => Err(StateClash),
            None => Ok(change.life.hlc <= self.floor),
        }
    }

    /// The life that began with that write, at least until `deadline`; begun now if it is not known.
    fn life(&mut self, id: Version, deadline: Option<WallMicros>) -> Option<&mut KeyLife> {
        use std::collections::btree_map::Entry;
        match self.lives.entry(id) {
            Entry::Occupied(held) => {
                let life = held.into_mut();
                life.extend(deadline);
                Some(life)
            }
            Entry::Vacant(free) => Some(free.insert(KeyLife::new(self.kind, deadline)?)),
        }
    }

    fn drop_dead_lives(&mut self) {
        if let Some(ninth) = self.lives.keys().rev().nth(LIVES_KEPT) {
            self.floor = self.floor.max(ninth.hlc);
        }
        if self.floor > Hlc::ZERO {
            let floor = self.floor;
            self.lives.retain(|id, life| id.hlc > floor || life.expires_at.is_none_or(|at| at >= floor.wall()));
        }
    }

    fn conflict(&self) -> Conflict {
        Conflict(self.lives.keys().next_back().copied().unwrap_or_default())
    }

    /// For a counter, all that a daemon has contributed to it in any of its lives: a delta that stands for all of its earlier ones. `None` for other
    /// kinds, and if that is nothing.
    #[must_use]
    pub fn part_of(&self, node: NodeId) -> Option<Delta> {
        let mut parts = Vec::new();
        for (id, life) in &self.lives {
            let LifeContent::Counter(counter) = &life.content else { return None };
            let own = counter.parts().filter(|(actor, _)| actor.node == node);
            parts.extend(own.map(|(actor, part)| LifePart { life: *id, expires_at: life.expires_at, actor, part }));
        }
        (!parts.is_empty()).then_some(Delta(DeltaBody::Counter(parts)))
    }

    /// When the last of it expires, the skew bound not included; `None` if never.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallMicros> {
        self.lives.values().try_fold(WallMicros(0), |latest, life| life.expires_at.map(|at| at.max(latest)))
    }

    /// Whether all of it has expired, and no write that found it open can still arrive: the record may be forgotten (E7, E8).
    #[must_use]
    pub fn is_spent(&self, now: WallMicros, skew_ms: u64, stable: Hlc) -> bool {
        self.lives.values().all(|life| !life.is_open(now, skew_ms) && life.is_spent(skew_ms, stable))
    }

    /// Whether that daemon has given out dots in it. It never forgets such a state unless it is spent: the state is where it reads which dot
    /// comes next (E3).
    #[must_use]
    pub fn has_dots_of(&self, node: NodeId) -> bool {
        self.lives.values().any(|life| life.has_dots_of(node))
    }

    /// Drops what nobody needs any more: lives that are spent, and marks of requests that this daemon has counted and that can't be repeated
    /// any more. `true`: the state has changed and is to be stored. A counter's marks are this daemon's own part, which replicas learn of by
    /// [`Typed::part_of`] or a join; spent lives everybody drops for themselves.
    pub fn prune(&mut self, upkeep: &Upkeep) -> bool {
        let before = self.lives.len();
        self.lives.retain(|_, life| !life.is_spent(upkeep.skew_ms, upkeep.stable));
        let dropped = self.lives.len() != before;
        self.tidy_counters(upkeep) | self.tidy_fields(upkeep) | dropped
    }

    fn tidy_counters(&mut self, upkeep: &Upkeep) -> bool {
        let parts: Vec<_> = {
            let counters = || self.lives.iter().filter_map(|(id, life)| Some((*id, life.content.counter()?)));
            let lives: Vec<&CounterState> = counters().map(|(_, counter)| counter).collect();
            counters().filter_map(|(id, counter)| Some((id, counter.tidied(upkeep, &lives, true)?))).collect()
        };
        let mut changed = false;
        for (id, part) in parts {
            if let Some(LifeContent::Counter(counter)) = self.lives.get_mut(&id).map(|life| &mut life.content) {
                changed |= counter.put(upkeep.actor, &part).unwrap_or(false);
            }
        }
        changed
    }

    fn tidy_fields(&mut self, upkeep: &Upkeep) -> bool {
        let fields = || self.lives.iter().filter_map(|(id, life)| Some((*id, life.content.fields()?)));
        let mut parts = Vec::new();
        for (id, map) in fields() {
            for (name, field) in &map.counters {
                let lives: Vec<&CounterState> = fields().filter_map(|(_, map)| Some(&map.counters.get(name)?.counter)).collect();
                let part = field.counter.tidied(upkeep, &lives, false);
                parts.extend(part.map(|part| (id, name.clone(), part)));
            }
        }
        let mut changed = false;
        for (id, name, part) in parts {
            if let Some(LifeContent::Map(map)) = self.lives.get_mut(&id).map(|life| &mut life.content) {
                changed |= map.counters.get_mut(&name).is_some_and(|field| field.counter.put(upkeep.actor, &part).unwrap_or(false));
            }
        }
        changed
    }

    /// About how many bytes it takes up, encoded.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.lives.values().map(KeyLife::bytes).sum()
    }
}

fn set_of(content: &mut LifeContent) -> Option<&mut DottedSet<bytes::Bytes>> {
    match content {
        LifeContent::Set(set) => Some(set),
        _ => None,
    }
}

fn elements_of(content: &mut LifeContent) -> Option<&mut DottedSet<MapElement>> {
    match content {
        LifeContent::Map(fields) => Some(&mut fields.elements),
        _ => None,
    }
}

fn values_of(content: &mut LifeContent) -> Option<&mut DottedSet<register::RegisterSibling>> {
    match content {
        LifeContent::Register(values) => Some(values),
        _ => None,
    }
}
