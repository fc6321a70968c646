//! What hashes, sets and sorted sets share: removal, scans and random selection. `SCAN` uses the same options.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Arguments;
use super::arguments::{Options, integer, owned};
use crate::batch::Batch;
use crate::effect::Effect;
use crate::failure::{Failure, Result, SYNTAX, error};
use crate::glob;
use crate::reply::Reply;
use crate::value::Table;

/// Redis returns a collection of up to this size in one page, whatever the cursor and the count.
const SINGLE_PAGE_MAX: usize = 128;
/// The page sizes without `COUNT`. Redis has 10 for both, but here each page of keys is a request to every daemon of the region.
const DEFAULT_PAGE_KEYS: usize = 100;
const DEFAULT_PAGE_ELEMENTS: usize = 10;

/// `HDEL`, `SREM` and `ZREM`.
pub(super) fn remove_named(
    batch: &mut Batch<'_>,
    arguments: Arguments<'_>,
    contains: impl Fn(&mut Batch<'_>, &[u8]) -> Result<bool>,
) -> Result<Reply> {
    let mut removed = 0;
    for name in &arguments[2..] {
        if contains(batch, name)? {
            batch.write(arguments[1], Effect::Remove(owned(name)))?;
            removed += 1;
        }
    }
    if removed > 0 {
        batch.notify_command(arguments[1]);
    }
    Ok(Reply::Integer(removed))
}

pub(super) fn remove_all<'a>(
    batch: &mut Batch<'_>,
    key: &[u8],
    names: impl ExactSizeIterator<Item = &'a Bytes>,
    event: &'static str,
) -> Result<()> {
    if names.len() > 0 {
        for name in names {
            batch.write(key, Effect::Remove(name.clone()))?;
        }
        batch.notify(key, event);
    }
    Ok(())
}

pub(super) fn parse_cursor(argument: &[u8]) -> Result<u64> {
    let cursor = std::str::from_utf8(argument).ok().and_then(|text| text.parse().ok().or(text.parse().ok().map(i64::cast_unsigned)));
    cursor.or(argument.is_empty().then_some(0)).ok_or(error("ERR invalid cursor"))
}

pub(super) struct ScanOptions<'a> {
    pub(super) pattern: &'a [u8],
    pub(super) count: usize,
    pub(super) type_name: Option<&'a [u8]>,
}

impl<'a> ScanOptions<'a> {
    pub(super) fn parse(arguments: Arguments<'a>, lists_keys: bool) -> Result<Self> {
        let count = if lists_keys { DEFAULT_PAGE_KEYS } else { DEFAULT_PAGE_ELEMENTS };
        let mut scan = Self { pattern: b"*", count, type_name: None };
        let mut options = Options(arguments);
        while !options.is_empty() {
            if let Some(count) = options.value("count") {
                scan.count = usize::try_from(integer(count)?).ok().filter(|count| *count > 0).ok_or(SYNTAX)?;
            } else if let Some(pattern) = options.value("match") {
                scan.pattern = glob::checked(pattern)?;
            } else if lists_keys && let Some(type_name) = options.value("type") {
                scan.type_name = Some(type_name);
            } else {
                return Err(SYNTAX);
            }
        }
        Ok(scan)
    }
}

pub(super) fn scan_reply(cursor: u64, items: Vec<Reply>) -> Reply {
    Reply::Array(vec![Reply::Bulk(cursor.to_string().into()), Reply::Array(items)])
}

/// `HSCAN`, `SSCAN` and `ZSCAN`. `listed` returns the names of a small collection in the order that Redis uses.
pub(super) fn scan<'a, V>(
    table: &'a Table<V>,
    cursor: u64,
    options: Arguments<'_>,
    listed: impl FnOnce() -> Vec<&'a Bytes>,
    value_of: impl Fn(&V) -> Option<Bytes>,
) -> Result<Reply> {
    if table.len() == 0 {
        return Ok(scan_reply(0, Vec::new()));
    }
    let options = ScanOptions::parse(options, false)?;
    let (page, cursor) = if table.len() <= SINGLE_PAGE_MAX {
        (listed().into_iter().filter_map(|name| Some((name, table.get(name)?))).collect(), 0)
    } else {
        table.scan(cursor, options.count)
    };
    glob::check_cost(options.pattern, page.iter().map(|(name, _)| name.len()).sum())?;
    let mut items = Vec::new();
    for (name, value) in page {
        if glob::matches(options.pattern, name) {
            items.push(Reply::bulk(name));
            items.extend(value_of(value).map(Reply::Bulk));
        }
    }
    Ok(scan_reply(cursor, items))
}

/// The arguments of `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER` after the key.
pub(super) struct Sample {
    /// A negative count allows repetition. Without a count, the reply is one name instead of an array.
    count: Option<i64>,
    with_values: bool,
    seed: u64,
}

impl Sample {
    pub(super) fn parse(batch: &mut Batch<'_>, arguments: Arguments<'_>, values_keyword: &str) -> Result<Self> {
        let count = arguments.first().map(|count| integer(count)).transpose()?;
        if count.is_some_and(|count| count < 0 && count.unsigned_abs() > batch.limits.members as u64) {
            return Err(Failure::Limit(format!("value is out of range, must be at least -{}", batch.limits.members)));
        }
        let mut options = Options(arguments.get(1..).unwrap_or_default());
        let with_values = options.flag(values_keyword);
        options.finish()?;
        if with_values && count > Some(i64::MAX / 2) {
            return Err(error("ERR value is out of range"));
        }
        Ok(Self { count, with_values, seed: batch.random() })
    }

    pub(super) fn reply<V>(&self, table: &Table<V>, value_of: impl Fn(&V) -> Reply) -> Reply {
        let selected = select(table, self.count.unwrap_or(1), self.seed);
        match self.count {
            None => Reply::bulk_or_nil(selected.first().map(|(name, _)| *name)),
            Some(_) if self.with_values => {
                Reply::Pairs(selected.into_iter().map(|(name, value)| (Reply::bulk(name), value_of(value))).collect())
            }
            Some(_) => Reply::Array(selected.into_iter().map(|(name, _)| Reply::bulk(name)).collect()),
        }
    }
}

/// Up to `count` distinct random elements, or exactly `-count` with repetition.
pub(super) fn select<V>(table: &Table<V>, count: i64, seed: u64) -> Vec<(&Bytes, &V)> {
    let below = |bound: usize, draw: u64| (xxhash_rust::xxh3::xxh3_64_with_seed(&draw.to_le_bytes(), seed) % bound as u64) as usize;
    let element = |rank| table.iter_from(rank).next();
    let length = table.len();
    if length == 0 || count >= length as i64 {
        table.iter_from(0).collect()
    } else if count < 0 {
        (0..count.unsigned_abs()).filter_map(|draw| element(below(length, draw))).collect()
    } else {
        // Floyd's algorithm: a uniform subset in `count` draws.
        let mut ranks = BTreeSet::new();
        for last in length - count as usize..length {
            if !ranks.insert(below(last + 1, last as u64)) {
                ranks.insert(last);
            }
        }
        ranks.into_iter().filter_map(element).collect()
    }
}
