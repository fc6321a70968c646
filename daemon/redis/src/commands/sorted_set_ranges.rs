//! Sorted sets: ranges by rank, score and name.

use std::ops::Range;
use std::sync::Arc;

use super::Arguments;
use super::arguments::{Options, integer, rank_range};
use super::collection::remove_all;
use super::sorted_sets::{members_at, members_reply};
use crate::batch::Batch;
use crate::failure::{Result, SYNTAX, error};
use crate::number::parse_bound;
use crate::reply::Reply;
use crate::value::{Elements, SortedSet, Value};

#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Lex,
}

/// A point between two members: before or after those that equal a score or a name.
#[derive(Clone, Copy)]
enum Boundary<'a> {
    Score { score: f64, after: bool },
    Name { name: &'a [u8], after: bool },
    Start,
    End,
}

impl<'a> Boundary<'a> {
    fn parse(by: By, argument: &'a [u8], is_max: bool) -> Result<Self> {
        let after = argument.starts_with(b"(") != is_max;
        match (by, argument) {
            (By::Lex, b"-") => Ok(Self::Start),
            (By::Lex, b"+") => Ok(Self::End),
            (By::Lex, [b'(' | b'[', name @ ..]) => Ok(Self::Name { name, after }),
            (By::Lex, _) => Err(error("ERR min or max not valid string range item")),
            (_, b"" | b"(") => Ok(Self::Score { score: 0.0, after }),
            (_, [b'(', score @ ..] | score) => parse_bound(score.trim_ascii_start())
                .map(|score| Self::Score { score, after })
                .ok_or(error("ERR min or max is not a float")),
        }
    }

    fn rank(self, set: &Elements<'_, SortedSet>) -> Result<usize> {
        Ok(match self {
            Self::Score { score, after } => set.count_before(|_, other| other < score || (after && other == score))?,
            Self::Name { name, after } => set.count_before(|other, _| other < name || (after && other == name))?,
            Self::Start => 0,
            Self::End => set.len(),
        })
    }
}

enum Interval<'a> {
    Ranks(i64, i64),
    Between(Boundary<'a>, Boundary<'a>),
}

impl<'a> Interval<'a> {
    fn parse(by: By, min: &'a [u8], max: &'a [u8]) -> Result<Self> {
        Ok(match by {
            By::Rank => Self::Ranks(integer(min)?, integer(max)?),
            By::Score | By::Lex => Self::Between(Boundary::parse(by, min, false)?, Boundary::parse(by, max, true)?),
        })
    }

    /// Ranks in the direction of the query: with `descending`, rank 0 is the highest member.
    fn ranks(&self, set: &Elements<'_, SortedSet>, descending: bool) -> Result<Range<usize>> {
        Ok(match self {
            Self::Ranks(start, stop) => rank_range(*start, *stop, set.len()),
            Self::Between(min, max) => {
                let end = max.rank(set)?;
                mirror_if(descending, min.rank(set)?.min(end)..end, set.len())
            }
        })
    }
}

fn mirror_if(mirror: bool, ranks: Range<usize>, length: usize) -> Range<usize> {
    if mirror { length - ranks.end..length - ranks.start } else { ranks }
}

pub(super) fn zcount(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    count(batch, arguments, By::Score)
}

pub(super) fn zlexcount(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    count(batch, arguments, By::Lex)
}

fn count(batch: &mut Batch<'_>, arguments: Arguments<'_>, by: By) -> Result<Reply> {
    let interval = Interval::parse(by, arguments[2], arguments[3])?;
    Ok(Reply::count(interval.ranks(&batch.sorted_set(arguments[1])?, false)?.len()))
}

pub(super) fn zremrangebyrank(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    remove(batch, arguments, By::Rank)
}

pub(super) fn zremrangebyscore(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    remove(batch, arguments, By::Score)
}

pub(super) fn zremrangebylex(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    remove(batch, arguments, By::Lex)
}

fn remove(batch: &mut Batch<'_>, arguments: Arguments<'_>, by: By) -> Result<Reply> {
    let interval = Interval::parse(by, arguments[2], arguments[3])?;
    let set = batch.sorted_set(arguments[1])?;
    let members = members_at(&set, interval.ranks(&set, false)?, false)?;
    remove_all(batch, arguments[1], members.iter().map(|(member, _)| member), batch.progress.command).map(|()| Reply::count(members.len()))
}

pub(super) fn zrange(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    query(batch, &arguments[1..], None, None)
}

pub(super) fn zrangestore(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    query(batch, &arguments[2..], None, Some(arguments[1]))
}

pub(super) fn zrevrange(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    query(batch, &arguments[1..], Some((By::Rank, true)), None)
}

pub(super) fn zrangebyscore(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    query(batch, &arguments[1..], Some((By::Score, false)), None)
}

pub(super) fn zrevrangebyscore(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    query(batch, &arguments[1..], Some((By::Score, true)), None)
}

pub(super) fn zrangebylex(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    query(batch, &arguments[1..], Some((By::Lex, false)), None)
}

pub(super) fn zrevrangebylex(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    query(batch, &arguments[1..], Some((By::Lex, true)), None)
}

/// `arguments` starts at the source key. `preset` is the kind of range and whether it descends, if the command's name implies them.
fn query(batch: &mut Batch<'_>, arguments: Arguments<'_>, preset: Option<(By, bool)>, destination: Option<&[u8]>) -> Result<Reply> {
    let (mut by, mut descending) = preset.unzip();
    let (mut options, mut with_scores, mut offset, mut limit) = (Options(&arguments[3..]), false, 0, -1);
    while !options.is_empty() {
        if destination.is_none() && options.flag("withscores") {
            with_scores = true;
        } else if let Some(values) = options.values("limit", 2) {
            (offset, limit) = (integer(values[0])?, integer(values[1])?);
        } else if descending.is_none() && options.flag("rev") {
            descending = Some(true);
        } else if by.is_none() && options.flag("bylex") {
            by = Some(By::Lex);
        } else if by.is_none() && options.flag("byscore") {
            by = Some(By::Score);
        } else {
            return Err(SYNTAX);
        }
    }
    let (by, descending) = (by.unwrap_or(By::Rank), descending.unwrap_or(false));
    if limit != -1 && by == By::Rank {
        return Err(error("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"));
    } else if with_scores && by == By::Lex {
        return Err(error("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
    }
    let (min, max) = if descending && by != By::Rank { (arguments[2], arguments[1]) } else { (arguments[1], arguments[2]) };
    let interval = Interval::parse(by, min, max)?;
    let set = batch.sorted_set(arguments[0])?;
    let mut ranks = interval.ranks(&set, descending)?;
    if by != By::Rank {
        // A negative offset skips everything, and a negative limit is no limit.
        let capped = |number: i64, max: usize| usize::try_from(number).map_or(max, |number| number.min(max));
        ranks.start += capped(offset, ranks.len());
        ranks.end = ranks.start + capped(limit, ranks.len());
    }
    let members = members_at(&set, mirror_if(descending, ranks, set.len()), descending)?;
    match destination {
        Some(key) => batch.store(key, Value::SortedSet(Arc::new(members.into_iter().collect()))).map(Reply::count),
        None => Ok(members_reply(members, with_scores)),
    }
}
