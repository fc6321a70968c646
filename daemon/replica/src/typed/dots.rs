//! Members that are there as long as one of the dots they were added with has not been seen by a removal.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::Hash;

use bytes::Bytes;
use crdts::orswot::Op;
use crdts::{CmRDT, CvRDT, Dot, Orswot, VClock};
use isochrone_ident::Hlc;

use super::change::Actor;
use super::delta::{Clash, Fit, Removed, Write};

/// What a member of a [`Dots`] must be.
pub(crate) trait Member: Clone + Ord + Hash + Debug {
    /// About how many bytes it takes up, encoded, without its dots.
    fn bytes(&self) -> usize;
}

/// What a member's dots take, mostly.
pub(crate) const DOT_BYTES: usize = 6;
/// What the version in a member takes.
pub(crate) const VERSION_BYTES: usize = 40;

impl Member for Bytes {
    fn bytes(&self) -> usize {
        DOT_BYTES + self.len()
    }
}

/// How far an actor has come in one life of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Head {
    /// Its dots 1 to this one are known. Never 0.
    pub(crate) dots: u64,
    /// Its latest write.
    pub(crate) latest: Hlc,
}

/// An observed-remove set of `crdts`. Each added member takes a dot of its own, and each write takes one more before them, so that a lost removal shows as a gap too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Dots<M: Member> {
    set: Orswot<M, Actor>,
    /// The set's clock, and the time of each actor's latest write.
    heads: BTreeMap<Actor, Head>,
    /// What the members take up together: asked for with every write and every copy in memory, and each look at a member costs two clocks.
    bytes: usize,
}

impl<M: Member> Default for Dots<M> {
    fn default() -> Self {
        Self { set: Orswot::new(), heads: BTreeMap::new(), bytes: 0 }
    }
}

impl<M: Member> Dots<M> {
    /// Builds a state from its plain parts: the heads, and each member with its dots.
    ///
    /// # Errors
    /// [`Clash`] when a member has no dot, a dot two members, or a dot is beyond its actor's head.
    pub(crate) fn new(heads: BTreeMap<Actor, Head>, members: Vec<(M, Vec<(Actor, u64)>)>) -> Result<Self, Clash> {
        let bytes = members.iter().map(|(member, _)| member.bytes()).sum();
        let mut dots = Vec::with_capacity(members.len());
        for (member, of_member) in members {
            if of_member.is_empty() {
                return Err(Clash);
            }
            dots.extend(of_member.into_iter().map(|(actor, counter)| (actor, counter, member.clone())));
        }
        dots.sort_unstable();
        let twice = dots.windows(2).any(|pair| (pair[0].0, pair[0].1) == (pair[1].0, pair[1].1));
        let beyond = dots.iter().any(|(actor, counter, _)| *counter == 0 || heads.get(actor).is_none_or(|head| head.dots < *counter));
        if twice || beyond || heads.values().any(|head| head.dots == 0) {
            return Err(Clash);
        }
        let mut set = Orswot::new();
        for (actor, counter, member) in dots {
            set.apply(Op::Add { dot: Dot::new(actor, counter), members: vec![member] });
        }
        for (actor, head) in &heads {
            set.apply(Op::Add { dot: Dot::new(*actor, head.dots), members: Vec::new() });
        }
        Ok(Self { set, heads, bytes })
    }

    pub(crate) const fn heads(&self) -> &BTreeMap<Actor, Head> {
        &self.heads
    }

    pub(crate) fn clock(&self) -> VClock<Actor> {
        self.set.clock()
    }

    /// Each actor with its latest write.
    pub(crate) fn latest(&self) -> impl Iterator<Item = (Actor, Hlc)> {
        self.heads.iter().map(|(actor, head)| (*actor, head.latest))
    }

    /// How many members there are.
    pub(crate) fn len(&self) -> usize {
        self.set.iter().size_hint().0
    }

    /// About how many bytes the members take up, encoded.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Each member with its dots, in no order.
    pub(crate) fn members(&self) -> impl Iterator<Item = (&M, VClock<Actor>)> {
        self.set.iter().map(|entry| (entry.val, entry.rm_clock))
    }

