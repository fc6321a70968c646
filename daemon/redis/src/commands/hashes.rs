//! Hashes.

use bytes::Bytes;

use super::Arguments;
use super::arguments::{integer, owned, pairs};
use super::collection::{Sample, parse_cursor, remove_named, scan};
use crate::batch::Batch;
use crate::effect::{Amount, Effect};
use crate::failure::{NOT_FINITE, NOT_FLOAT, OVERFLOW, Result, error};
use crate::number::{LongDouble, parse_integer};
use crate::reply::Reply;
use crate::value::{Field, Hash};

pub(super) fn hset(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    set_fields(batch, arguments, "hset")
}

pub(super) fn hmset(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    set_fields(batch, arguments, "hmset").map(|_| Reply::OK)
}

pub(super) fn hsetnx(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    if batch.hash(arguments[1])?.contains(arguments[2])? { Ok(Reply::flag(false)) } else { hset(batch, arguments) }
}

fn set_fields(batch: &mut Batch<'_>, arguments: Arguments<'_>, command: &str) -> Result<Reply> {
    let fields = pairs(&arguments[2..], command)?;
    let before = batch.hash(arguments[1])?.len();
    for [field, value] in fields {
        batch.write(arguments[1], Effect::SetField { field: owned(field), value: owned(value) })?;
    }
    batch.notify(arguments[1], "hset");
    Ok(Reply::count(batch.hash(arguments[1])?.len() - before))
}

pub(super) fn hdel(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    remove_named::<Hash>(batch, arguments)
}

fn field_reply(field: Option<Field>) -> Reply {
    field.map_or(Reply::Nil, |field| Reply::Bulk(field.value))
}

pub(super) fn hget(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(field_reply(batch.hash(arguments[1])?.get(arguments[2])?))
}

pub(super) fn hmget(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let hash = batch.hash(arguments[1])?;
    arguments[2..].iter().map(|field| Ok(field_reply(hash.get(field)?))).collect::<Result<_>>().map(Reply::Array)
}

pub(super) fn hexists(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::flag(batch.hash(arguments[1])?.contains(arguments[2])?))
}

pub(super) fn hstrlen(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::count(batch.hash(arguments[1])?.get(arguments[2])?.map_or(0, |field| field.value.len())))
}

pub(super) fn hlen(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::count(batch.hash(arguments[1])?.len()))
}

pub(super) fn hgetall(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::Map(batch.hash(arguments[1])?.whole()?.iter().map(|(field, value)| (Reply::bulk(field), Reply::bulk(value))).collect()))
}

pub(super) fn hkeys(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::Array(batch.hash(arguments[1])?.whole()?.iter().map(|(field, _)| Reply::bulk(field)).collect()))
}

pub(super) fn hvals(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::Array(batch.hash(arguments[1])?.whole()?.iter().map(|(_, value)| Reply::bulk(value)).collect()))
}

pub(super) fn hincrby(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let (key, field, by) = (arguments[1], arguments[2], integer(arguments[3])?);
    let current = batch.hash(key)?.get(field)?.map_or(Some(0), |field| parse_integer(&field.value));
    let sum = current.ok_or(error("ERR hash value is not an integer"))?.checked_add(by).ok_or(OVERFLOW)?;
    batch.write(key, Effect::IncrementField { field: owned(field), by: Amount::Integer(by), result: sum.to_string().into() })?;
    batch.notify_command(key);
    Ok(Reply::Integer(sum))
}

pub(super) fn hincrbyfloat(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let (key, field, by) = (arguments[1], arguments[2], LongDouble::parse(arguments[3]).ok_or(NOT_FLOAT)?);
    if !by.is_finite() {
        return Err(error("ERR value is NaN or Infinity"));
    }
    let current = batch.hash(key)?.get(field)?.map_or(Some(LongDouble::ZERO), |field| LongDouble::parse(&field.value));
    let result = Bytes::from(current.ok_or(error("ERR hash value is not a float"))?.format_sum(by).ok_or(NOT_FINITE)?);
    batch.write(key, Effect::IncrementField { field: owned(field), by: Amount::Float(by.to_f64()), result: result.clone() })?;
    if !by.survives_f64() {
        batch.write(key, Effect::ExactOperand(owned(arguments[3])))?;
    }
    batch.notify_command(key);
    Ok(Reply::Bulk(result))
}

pub(super) fn hrandfield(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let sample = Sample::parse(batch, &arguments[2..], "withvalues")?;
    sample.reply(&batch.hash(arguments[1])?, |field| Reply::Bulk(field.value))
}

pub(super) fn hscan(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let cursor = parse_cursor(arguments[2])?;
    scan(
        &batch.hash(arguments[1])?,
        cursor,
        &arguments[3..],
        |hash| hash.iter().map(|(field, _)| field).collect(),
        |field| Some(field.value),
    )
}
