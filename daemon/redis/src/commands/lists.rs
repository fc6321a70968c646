//! Lists.

use std::ops::Range;

use bytes::Bytes;

use super::Arguments;
use super::arguments::{Options, at_least, integer, is, key_count, owned, pop_count, rank_range};
use crate::batch::Batch;
use crate::effect::Effect;
use crate::failure::{Result, SYNTAX, error, wrong_arity};
use crate::reply::Reply;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Left,
    Right,
}

impl End {
    pub(super) fn parse(argument: &[u8]) -> Result<Self> {
        [("left", Self::Left), ("right", Self::Right)].into_iter().find(|(name, _)| is(argument, name)).map(|(_, end)| end).ok_or(SYNTAX)
    }
}

fn splice(batch: &mut Batch<'_>, key: &[u8], range: Range<usize>, inserted: Vec<Bytes>) -> Result<()> {
    if range.is_empty() && inserted.is_empty() {
        return Ok(());
    }
    batch.write(key, Effect::Splice { index: range.start, removed: range.len(), inserted })
}

/// Returns the new length.
fn push(batch: &mut Batch<'_>, key: &[u8], mut elements: Vec<Bytes>, end: End) -> Result<usize> {
    let length = batch.list(key)?.len();
    let count = elements.len();
    if end == End::Left {
        elements.reverse();
    }
    let index = if end == End::Left { 0 } else { length };
    splice(batch, key, index..index, elements)?;
    batch.notify(key, if end == End::Left { "lpush" } else { "rpush" });
    Ok(length + count)
}

pub(super) fn pop(batch: &mut Batch<'_>, key: &[u8], count: usize, end: End) -> Result<Vec<Reply>> {
    let list = batch.list(key)?;
    let count = count.min(list.len());
    let range = if end == End::Left { 0..count } else { list.len() - count..list.len() };
    let mut popped: Vec<Reply> = list.range(range.clone()).map(Reply::bulk).collect();
    if end == End::Right {
        popped.reverse();
    }
    splice(batch, key, range, Vec::new())?;
    if count > 0 {
        batch.notify(key, if end == End::Left { "lpop" } else { "rpop" });
    }
    Ok(popped)
}

fn push_all(batch: &mut Batch<'_>, arguments: Arguments<'_>, end: End, may_create: bool) -> Result<Reply> {
    if !may_create && batch.list(arguments[1])?.is_empty() {
        return Ok(Reply::Integer(0));
    }
    push(batch, arguments[1], arguments[2..].iter().map(|element| owned(element)).collect(), end).map(Reply::count)
}

pub(super) fn lpush(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    push_all(batch, arguments, End::Left, true)
}

pub(super) fn rpush(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    push_all(batch, arguments, End::Right, true)
}

pub(super) fn lpushx(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    push_all(batch, arguments, End::Left, false)
}

pub(super) fn rpushx(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    push_all(batch, arguments, End::Right, false)
}

fn pop_from_one(batch: &mut Batch<'_>, arguments: Arguments<'_>, end: End) -> Result<Reply> {
    match arguments {
        [_, key] => Ok(pop(batch, key, 1, end)?.pop().unwrap_or(Reply::Nil)),
        [_, key, count] => {
            let count = pop_count(count)?;
            if batch.list(key)?.is_empty() { Ok(Reply::NilArray) } else { pop(batch, key, count, end).map(Reply::Array) }
        }
        _ => Err(wrong_arity(if end == End::Left { "lpop" } else { "rpop" }).into()),
    }
}

pub(super) fn lpop(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    pop_from_one(batch, arguments, End::Left)
}

pub(super) fn rpop(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    pop_from_one(batch, arguments, End::Right)
}

pub(super) fn lmpop(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let (keys, end, count) = parse_multiple_pop(&arguments[1..])?;
    for key in keys {
        let popped = pop(batch, key, count, end)?;
        if !popped.is_empty() {
            return Ok(Reply::Array(vec![Reply::Bulk(owned(key)), Reply::Array(popped)]));
        }
    }
    Ok(Reply::NilArray)
}

pub(super) fn parse_multiple_pop(arguments: Arguments<'_>) -> Result<(Arguments<'_>, End, usize)> {
    let Some((keys, [end, options @ ..])) = arguments[1..].split_at_checked(key_count(arguments[0])?) else { return Err(SYNTAX) };
    let end = End::parse(end)?;
    let mut options = Options(options);
    let count = options.value("count").map_or(Ok(1), |count| at_least(count, 1, error("ERR count should be greater than 0")))?;
    options.finish()?;
    Ok((keys, end, count))
}

pub(super) fn move_element(batch: &mut Batch<'_>, arguments: Arguments<'_>, from: End, to: End) -> Result<Reply> {
    let source = batch.list(arguments[1])?;
    let Some(element) = if from == End::Left { source.front() } else { source.back() }.cloned() else { return Ok(Reply::Nil) };
    // The push comes first, so that a list which is rotated keeps its TTL.
    push(batch, arguments[2], vec![element.clone()], to)?;
    pop(batch, arguments[1], 1, from)?;
    Ok(Reply::Bulk(element))
}

