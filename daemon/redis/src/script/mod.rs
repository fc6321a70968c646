//! Lua scripts: `EVAL`, `EVALSHA` and `SCRIPT`.

mod bits;
mod budget;
mod cache;
mod convert;
mod interpreter;
mod json_decoder;
mod json_encoder;
mod message_pack;
mod pattern;
mod read_ahead;
mod sandbox;
mod structs;

use bytes::Bytes;

pub use cache::ScriptCache;
pub(crate) use interpreter::RunningScript;
pub use interpreter::{Interpreter, InterpreterError};

use self::cache::digest_of;
use crate::batch::Batch;
use crate::commands::Arguments;
use crate::commands::arguments::{Options, integer, is};
use crate::failure::{Failure, Result, error, excerpt, wrong_arity};
use crate::reply::Reply;

/// One execution of a script.
struct Call<'a> {
    digest: &'a str,
    keys: Arguments<'a>,
    values: Arguments<'a>,
    read_only: bool,
}

pub(crate) fn eval(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    run(batch, arguments, load, false)
}

pub(crate) fn eval_ro(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    run(batch, arguments, load, true)
}

pub(crate) fn evalsha(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    run(batch, arguments, look_up, false)
}

pub(crate) fn evalsha_ro(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    run(batch, arguments, look_up, true)
}

/// Turns the first argument into the script's digest and source.
type Resolver = fn(&Batch<'_>, &[u8]) -> Result<(String, Bytes)>;

fn run(batch: &mut Batch<'_>, arguments: Arguments<'_>, resolve: Resolver, read_only: bool) -> Result<Reply> {
    let key_count = usize::try_from(integer(arguments[2])?).map_err(|_| error("ERR Number of keys can't be negative"))?;
    let (keys, values) =
        arguments[3..].split_at_checked(key_count).ok_or(error("ERR Number of keys can't be greater than number of args"))?;
    let (digest, source) = resolve(batch, arguments[1])?;
    let (body, declares_writes) = split_shebang(&source)?;
    if read_only && declares_writes == Some(true) {
        return Err(error("ERR Can not execute a script with write flag using *_ro command."));
    }
    let interpreter = batch.interpreter;
    interpreter.run(batch, body, &Call { digest: &digest, keys, values, read_only: read_only || declares_writes == Some(false) })
}

fn load(batch: &Batch<'_>, source: &[u8]) -> Result<(String, Bytes)> {
    if source.len() > batch.limits.script_bytes {
        return Err(Failure::Limit(format!("script exceeds the limit of {} bytes", batch.limits.script_bytes)));
    }
    let digest = digest_of(source);
    batch.interpreter.check_syntax(&digest, split_shebang(source)?.0, batch.limits)?;
    let source = batch.interpreter.cache().insert(&digest, source);
    Ok((digest, source))
}

fn look_up(batch: &Batch<'_>, digest: &[u8]) -> Result<(String, Bytes)> {
    let digest = excerpt(digest).to_ascii_lowercase();
    let source = batch.interpreter.cache().get(&digest).ok_or(error("NOSCRIPT No matching script. Please use EVAL."))?;
    Ok((digest, source))
}

/// The Lua code, and whether a first line such as `#!lua flags=no-writes` allows writes. The line break stays, to keep line numbers.
fn split_shebang(source: &[u8]) -> Result<(&[u8], Option<bool>)> {
    if !source.starts_with(b"#!") {
        return Ok((source, None));
    }
    let (line, body) = source.split_at(source.iter().position(|byte| *byte == b'\n').ok_or(error("ERR Invalid script shebang"))?);
    let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    if let Some(engine) = words.next().filter(|engine| *engine != b"#!lua") {
        return Err(format!("ERR Unexpected engine in script shebang: {}", excerpt(engine)).into());
    }
    let mut writes = true;
    for word in words {
        let flags = word.strip_prefix(b"flags=").ok_or_else(|| format!("ERR Unknown lua shebang option: {}", excerpt(word)))?;
        for flag in flags.split(|byte| *byte == b',') {
            match flag {
                b"no-writes" => writes = false,
                b"" | b"allow-oom" | b"allow-stale" | b"no-cluster" | b"allow-cross-slot-keys" => {}
                _ => return Err(format!("ERR Unexpected flag in script shebang: {}", excerpt(flag)).into()),
            }
        }
    }
    Ok((body, Some(writes)))
}

pub(crate) fn script(batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
    let subcommand = ["exists", "flush", "kill", "load"].into_iter().find(|name| is(arguments[1], name));
    match (subcommand, &arguments[2..]) {
        (Some("exists"), digests @ [_, ..]) => {
            Ok(Reply::Array(digests.iter().map(|digest| Reply::flag(look_up(batch, digest).is_ok())).collect()))
        }
        (Some("flush"), options) => {
            let mut options = Options(options);
            _ = options.flag("sync") || options.flag("async");
            options.finish().map_err(|_| error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"))?;
            batch.interpreter.cache().clear();
            Ok(Reply::OK)
        }
        // A script that runs too long is stopped without this command.
        (Some("kill"), []) => Err(error("NOTBUSY No scripts in execution right now.")),
        (Some("load"), [source]) => Ok(Reply::Bulk(load(batch, source)?.0.into())),
        (Some(name), _) => Err(wrong_arity(&format!("script|{name}")).into()),
        (None, _) => Err(format!("ERR unknown subcommand '{}'. Try SCRIPT LOAD, EXISTS or FLUSH.", excerpt(arguments[1])).into()),
    }
}
