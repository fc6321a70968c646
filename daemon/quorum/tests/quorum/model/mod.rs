//! Model checks of the real acceptor, proposer and mover (Q5 to Q9, Q14), and of read leases (Q23 to Q27). They explore every
//! interleaving of messages, timeouts and a move for a few clients, and test each history for linearizability.
//!
//! ```text
//!   Ask(client)  Deliver(message)  Timeout(client)  Move ──> the next state, if it was not seen before ──> is its history linearizable?
//! ```
//!
//! A message that is never delivered models a lost one. Unsynced rows, duplicate messages and clock drift are left to the random
//! simulations in `checker`.
//!
//! The default bounds finish within a minute. Reads concurrent with a write are explored exhaustively, and writers and moves only to a
//! fixed depth. To explore those exhaustively too, which takes much more time and memory:
//!
//! ```text
//! ISOCHRONE_QUORUM_MODEL=large cargo test --release -p isochrone-quorum model::
//! ```

mod cluster;
mod leases;

use cluster::{Action, Cluster, Op, State};
use isochrone_quorum::Mutation;
use leases::LeaseBounds;
use stateright::{Checker, Model, Property};

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.initial_state()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.possible(state, actions);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        self.after(state, &action)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("linearizable", |_, state: &State| state.is_linearizable()),
            Property::sometimes("over", |cluster: &Self, state: &State| cluster.is_over(state)),
        ]
    }
}

#[allow(clippy::disallowed_methods)] // The environment sets the exploration depth.
fn is_large() -> bool {
    std::env::var("ISOCHRONE_QUORUM_MODEL").is_ok_and(|size| size == "large")
}

fn cluster(scripts: &[&[Op]]) -> Cluster {
    let scripts = scripts.iter().map(|script| script.to_vec()).collect();
    Cluster { scripts, completed: 0, timeouts: 0, first: vec![0, 1, 2], then: None, leases: None, mutation: None }
}

/// Explores all states, or only those within `steps` steps.
#[allow(clippy::disallowed_methods, clippy::disallowed_macros)] // Uses all cores, and prints statistics.
fn explore(what: &str, cluster: Cluster, steps: Option<usize>) -> impl Checker<Cluster> + use<> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let builder = cluster.checker().threads(threads);
    let builder = if let Some(steps) = steps { builder.target_max_depth(steps) } else { builder };
    let checker = builder.spawn_bfs().join();
    println!("{what}: {} states, {} steps deep", checker.unique_state_count(), checker.max_depth());
    checker
}

/// Asserts that every reachable state is linearizable, and that a final state is reachable.
fn holds(what: &str, cluster: Cluster) {
    explore(what, cluster, None).assert_properties();
}

/// Asserts linearizability within `steps` steps, or exhaustively if `ISOCHRONE_QUORUM_MODEL=large`.
fn holds_within(steps: usize, what: &str, cluster: Cluster) {
    if is_large() {
        return holds(what, cluster);
    }
    assert!(explore(what, cluster, Some(steps)).discovery("linearizable").is_none(), "{what} is not linearizable");
}

/// Asserts that the planted bug leads to a state that is not linearizable.
fn assert_detects(mutation: Mutation, cluster: Cluster) {
    let checker = explore(&format!("without {mutation:?}"), Cluster { mutation: Some(mutation), ..cluster }, None);
    assert!(checker.discovery("linearizable").is_some(), "{mutation:?} was not detected");
}

#[test]
fn q9_reads_concurrent_with_a_write_are_linearizable() {
    let readers = cluster(&[&[Op::Put(1)], &[Op::Get, Op::Get]]);
    holds("one client writes while another reads twice", readers.clone());
    assert_detects(Mutation::NoWriteBack, readers);
}

#[test]
fn q6_q8_two_writers_are_linearizable_and_their_promises_are_kept() {
    let writers = Cluster { completed: 1, ..cluster(&[&[Op::Put(1), Op::GetForUpdate], &[Op::Put(2)]]) };
    assert_detects(Mutation::NoPromiseOnAccept, writers.clone());
    holds_within(8, "a second writer contends for a warm key", Cluster { timeouts: 1, ..writers });
}

#[test]
fn q14_a_write_before_a_move_is_visible_during_and_after_it() {
    let moved = Cluster { completed: 1, then: Some(vec![1, 2, 3]), ..cluster(&[&[Op::Put(1)], &[Op::Get]]) };
    assert_detects(Mutation::NoSweep, moved.clone());
    holds_within(10, "a client reads while the slot moves", moved);
}

/// A holder beside a client that has written the key, and writes it again in one round.
fn leased(bounds: LeaseBounds) -> Cluster {
    Cluster { completed: 1, leases: Some(bounds), ..cluster(&[&[Op::Put(1), Op::Put(2)]]) }
}

/// The same with one acceptor, which leaves room for more time and more leases.
fn leased_from_one(bounds: LeaseBounds) -> Cluster {
    Cluster { first: vec![0], ..leased(bounds) }
}

#[test]
fn q23_a_write_waits_for_the_release_of_a_lease() {
    let held = leased(LeaseBounds { issued: 2, ..LeaseBounds::default() });
    assert!(held.initial_state().leased_read().is_some());
    holds("a write revokes a lease", held.clone());
    assert_detects(Mutation::IgnoreLeases, held);
}

#[test]
fn q24_a_lease_that_is_acquired_during_a_write_has_a_chosen_value() {
    let racing = Cluster { leases: Some(LeaseBounds { reads: 1, ..LeaseBounds::default() }), ..cluster(&[&[Op::Put(1)], &[Op::Get]]) };
    assert_detects(Mutation::LeaseWithoutAgreement, racing.clone());
    holds_within(9, "a lease is acquired while a missing key is written and read", racing);
}

#[test]
fn q25_terms_expire_at_the_holder_first() {
    let timed = leased_from_one(LeaseBounds { ticks: 3, polls: 2, ..LeaseBounds::default() });
    holds("terms are renewed and expire, and leases are acquired again", timed.clone());
    for bug in [Mutation::TermSinceResponse, Mutation::ReviveTerm] {
        assert_detects(bug, timed.clone());
    }
    let suspended = leased_from_one(LeaseBounds { ticks: 2, polls: 2, is_suspended: true, ..LeaseBounds::default() });
    holds("the holder is suspended", suspended.clone());
    assert_detects(Mutation::IgnoreSuspend, suspended);
}

#[test]
fn q24_a_late_release_frees_no_later_lease() {
    let scripts = vec![vec![Op::Put(1), Op::Put(2), Op::Put(3)]];
    let twice = Cluster { scripts, ..leased_from_one(LeaseBounds { issued: 1, ticks: 2, polls: 1, ..LeaseBounds::default() }) };
    holds("a key is leased again between two writes", twice.clone());
    assert_detects(Mutation::ReleaseAnyLease, twice);
}

#[test]
fn q26_a_restarted_acceptor_honours_the_leases_that_it_has_lost() {
    let restarted = leased(LeaseBounds { issued: 2, restarts: 1, ticks: 2, ..LeaseBounds::default() });
    assert_detects(Mutation::NoQuarantine, restarted.clone());
    holds_within(9, "an acceptor restarts under a lease", restarted);
}

#[test]
fn q27_a_move_ends_the_leases_of_the_old_replicas() {
    let moved = Cluster { then: Some(vec![1]), ..leased_from_one(LeaseBounds { issued: 1, ..LeaseBounds::default() }) };
    assert_detects(Mutation::SealPastLeases, moved.clone());
    holds_within(14, "the slot moves under a lease", moved);
}
