//! Sorted sets: commands on single members, and popping.

use std::ops::Range;

use bytes::Bytes;

use super::Arguments;
use super::arguments::{Options, at_least, key_count, owned, pop_count};
use super::collection::{Sample, parse_cursor, remove_all, remove_named, scan};
use crate::batch::Batch;
use crate::effect::Effect;
use crate::failure::{NOT_FLOAT, Result, SYNTAX, error};
use crate::number::{format_score, parse_score};
use crate::reply::Reply;
use crate::value::{Elements, SortedSet};

pub(super) type Scored = Vec<(Bytes, f64)>;

pub(super) fn members_at(set: &Elements<'_, SortedSet>, ranks: Range<usize>, descending: bool) -> Result<Scored> {
    let mut members: Scored = set.by_score(ranks)?.into_iter().map(|(score, member)| (member, score)).collect();
    if descending {
        members.reverse();
    }
    Ok(members)
}

pub(super) fn members_reply(members: Scored, with_scores: bool) -> Reply {
    if with_scores {
        Reply::Pairs(members.into_iter().map(|(member, score)| (Reply::Bulk(member), Reply::Double(score))).collect())
    } else {
        Reply::Array(members.into_iter().map(|(member, _)| Reply::Bulk(member)).collect())
    }
}

pub(super) fn zadd(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    add(batch, arguments, false)
}

pub(super) fn zincrby(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    add(batch, arguments, true)
}

fn add(batch: &mut Batch<'_>, arguments: Arguments<'_>, always_increment: bool) -> Result<Reply> {
    let mut options = Options(&arguments[2..]);
    let [nx, xx, gt, lt, count_changed, increment] = options.flags(["nx", "xx", "gt", "lt", "ch", "incr"]);
    let increment = increment || always_increment;
    let (pairs @ [_, ..], []) = options.0.as_chunks() else { return Err(SYNTAX) };
    if nx && xx {
        return Err(error("ERR XX and NX options at the same time are not compatible"));
    } else if (gt && lt) || (nx && (gt || lt)) {
        return Err(error("ERR GT, LT, and/or NX options at the same time are not compatible"));
    } else if increment && pairs.len() > 1 {
        return Err(error("ERR INCR option supports a single increment-element pair"));
    }
    let operands = pairs.iter().map(|[score, _]| parse_score(score)).collect::<Option<Vec<_>>>().ok_or(NOT_FLOAT)?;
    let mut counted = 0;
    let mut last_score = None;
    let mut has_changed = false;
    for (operand, [_, member]) in operands.into_iter().zip(pairs) {
        let current = batch.sorted_set(arguments[1])?.get(member)?;
        if if current.is_some() { nx } else { xx } {
            continue;
        }
        let score = current.filter(|_| increment).map_or(operand, |current| current + operand);
        if score.is_nan() {
            return Err(error("ERR resulting score is not a number (NaN)"));
        } else if current.is_some_and(|current| (gt && score <= current) || (lt && score >= current)) {
            continue;
        }
        let member = owned(member);
        let effect =
            if increment { Effect::IncrementScore { member, by: operand, result: score } } else { Effect::SetScore { member, score } };
        batch.write(arguments[1], effect)?;
        counted += i64::from(current.is_none_or(|current| count_changed && current != score));
        has_changed |= current != Some(score);
        last_score = Some(score);
    }
    if has_changed {
        batch.notify(arguments[1], if increment { "zincr" } else { "zadd" });
    }
    Ok(if increment { score_reply(last_score) } else { Reply::Integer(counted) })
}

fn score_reply(score: Option<f64>) -> Reply {
    score.map_or(Reply::Nil, Reply::Double)
}

pub(super) fn zrem(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    remove_named::<SortedSet>(batch, arguments)
}

pub(super) fn zcard(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::count(batch.sorted_set(arguments[1])?.len()))
}

pub(super) fn zscore(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(score_reply(batch.sorted_set(arguments[1])?.get(arguments[2])?))
}

