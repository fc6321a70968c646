//! The replica sets of a slot, and the quorum test (Q1).

use std::ops::{BitOr, BitOrAssign};

use isochrone_ident::{Epoch, Slot};
use serde::{Deserialize, Serialize};

use crate::{Member, Phase, SlotState, TableHash};

/// A member of a replica set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Replica {
    /// The acceptor.
    pub member: Member,
    /// The epoch since which it has been in every set. A replica that left and rejoined has a later epoch, and starts empty (Q4).
    pub joined: Epoch,
}

/// The replica sets of a slot in one phase, as decided by the council. At most two are active (Q1).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// The slot.
    pub slot: Slot,
    /// The phase: STABLE exactly when [`Configuration::next`] is `None`.
    pub phase: Phase,
    /// The digest of the placement tables that the sets come from. Every message carries it (Q4).
    pub table: TableHash,
    /// R_e, in order of preference. The first replica is the slot's initial owner (Q18).
    pub current: Vec<Replica>,
    /// R_{e+1}, while the slot is moving to it.
    pub next: Option<Vec<Replica>>,
}

/// The slot, phase and table digest that every message carries (Q4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Scope {
    /// The slot.
    pub slot: Slot,
    /// The slot's phase at the sender.
    pub phase: Phase,
    /// The digest of the sender's placement tables.
    pub table: TableHash,
}

/// A set of members of one configuration, as a bitmap because votes are counted millions of times a second. It is meaningless with any
/// other configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Votes(u64);

impl Votes {
    /// The empty set.
    pub const NOBODY: Self = Self(0);

    /// Whether `those` is a subset of this set.
    #[must_use]
    pub const fn contains(self, those: Self) -> bool {
        self.0 & those.0 == those.0
    }

    /// Returns this set minus `those`.
    #[must_use]
    pub const fn without(self, those: Self) -> Self {
        Self(self.0 & !those.0)
    }

    /// Whether the single `vote` is in this set. Always false for [`Votes::NOBODY`].
    #[must_use]
    pub const fn has(self, vote: Self) -> bool {
        vote.0 != 0 && self.contains(vote)
    }
}

impl BitOr for Votes {
    type Output = Self;

    fn bitor(self, others: Self) -> Self {
        Self(self.0 | others.0)
    }
}

impl BitOrAssign for Votes {
    fn bitor_assign(&mut self, others: Self) {
        *self = *self | others;
    }
}

/// A phase change that is not allowed from the current configuration. Nothing has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMove {
    /// The next move begins only from STABLE (Q14g).
    #[error("slot {0} is already moving")]
    Moving(Slot),
    /// A move ends only from JOINT (Q14f).
    #[error("slot {0} is not moving")]
    NotMoving(Slot),
    /// The new replica set is empty, so it could never form a quorum.
    #[error("slot {0} cannot move to an empty replica set")]
    Nobody(Slot),
}

impl Configuration {
    /// The first configuration of a slot.
    #[must_use]
    pub fn first(slot: Slot, table: TableHash, members: impl IntoIterator<Item = Member>) -> Self {
        let joined = Epoch(0);
        let current = members.into_iter().map(|member| Replica { member, joined }).collect();
        Self { slot, phase: Phase::stable(joined), table, current, next: None }
    }

    /// Starts a move, from phase 2e to 2e + 1 (Q14a). Both sets vote in the result. Members that stay keep their join epoch.
    ///
    /// # Errors
    /// [`InvalidMove`] if the slot is not STABLE or `members` is empty.
    pub fn begin(&self, table: TableHash, members: impl IntoIterator<Item = Member>) -> Result<Self, InvalidMove> {
        if self.next.is_some() {
            return Err(InvalidMove::Moving(self.slot));
        }
        let coming = Epoch(self.phase.epoch().0 + 1);
        let joined = |member| self.current.iter().find(|replica| replica.member == member).map_or(coming, |replica| replica.joined);
        let next: Vec<Replica> = members.into_iter().map(|member| Replica { member, joined: joined(member) }).collect();
        if next.is_empty() {
            return Err(InvalidMove::Nobody(self.slot));
        }
        Ok(Self { phase: self.phase.next(), table, next: Some(next), ..self.clone() })
    }

