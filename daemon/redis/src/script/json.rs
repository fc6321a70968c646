//! `cjson.encode` and `cjson.decode`.

use std::cell::Cell;
use std::fmt;

use mlua::{Error, Lua, Table, Value};
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess};

use super::budget::Budget;
use super::convert::{DEPTH_MAX, number_of};
use crate::number::format_general;

/// Written by hand, because cjson passes on bytes that are not UTF-8, escapes `/` and prints 14 digits.
pub(super) fn encode(value: &Value, budget: &Budget) -> mlua::Result<Vec<u8>> {
    let mut encoder = Encoder { output: Vec::new(), budget };
    encoder.value(value, 0).map(|()| encoder.output)
}

struct Encoder<'a> {
    output: Vec<u8>,
    budget: &'a Budget,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        self.budget.spend(1)?;
        match value {
            _ if value.is_nil() || value.is_null() => self.output.extend(b"null"),
            Value::Boolean(flag) => self.output.extend(flag.to_string().bytes()),
            Value::String(string) => self.string(&string.as_bytes())?,
            Value::Table(_) if depth >= DEPTH_MAX => return Err(Error::runtime(format!("Cannot serialise, excessive nesting ({depth})"))),
            Value::Table(table) => self.table(table, depth + 1)?,
            other => self.output.extend(format_number(other, "type not supported")?.bytes()),
        }
        self.budget.check_bytes(self.output.len())
    }

    fn string(&mut self, bytes: &[u8]) -> mlua::Result<()> {
        self.output.push(b'"');
        for chunk in bytes.chunks(4096) {
            for &byte in chunk {
                match b"\"\\/\x08\x0c\n\r\t".iter().position(|special| *special == byte) {
                    Some(index) => self.output.extend([b'\\', b"\"\\/bfnrt"[index]]),
                    None if byte.is_ascii_control() => self.output.extend(format!("\\u{byte:04x}").bytes()),
                    None => self.output.push(byte),
                }
            }
            self.budget.spend(chunk.len() as u64 / 32)?;
            self.budget.check_bytes(self.output.len())?;
        }
        self.output.push(b'"');
        Ok(())
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        if let Some(length) = self.array_length(table)? {
            for index in 1..=length {
                self.output.push(if index == 1 { b'[' } else { b',' });
                self.value(&table.raw_get(index)?, depth)?;
            }
            self.output.push(b']');
            return Ok(());
        }
        self.output.push(b'{');
        for (index, pair) in table.pairs().enumerate() {
            let (key, value) = pair?;
            self.output.extend((index > 0).then_some(b','));
            match &key {
                Value::String(string) => self.string(&string.as_bytes())?,
                other => self.string(format_number(other, "table key must be a number or string")?.as_bytes())?,
            }
            self.output.push(b':');
            self.value(&value, depth)?;
        }
        self.output.push(b'}');
        Ok(())
    }

    /// `None` if the table is an object: it is empty, or has a key that is not a positive integer.
    fn array_length(&self, table: &Table) -> mlua::Result<Option<usize>> {
        let (mut count, mut length) = (0, 0);
        for pair in table.pairs::<Value, Value>() {
            self.budget.spend(1)?;
            let Some(index) = number_of(&pair?.0).filter(|index| *index >= 1.0 && index.fract() == 0.0) else { return Ok(None) };
            (count, length) = (count + 1, length.max(index as usize));
        }
        if length > (count * 2).max(10) {
            return Err(Error::runtime("Cannot serialise table: excessively sparse array"));
        }
        Ok((length > 0).then_some(length))
    }
}

fn format_number(value: &Value, not_a_number: &str) -> mlua::Result<String> {
    match number_of(value) {
        Some(number) if number.is_finite() => Ok(format_general(number, 14)),
        Some(_) => Err(Error::runtime("Cannot serialise number: must not be NaN or Inf")),
        None => Err(Error::runtime(format!("Cannot serialise {}: {not_a_number}", value.type_name()))),
    }
}

/// Builds Lua values directly, so that they count against the interpreter's memory limit from the start.
pub(super) fn decode(lua: &Lua, text: &[u8]) -> mlua::Result<Value> {
    let lua_error = Cell::new(None);
    let mut parser = serde_json::Deserializer::from_slice(text);
    let decoded = Decoder { lua, lua_error: &lua_error }.deserialize(&mut parser).and_then(|value| parser.end().map(|()| value));
    decoded.map_err(|error| lua_error.take().unwrap_or_else(|| Error::runtime(format!("invalid JSON: {error}"))))
}

#[derive(Clone, Copy)]
struct Decoder<'a> {
    lua: &'a Lua,
    /// Kept aside, because serde's errors hold only text.
    lua_error: &'a Cell<Option<Error>>,
}

impl Decoder<'_> {
    fn check<T, E: de::Error>(self, result: mlua::Result<T>) -> Result<T, E> {
        result.map_err(|error| {
            self.lua_error.set(Some(error));
            E::custom("the interpreter failed")
        })
    }
}

impl<'de> DeserializeSeed<'de> for Decoder<'_> {
    type Value = Value;

    fn deserialize<D: de::Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> de::Visitor<'de> for Decoder<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::NULL)
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Value, E> {
        Ok(Value::Boolean(flag))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(Value::Number(number))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Value, E> {
        self.check(self.lua.create_string(text).map(Value::String))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let table = self.check(self.lua.create_table())?;
        while let Some(item) = items.next_element_seed(self)? {
            self.check(table.raw_push(item))?;
        }
        Ok(Value::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let table = self.check(self.lua.create_table())?;
        while let Some((key, value)) = entries.next_entry_seed(self, self)? {
            self.check(table.raw_set(key, value))?;
        }
        Ok(Value::Table(table))
    }
}
