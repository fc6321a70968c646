//! A Lua 5.1 state with the environment of `sandbox.lua`. It runs one script at a time, and can move between threads.

use std::collections::BTreeMap;
use std::sync::Arc;

use mlua::chunk::ChunkMode;
use mlua::{FromLuaMulti, Function, HookTriggers, IntoLuaMulti, Lua, LuaOptions, LuaString, StdLib, Table, Value, VmState};

use super::budget::{Budget, STEPS_PER_CHECK};
use super::cache::digest_of;
use super::{Call, bits, json_decoder, json_encoder, message_pack, pattern, structs};
use crate::commands::Arguments;
use crate::limits::Limits;

/// Compiled scripts are dropped when there are this many. Their sources stay in the [`ScriptCache`](super::ScriptCache).
const COMPILED_MAX: usize = 256;

pub(super) struct Sandbox {
    pub(super) lua: Lua,
    pub(super) budget: Arc<Budget>,
    /// The entry points of `sandbox.lua`.
    prepare: Function,
    pub(super) resume: Function,
    compiled: BTreeMap<String, Function>,
}

/// The functions that the sandbox's Lua code calls.
struct HostFunctions<'a> {
    lua: &'a Lua,
    table: Table,
    budget: &'a Arc<Budget>,
}

impl HostFunctions<'_> {
    fn add<A: FromLuaMulti + 'static, R: IntoLuaMulti + 'static>(
        &self,
        name: &str,
        function: fn(&Lua, A, &Budget) -> mlua::Result<R>,
    ) -> mlua::Result<()> {
        let budget = Arc::clone(self.budget);
        self.table.set(name, self.lua.create_function(move |lua, arguments| function(lua, arguments, &budget))?)
    }
}

impl Sandbox {
    pub(super) fn new() -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::default())?;
        let budget = Arc::new(Budget::default());
        let host = HostFunctions { lua: &lua, table: lua.create_table()?, budget: &budget };
        host.table.set("null", Value::NULL)?;
        host.table.set("bit", bits::library(&lua)?)?;
        host.add("sha1hex", |_, text: LuaString, _| Ok(digest_of(&text.as_bytes())))?;
        host.add("spend", |_, (), budget| budget.spend(STEPS_PER_CHECK.into()))?;
        host.add("caught", caught)?;
        host.add("find", pattern::find_for_lua)?;
        host.add("json_encode", json_encoder::encode)?;
        host.add("json_decode", json_decoder::decode)?;
        host.add("message_pack", message_pack::pack)?;
        host.add("message_unpack", message_pack::unpack)?;
        host.add("struct_pack", structs::pack)?;
        host.add("struct_unpack", structs::unpack)?;
        host.add("struct_size", structs::size)?;
        let libraries: Table = lua.load(include_str!("libraries.lua")).set_name("@libraries").call(&host.table)?;
        let (prepare, resume) = lua.load(include_str!("sandbox.lua")).set_name("@sandbox").call((host.table, libraries))?;

        let shared = Arc::clone(&budget);
        let triggers = HookTriggers::new().every_nth_instruction(STEPS_PER_CHECK);
        lua.set_global_hook(triggers, move |_, _| shared.spend(STEPS_PER_CHECK.into()).map(|()| VmState::Continue))?;
        Ok(Self { lua, budget, prepare, resume, compiled: BTreeMap::new() })
    }

    pub(super) fn compile(&mut self, digest: &str, body: &[u8], limits: &Limits) -> mlua::Result<Function> {
        self.lua.set_memory_limit(limits.script_memory_bytes)?;
        if let Some(function) = self.compiled.get(digest) {
            return Ok(function.clone());
        }
        if self.compiled.len() >= COMPILED_MAX {
            self.compiled.clear();
        }
        // Lua does not verify bytecode, so only text is accepted.
        let function = self.lua.load(body).set_name("@user_script").set_mode(ChunkMode::Text).into_function()?;
        self.compiled.insert(digest.to_owned(), function.clone());
        Ok(function)
    }

    /// Makes this the script that [`Self::resume`] runs.
    pub(super) fn prepare(&self, script: Function, call: &Call<'_>, seed: u32) -> mlua::Result<()> {
        self.prepare.call((script, call.digest, self.strings(call.keys)?, self.strings(call.values)?, seed))
    }

    fn strings(&self, arguments: Arguments<'_>) -> mlua::Result<Table> {
        let table = self.lua.create_table_with_capacity(arguments.len(), 0)?;
        for argument in arguments {
            table.raw_push(self.lua.create_string(argument)?)?;
        }
        Ok(table)
    }
}

/// What `pcall` returns for `error`. Raises it again if the script must not continue.
fn caught(lua: &Lua, error: Value, budget: &Budget) -> mlua::Result<Value> {
    match (budget.stop_reason(), error) {
        (Some(reason), _) => Err(budget.stop(reason)),
        (None, Value::String(message)) if message == "not enough memory" => Err(budget.out_of_memory()),
        (None, Value::Error(error)) if is_out_of_memory(&error) => Err(budget.out_of_memory()),
        (None, Value::Error(error)) => lua.create_string(message_of(&error)).map(Value::String),
        (None, other) => Ok(other),
    }
}

fn root_cause(error: &mlua::Error) -> &mlua::Error {
    match error {
        mlua::Error::CallbackError { cause, .. } | mlua::Error::BadArgument { cause, .. } => root_cause(cause),
        other => other,
    }
}

pub(super) fn is_out_of_memory(error: &mlua::Error) -> bool {
    matches!(root_cause(error), mlua::Error::MemoryError(_))
}

pub(super) fn message_of(error: &mlua::Error) -> String {
    match root_cause(error) {
        mlua::Error::RuntimeError(message) | mlua::Error::SyntaxError { message, .. } => message.clone(),
        other => other.to_string(),
    }
}