    /// Completes a move, from phase 2e + 1 to 2e + 2, once every key is certified (Q14f). Only the new set votes in the result.
    ///
    /// # Errors
    /// [`InvalidMove::NotMoving`] unless the slot is JOINT.
    pub fn complete(&self) -> Result<Self, InvalidMove> {
        let current = self.next.clone().ok_or(InvalidMove::NotMoving(self.slot))?;
        Ok(Self { phase: self.phase.next(), current, next: None, ..self.clone() })
    }

    /// Returns the scope of messages sent under this configuration.
    #[must_use]
    pub const fn scope(&self) -> Scope {
        Scope { slot: self.slot, phase: self.phase, table: self.table }
    }

    /// Returns each voting member once.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.those(self.everybody())
    }

    /// Returns the votes of all members.
    #[must_use]
    pub fn everybody(&self) -> Votes {
        self.replicas().fold(Votes::NOBODY, |votes, replica| votes | self.vote_of(replica.member))
    }

    /// Returns a member's vote, or [`Votes::NOBODY`] for a non-member.
    #[must_use]
    pub fn vote_of(&self, member: Member) -> Votes {
        self.replicas().position(|replica| replica.member == member).map_or(Votes::NOBODY, vote_at)
    }

    /// Returns the members in `votes`.
    pub fn those(&self, votes: Votes) -> impl Iterator<Item = Member> {
        let voters = self.replicas().enumerate().filter(move |(index, _)| votes.has(vote_at(*index)));
        voters.map(|(_, replica)| replica.member)
    }

    /// Returns the epoch since which `member` has been in every set, or `None` for a non-member.
    #[must_use]
    pub fn joined(&self, member: Member) -> Option<Epoch> {
        self.replicas().find(|replica| replica.member == member).map(|replica| replica.joined)
    }

    /// Whether the keys that `member` held when its slot had the state `earlier` still count, because it has been in every set since (Q4).
    #[must_use]
    pub fn keeps_keys(&self, member: Member, earlier: &SlotState) -> bool {
        let newest_set = earlier.phase.next().epoch();
        earlier.joined.is_some() && self.joined(member).is_some_and(|joined| joined <= newest_set)
    }

    /// Whether the slot is moving to other members. If it only has the phase of another table's move, there is nothing to certify.
    #[must_use]
    pub fn changes_members(&self) -> bool {
        self.next.as_ref().is_some_and(|next| next.len() != self.current.len() || self.members().count() != next.len())
    }

    fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.current.iter().chain(self.next.iter().flatten())
    }

    /// Whether `votes` is a quorum (Q1): a majority of R_e and, in JOINT, also a majority of R_{e+1}.
    #[must_use]
    pub fn is_quorum(&self, votes: Votes) -> bool {
        self.is_majority_of_current(votes) && (self.next.is_none() || self.is_majority_of_next(votes))
    }

    /// Whether a quorum is still possible without the members in `refused`.
    #[must_use]
    pub fn can_do_without(&self, refused: Votes) -> bool {
        self.is_quorum(self.everybody().without(refused))
    }

    /// Whether `votes` is a majority of R_e (Q14b, Q14d).
    #[must_use]
    pub fn is_majority_of_current(&self, votes: Votes) -> bool {
        let cast = (0..self.current.len()).filter(|&index| votes.has(vote_at(index))).count();
        cast > self.current.len() / 2
    }

    /// Whether `votes` is a majority of R_{e+1} (Q14d). False in STABLE.
    #[must_use]
    pub fn is_majority_of_next(&self, votes: Votes) -> bool {
        let Some(next) = &self.next else { return false };
        let cast = next.iter().filter(|replica| votes.has(self.vote_of(replica.member))).count();
        cast > next.len() / 2
    }
}

