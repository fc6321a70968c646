//! Typed keys: counters, sets, maps and multi-value registers (E1, E2, E3, E8, E12).
//!
//! ```text
//!   a client's Change ──change──> Typed' + Delta        at the accepting daemon, which issues dots and enforces limits
//!   a Delta ──apply──> Changed | Covered | Gap          at the replicas; a gap is closed by pulling the state (E2)
//!   a state ──join──> Typed'                            any two states of one key, in any order, any number of times
//!   Typed ──view──> what a reader sees
//! ```
//!
//! # Lives
//! A *life* is one generation of a key, from its first write until it expires (E8). It is *open* until then. A typed key is a small map of
//! lives, indexed by the version of their first write. A write goes into the newest life that is open at the writer's time, or else starts
//! a new one. A life's deadline is the latest deadline of its writes. The store also [extends](crate::internal::extend_open_lives) the other
//! open lives, so that they expire together.
//!
//! Lives are merged one by one, and readers see all open lives combined: the sum of their counters, or the union of their sets. So a write
//! that extends a life is not lost at a replica that already saw the life expire, and expired data never counts again.
//!
//! [`Typed::prune`] drops the expired lives that no write can still reach. While the stable time is stalled, a key with short deadlines
//! could accumulate lives without bound. So with more than 8 lives, the *floor* rises to the start of the ninth newest. Lives at or below
//! the floor that had expired by then are dropped. No write goes into a life at or below the floor, because the dots issued in it may have
//! been forgotten (E3).
//!
//! # Encoded size
//! These sizes are for postcard, with random node ids, writes within one minute, no deadline and 12-byte members. The test
//! `sizes_are_as_documented` checks them.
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

use crate::{Conflict, RedisObject};

mod change;
mod counter;
mod delta;
mod dots;
mod eviction;
pub(crate) mod expiry;
mod lives;
mod map;
mod parts;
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
use delta::{DeltaBody, DeltaFit, FieldPart, LifePart, MembersWrite, RemovedDots, StateConflict};
use dots::{DottedMember, DottedSet};
use lives::{KeyLife, LifeContent};
use map::MapElement;

/// The number of newest lives that are kept even if they have expired.
const LIVES_KEPT: usize = 8;

/// The state of a counter, a set, a map or a multi-value register. Encoded with `serde`, equal states have equal bytes (E6).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Typed {
    kind: Kind,
    /// No write goes into a life that started at or before this time. It never decreases.
    floor: Hlc,
    /// The lives that started up to this time were evicted (C2). The floor is at least as late.
    evicted: Hlc,
    lives: BTreeMap<Version, KeyLife>,
    /// The whole state if the kind is [`Kind::Value`], which has no lives.
    object: Option<Box<RedisObject>>,
}

impl Typed {
    const fn empty(kind: Kind) -> Self {
        Self { kind, floor: Hlc::ZERO, evicted: Hlc::ZERO, lives: BTreeMap::new(), object: None }
    }

    pub(crate) fn of_object(object: RedisObject) -> Self {
        Self { object: Some(Box::new(object)), ..Self::empty(Kind::Value) }
    }

    pub(crate) fn as_object(&self) -> Option<&RedisObject> {
        self.object.as_deref()
    }

    pub(crate) fn object_mut(&mut self) -> &mut RedisObject {
        self.object.get_or_insert_default()
    }

    /// The key's data type. [`Kind::Value`] only for a [`RedisObject`].
    #[must_use]
    pub const fn kind(&self) -> Kind {
        self.kind
    }

    /// Merges another state of the key, and returns whether that changed anything. The merge is commutative, associative and idempotent.
    ///
    /// # Errors
    /// [`Conflict`] if the kinds differ, or one actor has two histories (E3). Nothing was merged.
    pub fn join(&mut self, other: &Self) -> Result<bool, Conflict> {
        if self.kind != other.kind {
            return Err(other.conflict());
        }
        if let (Some(ours), Some(theirs)) = (&mut self.object, &other.object) {
            let before = ours.clone();
            ours.join(theirs);
            return Ok(*ours != before);
        }
        let mut joined = Vec::new();
        for (id, theirs) in &other.lives {
            let life = match self.lives.get(id) {
                Some(ours) if ours == theirs => continue,
                None => theirs.clone(),
                Some(ours) => {
                    let mut life = ours.clone();
                    life.join(theirs).map_err(|StateConflict| Conflict(*id))?;
                    if life == *ours {
                        continue;
                    }
                    life
                }
            };
            joined.push((*id, life));
        }
        let marks = |typed: &Self| ((typed.floor, typed.evicted), typed.lives.len());
        let before = marks(self);
        let grown = joined.iter().any(|(id, _)| self.lives.contains_key(id));
        let begun: Vec<Version> = joined.iter().map(|(id, _)| *id).filter(|id| !self.lives.contains_key(id)).collect();
        self.lives.extend(joined);
        self.floor = self.floor.max(other.floor);
        self.evicted = self.evicted.max(other.evicted);
        self.drop_dead_lives();
        Ok(grown || marks(self) != before || begun.iter().any(|id| self.lives.contains_key(id)))
    }

    /// Whether merging `other` would change this state. `false` if they cannot be merged.
    #[must_use]
    pub fn lacks(&self, other: &Self) -> bool {
        self != other && self.clone().join(other).unwrap_or(false)
    }

    /// Applies a client's write at the accepting daemon. Returns the new state, and the delta for the replicas.
    ///
    /// # Errors
    /// [`ChangeRefused`]. No dot was issued.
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

