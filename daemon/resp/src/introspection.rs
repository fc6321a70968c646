//! `INFO`, `CONFIG GET` and `COMMAND`: what clients request to find out about the server.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use isochrone_command::MemoryUsage;
use isochrone_redis::{Command, Limits, Reply, glob_matches};

use crate::catalog::Resolved;
use crate::server_commands::{bad_subcommand, keyword, text};
use crate::session::Client;

/// The release whose commands and replies are implemented. Clients choose their commands by it.
pub(crate) const REDIS_VERSION: &str = "7.0.15";

pub(crate) fn info(client: &Client, arguments: &[&[u8]]) -> Reply {
    let service = &client.service;
    let (closed, opened) = (service.closed.load(Ordering::Relaxed), service.opened.load(Ordering::Relaxed));
    let (uptime, version) = (service.started.elapsed().as_secs(), env!("CARGO_PKG_VERSION"));
    let server = format!("redis_version:{REDIS_VERSION} isochrone_version:{version} redis_mode:standalone uptime_in_seconds:{uptime}");
    let MemoryUsage { used_bytes, bytes_max } = service.backend.memory_usage();
    let sections = [
        ("Server", server),
        ("Clients", format!("connected_clients:{} maxclients:{} blocked_clients:0", opened - closed, service.options.connections_max)),
        ("Memory", format!("used_memory:{used_bytes} maxmemory:{bytes_max} maxmemory_policy:{}", eviction_policy(client))),
        ("Persistence", "loading:0".to_owned()),
        ("Stats", format!("total_connections_received:{opened}")),
        ("Replication", "role:master connected_slaves:0".to_owned()),
        ("Cluster", "cluster_enabled:0".to_owned()),
    ];
    let requested: Vec<String> = arguments.iter().map(|argument| keyword(argument)).collect();
    let is_all = requested.is_empty() || requested.iter().any(|name| matches!(name.as_str(), "all" | "default" | "everything"));
    let sections = sections.iter().filter(|(name, _)| is_all || requested.contains(&name.to_lowercase()));
    text(sections.map(|(name, fields)| format!("# {name}\r\n{}\r\n", fields.replace(' ', "\r\n"))).collect::<Vec<_>>().join("\r\n"))
}

/// The nearest of Redis' policies. Libraries check it before they store what must not be evicted, such as the keys of a cache tag.
fn eviction_policy(client: &Client) -> &'static str {
    let backend = &client.service.backend;
    match &client.database {
        Some(database) if backend.evicts_only_expiring(database) => "volatile-lru",
        Some(database) if backend.is_evictable(database) => "allkeys-lru",
        _ => "noeviction",
    }
}

pub(crate) fn config(client: &Client, arguments: &[&[u8]]) -> Result<Reply, Reply> {
    let ("get", patterns @ [_, ..]) = (keyword(arguments[0]).as_str(), &arguments[1..]) else {
        return Err(bad_subcommand("config", arguments[0], &["get"]));
    };
    let databases = client.service.databases().iter().map(|database| u64::from(database.number) + 1).max().unwrap_or(0);
    let parameters = [
        ("appendonly", "no".to_owned()),
        ("databases", databases.to_string()),
        ("maxclients", client.service.options.connections_max.to_string()),
        ("maxmemory", client.service.backend.memory_usage().bytes_max.to_string()),
        ("maxmemory-policy", eviction_policy(client).to_owned()),
        ("notify-keyspace-events", String::new()),
        ("proto-max-bulk-len", Limits::default().request_bytes.to_string()),
        ("save", String::new()),
        ("timeout", "0".to_owned()),
    ];
    let is_requested = |name: &str| patterns.iter().any(|pattern| glob_matches(keyword(pattern).as_bytes(), name.as_bytes()));
    Ok(Reply::Map(parameters.into_iter().filter(|(name, _)| is_requested(name)).map(|(name, value)| (text(name), text(value))).collect()))
}

pub(crate) fn command(arguments: &[&[u8]]) -> Result<Reply, Reply> {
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
        _ => return Err(bad_subcommand("command", arguments[0], &["count", "list", "docs", "info", "getkeys"])),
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
