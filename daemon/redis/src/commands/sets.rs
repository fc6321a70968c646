//! Sets.

use std::sync::Arc;

use bytes::Bytes;

use super::Arguments;
use super::arguments::{Options, cardinality_limit, key_count, owned, pop_count};
use super::collection::{Sample, load_filters, parse_cursor, remove_all, remove_named, scan, select};
use crate::batch::Batch;
use crate::effect::Effect;
use crate::failure::{Result, SYNTAX, WRONG_TYPE, error};
use crate::reply::Reply;
use crate::value::{Collection, Set, Value, ValueType};

fn members_reply(set: &Set) -> Reply {
    Reply::Set(set.listed().into_iter().map(Reply::bulk).collect())
}

pub(super) fn sadd(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    add(batch, arguments[1], &arguments[2..]).map(Reply::count)
}

/// Returns the number of new members.
fn add(batch: &mut Batch<'_>, key: &[u8], members: Arguments<'_>) -> Result<usize> {
    let before = batch.set(key)?.len();
    members.iter().try_for_each(|member| batch.write(key, Effect::AddMember(owned(member))))?;
    let added = batch.set(key)?.len() - before;
    if added > 0 {
        batch.notify(key, "sadd");
    }
    Ok(added)
}

pub(super) fn srem(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    remove_named::<Set>(batch, arguments)
}

pub(super) fn scard(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::count(batch.set(arguments[1])?.len()))
}

pub(super) fn smembers(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(members_reply(&*batch.set(arguments[1])?.whole()?))
}

pub(super) fn sismember(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::flag(batch.set(arguments[1])?.contains(arguments[2])?))
}

pub(super) fn smismember(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let set = batch.set(arguments[1])?;
    arguments[2..].iter().map(|member| Ok(Reply::flag(set.contains(member)?))).collect::<Result<_>>().map(Reply::Array)
}

pub(super) fn smove(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let (source, destination, member) = (arguments[1], arguments[2], arguments[3]);
    if !batch.exists(source)? {
        return Ok(Reply::flag(false));
    }
    batch.set(destination)?;
    let found = batch.set(source)?.contains(member)?;
    if found && source != destination {
        batch.write(source, Effect::Remove(owned(member)))?;
        batch.notify(source, "srem");
        add(batch, destination, &[member])?;
    }
    Ok(Reply::flag(found))
}

pub(super) fn spop(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    if arguments.len() > 3 {
        return Err(SYNTAX);
    }
    let count = arguments.get(2).map(|count| pop_count(count)).transpose()?;
    let seed = batch.random();
    let selected = select(&batch.set(arguments[1])?, count.unwrap_or(1) as i64, seed)?;
    let members: Vec<Bytes> = selected.into_iter().map(|item| item.name).collect();
    remove_all(batch, arguments[1], members.iter(), "spop")?;
    Ok(if count.is_some() { Reply::Set(members.into_iter().map(Reply::Bulk).collect()) } else { Reply::bulk_or_nil(members.first()) })
}

pub(super) fn srandmember(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    if arguments.len() > 3 {
        return Err(SYNTAX);
    }
    let sample = Sample::parse(batch, &arguments[2..], "")?;
    sample.reply(&batch.set(arguments[1])?, |()| Reply::Nil)
}

pub(super) fn sscan(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let cursor = parse_cursor(arguments[2])?;
    scan(&batch.set(arguments[1])?, cursor, &arguments[3..], Set::listed, |()| None)
}

pub(super) fn sinter(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(members_reply(&intersection(sources(batch, &arguments[1..])?, usize::MAX)?))
}

pub(super) fn sunion(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(members_reply(&union(sources(batch, &arguments[1..])?)?))
}

pub(super) fn sdiff(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(members_reply(&difference(sources(batch, &arguments[1..])?)?))
}

pub(super) fn sinterstore(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    store(batch, arguments, |sets| intersection(sets, usize::MAX))
}

pub(super) fn sunionstore(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    store(batch, arguments, union)
}

pub(super) fn sdiffstore(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    store(batch, arguments, difference)
}

pub(super) fn sintercard(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let split = arguments[2..].split_at_checked(key_count(arguments[1])?);
    let (keys, options) = split.ok_or(error("ERR Number of keys can't be greater than number of args"))?;
    let (mut options, mut limit) = (Options(options), usize::MAX);
    while !options.is_empty() {
        limit = cardinality_limit(options.value("limit").ok_or(SYNTAX)?)?;
    }
    Ok(Reply::count(intersection(sources(batch, keys)?, limit)?.len()))
}

fn store(batch: &mut Batch<'_>, arguments: Arguments<'_>, combine: fn(Vec<Value>) -> Result<Set>) -> Result<Reply> {
    let result = combine(sources(batch, &arguments[2..])?)?;
    batch.store(arguments[1], Value::Set(Arc::new(result))).map(Reply::count)
}

fn sources(batch: &mut Batch<'_>, keys: Arguments<'_>) -> Result<Vec<Value>> {
    let sets = keys.iter().map(|key| match batch.get(key)?.map(|entry| &entry.value) {
        None => Ok(Value::Set(Arc::new(Set::empty().clone()))),
        Some(set) if set.value_type() == ValueType::Set => Ok(set.clone()),
        Some(_) => Err(WRONG_TYPE),
    });
    sets.collect()
}

fn members(set: &Value) -> impl Iterator<Item = &Bytes> {
    Set::of(set).into_iter().flat_map(Set::iter)
}

fn contains(set: &Value, member: &[u8]) -> bool {
    Set::of(set).is_some_and(|set| set.contains(member))
}

fn intersection(mut sets: Vec<Value>, limit: usize) -> Result<Set> {
    sets.sort_by_key(Value::element_count);
    let sets = load_filters(sets)?;
    Ok(members(&sets[0]).filter(|member| sets[1..].iter().all(|set| contains(set, member))).take(limit).cloned().collect())
}

fn union(sets: Vec<Value>) -> Result<Set> {
    let mut union = Set::empty().clone();
    for set in sets {
        for member in members(&set.into_whole()?) {
            union.insert(member.clone());
        }
    }
    Ok(union)
}

fn difference(sets: Vec<Value>) -> Result<Set> {
    let sets = load_filters(sets)?;
    Ok(members(&sets[0]).filter(|member| !sets[1..].iter().any(|set| contains(set, member))).cloned().collect())
}
