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
use crate::value::{Collection, Elements, NamedItem, Value};

/// Redis returns a collection of up to this size in one page, whatever the cursor and the count.
const SINGLE_PAGE_MAX: usize = 128;
/// The page sizes without `COUNT`. Redis has 10 for both, but here each page of keys is a request to every daemon of the region.
const DEFAULT_PAGE_KEYS: usize = 100;
const DEFAULT_PAGE_ELEMENTS: usize = 10;

/// `HDEL`, `SREM` and `ZREM`.
pub(super) fn remove_named<C: Collection>(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let mut removed = 0;
    for name in &arguments[2..] {
        if batch.elements::<C>(arguments[1])?.contains(name)? {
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
pub(super) fn scan<C: Collection>(
    elements: &Elements<'_, C>,
    cursor: u64,
    options: Arguments<'_>,
    listed: impl FnOnce(&C) -> Vec<&Bytes>,
    value_of: impl Fn(C::Item) -> Option<Bytes>,
) -> Result<Reply> {
    if elements.len() == 0 {
        return Ok(scan_reply(0, Vec::new()));
    }
    let options = ScanOptions::parse(options, false)?;
    let (page, cursor): (Vec<_>, _) = if elements.len() <= SINGLE_PAGE_MAX {
        let whole = elements.whole()?;
        (listed(&whole).into_iter().filter_map(|name| Some((name.clone(), whole.table().get(name)?.clone()))).collect(), 0)
    } else {
        let (page, cursor) = elements.scan(cursor, options.count)?;
        (page.into_iter().map(|item| (item.name, item.value)).collect(), cursor)
    };
    glob::check_cost(options.pattern, page.iter().map(|(name, _)| name.len()).sum())?;
    let mut items = Vec::new();
    for (name, value) in page {
        if glob::matches(options.pattern, &name) {
            items.push(Reply::Bulk(name));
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

    pub(super) fn reply<C: Collection>(&self, elements: &Elements<'_, C>, value_of: impl Fn(C::Item) -> Reply) -> Result<Reply> {
        let mut selected = select(elements, self.count.unwrap_or(1), self.seed)?.into_iter();
        Ok(match self.count {
            None => selected.next().map_or(Reply::Nil, |item| Reply::Bulk(item.name)),
            Some(_) if self.with_values => Reply::Pairs(selected.map(|item| (Reply::Bulk(item.name), value_of(item.value))).collect()),
            Some(_) => Reply::Array(selected.map(|item| Reply::Bulk(item.name)).collect()),
        })
    }
}

/// Up to `count` distinct random elements, or exactly `-count` with repetition.
pub(super) fn select<C: Collection>(elements: &Elements<'_, C>, count: i64, seed: u64) -> Result<Vec<NamedItem<C::Item>>> {
    let below = |bound: usize, draw: u64| (xxhash_rust::xxh3::xxh3_64_with_seed(&draw.to_le_bytes(), seed) % bound as u64) as usize;
    let length = elements.len();
    if length == 0 || count >= length as i64 {
        return Ok(elements.by_hash(0..length)?);
    }
    let ranks: Vec<usize> = if count < 0 {
        (0..count.unsigned_abs()).map(|draw| below(length, draw)).collect()
    } else {
        // Floyd's algorithm: a uniform subset in `count` draws.
        let mut ranks = BTreeSet::new();
        for last in length - count as usize..length {
            if !ranks.insert(below(last + 1, last as u64)) {
                ranks.insert(last);
            }
        }
        ranks.into_iter().collect()
    };
    let mut selected = Vec::with_capacity(ranks.len());
    for rank in ranks {
        selected.append(&mut elements.by_hash(rank..rank + 1)?);
    }
    Ok(selected)
}

/// Brings the sources of an intersection or a difference into memory. Of all but the first, only what they share with it is needed.
pub(super) fn load_filters(sources: Vec<Value>) -> Result<Vec<Value>> {
    let mut loaded: Vec<Value> = Vec::with_capacity(sources.len());
    for source in sources {
        loaded.push(match loaded.first() {
            Some(first) => source.into_common_with(first)?,
            None => source.into_whole()?,
        });
    }
    Ok(loaded)
}
