//! Tracks unreachable members, and decides when one may be retired (E7).
//!
//! ```text
//!   not seen alive --- away_max ---> overdue --- can_retire -> Retire (one at a time)
//!        ^                |                        |
//!        +-- seen again --+                        +--> kept, and the reason is logged
//! ```
//!
//! Absence times are only a hint, because they come from this daemon's own view. Retiring is safe even if the hint is wrong: the state
//! machine retires a specific store, and every member rejects that store from then on. `can_retire` protects against data loss.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use isochrone_ident::{NodeId, Slot, lock};
use isochrone_placement::ClassPlacement;
use tokio::time::Instant;

use crate::state::ClusterState;

/// When each unreachable member was first seen to be down. Clones share the map.
#[derive(Clone, Default)]
pub(crate) struct MemberAbsences(Arc<Mutex<BTreeMap<NodeId, Instant>>>);

impl MemberAbsences {
    fn since(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        lock(&self.0)
    }

    /// Records which members are down. Entries for nodes that are alive or not members are dropped.
    pub(crate) fn observe(&self, members: impl IntoIterator<Item = NodeId>, is_alive: impl Fn(NodeId) -> bool) {
        let mut since = self.since();
        let now = Instant::now();
        *since = members.into_iter().filter(|&node| !is_alive(node)).map(|node| (node, *since.get(&node).unwrap_or(&now))).collect();
    }

    /// Returns each unreachable member, and how long it has been unreachable.
    pub(crate) fn all(&self) -> BTreeMap<NodeId, Duration> {
        self.since().iter().map(|(&node, since)| (node, since.elapsed())).collect()
    }

    /// Returns the members that have been unreachable for at least `long`, longest first. Time before `begin` does not count.
    pub(crate) fn longer_than(&self, long: Duration, begin: Instant) -> Vec<NodeId> {
        let since = self.since();
        let mut overdue: Vec<_> = since.iter().filter(|(_, since)| begin.max(**since).elapsed() >= long).collect();
        overdue.sort_by_key(|&(&node, &since)| (since, node));
        overdue.into_iter().map(|(&node, _)| node).collect()
    }
}

/// Why an overdue member is not retired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetireBlocker {
    /// The data of a previously removed member is still being re-replicated.
    Settling,
    /// No live daemon has this slot's data. Only an operator may decide to give it up.
    LastCopy(Slot),
    /// Without the member, a majority of this strong slot's replicas would be gone. Only an operator may decide to accept that.
    StrongMajority(Slot),
}

impl fmt::Display for RetireBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Settling => write!(f, "the data of a previously removed member is still being re-replicated"),
            Self::StrongMajority(slot) => write!(
                f,
                "strong slot {slot} needs it for a majority of its replicas: bring it back, or give it up with `isochrone members remove --lost`"
            ),
            Self::LastCopy(slot) => write!(
                f,
                "no living member has a copy of its data in slot {slot}: bring it back, or give up its data with `isochrone members \
                 remove`"
            ),
        }
    }
}

/// Whether more than half of the members are alive.
pub(crate) fn sees_majority(state: &ClusterState, is_alive: impl Fn(NodeId) -> bool) -> bool {
    state.members.keys().filter(|&&node| is_alive(node)).count() > state.members.len() / 2
}

/// Checks whether the unreachable member `node` can be retired. It must not hold the last copy of any data, and no earlier removal may
/// still be rebalancing, unless this member is what blocks it. `counts` holds the replica counts that namespaces use.
pub(crate) fn can_retire(
    state: &ClusterState,
    node: NodeId,
    counts: &BTreeSet<usize>,
    is_alive: impl Fn(NodeId) -> bool,
) -> Result<(), RetireBlocker> {
    let eventual = &state.placement.eventual;
    if is_settling(state) && !state.eventual_classes().any(|class| blocks_move(class, node)) {
        return Err(RetireBlocker::Settling);
    }
    if let Some(cut) = state.strong_cuts(node).find(|cut| !cut.loses_nothing()) {
        return Err(RetireBlocker::StrongMajority(cut.slot));
    }
    let of_policies = state.policies.groups().iter().map(|group| (&group.class, usize::MAX));
    let layouts = Vec::from_iter(counts.iter().map(|&count| (eventual, count)).chain(of_policies));
    let is_last = |&slot: &Slot| layouts.iter().any(|&(class, count)| is_last_copy(class, slot, count, node, &is_alive));
    Slot::all().find(is_last).map_or(Ok(()), |slot| Err(RetireBlocker::LastCopy(slot)))
}

/// Whether the current table still lists a node that is not a member.
fn is_settling(state: &ClusterState) -> bool {
    state.placement.eventual.current().members().iter().any(|node| !state.members.contains_key(node))
}

/// Whether a slot's move is waiting for `node` to receive its data.
fn blocks_move(class: &ClassPlacement, node: NodeId) -> bool {
    let waits = |slot| match class.write_sets(slot) {
        (mut current, Some(mut next)) => next.any(|n| n == node) && !current.any(|n| n == node),
        _ => false,
    };
    class.moving_slots().any(waits)
}

