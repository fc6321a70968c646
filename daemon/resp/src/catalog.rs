//! The commands that the listener runs itself, and those of Redis that are not supported.

use std::fmt::Write;

use isochrone_command::internal::RefusedCommands;
use isochrone_redis::internal::{UNSUPPORTED_COMMANDS, unsupported_command};
use isochrone_redis::{Command, Reply};

/// A command that concerns the connection or the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerVerb {
    Auth,
    Client,
    Command,
    Config,
    Discard,
    Exec,
    FlushAll,
    FlushDb,
    Hello,
    Info,
    Latency,
    Multi,
    PatternSubscribe,
    PubSub,
    PatternUnsubscribe,
    Quit,
    Reset,
    Select,
    SlowLog,
    Subscribe,
    Unsubscribe,
    Unwatch,
    Wait,
    Watch,
}

#[derive(Debug)]
pub(crate) struct ServerCommand {
    pub(crate) name: &'static str,
    /// The number of arguments, including the name. Negative for a minimum.
    pub(crate) arity: i64,
    pub(crate) verb: ServerVerb,
}

const fn server(name: &'static str, arity: i64, verb: ServerVerb) -> ServerCommand {
    ServerCommand { name, arity, verb }
}

pub(crate) static SERVER_COMMANDS: &[ServerCommand] = &[
    server("auth", -2, ServerVerb::Auth),
    server("client", -2, ServerVerb::Client),
    server("command", -1, ServerVerb::Command),
    server("config", -2, ServerVerb::Config),
    server("discard", 1, ServerVerb::Discard),
    server("exec", 1, ServerVerb::Exec),
    server("flushall", -1, ServerVerb::FlushAll),
    server("flushdb", -1, ServerVerb::FlushDb),
    server("hello", -1, ServerVerb::Hello),
    server("info", -1, ServerVerb::Info),
    server("latency", -2, ServerVerb::Latency),
    server("multi", 1, ServerVerb::Multi),
    server("psubscribe", -2, ServerVerb::PatternSubscribe),
    server("pubsub", -2, ServerVerb::PubSub),
    server("punsubscribe", -1, ServerVerb::PatternUnsubscribe),
    server("quit", -1, ServerVerb::Quit),
    server("reset", 1, ServerVerb::Reset),
    server("select", 2, ServerVerb::Select),
    server("slowlog", -2, ServerVerb::SlowLog),
    server("subscribe", -2, ServerVerb::Subscribe),
    server("unsubscribe", -1, ServerVerb::Unsubscribe),
    server("unwatch", 1, ServerVerb::Unwatch),
    server("wait", 3, ServerVerb::Wait),
    server("watch", -2, ServerVerb::Watch),
];

/// How supported commands differ from Redis, beyond what the manual says of all commands.
const NOTES: &[(&str, &str)] = &[
    ("auth", "the password is a token; the user name is ignored"),
    ("client", "`ID`, `GETNAME`, `SETNAME`, `SETINFO`, `INFO`, `LIST`, `TRACKING`, `TRACKINGINFO`, `CACHING` and `GETREDIR`"),
    ("command", "also `COUNT`, `INFO`, `LIST` and `GETKEYS`; `DOCS` is empty"),
    ("config", "`GET`, and `SET` of `notify-keyspace-events` and `slowlog-log-slower-than`"),
    ("copy", "without `DB`"),
    ("dbsize", "lists every key, unless the database is evictable and has no strong keys"),
    ("flushall", "flushes every database"),
    ("info", "`maxmemory_policy` is that of the selected database"),
    ("latency", "reports nothing, as if its monitor were off"),
    ("memory", "only `USAGE`"),
    ("pubsub", "`CHANNELS`, `NUMSUB` and `NUMPAT`"),
    ("randomkey", "selects among the first 1,000 keys"),
    ("scan", "a cursor is valid while the daemon that issued it runs"),
    ("script", "`LOAD`, `EXISTS`, `FLUSH` and `KILL`, for this daemon"),
    ("select", "after an error, the connection has [no database](redis.md#databases)"),
    ("slowlog", "`GET`, `LEN` and `RESET`, for this daemon; includes waits for other daemons"),
    ("wait", "waits at most 10 s; covers the writes of all clients of this daemon"),
];

/// A command that can run.
#[derive(Clone, Copy)]
pub(crate) enum Resolved {
    Data(&'static Command),
    Server(&'static ServerCommand),
}

impl Resolved {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Data(command) => command.name(),
            Self::Server(command) => command.name,
        }
    }

