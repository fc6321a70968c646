//! A randomised checker for the real acceptor, proposer, mover and collector (Q1 to Q18), with and without read leases. It must also
//! detect planted bugs.
//!
//! Each seed is one simulation: five daemons, replica sets of three, slot moves, clients that retry, and garbage collection of tombstones.
//! The faults are lost, duplicated and reordered messages, crashes that lose unsynced data, and a lost disk.
//!
//! It checks that each key's history is linearizable, that revisions and fences only grow, that a write reported as not applied (503) is
//! never applied, and that every operation completes after the faults stop.
//!
//! To run other seeds: `SEEDS=0..5000000 cargo test --release -p isochrone-quorum random_histories`.

mod clients;
mod directed;
mod directed_leases;
mod disk;
mod harness;
mod history;
mod leases;
mod linear;
mod node;
mod requests;
mod world;

use std::ops::Range;
use std::sync::Mutex;

use isochrone_quorum::Mutation;
use world::{Report, World};

/// Runs simulations on all cores. Returns the first failing seed with its error, and the total statistics.
#[allow(clippy::disallowed_methods)] // The checker uses all cores, but each simulation is single-threaded.
fn first_failure(seeds: Range<u64>, world: fn(u64) -> World) -> (Option<(u64, String)>, Report) {
    let threads = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let found: Mutex<(Option<(u64, String)>, Report)> = Mutex::default();
    std::thread::scope(|scope| {
        for thread in 0..threads {
            let (found, seeds) = (&found, seeds.clone());
            scope.spawn(move || {
                for seed in seeds.filter(|seed| seed % threads == thread) {
                    let result = world(seed).run();
                    let mut found = found.lock().expect("no thread panics with it");
                    match result {
                        _ if found.0.is_some() => return,
                        Ok(report) => found.1.add(report),
                        Err(error) => found.0 = Some((seed, error)),
                    }
                }
            });
        }
    });
    found.into_inner().expect("no thread panics with it")
}

#[test]
fn random_histories_are_linearizable() {
    let (failure, report) = first_failure(isochrone_pins::seeds(2_000, 20_000), |seed| World::new(seed, None));
    if let Some((seed, error)) = failure {
        panic!("SEEDS={seed}..{} cargo test -p isochrone-quorum random_histories\n{error}", seed + 1);
    }
    assert!(report.operations > 0, "nothing was tested: {report:?}");
}

/// Planted bugs that random histories detect, each with a seed that does. The scripted histories in `directed` detect the
/// others.
const DETECTED_BY_RANDOM_HISTORIES: &[(Mutation, u64)] = &[
    (Mutation::ForgetRequests, 0),
    (Mutation::ShortRetention, 1),
    (Mutation::TakeOldRequests, 24),
    (Mutation::NoPromiseOnAccept, 6),
    (Mutation::NoWriteBack, 42),
    (Mutation::NoFloor, 59),
    (Mutation::NoSweep, 7),
    (Mutation::SameStoreAfterLoss, 530),
    (Mutation::ForgetAccepts, 6),
];

#[test]
fn planted_bugs_are_detected_by_random_seeds() {
    isochrone_pins::assert_caught(DETECTED_BY_RANDOM_HISTORIES, 0..10_000, |bug, seed| World::new(seed, Some(bug)).run().is_err());
}

#[test]
fn random_histories_with_read_leases_are_linearizable() {
    let (failure, report) = first_failure(isochrone_pins::seeds(1_000, 20_000), |seed| World::new(seed, None).with_leases());
    if let Some((seed, error)) = failure {
        panic!("SEEDS={seed}..{} cargo test -p isochrone-quorum random_histories_with\n{error}", seed + 1);
    }
    assert!(report.leased_reads > report.operations, "too few reads were leased: {report:?}");
}

const DETECTED_WITH_READ_LEASES: &[(Mutation, u64)] = &[
    (Mutation::IgnoreLeases, 0),
    (Mutation::LeaseUnsynced, 7434),
    (Mutation::LeaseWithoutAgreement, 0),
    (Mutation::ReleaseAnyLease, 0),
    (Mutation::TermSinceResponse, 1260),
    (Mutation::ReviveTerm, 2716),
    (Mutation::IgnoreSuspend, 1),
    (Mutation::NoQuarantine, 643),
    (Mutation::SealPastLeases, 353),
];

#[test]
fn planted_bugs_of_read_leases_are_detected_by_random_seeds() {
    let is_caught = |bug, seed| World::new(seed, Some(bug)).with_leases().run().is_err();
    isochrone_pins::assert_caught(DETECTED_WITH_READ_LEASES, 0..20_000, is_caught);
}
