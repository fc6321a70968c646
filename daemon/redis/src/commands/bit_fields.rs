//! `BITFIELD`: integers of up to 64 bits at any offset of a string. Bit 0 is the highest bit of the first byte.

use std::ops::{Range, RangeInclusive};

use super::Arguments;
use super::arguments::{Options, integer, is};
use super::strings::put_keeping_expiry;
use crate::batch::Batch;
use crate::failure::{Failure, Result, SYNTAX, error};
use crate::number::parse_integer;
use crate::reply::Reply;

const INVALID_TYPE: Failure = error("ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.");
const INVALID_OFFSET: Failure = error("ERR bit offset is not an integer or out of range");

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Get,
    Set(i64),
    Increment(i64),
}

struct BitField {
    bits: Range<usize>,
    is_signed: bool,
    overflow: Overflow,
}

impl BitField {
    fn parse(encoding: &[u8], offset: &[u8], overflow: Overflow) -> Result<Self> {
        let (sign, width) = encoding.split_first().ok_or(INVALID_TYPE)?;
        let ((b'i', Some(width @ 1..=64)) | (b'u', Some(width @ 1..=63))) = (sign, parse_integer(width)) else { return Err(INVALID_TYPE) };
        let offset = match offset.strip_prefix(b"#") {
            Some(index) => parse_integer(index).and_then(|index| index.checked_mul(width)),
            None => parse_integer(offset),
        };
        let start = offset.and_then(|offset| u32::try_from(offset).ok()).ok_or(INVALID_OFFSET)? as usize;
        Ok(Self { bits: start..start + width as usize, is_signed: *sign == b'i', overflow })
    }

    fn range(&self) -> RangeInclusive<i128> {
        let count = 1_i128 << self.bits.len();
        if self.is_signed { -count / 2..=count / 2 - 1 } else { 0..=count - 1 }
    }

    fn wrap(&self, number: i128) -> i128 {
        let min = *self.range().start();
        (number - min).rem_euclid(1 << self.bits.len()) + min
    }

    fn read(&self, string: &[u8]) -> i64 {
        let bit = |index: usize| string.get(index / 8).map_or(0, |byte| byte >> (7 - index % 8) & 1);
        self.wrap(self.bits.clone().fold(0, |number, index| number << 1 | i128::from(bit(index)))) as i64
    }

    /// Returns what was stored, unless the number overflows and that must fail.
    fn write(&self, string: &mut [u8], number: i128) -> Option<i64> {
        let range = self.range();
        let stored = match self.overflow {
            Overflow::Fail if !range.contains(&number) => return None,
            Overflow::Saturate => number.clamp(*range.start(), *range.end()),
            Overflow::Wrap | Overflow::Fail => self.wrap(number),
        };
        for (shift, index) in self.bits.clone().rev().enumerate() {
            let mask = 0x80 >> (index % 8);
            string[index / 8] &= !mask;
            if stored >> shift & 1 == 1 {
                string[index / 8] |= mask;
            }
        }
        Some(stored as i64)
    }

    fn apply(&self, action: Action, string: &mut [u8]) -> Option<i64> {
        let old = self.read(string);
        match action {
            Action::Get => Some(old),
            Action::Set(number) if self.is_signed => self.write(string, number.into()).and(Some(old)),
            // Redis takes a negative number for a large one.
            Action::Set(number) => self.write(string, number.cast_unsigned().into()).and(Some(old)),
            Action::Increment(by) => self.write(string, i128::from(old) + i128::from(by)),
        }
    }
}

fn parse(arguments: Arguments<'_>) -> Result<Vec<(BitField, Action)>> {
    let mut options = Options(arguments);
    let mut overflow = Overflow::Wrap;
    let mut operations = Vec::new();
    while !options.is_empty() {
        if let Some([encoding, offset]) = options.values("get", 2) {
            operations.push((BitField::parse(encoding, offset, overflow)?, Action::Get));
        } else if let Some([encoding, offset, number]) = options.values("set", 3) {
            operations.push((BitField::parse(encoding, offset, overflow)?, Action::Set(integer(number)?)));
        } else if let Some([encoding, offset, by]) = options.values("incrby", 3) {
            operations.push((BitField::parse(encoding, offset, overflow)?, Action::Increment(integer(by)?)));
        } else {
            overflow = match options.value("overflow").ok_or(SYNTAX)? {
                name if is(name, "wrap") => Overflow::Wrap,
                name if is(name, "sat") => Overflow::Saturate,
                name if is(name, "fail") => Overflow::Fail,
                _ => return Err(error("ERR Invalid OVERFLOW type specified")),
            };
        }
    }
    Ok(operations)
}

pub(super) fn bitfield(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let operations = parse(&arguments[2..])?;
    let written = operations.iter().filter(|(_, action)| *action != Action::Get);
    let Some(length) = written.map(|(field, _)| field.bits.end.div_ceil(8)).max() else { return bitfield_ro(batch, arguments) };
    batch.load_bytes(arguments[1])?;
    let old = batch.string(arguments[1])?.cloned().unwrap_or_default();
    batch.check_value_bytes(length)?;
    let mut string = old.to_vec();
    string.resize(length.max(old.len()), 0);
    let mut replies = Vec::new();
    let has_grown = string.len() > old.len();
    let mut has_written = false;
    for (field, action) in &operations {
        let before = field.read(&string);
        let result = field.apply(*action, &mut string);
        replies.push(result.map_or(Reply::Nil, Reply::Integer));
        has_written |= *action != Action::Get && result.is_some() && (has_grown || field.read(&string) != before);
    }
    // As in Redis, writes that all overflow still lengthen the string, without an event.
    if has_written || has_grown {
        put_keeping_expiry(batch, arguments[1], string.into(), has_written.then_some("setbit"))?;
    }
    Ok(Reply::Array(replies))
}

pub(super) fn bitfield_ro(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let operations = parse(&arguments[2..])?;
    if operations.iter().any(|(_, action)| *action != Action::Get) {
        return Err(error("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    let string = batch.string(arguments[1])?.cloned().unwrap_or_default();
    Ok(Reply::Array(operations.iter().map(|(field, _)| Reply::Integer(field.read(&string))).collect()))
}