    /// Applies a write that another daemon accepted.
    ///
    /// # Errors
    /// [`Conflict`] if its kind differs from the state's, or it contradicts its actor's known history (E3). Nothing was applied.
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
            // Its base may be a plain record, so the caller applies it.
            DeltaBody::Object(_) => Ok(Applied::Gap),
        }
    }

    /// When its oldest life began.
    pub(crate) fn first_write(&self) -> Option<Hlc> {
        self.lives.keys().next().map(|life| life.hlc)
    }

    fn apply_parts(&self, parts: &[LifePart]) -> Result<Applied, Conflict> {
        let mut next = self.clone();
        let mut changed = false;
        for LifePart { life: id, expires_at, actor, part } in parts {
            let life = next.life(*id, *expires_at).ok_or(Conflict(*id))?;
            let LifeContent::Counter(counter) = &mut life.content else { return Err(Conflict(*id)) };
            changed |= counter.put(*actor, part).map_err(|StateConflict| Conflict(*id))?;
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
        if write.life.hlc <= self.evicted {
            return Ok(Applied::Covered);
        }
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
            if !next.apply_field_part(change).map_err(|StateConflict| conflict())? {
                return Ok(Applied::Gap);
            }
        }
        let life = next.lives.get_mut(&write.life).ok_or_else(conflict)?;
        dots_of(&mut life.content).ok_or_else(conflict)?.add(write).map_err(|StateConflict| conflict())?;
        next.drop_dead_lives();
        Ok(Applied::Changed(next))
    }

    /// Applies a removal. Returns `false`, a gap, if it refers to unknown dots. `crdts` would defer such a removal. But it would then be an
    /// invisible part of the state, and of the bytes that replicas compare, until a write arrives that may have been pruned elsewhere.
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

    fn apply_field_part(&mut self, change: &FieldPart) -> Result<bool, StateConflict> {
        match self.lives.get_mut(&change.life).map(|life| &mut life.content) {
            Some(LifeContent::Map(fields)) => fields.apply(change).map(|()| true),
            Some(_) => Err(StateConflict),
            None => Ok(change.life.hlc <= self.floor),
        }
    }

    /// Returns the life that started with the write `id`, extended to at least `deadline`. Creates it if it is unknown.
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
        if self.was_evicted() {
            self.lives.retain(|id, _| id.hlc > self.evicted);
        }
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

    /// A delta with everything that `node` has contributed to a counter, in all lives. It supersedes the node's earlier deltas. `None` for
    /// other kinds, or if the node contributed nothing.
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

    /// When the last life expires, excluding the skew bound. `None` if it never does.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallMicros> {
        if let Some(object) = &self.object {
            return object.expires_at();
        }
        if self.lives.is_empty() {
            return Some(if self.was_evicted() { WallMicros(0) } else { self.floor.wall() });
        }
        self.lives.values().try_fold(WallMicros(0), |latest, life| life.expires_at.map(|at| at.max(latest)))
    }

    /// Whether all lives have expired and no write to them can still arrive, so that the record may be dropped (E7, E8).
    #[must_use]
    pub fn is_spent(&self, now: WallMicros, skew_ms: u64, stable: Hlc) -> bool {
        if let Some(object) = &self.object {
            return !self.is_visible(now, skew_ms) && object.version().hlc <= stable;
        }
        self.floor <= stable && self.lives.values().all(|life| !life.is_open(now, skew_ms) && life.is_spent(skew_ms, stable))
    }

    /// Whether `node` has issued dots in this state. If so, the node must keep the state until it [is spent](Self::is_spent), because it
    /// derives its next dot from it (E3).
    #[must_use]
    pub fn has_dots_of(&self, node: NodeId) -> bool {
        self.lives.values().any(|life| life.has_dots_of(node))
    }

    /// Drops the expired lives that no write can still reach, and this daemon's claims for requests that cannot be retried any more.
    /// Returns whether the state changed and must be stored.
    ///
    /// Claims belong to this daemon's own part of a counter, so replicas learn of the change through [`Typed::part_of`] or a merge. Each
    /// replica drops expired lives by itself.
    pub fn prune(&mut self, upkeep: &Upkeep) -> bool {
        let before = self.lives.len();
        self.lives.retain(|_, life| !life.is_spent(upkeep.skew_ms, upkeep.stable));
        let dropped = self.lives.len() != before;
        self.prune_counter_claims(upkeep) | self.prune_field_claims(upkeep) | dropped
    }

    fn prune_counter_claims(&mut self, upkeep: &Upkeep) -> bool {
        let parts: Vec<_> = {
            let counters = || self.lives.iter().filter_map(|(id, life)| Some((*id, life.content.counter()?)));
            let lives: Vec<&CounterState> = counters().map(|(_, counter)| counter).collect();
            counters().filter_map(|(id, counter)| Some((id, counter.without_expired_claims(upkeep, &lives, true)?))).collect()
        };
        let mut changed = false;
        for (id, part) in parts {
            if let Some(LifeContent::Counter(counter)) = self.lives.get_mut(&id).map(|life| &mut life.content) {
                changed |= counter.put(upkeep.actor, &part).unwrap_or(false);
            }
        }
        changed
    }

    fn prune_field_claims(&mut self, upkeep: &Upkeep) -> bool {
        let fields = || self.lives.iter().filter_map(|(id, life)| Some((*id, life.content.fields()?)));
        let mut parts = Vec::new();
        for (id, map) in fields() {
            for (name, field) in &map.counters {
                let lives: Vec<&CounterState> = fields().filter_map(|(_, map)| Some(&map.counters.get(name)?.counter)).collect();
                let part = field.counter.without_expired_claims(upkeep, &lives, false);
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

    /// The approximate encoded size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.as_object().map_or_else(|| self.lives.values().map(KeyLife::bytes).sum(), RedisObject::bytes)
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