    pub(crate) const fn verb(self) -> Option<ServerVerb> {
        if let Self::Server(command) = self { Some(command.verb) } else { None }
    }

    /// Its position among all commands.
    pub(crate) fn index(self) -> usize {
        match self {
            Self::Data(command) => command.index(),
            Self::Server(command) => Command::all().len() + command.verb as usize,
        }
    }

    pub(crate) fn all() -> Vec<Self> {
        let mut all: Vec<_> = Command::all().iter().map(Self::Data).chain(SERVER_COMMANDS.iter().map(Self::Server)).collect();
        all.sort_by_key(|command| command.name());
        all
    }
}

pub(crate) fn wrong_arity(name: &str) -> Reply {
    Reply::error(&format!("ERR wrong number of arguments for '{name}' command"))
}

/// The command that `arguments` calls, or the error for an unknown name or a wrong number of arguments.
pub(crate) fn resolve(arguments: &[&[u8]]) -> Result<Resolved, Reply> {
    let is_named = |name: &str| arguments[0].eq_ignore_ascii_case(name.as_bytes());
    if let Some(command) = Command::named(arguments[0]) {
        return if command.accepts(arguments.len()) { Ok(Resolved::Data(command)) } else { Err(wrong_arity(command.name())) };
    }
    if let Some(command) = SERVER_COMMANDS.iter().find(|command| is_named(command.name)) {
        let (count, arity) = (arguments.len() as i64, command.arity);
        return if count == arity || (arity < 0 && count >= -arity) {
            Ok(Resolved::Server(command))
        } else {
            Err(wrong_arity(command.name))
        };
    }
    match unsupported_command(arguments[0]) {
        Some((_, error)) => Err(Reply::error(&error)),
        None => Command::resolve(arguments).map(Resolved::Data),
    }
}

/// Records a rejected call, if Isochrone lacks its command.
pub(crate) fn report_if_missing(name: &[u8], refused: &RefusedCommands) {
    let is_known =
        Command::named(name).is_some() || SERVER_COMMANDS.iter().any(|command| name.eq_ignore_ascii_case(command.name.as_bytes()));
    match unsupported_command(name) {
        _ if is_known => {}
        Some((name, error)) => refused.unsupported(name, &error),
        None => refused.unknown(name),
    }
}

/// The manual's tables of commands, in Markdown.
#[must_use]
pub fn command_reference() -> String {
    let mut text = String::from("## Supported\n\n| command | kind | differences from Redis 7.0 |\n|---|---|---|\n");
    for command in Resolved::all() {
        let kind = match command {
            Resolved::Server(_) => "connection or server",
            Resolved::Data(command) if command.is_script() => "script",
            Resolved::Data(command) if command.may_write() => "write",
            Resolved::Data(_) => "read",
        };
        let note = NOTES.iter().find(|(name, _)| *name == command.name()).map(|(_, note)| *note);
        let is_for_strong_keys = matches!(command, Resolved::Data(command) if command.needs_strong_keys());
        let note = note.unwrap_or(if is_for_strong_keys { "only on [strong keys](redis.md#lists)" } else { "" });
        let _ = writeln!(text, "| `{}` | {kind} | {note} |", command.name().to_uppercase());
    }
    text += "\n## Not supported\n\nThese fail with `ERR unsupported command`, and are counted by name in `isochrone_redis_unsupported_total`.\n\n";
    text += "| family | commands |\n|---|---|\n";
    for (family, names) in UNSUPPORTED_COMMANDS {
        let _ = writeln!(text, "| {family} | `{}` |", names.to_uppercase().replace(' ', "`, `"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_and_index_belongs_to_one_command() {
        let all = Resolved::all();
        let mut indexes: Vec<usize> = all.iter().map(|command| command.index()).collect();
        indexes.sort_unstable();
        assert!(indexes.into_iter().eq(0..all.len()));
        let mut names: Vec<&str> = all.iter().map(|command| command.name()).collect();
        assert!(NOTES.iter().all(|(name, _)| names.contains(name)));
        names.extend(UNSUPPORTED_COMMANDS.iter().flat_map(|(_, names)| names.split(' ')));
        names.sort_unstable();
        assert_eq!(names.windows(2).find(|pair| pair[0] == pair[1]), None);
    }
}
