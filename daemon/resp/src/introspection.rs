//! `CONFIG` and `COMMAND`: what clients request to find out about the server.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use isochrone_listener::auth::Right;
use isochrone_redis::{Command, Limits, Reply, glob_matches};

use crate::catalog::Resolved;
use crate::notifications::EventFlags;
use crate::server_commands::{integer, keyword, text};
use crate::session::Client;

/// The release whose commands and replies are implemented. Clients choose their commands by it.
pub(crate) const REDIS_VERSION: &str = "7.0.15";

/// The nearest of Redis' policies. Libraries check it before they store what must not be evicted, such as the keys of a cache tag.
pub(crate) fn eviction_policy(client: &Client) -> &'static str {
    let backend = &client.service.backend;
    match &client.database {
        Some(database) if backend.evicts_only_expiring(database) => "volatile-lru",
        Some(database) if backend.is_evictable(database) => "allkeys-lru",
        _ => "noeviction",
    }
}

pub(crate) fn config(client: &Client, arguments: &[&[u8]]) -> Result<Reply, Reply> {
    match (keyword(arguments[0]).as_str(), &arguments[1..]) {
        ("get", patterns @ [_, ..]) => Ok(config_get(client, patterns)),
        ("set", pairs @ [_, _, ..]) if pairs.len() % 2 == 0 => {
            pairs.chunks(2).try_for_each(|pair| config_set(client, pair[0], pair[1]))?;
            Ok(Reply::OK)
        }
        _ => Err(client.bad_subcommand("config", arguments[0], &["get", "set"])),
    }
}

fn config_set(client: &Client, name: &[u8], value: &[u8]) -> Result<(), Reply> {
    let reason = match keyword(name).as_str() {
        "slowlog-log-slower-than" => {
            client.require_all_writes()?;
            client.service.slow_log.threshold_micros.store(integer(value)?, Ordering::Relaxed);
            return Ok(());
        }
        "notify-keyspace-events" if value.iter().all(|flag| EventFlags::ACCEPTED.as_bytes().contains(flag)) => {
            // One application must not turn off another's events.
            let may_write = |ns| client.credential.as_ref().is_some_and(|credential| credential.allows(Right::Write, ns));
            let databases = client.service.databases();
            client.service.event_flags.set(value, databases.iter().flat_map(|database| database.namespaces()).all(may_write));
            return Ok(());
        }
        "notify-keyspace-events" => "its flags are K, E, A and those that A stands for; there are no events for misses or new keys",
        _ => "Isochrone's settings are in its node file and its cluster file",
    };
    let error = format!("ERR CONFIG SET {} is not supported: {reason}", keyword(name));
    client.service.refused.unsupported_subcommand("config", b"set", &error);
    Err(Reply::error(&error))
}

fn config_get(client: &Client, patterns: &[&[u8]]) -> Reply {
    let databases = client.service.databases().iter().map(|database| u64::from(database.number) + 1).max().unwrap_or(0);
    let parameters = [
        ("appendonly", "no".to_owned()),
        ("databases", databases.to_string()),
        ("maxclients", client.service.options.connections_max.to_string()),
        ("maxmemory", client.service.backend.memory_usage().bytes_max.to_string()),
        ("maxmemory-clients", client.service.memory.bytes_max().to_string()),
        ("maxmemory-policy", eviction_policy(client).to_owned()),
        ("notify-keyspace-events", client.service.event_flags.text()),
        ("proto-max-bulk-len", isochrone_command::internal::MemoryBudget::request_bytes_max(Limits::default().request_bytes).to_string()),
        ("save", String::new()),
        ("slowlog-log-slower-than", client.service.slow_log.threshold_micros.load(Ordering::Relaxed).to_string()),
        ("slowlog-max-len", crate::slowlog::ENTRIES_MAX.to_string()),
        ("timeout", "0".to_owned()),
    ];
    let is_requested = |name: &str| patterns.iter().any(|pattern| glob_matches(keyword(pattern).as_bytes(), name.as_bytes()));
    Reply::Map(parameters.into_iter().filter(|(name, _)| is_requested(name)).map(|(name, value)| (text(name), text(value))).collect())
}

pub(crate) fn command(client: &Client, arguments: &[&[u8]]) -> Result<Reply, Reply> {
    let all = Resolved::all();
    let subcommand = arguments.first().map_or_else(|| "info".to_owned(), |subcommand| keyword(subcommand));
    Ok(match (subcommand.as_str(), arguments.get(1..).unwrap_or_default()) {
        ("count", []) => Reply::Integer(all.len() as i64),
        ("list", []) => Reply::Array(all.iter().map(|command| text(command.name())).collect()),
        ("docs", _) => Reply::Map(Vec::new()),
        ("info", []) => Reply::Array(all.into_iter().map(describe).collect()),
        ("info", names) => {
            let named = |name: &&[u8]| all.iter().find(|command| name.eq_ignore_ascii_case(command.name().as_bytes())).copied();
            Reply::Array(names.iter().map(|name| named(name).map_or(Reply::Nil, describe)).collect())
        }
        ("getkeys", call @ [_, ..]) => {
            let command = Command::resolve(call).map_err(|_| Reply::error("ERR Invalid command specified"))?;
            let keys: Vec<Reply> = command.keys(call).map(|key| Reply::Bulk(Bytes::copy_from_slice(key))).collect();
            if keys.is_empty() { Reply::error("ERR The command has no key arguments") } else { Reply::Array(keys) }
        }
        _ => return Err(client.bad_subcommand("command", arguments[0], &["count", "list", "docs", "info", "getkeys"])),
    })
}

/// The name, arity, flags and key positions. The lists of categories, tips, key specifications and subcommands are empty.
fn describe(command: Resolved) -> Reply {
    let (arity, flag, positions) = match command {
        Resolved::Data(command) => (command.arity(), Some(if command.may_write() { "write" } else { "readonly" }), command.key_positions()),
        Resolved::Server(command) => (command.arity, None, [0; 3]),
    };
    let mut fields = vec![text(command.name()), Reply::Integer(arity), Reply::Set(flag.into_iter().map(Reply::status).collect())];
    fields.extend(positions.map(Reply::Integer));
    fields.extend(std::iter::repeat_n(Reply::Set(Vec::new()), 4));
    Reply::Array(fields)
}