pub(super) fn zmscore(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let set = batch.sorted_set(arguments[1])?;
    arguments[2..].iter().map(|member| Ok(score_reply(set.get(member)?))).collect::<Result<_>>().map(Reply::Array)
}

pub(super) fn zrank(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(batch.sorted_set(arguments[1])?.rank(arguments[2])?.map_or(Reply::Nil, Reply::count))
}

pub(super) fn zrevrank(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let set = batch.sorted_set(arguments[1])?;
    Ok(set.rank(arguments[2])?.map_or(Reply::Nil, |rank| Reply::count(set.len() - 1 - rank)))
}

pub(super) fn zpopmin(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    pop_from_one(batch, arguments, false)
}

pub(super) fn zpopmax(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    pop_from_one(batch, arguments, true)
}

fn pop_from_one(batch: &mut Batch<'_>, arguments: Arguments<'_>, highest: bool) -> Result<Reply> {
    match arguments {
        [_, key] => pop_one(batch, key, highest).map(Reply::Array),
        [_, key, count] => Ok(members_reply(pop(batch, key, pop_count(count)?, highest)?, true)),
        _ => Err(SYNTAX),
    }
}

/// The member and its score, or nothing.
pub(super) fn pop_one(batch: &mut Batch<'_>, key: &[u8], highest: bool) -> Result<Vec<Reply>> {
    Ok(pop(batch, key, 1, highest)?.into_iter().flat_map(member_and_score).collect())
}

/// The keys, whether the highest members are popped, and how many.
pub(super) fn parse_multiple_pop(arguments: Arguments<'_>) -> Result<(Arguments<'_>, bool, usize)> {
    let (keys, options) = arguments[1..].split_at_checked(key_count(arguments[0])?).ok_or(SYNTAX)?;
    let mut options = Options(options);
    let highest = options.flag("max");
    if !highest && !options.flag("min") {
        return Err(SYNTAX);
    }
    let count = options.value("count").map_or(Ok(1), |count| at_least(count, 1, error("ERR count should be greater than 0")))?;
    options.finish()?;
    Ok((keys, highest, count))
}

pub(super) fn zmpop(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let (keys, highest, count) = parse_multiple_pop(&arguments[1..])?;
    for key in keys {
        let popped = pop(batch, key, count, highest)?;
        if !popped.is_empty() {
            let pairs = popped.into_iter().map(|scored| Reply::Array(member_and_score(scored).into())).collect();
            return Ok(Reply::Array(vec![Reply::Bulk(owned(key)), Reply::Array(pairs)]));
        }
    }
    Ok(Reply::NilArray)
}

fn member_and_score((member, score): (Bytes, f64)) -> [Reply; 2] {
    [Reply::Bulk(member), Reply::Double(score)]
}

fn pop(batch: &mut Batch<'_>, key: &[u8], count: usize, highest: bool) -> Result<Scored> {
    let set = batch.sorted_set(key)?;
    let count = count.min(set.len());
    let members = members_at(&set, if highest { set.len() - count..set.len() } else { 0..count }, highest)?;
    remove_all(batch, key, members.iter().map(|(member, _)| member), if highest { "zpopmax" } else { "zpopmin" }).map(|()| members)
}

pub(super) fn zrandmember(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let sample = Sample::parse(batch, &arguments[2..], "withscores")?;
    sample.reply(&batch.sorted_set(arguments[1])?, Reply::Double)
}

pub(super) fn zscan(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let cursor = parse_cursor(arguments[2])?;
    let set = batch.sorted_set(arguments[1])?;
    // Redis stores a whole score as an integer, and only this command prints it as one.
    let format =
        |score: f64| if score.fract() == 0.0 && score.abs() <= 2f64.powi(62) { (score as i64).to_string() } else { format_score(score) };
    scan(&set, cursor, &arguments[3..], |set| set.iter().map(|(member, _)| member).collect(), |score| Some(format(score).into()))
}
