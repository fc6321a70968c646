//! Blocking pops. A batch never waits: as in Redis' `MULTI`, they return nil if there is nothing to pop. The caller waits and tries again.

use std::time::Duration;

use super::arguments::owned;
use super::lists::{self, End};
use super::{Arguments, sorted_sets};
use crate::batch::Batch;
use crate::failure::{Result, error};
use crate::number::parse_bound;
use crate::reply::Reply;

pub(super) fn parse_timeout(argument: &[u8]) -> Result<Duration> {
    let seconds = parse_bound(argument).ok_or(error("ERR timeout is not a float or out of range"))?;
    if seconds < 0.0 {
        return Err(error("ERR timeout is negative"));
    } else if seconds * 1e3 >= i64::MAX as f64 {
        return Err(error("ERR timeout is out of range"));
    }
    Ok(if seconds == 0.0 { Duration::MAX } else { Duration::from_secs_f64(seconds) })
}

/// Replies with the first key from which `pop` gets something, followed by that.
fn pop_first(arguments: Arguments<'_>, mut pop: impl FnMut(&[u8]) -> Result<Vec<Reply>>) -> Result<Reply> {
    parse_timeout(arguments[arguments.len() - 1])?;
    for key in &arguments[1..arguments.len() - 1] {
        let popped = pop(key)?;
        if !popped.is_empty() {
            return Ok(Reply::Array([vec![Reply::Bulk(owned(key))], popped].concat()));
        }
    }
    Ok(Reply::NilArray)
}

pub(super) fn blpop(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    pop_first(arguments, |key| lists::pop(batch, key, 1, End::Left))
}

pub(super) fn brpop(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    pop_first(arguments, |key| lists::pop(batch, key, 1, End::Right))
}

pub(super) fn bzpopmin(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    pop_first(arguments, |key| sorted_sets::pop_one(batch, key, false))
}

pub(super) fn bzpopmax(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    pop_first(arguments, |key| sorted_sets::pop_one(batch, key, true))
}

pub(super) fn blmove(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let from = End::parse(arguments[3])?;
    let to = End::parse(arguments[4])?;
    parse_timeout(arguments[5])?;
    lists::move_element(batch, arguments, from, to)
}

pub(super) fn brpoplpush(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    parse_timeout(arguments[3])?;
    lists::rpoplpush(batch, arguments)
}

pub(super) fn blmpop(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    lists::parse_multiple_pop(&arguments[2..])?;
    parse_timeout(arguments[1])?;
    lists::lmpop(batch, &arguments[1..])
}

pub(super) fn bzmpop(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    sorted_sets::parse_multiple_pop(&arguments[2..])?;
    parse_timeout(arguments[1])?;
    sorted_sets::zmpop(batch, &arguments[1..])
}
