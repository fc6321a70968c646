//! The Lua 5.1 interpreter, and the functions through which a script reaches the database.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, LuaString, StdLib, Table, Value, VmState};

use super::budget::{Budget, STEPS_PER_CHECK};
use super::cache::{ScriptCache, digest_of};
use super::convert::{self, ReplyBuilder};
use super::{Call, json, pattern};
use crate::batch::Batch;
use crate::commands::{Arguments, Command};
use crate::failure::{Failure, Result, error};
use crate::limits::Limits;
use crate::reply::{Protocol, Reply};

/// Compiled scripts are dropped when there are this many. Their sources stay in the [`ScriptCache`].
const COMPILED_MAX: usize = 256;

/// The Lua interpreter could not be set up, which takes a failed allocation.
#[derive(Debug, thiserror::Error)]
#[error("cannot start the Lua interpreter: {0}")]
pub struct InterpreterError(String);

/// Runs scripts on one thread. A script has no access to files or the system, and leaves nothing behind for the next one.
pub struct Interpreter {
    lua: Lua,
    /// The entry point of `sandbox.lua`.
    run_sandboxed: Function,
    compiled: RefCell<BTreeMap<String, Function>>,
    budget: Rc<Budget>,
    cache: Arc<ScriptCache>,
}

impl Interpreter {
    /// `clock` returns the time since any fixed instant. It enforces [`Limits::script_time`].
    pub fn new(cache: Arc<ScriptCache>, clock: impl Fn() -> Duration + 'static) -> std::result::Result<Self, InterpreterError> {
        let budget = Rc::new(Budget::new(Box::new(clock)));
        let (lua, run_sandboxed) = start_sandbox(&budget).map_err(|error| InterpreterError(error.to_string()))?;
        Ok(Self { lua, run_sandboxed, compiled: RefCell::default(), budget, cache })
    }

    pub(super) fn cache(&self) -> &ScriptCache {
        &self.cache
    }

    pub(super) fn compile(&self, digest: &str, body: &[u8], limits: &Limits) -> Result<Function> {
        let failed = |error: mlua::Error| Failure::from(format!("ERR Error compiling script (new function): {}", message_of(&error)));
        self.reclaim_memory(limits).map_err(failed)?;
        if let Some(function) = self.compiled.borrow().get(digest) {
            return Ok(function.clone());
        }
        // Lua does not verify bytecode, so only text is accepted.
        let function = self.lua.load(body).set_name("@user_script").set_mode(ChunkMode::Text).into_function().map_err(failed)?;
        self.compiled.borrow_mut().insert(digest.to_owned(), function.clone());
        Ok(function)
    }

    /// Lua 5.1 does not collect garbage when an allocation fails, so what earlier scripts left would count against this one.
    fn reclaim_memory(&self, limits: &Limits) -> mlua::Result<()> {
        if self.lua.used_memory() > limits.script_memory_bytes / 8 || self.compiled.borrow().len() >= COMPILED_MAX {
            self.compiled.borrow_mut().clear();
            self.lua.set_memory_limit(0)?;
            self.lua.gc_collect()?;
        }
        self.lua.set_memory_limit(limits.script_memory_bytes).map(drop)
    }

    pub(super) fn run(&self, batch: &mut Batch<'_>, body: &[u8], call: &Call<'_>) -> Result<Reply> {
        let script = self.compile(call.digest, body, batch.limits)?;
        self.budget.start(batch.limits);
        let result = self.execute(batch, script, call);
        if result.as_ref().is_err_and(is_out_of_memory) {
            self.budget.out_of_memory();
        }
        match self.budget.stop_reason() {
            Some(reason) => Err(reason),
            None => Ok(result.unwrap_or_else(|error| Reply::error(&format!("ERR {}", message_of(&error))))),
        }
    }

