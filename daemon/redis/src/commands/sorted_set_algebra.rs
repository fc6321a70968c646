//! Sorted sets: union, intersection and difference.

use std::sync::Arc;

use bytes::Bytes;

use super::Arguments;
use super::arguments::{Options, cardinality_limit, integer, is};
use super::collection::load_filters;
use super::sorted_sets::members_reply;
use crate::batch::Batch;
use crate::failure::{Result, SYNTAX, WRONG_TYPE, error};
use crate::number::parse_score;
use crate::reply::Reply;
use crate::value::{Collection, Set, SortedSet, Value, ValueType};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Output {
    Members,
    /// Stores the result under the first argument.
    Store,
    Cardinality,
}

/// Combines the score so far with a member's next weighted score.
type Aggregate = fn(f64, f64) -> f64;

const SUM: Aggregate = |total, score| zero_if_nan(total + score);
const AGGREGATES: [(&str, Aggregate); 3] = [("sum", SUM), ("min", f64::min), ("max", f64::max)];

fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// A sorted set, a set whose members count as having score 1, or a missing key.
struct Source {
    value: Value,
    weight: f64,
}

impl Source {
    fn weighted_score(&self, member: &[u8]) -> Option<f64> {
        match &self.value {
            Value::SortedSet(set) => set.score(member).map(|score| score * self.weight),
            Value::Set(set) => set.contains(member).then_some(self.weight),
            _ => None,
        }
    }

    fn weighted_members(&self) -> Box<dyn Iterator<Item = (&Bytes, f64)> + '_> {
        match &self.value {
            Value::SortedSet(set) => Box::new(set.iter().map(|(member, score)| (member, zero_if_nan(score * self.weight)))),
            Value::Set(set) => Box::new(set.iter().map(|member| (member, self.weight))),
            _ => Box::new(std::iter::empty()),
        }
    }
}

pub(super) fn zunion(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    run(batch, arguments, Operation::Union, Output::Members)
}

pub(super) fn zinter(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    run(batch, arguments, Operation::Intersection, Output::Members)
}

pub(super) fn zdiff(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    run(batch, arguments, Operation::Difference, Output::Members)
}

pub(super) fn zunionstore(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    run(batch, arguments, Operation::Union, Output::Store)
}

pub(super) fn zinterstore(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    run(batch, arguments, Operation::Intersection, Output::Store)
}

pub(super) fn zdiffstore(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    run(batch, arguments, Operation::Difference, Output::Store)
}

pub(super) fn zintercard(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    run(batch, arguments, Operation::Intersection, Output::Cardinality)
}

fn run(batch: &mut Batch<'_>, arguments: Arguments<'_>, operation: Operation, output: Output) -> Result<Reply> {
    let count_index = if output == Output::Store { 2 } else { 1 };
    let Ok(count @ 1..) = usize::try_from(integer(arguments[count_index])?) else {
        let command = String::from_utf8_lossy(arguments[0]).to_lowercase();
        return Err(format!("ERR at least 1 input key is needed for '{command}' command").into());
    };
    let (keys, options) = arguments[count_index + 1..].split_at_checked(count).ok_or(SYNTAX)?;
    let sources = keys.iter().map(|key| match batch.get(key)?.map(|entry| entry.value.clone()) {
        None => Ok(Source { value: Value::Set(Arc::new(Set::empty().clone())), weight: 1.0 }),
        Some(value) if matches!(value.value_type(), ValueType::Set | ValueType::SortedSet) => Ok(Source { value, weight: 1.0 }),
        Some(_) => Err(WRONG_TYPE),
    });
    let mut sources = sources.collect::<Result<Vec<_>>>()?;

    let combines_scores = operation != Operation::Difference && output != Output::Cardinality;
    let (mut options, mut aggregate, mut with_scores, mut limit) = (Options(options), SUM, false, usize::MAX);
    while !options.is_empty() {
        if combines_scores && let Some(weights) = options.values("weights", count) {
            for (source, weight) in sources.iter_mut().zip(weights) {
                source.weight = parse_score(weight).ok_or(error("ERR weight value is not a float"))?;
            }
        } else if combines_scores && let Some(name) = options.value("aggregate") {
            aggregate = AGGREGATES.iter().find(|(keyword, _)| is(name, keyword)).ok_or(SYNTAX)?.1;
        } else if output == Output::Members && options.flag("withscores") {
            with_scores = true;
        } else {
            limit = cardinality_limit(options.value("limit").filter(|_| output == Output::Cardinality).ok_or(SYNTAX)?)?;
        }
    }

    let result = combine(&load(sources, operation)?, operation, aggregate, limit);
    match output {
        Output::Members => Ok(members_reply(result.iter().map(|(member, score)| (member.clone(), score)).collect(), with_scores)),
        Output::Store => batch.store(arguments[1], Value::SortedSet(Arc::new(result))).map(Reply::count),
        Output::Cardinality => Ok(Reply::count(result.len())),
    }
}

/// Orders the sources, and brings what is needed of them into memory.
fn load(mut sources: Vec<Source>, operation: Operation) -> Result<Vec<Source>> {
    if operation != Operation::Difference {
        // Redis adds scores in this order, which affects rounding.
        sources.sort_by_key(|source| source.value.element_count());
    }
    let (values, weights): (Vec<_>, Vec<_>) = sources.into_iter().map(|source| (source.value, source.weight)).unzip();
    let values = match operation {
        Operation::Union => values.into_iter().map(|value| Ok(value.into_whole()?)).collect::<Result<_>>()?,
        Operation::Intersection | Operation::Difference => load_filters(values)?,
    };
    Ok(values.into_iter().zip(weights).map(|(value, weight)| Source { value, weight }).collect())
}

fn combine(sources: &[Source], operation: Operation, aggregate: Aggregate, limit: usize) -> SortedSet {
    let (first, others) = (sources[0].weighted_members().map(|(member, score)| (member.clone(), score)), &sources[1..]);
    match operation {
        Operation::Difference => first.filter(|(member, _)| others.iter().all(|other| other.weighted_score(member).is_none())).collect(),
        Operation::Intersection => {
            let common = first.filter_map(|(member, score)| {
                let total = others.iter().try_fold(score, |total, other| Some(aggregate(total, other.weighted_score(&member)?)))?;
                Some((member, total))
            });
            common.take(limit).collect()
        }
        Operation::Union => {
            let mut union: SortedSet = first.collect();
            for (member, score) in others.iter().flat_map(Source::weighted_members) {
                union.insert(member.clone(), union.score(member).map_or(score, |total| aggregate(total, score)));
            }
            union
        }
    }
}
