//! `cjson.decode`. Unlike standard JSON, a string may hold any bytes but zero, and a number is whatever C's `strtod` reads.

use mlua::{Error, Lua, LuaString, Result, Value};

use super::budget::Budget;
use super::convert::DEPTH_MAX;
use crate::number::parse_bound;

/// Builds Lua values directly, so that they count against the interpreter's memory limit from the start.
pub(super) fn decode(lua: &Lua, (text, depth_max, is_lenient): (LuaString, usize, bool), budget: &Budget) -> Result<Value> {
    let text = text.as_bytes();
    budget.spend(text.len() as u64 / 8)?;
    let mut decoder = Decoder { lua, length: text.len(), rest: &text, depth_max: depth_max.min(DEPTH_MAX), is_lenient };
    let value = decoder.value(0)?;
    if decoder.rest.trim_ascii_start().is_empty() { Ok(value) } else { Err(decoder.expected("the end")) }
}

struct Decoder<'a> {
    lua: &'a Lua,
    length: usize,
    rest: &'a [u8],
    depth_max: usize,
    /// Whether a number may be infinite, NaN or hexadecimal, or start with `+` or zeros.
    is_lenient: bool,
}

impl Decoder<'_> {
    fn expected(&self, what: &str) -> Error {
        let found = if self.rest.is_empty() { "T_END" } else { "invalid token" };
        Error::runtime(format!("Expected {what} but found {found} at character {}", self.length - self.rest.len() + 1))
    }

    /// Skips white space, and consumes `token` if it is next.
    fn accept(&mut self, token: &[u8]) -> bool {
        self.rest = self.rest.trim_ascii_start();
        let is_next = self.rest.starts_with(token);
        if is_next {
            self.rest = &self.rest[token.len()..];
        }
        is_next
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        if self.accept(b"\"") {
            self.string()
        } else if self.accept(b"{") {
            self.table(true, depth + 1)
        } else if self.accept(b"[") {
            self.table(false, depth + 1)
        } else if self.accept(b"true") {
            Ok(Value::Boolean(true))
        } else if self.accept(b"false") {
            Ok(Value::Boolean(false))
        } else if self.accept(b"null") {
            Ok(Value::NULL)
        } else {
            self.number().map(Value::Number).ok_or_else(|| self.expected("value"))
        }
    }

    fn table(&mut self, has_keys: bool, depth: usize) -> Result<Value> {
        if depth > self.depth_max {
            let position = self.length - self.rest.len();
            return Err(Error::runtime(format!("Found too many nested data structures ({depth}) at character {position}")));
        }
        let table = self.lua.create_table()?;
        let end = if has_keys { b"}" } else { b"]" };
        let mut count = 0;
        while !self.accept(end) {
            if count > 0 && !self.accept(b",") {
                return Err(self.expected(if has_keys { "comma or object end" } else { "comma or array end" }));
            }
            count += 1;
            let key = if has_keys { self.key()? } else { Value::Integer(count) };
            table.raw_set(key, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }

    fn key(&mut self) -> Result<Value> {
        if !self.accept(b"\"") {
            return Err(self.expected("object key string"));
        }
        let key = self.string()?;
        if self.accept(b":") { Ok(key) } else { Err(self.expected("colon")) }
    }

    /// Reads what follows the opening quote.
    fn string(&mut self) -> Result<Value> {
        let mut string = Vec::new();
        loop {
            match self.rest.split_off_first() {
                Some(b'"') => return self.lua.create_string(string).map(Value::String),
                Some(b'\\') => {
                    let character = self.escape().ok_or_else(|| self.expected("an escape code"))?;
                    string.extend(character.encode_utf8(&mut [0; 4]).bytes());
                }
                None | Some(0) => return Err(self.expected("the end of the string")),
                Some(byte) => string.push(*byte),
            }
        }
    }

    fn escape(&mut self) -> Option<char> {
        let letter = self.rest.split_off_first()?;
        if *letter != b'u' {
            return b"\"\\/bfnrt".iter().position(|known| known == letter).map(|index| b"\"\\/\x08\x0c\n\r\t"[index].into());
        }
        let mut units = vec![self.code_unit()?];
        if char::from_u32(units[0].into()).is_none() {
            self.rest = self.rest.strip_prefix(b"\\u")?;
            units.push(self.code_unit()?);
        }
        char::decode_utf16(units).next()?.ok()
    }

    fn code_unit(&mut self) -> Option<u16> {
        self.rest.split_off(..4)?.iter().try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
    }

    fn number(&mut self) -> Option<f64> {
        let length = self.rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte)).count();
        let text = self.rest[..length].to_ascii_lowercase();
        let magnitude = text.strip_prefix(b"-").or(text.strip_prefix(b"+")).unwrap_or(&text);
        let is_standard = text.first() != Some(&b'+') && !matches!(magnitude, [b'0', b'x' | b'0'..=b'9', ..] | [b'i' | b'n', ..]);
        if text.starts_with(b".") || !(is_standard || self.is_lenient) {
            return None;
        }
        let sign = if text.starts_with(b"-") { -1.0 } else { 1.0 };
        let number = match magnitude {
            b"nan" => f64::NAN.copysign(sign),
            [b'0', b'x', digits @ ..] => sign * u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()? as f64,
            _ => parse_bound(&text)?,
        };
        self.rest = &self.rest[length..];
        Some(number)
    }
}