    fn execute(&self, batch: &mut Batch<'_>, script: Function, call: &Call<'_>) -> mlua::Result<Reply> {
        let (keys, values) = (self.strings(call.keys)?, self.strings(call.values)?);
        let seed = batch.random() as u32;
        let (result, resp3): (Value, bool) = self.lua.scope(|scope| {
            let run_command = scope.create_function_mut(|lua, (arguments, count, resp3): (Table, usize, bool)| {
                let reply = match convert::command_arguments(&arguments, count, &self.budget)? {
                    Some(arguments) => run_for_script(batch, &arguments.iter().map(Vec::as_slice).collect::<Vec<_>>(), call.read_only),
                    None => Err(error("ERR Lua redis lib command arguments must be strings or integers")),
                };
                // A command can take long, so the clock is read after each.
                self.budget.spend(STEPS_PER_CHECK.into())?;
                match reply {
                    Ok(reply) => convert::to_lua(lua, &reply, protocol(resp3)),
                    Err(Failure::Error(message)) => convert::to_lua(lua, &Reply::error(&message), protocol(resp3)),
                    Err(fatal) => Err(self.budget.stop(fatal)),
                }
            })?;
            self.run_sandboxed.call((script, call.digest, keys, values, seed, run_command))
        })?;
        ReplyBuilder::new(&self.budget, protocol(resp3)).build(&result, 0)
    }

    fn strings(&self, arguments: Arguments<'_>) -> mlua::Result<Table> {
        let table = self.lua.create_table_with_capacity(arguments.len(), 0)?;
        arguments.iter().try_for_each(|argument| table.raw_push(self.lua.create_string(argument)?)).map(|()| table)
    }
}

fn protocol(resp3: bool) -> Protocol {
    if resp3 { Protocol::Resp3 } else { Protocol::Resp2 }
}

fn run_for_script(batch: &mut Batch<'_>, arguments: Arguments<'_>, read_only: bool) -> Result<Reply> {
    let name = arguments.first().ok_or(error("ERR Please specify at least one argument for this redis lib call"))?;
    let command = Command::named(name).ok_or(error("ERR Unknown Redis command called from script"))?;
    if !command.accepts(arguments.len()) {
        Err(error("ERR Wrong number of args calling Redis command from script"))
    } else if command.is_script() {
        Err(error("ERR This Redis command is not allowed from script"))
    } else if read_only && command.may_write() {
        Err(error("ERR Write commands are not allowed from read-only scripts."))
    } else {
        batch.run_command(command, arguments)
    }
}

fn start_sandbox(budget: &Rc<Budget>) -> mlua::Result<(Lua, Function)> {
    let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::default())?;
    let host = lua.create_table()?;
    host.set("null", Value::NULL)?;
    host.set("sha1hex", lua.create_function(|_, text: LuaString| Ok(digest_of(&text.as_bytes())))?)?;
    let shared = Rc::clone(budget);
    host.set("caught", lua.create_function(move |lua, error: Value| caught(lua, error, &shared))?)?;
    let shared = Rc::clone(budget);
    host.set("json_encode", lua.create_function(move |lua, value: Value| lua.create_string(json::encode(&value, &shared)?))?)?;
    host.set("json_decode", lua.create_function(|lua, text: LuaString| json::decode(lua, &text.as_bytes()))?)?;
    let shared = Rc::clone(budget);
    host.set("find", lua.create_function(move |lua, search| pattern::find_for_lua(lua, search, &shared))?)?;
    let run_sandboxed = lua.load(include_str!("sandbox.lua")).set_name("@sandbox").call(host)?;

    let shared = Rc::clone(budget);
    let triggers = HookTriggers::new().every_nth_instruction(STEPS_PER_CHECK);
    lua.set_global_hook(triggers, move |_, _| shared.spend(STEPS_PER_CHECK.into()).map(|()| VmState::Continue))?;
    Ok((lua, run_sandboxed))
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

fn is_out_of_memory(error: &mlua::Error) -> bool {
    matches!(root_cause(error), mlua::Error::MemoryError(_))
}

fn message_of(error: &mlua::Error) -> String {
    match root_cause(error) {
        mlua::Error::RuntimeError(message) | mlua::Error::SyntaxError { message, .. } => message.clone(),
        other => other.to_string(),
    }
}
