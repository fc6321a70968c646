//! Pins one seed for each planted bug.

use std::fmt::Debug;
use std::ops::Range;

/// Asserts that each bug is caught with its seed.
///
/// # Panics
/// If one is not. A change to the code can change what a seed does, so the message names a seed in `others` that catches the bug.
#[track_caller]
pub fn assert_caught<B: Copy + Debug>(pinned: &[(B, u64)], others: Range<u64>, is_caught: impl Fn(B, u64) -> bool) {
    let mut failures = Vec::new();
    for &(bug, seed) in pinned.iter().filter(|(bug, seed)| !is_caught(*bug, *seed)) {
        failures.push(match others.clone().find(|other| *other != seed && is_caught(bug, *other)) {
            Some(other) => format!("{bug:?} is not caught with seed {seed}; pin seed {other}"),
            None => format!("{bug:?} is not caught with any seed in {others:?}"),
        });
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
