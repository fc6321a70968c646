//! Selects the seeds of generated tests, and pins one seed for each planted bug.

use std::fmt::Debug;
use std::ops::Range;

/// The seeds of a generated test: the first `short` by default, the first `long` with `SEEDS=long`, or a range such as `SEEDS=7..8`.
///
/// # Panics
/// If the variable has another value.
#[must_use]
pub fn seeds(short: u64, long: u64) -> Range<u64> {
    match std::env::var("SEEDS").as_deref() {
        Err(_) => 0..short,
        Ok("long") => 0..long,
        Ok(text) => parse_range(text).unwrap_or_else(|| panic!("SEEDS={text}: expected `long` or a non-empty range such as 0..100")),
    }
}

/// An empty range is rejected, because every test would pass with it.
fn parse_range(text: &str) -> Option<Range<u64>> {
    let (start, end) = text.split_once("..")?;
    let range = start.parse().ok()?..end.parse().ok()?;
    if range.is_empty() { None } else { Some(range) }
}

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

#[cfg(test)]
mod tests {
    use super::parse_range;

    #[test]
    fn a_range_needs_two_numbers_and_at_least_one_seed() {
        assert_eq!(parse_range("7..9"), Some(7..9));
        for invalid in ["", "10", "..3", "7..7", "9..7", "a..b"] {
            assert_eq!(parse_range(invalid), None, "{invalid}");
        }
    }
}
