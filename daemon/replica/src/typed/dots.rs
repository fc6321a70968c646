//! An observed-remove set. A member is present while it has a dot that no removal has observed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::Hash;

use bytes::Bytes;
use crdts::orswot::Op;
use crdts::{CmRDT, CvRDT, Dot, Orswot, VClock};
use isochrone_ident::Hlc;

use super::change::Actor;
use super::delta::{DeltaFit, MembersWrite, RemovedDots, StateConflict};
use super::shared_map::SharedMap;

/// A type that can be a member of a [`DottedSet`].
pub(crate) trait DottedMember: Clone + Ord + Hash + Debug {
    /// The approximate encoded size in bytes.
    fn bytes(&self) -> usize;
}

/// The typical encoded size of a member's dots.
pub(crate) const DOT_BYTES: usize = 6;
/// The encoded size of the version in a member.
pub(crate) const VERSION_BYTES: usize = 40;

impl DottedMember for Bytes {
    fn bytes(&self) -> usize {
        DOT_BYTES + self.len()
    }
}

/// An actor's progress in one life of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ActorHead {
    /// Its dots from 1 up to this one are known. Never 0.
    pub(crate) dots: u64,
    /// The time of its latest write.
    pub(crate) latest: Hlc,
}

/// A member's dots: the latest from each actor that added it, sorted by actor.
pub(crate) type MemberDots = Vec<(Actor, u64)>;

/// The same, with each actor's index among those of the set.
pub(crate) type IndexedDots = Vec<(usize, u64)>;

/// An observed-remove set that merges like the `Orswot` of `crdts`. It is kept sorted, so that a write touches only its own members. Each
/// added member gets its own dot. Each write uses one more dot before those, so that a lost removal also shows as a gap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DottedSet<M: DottedMember> {
    members: SharedMap<M, MemberDots>,
    /// The set's clock, and the time of each actor's latest write.
    heads: BTreeMap<Actor, ActorHead>,
    /// The total size of the members. It is cached because every write and every in-memory copy needs it.
    bytes: usize,
}

impl<M: DottedMember> Default for DottedSet<M> {
    fn default() -> Self {
        Self { members: SharedMap::default(), heads: BTreeMap::new(), bytes: 0 }
    }
}

impl<M: DottedMember> DottedSet<M> {
    /// Builds a set from the heads, and each member with its dots.
    ///
    /// # Errors
    /// [`StateConflict`] if a member has no dot, a dot has two members, or a dot is beyond its actor's head.
    pub(crate) fn new(heads: BTreeMap<Actor, ActorHead>, members: Vec<(M, MemberDots)>) -> Result<Self, StateConflict> {
        let mut spent: Vec<(u64, &Actor)> = members.iter().flat_map(|(_, dots)| dots).map(|(actor, counter)| (*counter, actor)).collect();
        spent.sort_unstable();
        let twice = spent.windows(2).any(|pair| pair[0] == pair[1]);
        let beyond = spent.iter().any(|(counter, actor)| *counter == 0 || heads.get(actor).is_none_or(|head| head.dots < *counter));
        if twice || beyond || heads.values().any(|head| head.dots == 0) || members.iter().any(|(_, dots)| dots.is_empty()) {
            return Err(StateConflict);
        }
        let mut built = Self { heads, ..Self::default() };
        members.into_iter().for_each(|(member, dots)| built.put(member, dots));
        Ok(built)
    }

    pub(crate) const fn heads(&self) -> &BTreeMap<Actor, ActorHead> {
        &self.heads
    }

    pub(crate) fn clock(&self) -> VClock<Actor> {
        self.heads.iter().map(|(actor, head)| Dot::new(*actor, head.dots)).collect()
    }

    /// Each actor with its latest write.
    pub(crate) fn latest(&self) -> impl Iterator<Item = (Actor, Hlc)> {
        self.heads.iter().map(|(actor, head)| (*actor, head.latest))
    }

    /// How many members there are.
    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// The approximate encoded size of the members, in bytes.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The members, in order.
    pub(crate) fn members(&self) -> impl Iterator<Item = &M> {
        self.members.iter().map(|(member, _)| member)
    }

    /// Each member with its dots.
    pub(crate) const fn dotted(&self) -> &SharedMap<M, MemberDots> {
        &self.members
    }

    pub(crate) fn without_members(&self) -> Self {
        Self { heads: self.heads.clone(), ..Self::default() }
    }

    /// Visits the members that `other` lacks or has with other dots, or all of them if it has other actors.
    pub(crate) fn visit_members_not_in(&self, other: Option<&Self>, visit: &mut dyn FnMut(&M, IndexedDots)) {
        let none = SharedMap::default();
        let comparable = other.filter(|other| other.heads.keys().eq(self.heads.keys())).map_or(&none, |other| &other.members);
        for (member, dots) in self.members.entries_not_in(comparable) {
            visit(member, dots.iter().map(|(actor, counter)| (self.heads.range(..actor).count(), *counter)).collect());
        }
    }

    /// Puts back a member that [`Self::without_members`] has left out. Returns `None` if an actor is unknown.
    pub(crate) fn restore(&mut self, member: M, dots: IndexedDots) -> Option<()> {
        let dots = dots.into_iter().map(|(index, counter)| Some((*self.heads.keys().nth(index)?, counter)));
        self.put(member, dots.collect::<Option<_>>()?);
        Some(())
    }

    /// The dots of a member; `None` if it is not there.
    pub(crate) fn dots_of(&self, member: &M) -> Option<VClock<Actor>> {
        self.members.get(member).map(|dots| clock_of(dots))
    }