pub(super) fn lmove(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    move_element(batch, arguments, End::parse(arguments[3])?, End::parse(arguments[4])?)
}

pub(super) fn rpoplpush(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    move_element(batch, arguments, End::Right, End::Left)
}

pub(super) fn llen(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::count(batch.list(arguments[1])?.len()))
}

/// A negative index counts from the right.
fn position_of(index: &[u8], length: usize) -> Result<Option<usize>> {
    let index = integer(index)?;
    Ok(usize::try_from(if index < 0 { index + length as i64 } else { index }).ok().filter(|position| *position < length))
}

pub(super) fn lindex(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let list = batch.list(arguments[1])?;
    if list.is_empty() {
        return Ok(Reply::Nil);
    }
    Ok(Reply::bulk_or_nil(position_of(arguments[2], list.len())?.map(|position| &list[position])))
}

pub(super) fn lset(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let length = batch.list(arguments[1])?.len();
    if length == 0 {
        return Err(error("ERR no such key"));
    }
    let position = position_of(arguments[2], length)?.ok_or(error("ERR index out of range"))?;
    splice(batch, arguments[1], position..position + 1, vec![owned(arguments[3])])?;
    batch.notify_command(arguments[1]);
    Ok(Reply::OK)
}

pub(super) fn lrange(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let start = integer(arguments[2])?;
    let stop = integer(arguments[3])?;
    let list = batch.list(arguments[1])?;
    Ok(Reply::Array(list.range(rank_range(start, stop, list.len())).map(Reply::bulk).collect()))
}

pub(super) fn ltrim(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let start = integer(arguments[2])?;
    let stop = integer(arguments[3])?;
    let length = batch.list(arguments[1])?.len();
    let kept = rank_range(start, stop, length);
    splice(batch, arguments[1], kept.end..length, Vec::new())?;
    splice(batch, arguments[1], 0..kept.start, Vec::new())?;
    if length > 0 {
        // There is an event even if nothing was removed.
        batch.charge(arguments[1].len())?;
        batch.notify_command(arguments[1]);
    }
    Ok(Reply::OK)
}

pub(super) fn linsert(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let offset = ["before", "after"].iter().position(|name| is(arguments[2], name)).ok_or(SYNTAX)?;
    let list = batch.list(arguments[1])?;
    let length = list.len();
    let Some(pivot) = list.iter().position(|element| element == arguments[3]) else {
        return Ok(Reply::Integer(if length == 0 { 0 } else { -1 }));
    };
    splice(batch, arguments[1], pivot + offset..pivot + offset, vec![owned(arguments[4])])?;
    batch.notify_command(arguments[1]);
    Ok(Reply::count(length + 1))
}

/// All positions of a list, from the left or from the right.
fn positions(length: usize, is_reversed: bool) -> impl Iterator<Item = usize> {
    (0..length).map(move |step| if is_reversed { length - 1 - step } else { step })
}

fn or_unlimited(count: usize) -> usize {
    if count == 0 { usize::MAX } else { count }
}

pub(super) fn lrem(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let count = integer(arguments[2])?;
    let list = batch.list(arguments[1])?;
    let matches = positions(list.len(), count < 0).filter(|position| list[*position] == arguments[3]);
    let matches: Vec<usize> = matches.take(or_unlimited(count.unsigned_abs() as usize)).collect();
    if let (Some(&first), Some(&last)) = (matches.iter().min(), matches.iter().max()) {
        let kept = list.range(first..=last).filter(|element| *element != arguments[3]).cloned().collect();
        splice(batch, arguments[1], first..last + 1, kept)?;
        batch.notify_command(arguments[1]);
    }
    Ok(Reply::count(matches.len()))
}

pub(super) fn lpos(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let mut options = Options(&arguments[3..]);
    let mut rank = 1;
    let mut count = None;
    let mut examined = 0;
    while !options.is_empty() {
        if let Some(value) = options.value("rank") {
            rank = parse_rank(value)?;
        } else if let Some(value) = options.value("count") {
            count = Some(at_least(value, 0, error("ERR COUNT can't be negative"))?);
        } else {
            examined = at_least(options.value("maxlen").ok_or(SYNTAX)?, 0, error("ERR MAXLEN can't be negative"))?;
        }
    }
    let list = batch.list(arguments[1])?;
    let matches = positions(list.len(), rank < 0).take(or_unlimited(examined)).filter(|position| list[*position] == arguments[2]);
    let mut matches = matches.skip(rank.unsigned_abs() as usize - 1).map(Reply::count);
    Ok(match count {
        Some(count) => Reply::Array(matches.take(or_unlimited(count)).collect()),
        None => matches.next().unwrap_or(Reply::Nil),
    })
}

fn parse_rank(argument: &[u8]) -> Result<i64> {
    match integer(argument)? {
        0 => Err(error(
            "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of \
             the list",
        )),
        rank => Ok(rank),
    }
}
