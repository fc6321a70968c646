//! `cjson.encode`. It passes on bytes that are not UTF-8, escapes `/` and prints at most 14 digits.

use mlua::{Error, Lua, LuaString, Table, Value};

use super::budget::Budget;
use super::convert::{DEPTH_MAX, number_of};
use crate::number::format_general;

/// The value, and the options in the order of [`Encoder`]'s fields.
type EncodeCall = (Value, usize, usize, Value, bool, usize, usize);

pub(super) fn encode(lua: &Lua, call: EncodeCall, budget: &Budget) -> mlua::Result<LuaString> {
    let (value, depth_max, digits, invalid_numbers, converts_sparse, sparse_ratio, sparse_safe) = call;
    let mut encoder =
        Encoder { depth_max, digits, invalid_numbers, converts_sparse, sparse_ratio, sparse_safe, output: Vec::new(), budget };
    encoder.value(&value, 0)?;
    lua.create_string(encoder.output)
}

struct Encoder<'a> {
    depth_max: usize,
    digits: usize,
    /// Whether NaN and infinities are allowed, or the string `null`.
    invalid_numbers: Value,
    /// Whether a sparse array becomes an object. That is one longer than `sparse_safe`, and than `sparse_ratio` times its elements.
    converts_sparse: bool,
    sparse_ratio: usize,
    sparse_safe: usize,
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
            Value::Table(_) if depth >= self.depth_max.min(DEPTH_MAX) => {
                return Err(Error::runtime(format!("Cannot serialise, excessive nesting ({})", depth + 1)));
            }
            Value::Table(table) => self.table(table, depth + 1)?,
            other => self.output.extend(self.format_number(other, "type not supported")?.bytes()),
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
                other => self.string(self.format_number(other, "table key must be a number or string")?.as_bytes())?,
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
        let is_sparse = self.sparse_ratio > 0 && length > (count * self.sparse_ratio).max(self.sparse_safe);
        if is_sparse && !self.converts_sparse {
            return Err(Error::runtime("Cannot serialise table: excessively sparse array"));
        }
        Ok((length > 0 && !is_sparse).then_some(length))
    }

    fn format_number(&self, value: &Value, not_a_number: &str) -> mlua::Result<String> {
        match (number_of(value), &self.invalid_numbers) {
            (Some(number), allowed) if number.is_finite() || *allowed == Value::Boolean(true) => Ok(format_general(number, self.digits)),
            (Some(_), Value::String(_)) => Ok("null".to_owned()),
            (Some(_), _) => Err(Error::runtime("Cannot serialise number: must not be NaN or Inf")),
            (None, _) => Err(Error::runtime(format!("Cannot serialise {}: {not_a_number}", value.type_name()))),
        }
    }
}
