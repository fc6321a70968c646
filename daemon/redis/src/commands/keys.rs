//! Commands on keys of any type.

use super::Arguments;
use super::arguments::{Options, integer, is};
use super::collection::{ScanOptions, parse_cursor, scan_reply};
use crate::batch::Batch;
use crate::effect::Effect;
use crate::failure::{Failure, Result, SYNTAX, error, wrong_arity};
use crate::glob;
use crate::reply::Reply;
use crate::value::{Entry, Value};

pub(super) fn del(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    arguments[1..].iter().map(|key| batch.delete(key).map(i64::from)).sum::<Result<_>>().map(Reply::Integer)
}

pub(super) fn exists(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    arguments[1..].iter().map(|key| batch.exists(key).map(i64::from)).sum::<Result<_>>().map(Reply::Integer)
}

pub(super) fn type_of(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::status(batch.get(arguments[1])?.map_or("none", |entry| entry.value.value_type().name())))
}

pub(super) fn rename(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    move_key(batch, arguments[1], arguments[2], true).map(|_| Reply::OK)
}

pub(super) fn renamenx(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    move_key(batch, arguments[1], arguments[2], false).map(Reply::flag)
}

fn move_key(batch: &mut Batch<'_>, source: &[u8], destination: &[u8], replace: bool) -> Result<bool> {
    if !batch.load_bytes(source)? {
        return Err(error("ERR no such key"));
    }
    if source == destination || !copy_key(batch, "rename", source, destination, replace)? {
        return Ok(false);
    }
    batch.write(source, Effect::Delete)?;
    batch.notify(source, "rename_from");
    batch.notify(destination, "rename_to");
    Ok(true)
}

pub(super) fn copy(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let (mut options, mut replace) = (Options(&arguments[3..]), false);
    while !options.is_empty() {
        if options.flag("replace") {
            replace = true;
        } else {
            integer(options.value("db").ok_or(SYNTAX)?)?;
            return Err(batch.refuse("copy", "LIMIT the DB option of COPY is not supported".to_owned()));
        }
    }
    if arguments[1] == arguments[2] {
        return Err(error("ERR source and destination objects are the same"));
    }
    let has_copied = copy_key(batch, "copy", arguments[1], arguments[2], replace)?;
    if has_copied {
        batch.notify(arguments[2], "copy_to");
    }
    Ok(Reply::flag(has_copied))
}

fn copy_key(batch: &mut Batch<'_>, command: &'static str, source: &[u8], destination: &[u8], replace: bool) -> Result<bool> {
    if !batch.load_bytes(source)? {
        return Ok(false);
    }
    let Some(entry) = batch.get(source)?.cloned() else { return Ok(false) };
    if !replace && batch.exists(destination)? {
        return Ok(false);
    }
    if matches!(entry.value, Value::List(_)) {
        batch.require_strong(command, destination)?;
    }
    batch.write(destination, Effect::Replace(Entry { value: entry.value.into_whole()?, ..entry })).map(|()| true)
}

/// `MEMORY USAGE`: about what the key counts against the store's budget.
pub(super) fn memory(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    const KEY_OVERHEAD_BYTES: usize = 64;
    if !is(arguments[1], "usage") {
        return Err(batch.refuse("memory", "ERR unknown subcommand. Isochrone supports MEMORY USAGE.".to_owned()));
    }
    let [_, _, key, options @ ..] = arguments else { return Err(wrong_arity("memory|usage").into()) };
    let mut options = Options(options);
    options.value("samples").map(integer).transpose()?;
    options.finish()?;
    let Some(bytes) = batch.get(key)?.map(|entry| entry.value.payload_bytes()) else { return Ok(Reply::Nil) };
    Ok(Reply::count(KEY_OVERHEAD_BYTES + key.len() + bytes.max(batch.keyspace.stored_bytes(key))))
}

pub(super) fn dbsize(batch: &mut Batch<'_>, _: Arguments<'_>) -> Result<Reply> {
    Ok(Reply::Integer(batch.keyspace.key_count(batch.now_ms)?.cast_signed()))
}

pub(super) fn randomkey(batch: &mut Batch<'_>, _: Arguments<'_>) -> Result<Reply> {
    let random = batch.random();
    Ok(batch.keyspace.random_key(random, batch.now_ms)?.map_or(Reply::Nil, Reply::Bulk))
}

pub(super) fn keys(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    match list(batch, 0, &ScanOptions { pattern: glob::checked(arguments[1])?, count: usize::MAX, type_name: None })? {
        (0, keys) => Ok(Reply::Array(keys)),
        _ => Err(Failure::Limit(format!("KEYS would examine more than {} keys; use SCAN", batch.limits.listed_keys))),
    }
}

pub(super) fn scan(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let (cursor, keys) = list(batch, parse_cursor(arguments[1])?, &ScanOptions::parse(&arguments[2..], true)?)?;
    Ok(scan_reply(cursor, keys))
}

fn list(batch: &mut Batch<'_>, cursor: u64, options: &ScanOptions<'_>) -> Result<(u64, Vec<Reply>)> {
    let count = options.count.min(batch.limits.listed_keys);
    let mut page = match options.type_name {
        Some(_) => batch.keyspace.scan(glob::literal_prefix(options.pattern), cursor, count, batch.now_ms)?,
        None => batch.keyspace.scan_matching(options.pattern, cursor, count, batch.now_ms)?,
    };
    page.keys.retain(|(key, value_type)| {
        options.type_name.is_none_or(|name| is(name, value_type.name())) && glob::matches(options.pattern, key)
    });
    Ok((page.cursor, page.keys.into_iter().map(|(key, _)| Reply::Bulk(key)).collect()))
}
