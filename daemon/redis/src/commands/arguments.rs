//! Parsing of arguments that several commands share.

use std::ops::Range;

use bytes::Bytes;

use super::Arguments;
use crate::failure::{Failure, NOT_INTEGER, Result, SYNTAX, error, wrong_arity};
use crate::number::parse_integer;

/// Copies an argument, so that a stored value does not keep the connection's buffer alive.
pub(crate) fn owned(argument: &[u8]) -> Bytes {
    Bytes::copy_from_slice(argument)
}

pub(crate) fn is(argument: &[u8], keyword: &str) -> bool {
    argument.eq_ignore_ascii_case(keyword.as_bytes())
}

pub(crate) fn integer(argument: &[u8]) -> Result<i64> {
    parse_integer(argument).ok_or(NOT_INTEGER)
}

/// An integer of at least `min`, with one error for every fault.
pub(crate) fn at_least(argument: &[u8], min: usize, invalid: Failure) -> Result<usize> {
    parse_integer(argument).and_then(|number| usize::try_from(number).ok()).filter(|number| *number >= min).ok_or(invalid)
}

/// The count of `SPOP` and `ZPOPMIN`.
pub(crate) fn pop_count(argument: &[u8]) -> Result<usize> {
    at_least(argument, 0, error("ERR value is out of range, must be positive"))
}

pub(crate) fn key_count(argument: &[u8]) -> Result<usize> {
    at_least(argument, 1, error("ERR numkeys should be greater than 0"))
}

/// The `LIMIT` of `SINTERCARD` and `ZINTERCARD`, where 0 means none.
pub(crate) fn cardinality_limit(argument: &[u8]) -> Result<usize> {
    at_least(argument, 0, error("ERR LIMIT can't be negative")).map(|limit| if limit == 0 { usize::MAX } else { limit })
}

pub(crate) fn pairs<'a>(arguments: Arguments<'a>, command: &str) -> Result<&'a [[&'a [u8]; 2]]> {
    match arguments.as_chunks() {
        (pairs, []) => Ok(pairs),
        _ => Err(wrong_arity(command).into()),
    }
}

/// The ranks from `start` to `stop` inclusive. Negative ranks count from the end.
pub(crate) fn rank_range(start: i64, stop: i64, length: usize) -> Range<usize> {
    let resolve = |rank: i64| if rank < 0 { rank + length as i64 } else { rank };
    let end = resolve(stop).saturating_add(1).clamp(0, length as i64);
    resolve(start).clamp(0, end) as usize..end as usize
}

/// The options of a command, read from left to right.
pub(crate) struct Options<'a>(pub(crate) Arguments<'a>);

impl<'a> Options<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Consumes `keyword` if it is next.
    pub(crate) fn flag(&mut self, keyword: &str) -> bool {
        self.values(keyword, 0).is_some()
    }

    /// Consumes any run of `keywords`, and returns which of them occurred.
    pub(crate) fn flags<const N: usize>(&mut self, keywords: [&str; N]) -> [bool; N] {
        let mut found = [false; N];
        while let Some(index) = keywords.iter().position(|keyword| self.flag(keyword)) {
            found[index] = true;
        }
        found
    }

    /// Consumes `keyword` and its value if they are next.
    pub(crate) fn value(&mut self, keyword: &str) -> Option<&'a [u8]> {
        self.values(keyword, 1).map(|values| values[0])
    }

    pub(crate) fn values(&mut self, keyword: &str, count: usize) -> Option<Arguments<'a>> {
        let (_, rest) = self.0.split_first().filter(|(first, _)| is(first, keyword))?;
        let (values, rest) = rest.split_at_checked(count)?;
        self.0 = rest;
        Some(values)
    }

    pub(crate) fn finish(&self) -> Result<()> {
        if self.is_empty() { Ok(()) } else { Err(SYNTAX) }
    }
}
