//! Finds a command in the tables of data commands, server commands and unsupported commands.

use std::fmt::Write;

use isochrone_command::internal::RefusedCommands;
pub(crate) use isochrone_redis::internal::{Property, SERVER_COMMANDS, ServerVerb};
use isochrone_redis::internal::{ServerCommand, UNSUPPORTED_COMMANDS, unsupported_command};
use isochrone_redis::{Command, Reply};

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

    pub(crate) const fn has(self, property: Property) -> bool {
        match self {
            Self::Data(command) => command.has(property),
            Self::Server(command) => command.has(property),
        }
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
    if let Some(command) = Command::named(arguments[0]) {
        return if command.accepts(arguments.len()) { Ok(Resolved::Data(command)) } else { Err(wrong_arity(command.name())) };
    }
    if let Some(command) = ServerCommand::named(arguments[0]) {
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
    let is_known = Command::named(name).is_some() || ServerCommand::named(name).is_some();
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
    text += "\n## Not supported\n\nThese fail with `LIMIT unsupported command`, and are counted by name in `isochrone_redis_unsupported_total`.\n";
    text += "Those for clusters, replication and administration have the prefix `ERR`, because clients probe for them.\n\n";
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