    /// The dots of a member; `None` if it is not there.
    pub(crate) fn dots_of(&self, member: &M) -> Option<VClock<Actor>> {
        let found = self.set.contains(member);
        found.val.then_some(found.rm_clock)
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
    pub(crate) fn fit(&self, write: &Write<M>) -> Fit {
        let known = self.heads.get(&write.actor).map_or(0, |head| head.dots);
        match write.last() {
            Some(last) if last <= known => Fit::Covered,
            Some(_) if known.checked_add(1) == Some(write.first) => Fit::Next,
            _ => Fit::Gap,
        }
    }

    /// Removes what a removal has seen of a member.
    pub(crate) fn remove(&mut self, removed: &Removed<M>) {
        self.apply(Op::Rm { clock: removed.dots.clone(), members: vec![removed.member.clone()] }, Some(&removed.member));
    }

    /// Carries out an operation on one member at most.
    fn apply(&mut self, op: Op<M, Actor>, member: Option<&M>) {
        let is_there = |set: &Orswot<M, Actor>| member.is_some_and(|member| set.contains(member).val);
        let before = is_there(&self.set);
        self.set.apply(op);
        let bytes = member.map_or(0, Member::bytes);
        match (before, is_there(&self.set)) {
            (false, true) => self.bytes += bytes,
            (true, false) => self.bytes -= bytes,
            _ => {}
        }
    }

    /// Takes a write's dots and members; its removals were carried out before. Only for one that [fits](Self::fit) as the next.
    ///
    /// # Errors
    /// [`Clash`] when a dot is out of order after all; the state must be thrown away.
    pub(crate) fn add(&mut self, write: &Write<M>) -> Result<(), Clash> {
        self.take(Dot::new(write.actor, write.first), None)?;
        for (place, member) in (1..).zip(&write.added) {
            self.take(Dot::new(write.actor, write.first.saturating_add(place)), Some(member))?;
        }
        let latest = self.heads.get(&write.actor).map_or(write.at, |head| head.latest.max(write.at));
        self.heads.insert(write.actor, Head { dots: write.last().ok_or(Clash)?, latest });
        Ok(())
    }

    fn take(&mut self, dot: Dot<Actor>, member: Option<&M>) -> Result<(), Clash> {
        let op = Op::Add { dot, members: member.cloned().into_iter().collect() };
        self.set.validate_op(&op).map_err(|_| Clash)?;
        self.apply(op, member);
        Ok(())
    }

    /// Joins.
    ///
    /// # Errors
    /// [`Clash`] when one dot was spent on two members (E3); nothing has changed.
    pub(crate) fn join(&mut self, other: &Self) -> Result<(), Clash> {
        if self.heads.is_empty() {
            self.clone_from(other);
            return Ok(());
        }
        self.validate(other)?;
        self.set.merge(other.set.clone());
        self.bytes = self.members().map(|(member, _)| member.bytes()).sum();
        for (actor, theirs) in &other.heads {
            let head = self.heads.entry(*actor).or_insert(*theirs);
            *head = Head { dots: head.dots.max(theirs.dots), latest: head.latest.max(theirs.latest) };
        }
        Ok(())
    }

    /// What the crate's `validate_merge` checks, in linear instead of quadratic time (1,000 members took it 6 ms).
    fn validate(&self, other: &Self) -> Result<(), Clash> {
        let ours: BTreeMap<(Actor, u64), &M> = self.spent().collect();
        let twice = |(dot, theirs): ((Actor, u64), &M)| ours.get(&dot).is_some_and(|ours| *ours != theirs);
        if other.spent().any(twice) { Err(Clash) } else { Ok(()) }
    }

    fn spent(&self) -> impl Iterator<Item = ((Actor, u64), &M)> {
        self.members().flat_map(|(member, dots)| dots.into_iter().map(move |dot| ((dot.actor, dot.counter), member)))
    }
}
