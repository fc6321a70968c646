//! The `cmsgpack` library. As in Redis, any Lua string is a MessagePack string, and there are no binary or extension types.

use mlua::{Error, Lua, LuaString, Result, Table, Value};
use rmp::{Marker, encode};

use super::budget::Budget;
use super::convert::{DEPTH_MAX, number_of};

/// A table at this depth is packed as nil, which ends cycles.
const PACK_DEPTH_MAX: usize = 16;

pub(super) fn pack(lua: &Lua, (values, count): (Table, usize), budget: &Budget) -> Result<LuaString> {
    if count == 0 {
        return Err(Error::runtime("MessagePack pack needs input."));
    }
    let mut packer = Packer { output: encode::ByteBuf::new(), budget };
    for index in 1..=count {
        packer.value(&values.raw_get(index)?, 0)?;
    }
    lua.create_string(packer.output.as_slice())
}

/// Writing to its buffer cannot fail.
struct Packer<'a> {
    output: encode::ByteBuf,
    budget: &'a Budget,
}

impl Packer<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.budget.spend(1)?;
        let output = &mut self.output;
        match (value, number_of(value)) {
            (_, Some(number)) if number as i64 as f64 == number && number < i64::MAX as f64 => {
                _ = encode::write_sint(output, number as i64);
            }
            (_, Some(number)) if f64::from(number as f32) == number => _ = encode::write_f32(output, number as f32),
            (_, Some(number)) => _ = encode::write_f64(output, number),
            (Value::Boolean(flag), _) => _ = encode::write_bool(output, *flag),
            (Value::String(string), _) => {
                let string = string.as_bytes();
                self.budget.spend(string.len() as u64 / 32)?;
                _ = encode::write_str_len(output, string.len() as u32);
                output.as_mut_vec().extend_from_slice(&string);
            }
            (Value::Table(table), _) if depth < PACK_DEPTH_MAX => self.table(table, depth + 1)?,
            _ => _ = encode::write_nil(output),
        }
        self.budget.check_bytes(self.output.as_slice().len())
    }

    /// A table is an array if its keys are 1 to its size.
    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let mut count = 0;
        let mut highest = 0.0;
        for pair in table.pairs::<Value, Value>() {
            self.budget.spend(1)?;
            count += 1;
            highest = number_of(&pair?.0).filter(|index| *index >= 1.0 && index.fract() == 0.0).unwrap_or(f64::INFINITY).max(highest);
        }
        if highest == f64::from(count) {
            _ = encode::write_array_len(&mut self.output, count);
            return (1..=count).try_for_each(|index| self.value(&table.raw_get(index)?, depth));
        }
        _ = encode::write_map_len(&mut self.output, count);
        for pair in table.pairs() {
            let (key, value) = pair?;
            self.value(&key, depth)?;
            self.value(&value, depth)?;
        }
        Ok(())
    }
}

/// Unpacks up to `limit` values from `offset` on. Returns them, their number, and the next offset, which is -1 at the end.
pub(super) fn unpack(lua: &Lua, (data, limit, offset): (LuaString, i64, i64), budget: &Budget) -> Result<(Table, i64, i64)> {
    let data = data.as_bytes();
    let (Ok(start), 0..) = (usize::try_from(offset), limit) else {
        return Err(Error::runtime(format!("Invalid request to unpack with offset of {offset} and limit of {limit}.")));
    };
    let rest =
        data.get(start..).ok_or_else(|| Error::runtime(format!("Start offset {start} greater than input length {}.", data.len())))?;
    let mut unpacker = Unpacker { lua, rest, budget };
    let values = lua.create_table()?;
    let mut count = 0;
    while count < limit && !unpacker.rest.is_empty() {
        count += 1;
        values.raw_set(count, unpacker.value(0)?)?;
    }
    Ok((values, count, if unpacker.rest.is_empty() { -1 } else { (data.len() - unpacker.rest.len()) as i64 }))
}

struct Unpacker<'a> {
    lua: &'a Lua,
    rest: &'a [u8],
    budget: &'a Budget,
}

impl<'a> Unpacker<'a> {
    fn take(&mut self, count: u64) -> Result<&'a [u8]> {
        self.rest.split_off(..count as usize).ok_or_else(|| Error::runtime("Missing bytes in input."))
    }

    fn unsigned(&mut self, bytes: u64) -> Result<u64> {
        Ok(self.take(bytes)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        self.budget.spend(1)?;
        if depth > DEPTH_MAX {
            return Err(Error::runtime("Too many nested tables in input."));
        }
        let marker = Marker::from_u8(self.take(1)?[0]);
        // The number, or the length of what follows.
        let number = match marker {
            Marker::FixPos(number) | Marker::FixStr(number) | Marker::FixArray(number) | Marker::FixMap(number) => number.into(),
            Marker::U8 | Marker::I8 | Marker::Str8 => self.unsigned(1)?,
            Marker::U16 | Marker::I16 | Marker::Str16 | Marker::Array16 | Marker::Map16 => self.unsigned(2)?,
            Marker::U32 | Marker::I32 | Marker::F32 | Marker::Str32 | Marker::Array32 | Marker::Map32 => self.unsigned(4)?,
            Marker::U64 | Marker::I64 | Marker::F64 => self.unsigned(8)?,
            _ => 0,
        };
        Ok(match marker {
            Marker::Null => Value::Nil,
            Marker::True | Marker::False => Value::Boolean(marker == Marker::True),
            Marker::FixNeg(number) => Value::Number(number.into()),
            Marker::I8 => Value::Number((number as i8).into()),
            Marker::I16 => Value::Number((number as i16).into()),
            Marker::I32 => Value::Number((number as i32).into()),
            // Redis reads an unsigned number as signed too.
            Marker::FixPos(_) | Marker::U8 | Marker::U16 | Marker::U32 | Marker::U64 | Marker::I64 => Value::Number(number as i64 as f64),
            Marker::F32 => Value::Number(f32::from_bits(number as u32).into()),
            Marker::F64 => Value::Number(f64::from_bits(number)),
            Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => Value::String(self.lua.create_string(self.take(number)?)?),
            Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => self.table(number, false, depth + 1)?,
            Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => self.table(number, true, depth + 1)?,
            _ => return Err(Error::runtime("Bad data format in input.")),
        })
    }

    fn table(&mut self, count: u64, has_keys: bool, depth: usize) -> Result<Value> {
        let table = self.lua.create_table()?;
        for index in 1..=count {
            let key = if has_keys { self.value(depth)? } else { Value::Number(index as f64) };
            table.raw_set(key, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }
}
