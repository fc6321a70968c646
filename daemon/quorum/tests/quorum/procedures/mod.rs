//! Locks, transactions and sagas over registers that do one thing at a time: the real procedures and the real decisions, from a seed, in virtual time.
//!
//! ```text
//!   procedure ──Wish──> world: late, lost, twice ──> decide (the real one) ──> register
//!       ^                                                  └──> every version that there ever was
//!       └──answer, or none                                          │
//!   history of what clients asked and were told ────────────────────┴──> check
//! ```
//!
//! `ISOCHRONE_PROCEDURE_SEEDS=0..1000000 cargo test --release -p isochrone-quorum procedures::` runs others than the usual seeds.

mod bank;
mod directed;
mod history;
mod locks;
mod sagas;
mod world;

use std::ops::Range;
use std::sync::Mutex;

use bank::Bank;
use isochrone_quorum::Mutation;
use locks::Door;

const SEEDS: Range<u64> = 0..4_000;

#[allow(clippy::disallowed_methods)] // Which seeds to run is the one thing that is asked of the outside.
fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("ISOCHRONE_PROCEDURE_SEEDS") else { return SEEDS };
    let (from, to) = text.split_once("..").expect("ISOCHRONE_PROCEDURE_SEEDS=<from>..<to>");
    from.parse().expect("a number")..to.parse().expect("a number")
}

/// Runs worlds on every core; the first seed that fails, and how.
#[allow(clippy::disallowed_methods)] // A checker may use the cores that there are; each world stays in one thread.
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
fn transactions_have_an_order() {
    match first_failure(seeds(), |seed| Bank::new(seed, None).run()) {
        Ok(operations) => assert!(operations > 0, "nothing was tested"),
        Err((seed, error)) => {
            panic!("ISOCHRONE_PROCEDURE_SEEDS={seed}..{} cargo test -p isochrone-quorum transactions_have_an_order\n{error}", seed + 1)
        }
    }
}

/// The rules that chance finds missing, each within so many seeds. The others are missed by the histories in `directed`.
const FOUND_BY_CHANCE: &[(Mutation, u64)] = &[
    (Mutation::LayOverChanges, 2_000),
    (Mutation::NoReadIntents, 2_000),
    (Mutation::IgnoreReaders, 4_000),
    (Mutation::SettleAnybody, 2_000),
    (Mutation::SettlePending, 2_000),
    (Mutation::SettleUnbegun, 2_000),
    (Mutation::ReadPastIntents, 2_000),
    (Mutation::RetireEarly, 2_000),
    (Mutation::RetireUnsettled, 2_000),
    (Mutation::CollectOnce, 2_000),
    (Mutation::BarNothing, 4_000),
    (Mutation::ReadPastStaged, 2_000),
];

/// Clocks within the assumed bound, and clocks of which one runs twice as fast as another.
const DRIFTS: [u64; 2] = [50, 330];

#[test]
fn locks_exclude_and_fence() {
    let run = |seed: u64| Door::new(seed, DRIFTS[(seed % 2) as usize], None).run();
    match first_failure(seeds(), run) {
        Ok(deeds) => assert!(deeds > 0, "nothing was tested"),
        Err((seed, error)) => {
            panic!("ISOCHRONE_PROCEDURE_SEEDS={seed}..{} cargo test -p isochrone-quorum locks_exclude_and_fence\n{error}", seed + 1)
        }
    }
}

/// The rules of locks that chance finds missing.
const OF_LOCKS: &[(Mutation, u64)] = &[
    (Mutation::LastComeFirstServed, 500),
    (Mutation::KeepTokenAtHandOver, 500),
    (Mutation::ReviveSession, 2_000),
    (Mutation::ValidSinceReply, 4_000),
];

#[test]
fn a_rule_of_locks_left_out_is_found_by_chance() {
    for &(mutation, seeds) in OF_LOCKS {
        let found = first_failure(0..seeds, |seed| Door::new(seed, DRIFTS[0], Some(mutation)).run());
        assert!(found.is_err(), "{mutation:?} is not missed in {seeds} seeds");
    }
}

#[test]
fn a_rule_of_transactions_left_out_is_found_by_chance() {
    for &(mutation, seeds) in FOUND_BY_CHANCE {
        let found = first_failure(0..seeds, |seed| Bank::new(seed, Some(mutation)).run());
        assert!(found.is_err(), "{mutation:?} is not missed in {seeds} seeds");
    }
}