    /// The actor's next dot, or `None` on overflow.
    pub(crate) fn next(&self, actor: &Actor) -> Option<u64> {
        self.heads.get(actor).map_or(Some(1), |head| head.dots.checked_add(1))
    }

    /// Whether every dot of the clock is known here.
    pub(crate) fn covers(&self, clock: &VClock<Actor>) -> bool {
        clock.iter().all(|dot| self.heads.get(dot.actor).is_some_and(|head| head.dots >= dot.counter))
    }

    /// Whether a write is the next of its actor (E2).
    pub(crate) fn fit(&self, write: &MembersWrite<M>) -> DeltaFit {
        let known = self.heads.get(&write.actor).map_or(0, |head| head.dots);
        match write.last() {
            Some(last) if last <= known => DeltaFit::Covered,
            Some(_) if known.checked_add(1) == Some(write.first) => DeltaFit::Next,
            _ => DeltaFit::Gap,
        }
    }

    /// Removes the dots of a member that a removal has observed.
    pub(crate) fn remove(&mut self, removed: &RemovedDots<M>) {
        let Some(mut dots) = self.members.remove(&removed.member) else { return };
        self.bytes -= removed.member.bytes();
        dots.retain(|(actor, counter)| *counter > removed.dots.get(actor));
        if !dots.is_empty() {
            self.put(removed.member.clone(), dots);
        }
    }

    /// Adds dots to a member, keeping the latest of each actor.
    fn put(&mut self, member: M, mut dots: MemberDots) {
        match self.members.get(&member) {
            Some(held) => dots.extend_from_slice(held),
            None => self.bytes += member.bytes(),
        }
        dots.sort_unstable_by_key(|(actor, counter)| (*actor, Reverse(*counter)));
        dots.dedup_by_key(|(actor, _)| *actor);
        self.members.insert(member, dots);
    }

    /// Adds a write's dots and members. The write must [fit](Self::fit) as the next one, and its removals must already be applied.
    ///
    /// # Errors
    /// [`StateConflict`] if a dot is out of order. The caller must then discard the state.
    pub(crate) fn add(&mut self, write: &MembersWrite<M>) -> Result<(), StateConflict> {
        if !matches!(self.fit(write), DeltaFit::Next) {
            return Err(StateConflict);
        }
        for (index, member) in (1..).zip(&write.added) {
            self.put(member.clone(), vec![(write.actor, write.first.saturating_add(index))]);
        }
        let latest = self.heads.get(&write.actor).map_or(write.at, |head| head.latest.max(write.at));
        self.heads.insert(write.actor, ActorHead { dots: write.last().ok_or(StateConflict)?, latest });
        Ok(())
    }

    /// Merges `other` into this set.
    ///
    /// # Errors
    /// [`StateConflict`] if one dot was used for two members (E3). Nothing has changed.
    pub(crate) fn join(&mut self, other: &Self) -> Result<(), StateConflict> {
        if self.heads.is_empty() {
            self.clone_from(other);
            return Ok(());
        }
        self.validate(other)?;
        let (mut joined, theirs) = (self.differing_from(other), other.differing_from(self));
        for ours in joined.iter() {
            self.members.remove(ours.val);
            self.bytes -= ours.val.bytes();
        }
        joined.merge(theirs);
        for entry in joined.iter() {
            self.put(entry.val.clone(), entry.rm_clock.into_iter().map(|dot| (dot.actor, dot.counter)).collect());
        }
        for (actor, theirs) in &other.heads {
            let head = self.heads.entry(*actor).or_insert(*theirs);
            *head = ActorHead { dots: head.dots.max(theirs.dots), latest: head.latest.max(theirs.latest) };
        }
        Ok(())
    }

    /// This set without the members that have the same dots in `other`, since a merge does not change those.
    fn differing_from(&self, other: &Self) -> Orswot<M, Actor> {
        let differing = self.members.iter().filter(|(member, dots)| other.members.get(member) != Some(dots));
        let mut adds: Vec<_> = differing.flat_map(|(member, dots)| dots.iter().map(|dot| (*dot, vec![member.clone()]))).collect();
        // `crdts` requires each actor's dots in order.
        adds.sort_unstable();
        adds.extend(self.heads.iter().map(|(actor, head)| ((*actor, head.dots), Vec::new())));
        let mut set = Orswot::new();
        for ((actor, counter), members) in adds {
            set.apply(Op::Add { dot: Dot::new(actor, counter), members });
        }
        set
    }

    /// The check of `validate_merge` in `crdts`, in linear time. The original is quadratic, and takes 6 ms for 1,000 members.
    fn validate(&self, other: &Self) -> Result<(), StateConflict> {
        let ours: BTreeMap<(Actor, u64), &M> = self.spent().collect();
        let twice = |(dot, theirs): ((Actor, u64), &M)| ours.get(&dot).is_some_and(|ours| *ours != theirs);
        if other.spent().any(twice) { Err(StateConflict) } else { Ok(()) }
    }

    fn spent(&self) -> impl Iterator<Item = ((Actor, u64), &M)> {
        self.members.iter().flat_map(|(member, dots)| dots.iter().map(move |dot| (*dot, member)))
    }
}

/// Converts a member's dots to the vector clock that a removal carries.
pub(crate) fn clock_of(dots: &[(Actor, u64)]) -> VClock<Actor> {
    dots.iter().map(|(actor, counter)| Dot::new(*actor, *counter)).collect()
}
