//! Members that are there as long as one of the dots they were added with has not been seen by a removal.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::Hash;

use bytes::Bytes;
use crdts::orswot::Op;
use crdts::{CmRDT, CvRDT, Dot, Orswot, VClock};
use isochrone_ident::Hlc;

use super::change::Actor;
use super::delta::{DeltaFit, MembersWrite, RemovedDots, StateClash};
use super::shared_map::SharedMap;

/// What a member of a [`DottedSet`] must be.
pub(crate) trait DottedMember: Clone + Ord + Hash + Debug {
    /// About how many bytes it takes up, encoded, without its dots.
    fn bytes(&self) -> usize;
}

/// What a member's dots take, mostly.
pub(crate) const DOT_BYTES: usize = 6;
/// What the version in a member takes.
pub(crate) const VERSION_BYTES: usize = 40;

impl DottedMember for Bytes {
    fn bytes(&self) -> usize {
        DOT_BYTES + self.len()
    }
}

/// How far an actor has come in one life of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ActorHead {
    /// Its dots 1 to this one are known. Never 0.
    pub(crate) dots: u64,
    /// Its latest write.
    pub(crate) latest: Hlc,
}

/// The dots of one member: the latest of each actor that has added it, in the order of the actors.
pub(crate) type MemberDots = Vec<(Actor, u64)>;

/// An observed-remove set, joined as an `Orswot` of `crdts` and kept in order, so that a write touches only its own members.
/// Each added member takes a dot of its own, and each write takes one more before them, so that a lost removal shows as a gap too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DottedSet<M: DottedMember> {
    members: SharedMap<M, MemberDots>,
    /// The set's clock, and the time of each actor's latest write.
    heads: BTreeMap<Actor, ActorHead>,
    /// What the members take up together: asked for with every write and every copy in memory.
    bytes: usize,
}

impl<M: DottedMember> Default for DottedSet<M> {
    fn default() -> Self {
        Self { members: SharedMap::default(), heads: BTreeMap::new(), bytes: 0 }
    }
}

impl<M: DottedMember> DottedSet<M> {
    /// Builds a state from its plain parts: the heads, and each member with its dots.
    ///
    /// # Errors
    /// [`StateClash`] when a member has no dot, a dot two members, or a dot is beyond its actor's head.
    pub(crate) fn new(heads: BTreeMap<Actor, ActorHead>, members: Vec<(M, MemberDots)>) -> Result<Self, StateClash> {
        let mut spent: Vec<(u64, &Actor)> = members.iter().flat_map(|(_, dots)| dots).map(|(actor, counter)| (*counter, actor)).collect();
        spent.sort_unstable();
        let twice = spent.windows(2).any(|pair| pair[0] == pair[1]);
        let beyond = spent.iter().any(|(counter, actor)| *counter == 0 || heads.get(actor).is_none_or(|head| head.dots < *counter));
        if twice || beyond || heads.values().any(|head| head.dots == 0) || members.iter().any(|(_, dots)| dots.is_empty()) {
            return Err(StateClash);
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

    /// About how many bytes the members take up, encoded.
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

    /// The dots of a member; `None` if it is not there.
    pub(crate) fn dots_of(&self, member: &M) -> Option<VClock<Actor>> {
        self.members.get(member).map(|dots| clock_of(dots))
    }

    /// The actor's next dot; `None` once all are used up.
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

    /// Removes what a removal has seen of a member.
    pub(crate) fn remove(&mut self, removed: &RemovedDots<M>) {
        let Some(mut dots) = self.members.remove(&removed.member) else { return };
        self.bytes -= removed.member.bytes();
        dots.retain(|(actor, counter)| *counter > removed.dots.get(actor));
        if !dots.is_empty() {
            self.put(removed.member.clone(), dots);
        }
    }

    /// Gives a member these dots beside those that it has.
    fn put(&mut self, member: M, mut dots: MemberDots) {
        match self.members.get(&member) {
            Some(held) => dots.extend_from_slice(held),
            None => self.bytes += member.bytes(),
        }
        dots.sort_unstable_by_key(|(actor, counter)| (*actor, Reverse(*counter)));
        dots.dedup_by_key(|(actor, _)| *actor);
        self.members.insert(member, dots);
    }

    /// Takes a write's dots and members; its removals were carried out before. Only for one that [fits](Self::fit) as the next.
    ///
    /// # Errors
    /// [`StateClash`] when a dot is out of order after all; the state must be thrown away.
    pub(crate) fn add(&mut self, write: &MembersWrite<M>) -> Result<(), StateClash> {
        if !matches!(self.fit(write), DeltaFit::Next) {
            return Err(StateClash);
        }
        for (place, member) in (1..).zip(&write.added) {
            self.put(member.clone(), vec![(write.actor, write.first.saturating_add(place))]);
        }
        let latest = self.heads.get(&write.actor).map_or(write.at, |head| head.latest.max(write.at));
        self.heads.insert(write.actor, ActorHead { dots: write.last().ok_or(StateClash)?, latest });
        Ok(())
    }

    /// Joins.
    ///
    /// # Errors
    /// [`StateClash`] when one dot was spent on two members (E3); nothing has changed.
    pub(crate) fn join(&mut self, other: &Self) -> Result<(), StateClash> {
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

    /// This set without the members that have the same dots in `other`: a join leaves those as they are.
    fn differing_from(&self, other: &Self) -> Orswot<M, Actor> {
        let differing = self.members.iter().filter(|(member, dots)| other.members.get(member) != Some(dots));
        let mut adds: Vec<_> = differing.flat_map(|(member, dots)| dots.iter().map(|dot| (*dot, vec![member.clone()]))).collect();
        // The crate takes an actor's dots only in their order.
        adds.sort_unstable();
        adds.extend(self.heads.iter().map(|(actor, head)| ((*actor, head.dots), Vec::new())));
        let mut set = Orswot::new();
        for ((actor, counter), members) in adds {
            set.apply(Op::Add { dot: Dot::new(actor, counter), members });
        }
        set
    }

    /// What the crate's `validate_merge` checks, in linear instead of quadratic time (1,000 members took it 6 ms).
    fn validate(&self, other: &Self) -> Result<(), StateClash> {
        let ours: BTreeMap<(Actor, u64), &M> = self.spent().collect();
        let twice = |(dot, theirs): ((Actor, u64), &M)| ours.get(&dot).is_some_and(|ours| *ours != theirs);
        if other.spent().any(twice) { Err(StateClash) } else { Ok(()) }
    }

    fn spent(&self) -> impl Iterator<Item = ((Actor, u64), &M)> {
        self.members.iter().flat_map(|(member, dots)| dots.iter().map(move |dot| (*dot, member)))
    }
}

/// A member's dots as a removal names them.
pub(crate) fn clock_of(dots: &[(Actor, u64)]) -> VClock<Actor> {
    dots.iter().map(|(actor, counter)| Dot::new(*actor, *counter)).collect()
}
