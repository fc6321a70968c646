//! Runs the real lock, transaction and saga procedures and the real `decide` over atomic registers, from a seed and in virtual time.
//!
//! ```text
//!   procedure ─Proposal─> delay, loss, duplication ──> decide (the real one) ──> register
//!       ^                                                    └──> log of all versions
//!       └──response, or none                                          │
//!   history of client operations and results ─────────────────────────┴──> check
//! ```
//!
//! To run other seeds: `SEEDS=0..1000000 cargo test --release -p isochrone-quorum procedures::`.

mod directed;
mod history;
mod locks;
mod sagas;
mod transactions;
mod world;

use std::ops::Range;
use std::sync::Mutex;

use isochrone_quorum::Mutation;
use locks::LockWorkload;
use transactions::TransactionWorkload;

fn seeds() -> Range<u64> {
    isochrone_pins::seeds(400, 4_000)
}

/// Runs simulations on all cores. Returns the total number of operations, or the first failing seed with its error.
#[allow(clippy::disallowed_methods)] // The checker uses all cores, but each simulation is single-threaded.
fn first_failure(seeds: Range<u64>, run: impl Fn(u64) -> Result<usize, String> + Sync) -> Result<usize, (u64, String)> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let found: Mutex<Result<usize, (u64, String)>> = Mutex::new(Ok(0));
    std::thread::scope(|scope| {
        for thread in 0..threads {
            let (found, seeds, run) = (&found, seeds.clone(), &run);
            scope.spawn(move || {
                for seed in seeds.filter(|seed| seed % threads == thread) {
                    let result = run(seed);
                    let mut found = found.lock().expect("no thread panics with it");
                    match (&mut *found, result) {
                        (Err(_), _) => return,
                        (Ok(operations), Ok(more)) => *operations += more,
                        (found, Err(error)) => *found = Err((seed, error)),
                    }
                }
            });
        }
    });
    found.into_inner().expect("no thread panics with it")
}

#[test]
fn transactions_are_serializable() {
    match first_failure(seeds(), |seed| TransactionWorkload::new(seed, None).run()) {
        Ok(operations) => assert!(operations > 0, "nothing was tested"),
        Err((seed, error)) => {
            panic!("SEEDS={seed}..{} cargo test -p isochrone-quorum transactions_are_serializable\n{error}", seed + 1)
        }
    }
}

/// Planted bugs that random histories detect, each with a seed that does. The scripted histories in `directed` detect the
/// others.
const DETECTED_BY_RANDOM_HISTORIES: &[(Mutation, u64)] = &[
    (Mutation::LayOverChanges, 2_000),
    (Mutation::NoReadIntents, 2_000),
    (Mutation::IgnoreReaders, 1),
    (Mutation::SettleAnybody, 2_000),
    (Mutation::SettlePending, 4),
    (Mutation::SettleUnbegun, 5),
    (Mutation::ReadPastIntents, 8),
    (Mutation::RetireEarly, 90),
    (Mutation::RetireUnsettled, 2_000),
    (Mutation::CollectOnce, 0),
    (Mutation::BarNothing, 10),
    (Mutation::ReadPastStaged, 8),
];

/// Clock drift in thousandths: within the assumed bound, and so large that one clock may run twice as fast as another.
const DRIFTS: [u64; 2] = [50, 330];

#[test]
fn locks_exclude_and_fence() {
    let run = |seed: u64| LockWorkload::new(seed, DRIFTS[(seed % 2) as usize], None).run();
    match first_failure(seeds(), run) {
        Ok(actions) => assert!(actions > 0, "nothing was tested"),
        Err((seed, error)) => {
            panic!("SEEDS={seed}..{} cargo test -p isochrone-quorum locks_exclude_and_fence\n{error}", seed + 1)
        }
    }
}

/// Planted bugs in locks that random histories detect.
const LOCK_BUGS: &[(Mutation, u64)] = &[
    (Mutation::LastComeFirstServed, 500),
    (Mutation::KeepTokenAtHandOver, 500),
    (Mutation::ReviveSession, 10),
    (Mutation::ValidSinceReply, 724),
];

#[test]
fn planted_lock_bugs_are_detected_by_random_seeds() {
    isochrone_pins::assert_caught(LOCK_BUGS, 0..4_000, |bug, seed| LockWorkload::new(seed, DRIFTS[0], Some(bug)).run().is_err());
}

#[test]
fn planted_transaction_bugs_are_detected_by_random_seeds() {
    isochrone_pins::assert_caught(DETECTED_BY_RANDOM_HISTORIES, 0..4_000, |bug, seed| {
        TransactionWorkload::new(seed, Some(bug)).run().is_err()
    });
}
