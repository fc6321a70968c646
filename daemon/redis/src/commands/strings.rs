//! Strings and counters.

use bytes::Bytes;

use super::Arguments;
use super::arguments::{Options, integer, owned, pairs};
use super::expiry::{TimeFormat, persist, set_expiry};
use crate::batch::Batch;
use crate::effect::{Amount, Effect};
use crate::failure::{NOT_FINITE, NOT_FLOAT, OVERFLOW, Result, SYNTAX, error, invalid_expiry};
use crate::number::LongDouble;
use crate::reply::Reply;
use crate::value::{Entry, Value};

type ExpiryOption<'a> = (TimeFormat, &'a [u8]);

const EXPIRY_OPTIONS: [(&str, TimeFormat); 4] = [
    ("ex", TimeFormat::Seconds),
    ("px", TimeFormat::Milliseconds),
    ("exat", TimeFormat::UnixSeconds),
    ("pxat", TimeFormat::UnixMilliseconds),
];

fn put(batch: &mut Batch<'_>, key: &[u8], value: Bytes, expires_at_ms: Option<i64>) -> Result<()> {
    batch.write(key, Effect::Replace(Entry { value: Value::String(value), expires_at_ms }))?;
    batch.notify(key, "set");
    if expires_at_ms.is_some() {
        batch.notify(key, "expire");
    }
    Ok(())
}

pub(super) fn put_keeping_expiry(batch: &mut Batch<'_>, key: &[u8], value: Bytes, event: Option<&'static str>) -> Result<()> {
    let expires_at_ms = batch.get(key)?.and_then(|entry| entry.expires_at_ms);
    batch.write(key, Effect::Replace(Entry { value: Value::String(value), expires_at_ms }))?;
    batch.notice_event(key, event);
    Ok(())
}

fn parse_expiry(batch: &Batch<'_>, (format, argument): ExpiryOption<'_>, command: &str) -> Result<i64> {
    let number = Some(integer(argument)?).filter(|number| *number > 0);
    number.and_then(|number| format.to_unix_ms(number, batch.now_ms)).ok_or_else(|| invalid_expiry(command))
}

/// Reads `flags` and an expiry option in any order. The expiry option may be repeated, but not mixed with another.
fn parse_options<'a, const N: usize>(arguments: Arguments<'a>, flags: [&str; N]) -> Result<([bool; N], Option<ExpiryOption<'a>>)> {
    let (mut options, mut found, mut expiry) = (Options(arguments), [false; N], None);
    loop {
        found.iter_mut().zip(options.flags(flags)).for_each(|(found, now)| *found |= now);
        if options.is_empty() {
            return Ok((found, expiry));
        }
        let next = EXPIRY_OPTIONS.iter().find_map(|(keyword, format)| Some((*format, options.value(keyword)?))).ok_or(SYNTAX)?;
        if expiry.replace(next).is_some_and(|(format, _)| format != next.0) {
            return Err(SYNTAX);
        }
    }
}

pub(super) fn get(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    batch.string(arguments[1]).map(Reply::bulk_or_nil)
}

pub(super) fn set(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let (key, value) = (arguments[1], arguments[2]);
    let ([nx, xx, return_old, keep_expiry], expiry) = parse_options(&arguments[3..], ["nx", "xx", "get", "keepttl"])?;
    if (nx && xx) || (keep_expiry && expiry.is_some()) {
        return Err(SYNTAX);
    }
    let expires_at_ms = expiry.map(|expiry| parse_expiry(batch, expiry, "set")).transpose()?;
    let old = return_old.then(|| get(batch, arguments)).transpose()?;
    if (nx && batch.is_readable(key)?) || (xx && !batch.exists(key)?) {
        return Ok(old.unwrap_or(Reply::Nil));
    }
    if keep_expiry {
        put_keeping_expiry(batch, key, owned(value), Some("set"))?;
    } else {
        put(batch, key, owned(value), expires_at_ms)?;
    }
    Ok(old.unwrap_or(Reply::OK))
}

pub(super) fn setex(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let at_ms = parse_expiry(batch, (TimeFormat::Seconds, arguments[2]), "setex")?;
    put(batch, arguments[1], owned(arguments[3]), Some(at_ms)).map(|()| Reply::OK)
}

pub(super) fn psetex(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let at_ms = parse_expiry(batch, (TimeFormat::Milliseconds, arguments[2]), "psetex")?;
    put(batch, arguments[1], owned(arguments[3]), Some(at_ms)).map(|()| Reply::OK)
}

pub(super) fn getset(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let old = get(batch, arguments)?;
    put(batch, arguments[1], owned(arguments[2]), None).map(|()| old)
}

pub(super) fn getdel(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let old = get(batch, arguments)?;
    batch.delete(arguments[1]).map(|_| old)
}

