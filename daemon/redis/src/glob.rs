//! The patterns of `KEYS` and `SCAN`.

use crate::failure::{Failure, Result};

const PATTERN_BYTES_MAX: usize = 2048;
const STEPS_MAX: usize = 1 << 30;

/// Refuses a pattern that is so long that matching could take a long time.
pub(crate) fn checked(pattern: &[u8]) -> Result<&[u8]> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(Failure::Limit(format!("pattern exceeds the limit of {PATTERN_BYTES_MAX} bytes")));
    }
    Ok(pattern)
}

/// Refuses to match so much text that backtracking could take more than a few seconds.
pub(crate) fn check_cost(pattern: &[u8], text_bytes: usize) -> Result<()> {
    let repeated_bytes = pattern.iter().skip_while(|byte| **byte != b'*').count();
    if repeated_bytes.saturating_mul(text_bytes) > STEPS_MAX {
        return Err(Failure::Limit(format!("pattern is too long to match against {text_bytes} bytes; shorten it, or lower COUNT")));
    }
    Ok(())
}

/// Whether `text` matches `pattern`, which can use `*`, `?`, `[a-z]`, `[^a]` and `\`. Takes at most the product of their lengths in steps.
pub fn matches(mut pattern: &[u8], mut text: &[u8]) -> bool {
    // Redis matches an empty name only with these two patterns.
    if text.is_empty() {
        return pattern.is_empty() || pattern == b"*";
    }
    // Only the latest `*` ever needs to absorb more.
    let mut backtrack = None;
    loop {
        if let [b'*', rest @ ..] = pattern {
            pattern = rest;
            backtrack = Some((pattern, text));
            continue;
        }
        let Some((&byte, text_rest)) = text.split_first() else { return pattern.is_empty() };
        if let Some(rest) = match_byte(pattern, byte) {
            (pattern, text) = (rest, text_rest);
        } else if let Some((after_star, [_, absorbed @ ..])) = backtrack {
            (pattern, text) = (after_star, absorbed);
            backtrack = Some((pattern, text));
        } else {
            return false;
        }
    }
}

/// The rest of `pattern`, if its first item matches `byte`.
fn match_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [] => None,
        [b'?', rest @ ..] => Some(rest),
        [b'[', b'^', class @ ..] => Some(match_class(class, byte)).filter(|(found, _)| !found).map(|(_, rest)| rest),
        [b'[', class @ ..] => Some(match_class(class, byte)).filter(|(found, _)| *found).map(|(_, rest)| rest),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte).then_some(rest),
    }
}

/// Whether the class contains `byte`, and what follows the class. The end of the pattern closes a class.
fn match_class(mut class: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut found = false;
    loop {
        let (from, to, rest) = match class {
            [] => return (found, class),
            [b']', rest @ ..] => return (found, rest),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [from, b'-', to, rest @ ..] => (from.min(to), from.max(to), rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        found |= (from..=to).contains(&&byte);
        class = rest;
    }
}

/// The bytes with which every match starts.
pub fn literal_prefix(pattern: &[u8]) -> &[u8] {
    &pattern[..pattern.iter().position(|byte| b"*?[\\".contains(byte)).unwrap_or(pattern.len())]
}
