//! Runs scripts, and the commands that they call.
//!
//! A script is a coroutine. When one of its commands needs data that is not loaded, the script yields, and later repeats that command.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mlua::{Function, Table, Value};

use super::Call;
use super::budget::Clock;
use super::cache::ScriptCache;
use super::convert::{self, ReplyBuilder};
use super::read_ahead::ReadAhead;
use super::sandbox::{Sandbox, is_out_of_memory, message_of};
use crate::batch::Batch;
use crate::commands::properties::Property;
use crate::commands::{Arguments, Command, unsupported};
use crate::failure::{Failure, Result, error};
use crate::limits::Limits;
use crate::reply::{Protocol, Reply};

/// A suspended script takes its sandbox along, so a thread can need several.
const IDLE_SANDBOXES_MAX: usize = 4;

/// The Lua interpreter could not be set up, which takes a failed allocation.
#[derive(Debug, thiserror::Error)]
#[error("cannot start the Lua interpreter: {0}")]
pub struct InterpreterError(String);

/// Runs scripts on one thread. A script has no access to files or the system, and leaves nothing behind for the next one.
pub struct Interpreter {
    idle: RefCell<Vec<Sandbox>>,
    clock: Clock,
    cache: Arc<ScriptCache>,
}

/// A script that has begun.
pub(crate) struct RunningScript {
    sandbox: Sandbox,
    read_only: bool,
    pub(crate) read_ahead: ReadAhead,
    /// The command that it has yielded at.
    pub(crate) pending: Vec<Bytes>,
}

impl RunningScript {
    pub(crate) fn memory_bytes(&self) -> usize {
        self.sandbox.lua.used_memory()
    }
}

impl Interpreter {
    /// `clock` enforces [`Limits::script_time`]. It should return the processor time of the calling thread.
    pub fn new(cache: Arc<ScriptCache>, clock: impl Fn() -> Duration + 'static) -> std::result::Result<Self, InterpreterError> {
        let sandbox = Sandbox::new().map_err(|error| InterpreterError(error.to_string()))?;
        Ok(Self { idle: RefCell::new(vec![sandbox]), clock: Rc::new(clock), cache })
    }

    pub(super) fn cache(&self) -> &ScriptCache {
        &self.cache
    }

    /// Lua 5.1 does not collect garbage when an allocation fails, so what a script has left would count against the next one.
    fn keep(&self, sandbox: Sandbox, limits: &Limits) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < IDLE_SANDBOXES_MAX && sandbox.lua.used_memory() <= limits.script_memory_bytes / 8 {
            idle.push(sandbox);
        }
    }

    /// Returns a sandbox with the compiled script.
    fn compile(&self, digest: &str, body: &[u8], limits: &Limits) -> Result<(Sandbox, Function)> {
        let failed = |error: mlua::Error| Failure::from(format!("ERR Error compiling script (new function): {}", message_of(&error)));
        let idle = self.idle.borrow_mut().pop();
        let mut sandbox = idle.map_or_else(Sandbox::new, Ok).map_err(failed)?;
        match sandbox.compile(digest, body, limits) {
            Ok(function) => Ok((sandbox, function)),
            Err(error) => {
                self.keep(sandbox, limits);
                Err(failed(error))
            }
        }
    }

    pub(super) fn check_syntax(&self, digest: &str, body: &[u8], limits: &Limits) -> Result<()> {
        let (sandbox, _) = self.compile(digest, body, limits)?;
        self.keep(sandbox, limits);
        Ok(())
    }

    pub(super) fn run(&self, batch: &mut Batch<'_>, body: &[u8], call: &Call<'_>) -> Result<Reply> {
        let (sandbox, script) = self.compile(call.digest, body, batch.limits)?;
        sandbox.budget.start(batch.limits);
        sandbox.budget.resume(&self.clock);
        match sandbox.prepare(script, call, batch.random() as u32) {
            Ok(()) => {
                let read_ahead = ReadAhead::new(call.values);
                self.resume(batch, RunningScript { sandbox, read_only: call.read_only, read_ahead, pending: Vec::new() })
            }
            Err(error) => self.finish(sandbox, Err(error), batch.limits),
        }
    }

    /// Runs a script until it ends or yields. After a yield, the batch has the script.
    pub(crate) fn resume(&self, batch: &mut Batch<'_>, mut script: RunningScript) -> Result<Reply> {
        let RunningScript { sandbox: Sandbox { lua, budget, resume, .. }, read_only, read_ahead, pending } = &mut script;
        budget.resume(&self.clock);
        let resumed: mlua::Result<(bool, Value, bool)> = lua.scope(|scope| {
            let run_command = scope.create_function_mut(|lua, (arguments, count, resp3): (Table, usize, bool)| {
                let arguments = convert::command_arguments(&arguments, count, budget)?;
                let result = match &arguments {
                    Some(arguments) => run_for_script(batch, &arguments.iter().map(Vec::as_slice).collect::<Vec<_>>(), *read_only),
                    None => Err(error("ERR Lua redis lib command arguments must be strings or integers")),
                };
                budget.spend_command()?;
                let reply = match result {
                    Ok(reply) => reply,
                    Err(Failure::Error(message)) => Reply::error(&message),
                    Err(Failure::NotLoaded) if batch.progress.can_suspend => {
                        *pending = arguments.into_iter().flatten().map(Bytes::from).collect();
                        // Lua 5.1 cannot yield in an iterator or a metamethod. Its error then stops the script for this reason.
                        budget.stop(Failure::NotLoaded);
                        return Ok((Value::Nil, true));
                    }
                    Err(fatal) => return Err(budget.stop(fatal)),
                };
                let value = convert::to_lua(lua, &reply, protocol(resp3))?;
                read_ahead.record(reply);
                Ok((value, false))
            })?;
            resume.call(run_command)
        });
        if let Ok((true, ..)) = resumed {
            budget.suspend();
            batch.progress.script = Some(Box::new(script));
            return Err(Failure::NotLoaded);
        }
        let reply = resumed.and_then(|(_, result, resp3)| ReplyBuilder::new(budget, protocol(resp3)).build(&result, 0));
        self.finish(script.sandbox, reply, batch.limits)
    }

    fn finish(&self, sandbox: Sandbox, result: mlua::Result<Reply>, limits: &Limits) -> Result<Reply> {
        if result.as_ref().is_err_and(is_out_of_memory) {
            sandbox.budget.out_of_memory();
        }
        let stop_reason = sandbox.budget.stop_reason();
        self.keep(sandbox, limits);
        match stop_reason {
            Some(reason) => Err(reason),
            None => Ok(result.unwrap_or_else(|error| Reply::error(&format!("ERR {}", message_of(&error))))),
        }
    }
}

fn protocol(resp3: bool) -> Protocol {
    if resp3 { Protocol::Resp3 } else { Protocol::Resp2 }
}

fn run_for_script(batch: &mut Batch<'_>, arguments: Arguments<'_>, read_only: bool) -> Result<Reply> {
    let name = arguments.first().ok_or(error("ERR Please specify at least one argument for this redis lib call"))?;
    let Some(command) = Command::named(name) else { return Err(unsupported::in_script(batch, name)) };
    if !command.accepts(arguments.len()) {
        Err(error("ERR Wrong number of args calling Redis command from script"))
    } else if command.has(Property::NotInScripts) {
        Err(unsupported::NOT_IN_SCRIPTS)
    } else if read_only && command.may_write() {
        Err(error("ERR Write commands are not allowed from read-only scripts."))
    } else {
        batch.run_command(command, arguments)
    }
}
