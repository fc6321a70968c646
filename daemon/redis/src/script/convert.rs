//! Conversion between replies and Lua values, by the rules of Redis' Lua API reference.

use bytes::Bytes;
use mlua::{IntoLua, Lua, Table, Value};

use super::budget::Budget;
use crate::number::format_score;
use crate::reply::{Protocol, Reply};

/// How deeply tables can be nested in a reply or in JSON. It also ends cycles.
pub(super) const DEPTH_MAX: usize = 100;

pub(super) fn number_of(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(integer) => Some(*integer as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// The arguments of `redis.call`, or `None` if one is neither a string nor a number.
pub(super) fn command_arguments(table: &Table, count: usize, budget: &Budget) -> mlua::Result<Option<Vec<Vec<u8>>>> {
    let (mut arguments, mut bytes) = (Vec::with_capacity(count), 0);
    for index in 1..=count {
        let argument = match table.raw_get(index)? {
            Value::String(string) => string.as_bytes().to_vec(),
            Value::Integer(number) if number.unsigned_abs() < 1 << 53 => itoa::Buffer::new().format(number).as_bytes().to_vec(),
            other if let Some(number) = number_of(&other) => format_score(number).into_bytes(),
            _ => return Ok(None),
        };
        bytes += argument.len();
        budget.check_bytes(bytes)?;
        arguments.push(argument);
    }
    Ok(Some(arguments))
}

/// `protocol` is the script's, which `redis.setresp` selects.
pub(super) fn to_lua(lua: &Lua, reply: &Reply, protocol: Protocol) -> mlua::Result<Value> {
    let resp3 = protocol == Protocol::Resp3;
    let string = |bytes: &[u8]| lua.create_string(bytes).map(Value::String);
    let tagged = |tag: &str, value: Value| lua.create_table_from([(tag, value)]).map(Value::Table);
    match reply {
        // No command that a script can call returns these.
        Reply::Push(_) | Reply::Encoded(_) => Ok(Value::Nil),
        Reply::Nil | Reply::NilArray => Ok(if resp3 { Value::Nil } else { Value::Boolean(false) }),
        Reply::Status(line) => tagged("ok", string(line)?),
        Reply::Error(line) => tagged("err", string(line)?),
        Reply::Integer(number) => Ok(Value::Number(*number as f64)),
        Reply::Double(number) if resp3 => tagged("double", Value::Number(*number)),
        Reply::Double(number) => format_score(*number).into_lua(lua),
        Reply::Boolean(flag) => Ok(if resp3 { Value::Boolean(*flag) } else { Value::Integer((*flag).into()) }),
        Reply::Bulk(bytes) => string(bytes),
        Reply::Set(items) if resp3 => {
            let set = lua.create_table()?;
            items.iter().try_for_each(|item| set.raw_set(to_lua(lua, item, protocol)?, true))?;
            tagged("set", Value::Table(set))
        }
        Reply::Map(pairs) if resp3 => {
            let map = lua.create_table()?;
            pairs.iter().try_for_each(|(key, value)| map.raw_set(to_lua(lua, key, protocol)?, to_lua(lua, value, protocol)?))?;
            tagged("map", Value::Table(map))
        }
        Reply::Pairs(pairs) if resp3 => {
            sequence(lua, pairs.iter().map(|(first, second)| sequence(lua, [first, second].map(|item| to_lua(lua, item, protocol)))))
        }
        Reply::Array(items) | Reply::Set(items) => sequence(lua, items.iter().map(|item| to_lua(lua, item, protocol))),
        Reply::Map(pairs) | Reply::Pairs(pairs) => {
            sequence(lua, pairs.iter().flat_map(|(first, second)| [first, second]).map(|item| to_lua(lua, item, protocol)))
        }
    }
}

fn sequence(lua: &Lua, items: impl IntoIterator<Item = mlua::Result<Value>>) -> mlua::Result<Value> {
    let items = items.into_iter();
    let table = lua.create_table_with_capacity(items.size_hint().0, 0)?;
    for (item, index) in items.zip(1..) {
        table.raw_seti(index, item?)?;
    }
    Ok(Value::Table(table))
}

/// Builds the reply of a script. It counts bytes, because a small table can refer to the same large value many times.
pub(super) struct ReplyBuilder<'a> {
    budget: &'a Budget,
    protocol: Protocol,
    bytes: usize,
}

impl<'a> ReplyBuilder<'a> {
    pub(super) fn new(budget: &'a Budget, protocol: Protocol) -> Self {
        Self { budget, protocol, bytes: 0 }
    }

    pub(super) fn build(&mut self, value: &Value, depth: usize) -> mlua::Result<Reply> {
        self.charge(size_of::<Reply>())?;
        Ok(match value {
            Value::Boolean(flag) if self.protocol == Protocol::Resp3 => Reply::Boolean(*flag),
            Value::Boolean(true) => Reply::Integer(1),
            Value::String(string) => Reply::Bulk(self.copy(&string.as_bytes())?),
            Value::Table(_) if depth >= DEPTH_MAX => Reply::error("ERR reached lua stack limit"),
            Value::Table(table) => self.build_table(table, depth + 1)?,
            other => number_of(other).map_or(Reply::Nil, |number| Reply::Integer(number as i64)),
        })
    }

    fn build_table(&mut self, table: &Table, depth: usize) -> mlua::Result<Reply> {
        if let Value::String(line) = table.raw_get("err")? {
            return self.copy(&line.as_bytes()).map(Reply::Error);
        } else if let Value::String(line) = table.raw_get("ok")? {
            return self.copy(&line.as_bytes()).map(Reply::Status);
        } else if let Some(number) = number_of(&table.raw_get("double")?) {
            return Ok(Reply::Double(number));
        } else if let Value::Table(map) = table.raw_get("map")? {
            let pairs = map.pairs().map(|pair| pair.and_then(|(key, value)| Ok((self.build(&key, depth)?, self.build(&value, depth)?))));
            return pairs.collect::<mlua::Result<_>>().map(Reply::Map);
        } else if let Value::Table(set) = table.raw_get("set")? {
            return set.pairs::<Value, Value>().map(|pair| self.build(&pair?.0, depth)).collect::<mlua::Result<_>>().map(Reply::Set);
        }
        table.sequence_values().map(|item| self.build(&item?, depth)).collect::<mlua::Result<_>>().map(Reply::Array)
    }

    fn copy(&mut self, bytes: &[u8]) -> mlua::Result<Bytes> {
        self.charge(bytes.len()).map(|()| Bytes::copy_from_slice(bytes))
    }

    fn charge(&mut self, bytes: usize) -> mlua::Result<()> {
        self.bytes += bytes;
        self.budget.spend(1)?;
        self.budget.check_bytes(self.bytes)
    }
}