/// Returns the vote at an index into the two sets concatenated. An index past the last bit has no vote, so that an oversized set never
/// reaches a majority.
const fn vote_at(index: usize) -> Votes {
    if index < u64::BITS as usize { Votes(1 << index) } else { Votes::NOBODY }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use isochrone_ident::{NodeId, StoreId};

    use super::*;

    fn member(n: u8) -> Member {
        Member { node: NodeId(u128::from(n)), store: StoreId(u128::from(n)) }
    }

    fn first(members: impl IntoIterator<Item = u8>) -> Configuration {
        Configuration::first(Slot::of_hash(7), TableHash(1), members.into_iter().map(member))
    }

    fn subsets(n: u8) -> impl Iterator<Item = BTreeSet<Member>> {
        (0_u16..1 << n).map(move |bits| (0..n).filter(|i| bits >> i & 1 == 1).map(member).collect())
    }

    fn is_quorum<'a>(of: &Configuration, set: impl IntoIterator<Item = &'a Member>) -> bool {
        of.is_quorum(set.into_iter().fold(Votes::NOBODY, |votes, &member| votes | of.vote_of(member)))
    }

    fn assert_quorums_intersect(a: &Configuration, b: &Configuration, n: u8) {
        let of_b: Vec<_> = subsets(n).filter(|set| is_quorum(b, set)).collect();
        for set in subsets(n).filter(|set| is_quorum(a, set)) {
            assert!(of_b.iter().all(|other| !set.is_disjoint(other)), "{set:?} misses one of {b:?}");
        }
    }

    #[test]
    fn q1_quorums_of_adjacent_phases_intersect_for_up_to_seven_members() {
        for n in 1..=7 {
            let stable = first(0..n);
            assert_quorums_intersect(&stable, &stable, n);
            for (from, to) in [(0..n.div_ceil(2), n / 2..n), (0..n, 0..n / 2 + 1), (0..n / 2 + 1, 0..n)] {
                let before = first(from);
                let joint = before.begin(TableHash(2), to.map(member)).expect("STABLE");
                let after = joint.complete().expect("JOINT");
                for (a, b) in [(&before, &joint), (&joint, &joint), (&joint, &after)] {
                    assert_quorums_intersect(a, b, n);
                }
            }
        }
    }

    #[test]
    fn q1_a_member_of_both_sets_votes_in_both_and_is_listed_once() {
        let joint = first([0, 1, 2]).begin(TableHash(2), [2, 3, 4].map(member)).expect("STABLE");
        assert_eq!(joint.members().collect::<Vec<_>>(), [0, 1, 2, 3, 4].map(member));
        assert!(is_quorum(&joint, &[1, 2, 3].map(member)) && !is_quorum(&joint, &[0, 1, 2].map(member)));
        assert!(joint.can_do_without(joint.vote_of(member(0)) | joint.vote_of(member(4))));
        assert!(!joint.can_do_without(joint.vote_of(member(0)) | joint.vote_of(member(1))));
        assert_eq!(joint.vote_of(member(9)), Votes::NOBODY);
    }

    #[test]
    fn q1_a_set_too_large_for_the_bitmap_has_no_quorum() {
        let many = first(0..200);
        assert!(!many.is_quorum(many.everybody()));
    }

    #[test]
    fn q4_a_replica_keeps_its_join_epoch_unless_it_leaves_and_rejoins() {
        let one = first([0, 1, 2]);
        let two = one.begin(TableHash(2), [1, 2, 3].map(member)).and_then(|c| c.complete()).expect("a move");
        let three = two.begin(TableHash(3), [0, 2, 3].map(member)).and_then(|c| c.complete()).expect("a move");
        assert_eq!([0, 2, 3].map(|n| three.joined(member(n))), [Some(Epoch(2)), Some(Epoch(0)), Some(Epoch(1))]);
        assert_eq!(three.joined(member(1)), None);
        assert_eq!(three.phase, Phase(4));
    }

    #[test]
    fn q14_a_move_begins_in_stable_and_ends_in_joint() {
        let stable = first([0, 1, 2]);
        let joint = stable.begin(TableHash(2), [1, 2, 3].map(member)).expect("STABLE");
        assert_eq!(joint.begin(TableHash(3), [member(0)]), Err(InvalidMove::Moving(stable.slot)));
        assert_eq!(stable.complete(), Err(InvalidMove::NotMoving(stable.slot)));
        assert_eq!(stable.begin(TableHash(3), []), Err(InvalidMove::Nobody(stable.slot)));
    }

    #[test]
    fn q15_a_lost_disk_is_another_member() {
        let stable = first([0, 1, 2]);
        let replaced = Member { store: StoreId(77), ..member(0) };
        assert_eq!(stable.joined(replaced), None);
        assert!(!is_quorum(&stable, &[replaced, member(1)]));
        assert!(is_quorum(&stable, &[member(0), member(1)]));
    }
}