pub(super) fn getex(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let ([remove_expiry], expiry) = parse_options(&arguments[2..], ["persist"])?;
    if remove_expiry && expiry.is_some() {
        return Err(SYNTAX);
    }
    let Some(value) = batch.string(arguments[1])?.cloned() else { return Ok(Reply::Nil) };
    if let Some(expiry) = expiry {
        let at_ms = parse_expiry(batch, expiry, "getex")?;
        set_expiry(batch, arguments[1], at_ms)?;
    } else if remove_expiry {
        persist(batch, arguments)?;
    }
    Ok(Reply::Bulk(value))
}

pub(super) fn mget(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let values = arguments[1..].iter().map(|key| match batch.get(key)? {
        Some(Entry { value: Value::String(value), .. }) => Ok(Reply::bulk(value)),
        _ => Ok(Reply::Nil),
    });
    values.collect::<Result<_>>().map(Reply::Array)
}

pub(super) fn mset(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    pairs(&arguments[1..], "mset")?.iter().try_for_each(|[key, value]| put(batch, key, owned(value), None)).map(|()| Reply::OK)
}

pub(super) fn msetnx(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    for [key, _] in pairs(&arguments[1..], "msetnx")? {
        if batch.is_readable(key)? {
            return Ok(Reply::flag(false));
        }
    }
    mset(batch, arguments).map(|_| Reply::flag(true))
}

pub(super) fn strlen(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::count(batch.string(arguments[1])?.map_or(0, Bytes::len)))
}

pub(super) fn append(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    batch.load_bytes(arguments[1])?;
    let offset = batch.string(arguments[1])?.map_or(0, Bytes::len);
    overwrite(batch, arguments[1], offset, arguments[2])
}

pub(super) fn setrange(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let offset = usize::try_from(integer(arguments[2])?).map_err(|_| error("ERR offset is out of range"))?;
    batch.load_bytes(arguments[1])?;
    if arguments[3].is_empty() { strlen(batch, arguments) } else { overwrite(batch, arguments[1], offset, arguments[3]) }
}

fn overwrite(batch: &mut Batch<'_>, key: &[u8], offset: usize, part: &[u8]) -> Result<Reply> {
    let old = batch.string(key)?.cloned().unwrap_or_default();
    let length = old.len().max(offset.saturating_add(part.len()));
    batch.check_value_bytes(length)?;
    let mut value = vec![0; length];
    value[..old.len()].copy_from_slice(&old);
    value[offset..offset + part.len()].copy_from_slice(part);
    put_keeping_expiry(batch, key, value.into(), Some(batch.progress.command)).map(|()| Reply::count(length))
}

pub(super) fn getrange(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let (start, stop) = (integer(arguments[2])?, integer(arguments[3])?);
    let value = batch.string(arguments[1])?.cloned().unwrap_or_default();
    let length = value.len() as i64;
    // Unlike a rank, an offset before the first byte selects that byte.
    let resolve = |offset: i64| if offset < 0 { (offset + length).max(0) } else { offset };
    let (first, last) = (resolve(start), resolve(stop).min(length - 1));
    let is_empty = first > last || (stop < start && start < 0);
    Ok(Reply::Bulk(if is_empty { Bytes::new() } else { value.slice(first as usize..=last as usize) }))
}

pub(super) fn incr(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    add(batch, arguments[1], 1)
}

pub(super) fn decr(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    add(batch, arguments[1], -1)
}

pub(super) fn incrby(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    add(batch, arguments[1], integer(arguments[2])?)
}

pub(super) fn decrby(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    add(batch, arguments[1], integer(arguments[2])?.checked_neg().ok_or(error("ERR decrement would overflow"))?)
}

fn add(batch: &mut Batch<'_>, key: &[u8], by: i64) -> Result<Reply> {
    let sum = batch.counter(key)?.map_or(Ok(0), integer)?.checked_add(by).ok_or(OVERFLOW)?;
    let result = owned(itoa::Buffer::new().format(sum).as_bytes());
    batch.write(key, Effect::Increment { by: Amount::Integer(by), result })?;
    batch.notify(key, "incrby");
    Ok(Reply::Integer(sum))
}

pub(super) fn incrbyfloat(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let current = batch.counter(arguments[1])?.map_or(Some(LongDouble::ZERO), LongDouble::parse).ok_or(NOT_FLOAT)?;
    let by = LongDouble::parse(arguments[2]).ok_or(NOT_FLOAT)?;
    let result = Bytes::from(current.format_sum(by).ok_or(NOT_FINITE)?);
    batch.write(arguments[1], Effect::Increment { by: Amount::Float(by.to_f64()), result: result.clone() })?;
    if !by.survives_f64() {
        batch.write(arguments[1], Effect::ExactOperand(owned(arguments[2])))?;
    }
    batch.notify_command(arguments[1]);
    Ok(Reply::Bulk(result))
}