/// Whether a namespace with `count` replicas reads `slot` from `node`, and from no other live replica.
fn is_last_copy(class: &ClassPlacement, slot: Slot, count: usize, node: NodeId, is_alive: impl Fn(NodeId) -> bool) -> bool {
    let row = || class.read_set(slot).take(count);
    row().any(|n| n == node) && !row().any(|n| n != node && is_alive(n))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a panic is how a test reports failure
pub(crate) mod tests {
    use std::assert_matches;

    use isochrone_ident::{ClusterName, Epoch, Incarnation, Region, StoreId};
    use isochrone_placement::Capacity;

    use super::*;
    use crate::command::{Command, CouncilId, Member, Outcome, SlotClass};
    use crate::tables::first_tables;

    fn member(node: u128) -> Member {
        Member {
            node: NodeId(node),
            store: StoreId(node),
            region: Region::new(&format!("r{node}")).unwrap(),
            zone: None,
            address: "there:1".into(),
            capacity: Capacity::ONE,
            incarnation: Incarnation(1),
        }
    }

    fn apply(state: &mut ClusterState, command: Command) {
        let outcome = state.apply(command);
        assert_matches!(outcome, Outcome::Applied { .. }, "{outcome:?}");
    }

    fn begin(state: &mut ClusterState, nodes: &[u128], width: u8) {
        let members: Vec<Member> = nodes.iter().map(|&n| member(n)).collect();
        let tables = first_tables(&members, width);
        let from = (state.placement.eventual.epoch, state.placement.strong.epoch);
        apply(state, Command::BeginEpoch { from, tables: Box::new(tables) });
    }

    fn complete(state: &mut ClusterState) {
        complete_strong(state);
        let from = state.placement.eventual.epoch;
        apply(state, Command::Moved { class: SlotClass::Eventual, from, slots: Slot::all().collect() });
    }

    fn complete_strong(state: &mut ClusterState) {
        let from = state.placement.strong.epoch;
        apply(state, Command::Moved { class: SlotClass::Strong, from, slots: Slot::all().collect() });
    }

    /// A stable cluster of nodes 1 to `count`, with `width` replicas per slot.
    pub(crate) fn cluster(count: u128, width: u8) -> ClusterState {
        let name = ClusterName::new("c").unwrap();
        let mut state = ClusterState::new(name.clone());
        let tables = Box::new(first_tables([&member(1)], width));
        let council = CouncilId(7);
        apply(&mut state, Command::Found { council, cluster: name, member: member(1), text: String::new(), width, tables });
        (2..=count).for_each(|n| apply(&mut state, Command::Join(member(n))));
        let all: Vec<u128> = (1..=count).collect();
        begin(&mut state, &all, width);
        complete(&mut state);
        state
    }

    fn verdict(state: &ClusterState, node: u128, counts: &[usize], away: &[u128]) -> Result<(), RetireBlocker> {
        can_retire(state, NodeId(node), &counts.iter().copied().collect(), |n| !away.contains(&n.0))
    }

    #[test]
    fn a_member_can_be_retired_if_live_replicas_have_all_its_data() {
        let state = cluster(3, 3);
        assert_eq!(verdict(&state, 3, &[usize::MAX], &[3]), Ok(()), "E7");
        assert!(sees_majority(&state, |n| n != NodeId(3)));
        assert!(!sees_majority(&state, |n| n == NodeId(1)), "one of three is no majority");
        assert!(!sees_majority(&cluster(2, 3), |n| n == NodeId(1)), "nor is one of two");
    }

    #[test]
    fn the_last_copy_of_a_slot_is_never_given_up() {
        let state = cluster(5, 2);
        assert_eq!(verdict(&state, 5, &[2], &[5]), Ok(()));
        assert_matches!(verdict(&state, 5, &[2], &[4, 5]), Err(RetireBlocker::LastCopy(_)), "slots that only 4 and 5 have");
        assert_matches!(verdict(&state, 5, &[1, 2], &[5]), Err(RetireBlocker::LastCopy(_)), "a namespace of one replica");
    }

    #[test]
    fn members_are_retired_one_at_a_time() {
        let mut state = cluster(5, 3);
        apply(&mut state, Command::Retire { node: NodeId(5), store: StoreId(5) });
        assert_eq!(verdict(&state, 4, &[3], &[4, 5]), Err(RetireBlocker::Settling));
        begin(&mut state, &[1, 2, 3, 4], 3);
        complete(&mut state);
        assert_eq!(verdict(&state, 4, &[3], &[4, 5]), Ok(()));
    }

    #[test]
    fn a_member_that_blocks_an_earlier_rebalance_can_be_retired() {
        let mut state = cluster(5, 3);
        apply(&mut state, Command::Retire { node: NodeId(5), store: StoreId(5) });
        begin(&mut state, &[1, 2, 3, 4], 3);
        assert_matches!(verdict(&state, 4, &[3], &[4]), Err(RetireBlocker::StrongMajority(_)), "sets of 4, 5 and another still count");
        complete_strong(&mut state);
        assert!(state.placement.eventual.is_moving() && state.placement.eventual.epoch == Epoch(2));
        assert_eq!(verdict(&state, 4, &[3], &[4]), Ok(()), "or the move would wait for it for ever");
    }

    #[tokio::test(start_paused = true)]
    async fn an_absence_counts_from_when_it_was_first_noticed_and_ends_when_seen() {
        let (absences, begin) = (MemberAbsences::default(), Instant::now());
        let second = Duration::from_secs(1);
        let members = [NodeId(1), NodeId(2), NodeId(3)];
        absences.observe(members, |n| n != NodeId(2));
        tokio::time::advance(second).await;
        absences.observe(members, |n| n == NodeId(1));
        tokio::time::advance(second).await;
        assert_eq!(absences.all(), BTreeMap::from([(NodeId(2), 2 * second), (NodeId(3), second)]));
        assert_eq!(absences.longer_than(second, begin), [NodeId(2), NodeId(3)]);
        assert_eq!(absences.longer_than(2 * second, begin), [NodeId(2)]);
        assert!(absences.longer_than(2 * second, begin + second).is_empty(), "a new leader restarts the count");
        absences.observe([NodeId(1), NodeId(3)], |_| true);
        assert!(absences.all().is_empty());
    }
}
