//! `SLOWLOG`: the latest commands that took long, including their waits for disks and other daemons.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::lock;
use isochrone_redis::Reply;

use crate::catalog::{Resolved, ServerVerb};
use crate::server_commands::{integer, keyword, text};
use crate::session::Client;

pub(crate) const ENTRIES_MAX: usize = 128;
const ARGUMENTS_MAX: usize = 32;
const ARGUMENT_BYTES_MAX: usize = 128;

pub(crate) struct SlowLog {
    /// Negative to log nothing.
    pub(crate) threshold_micros: AtomicI64,
    entries: Mutex<SlowEntries>,
}

#[derive(Default)]
struct SlowEntries {
    next_id: i64,
    /// Newest first, each with the number of its database.
    newest_first: VecDeque<(u32, Reply)>,
}

impl Default for SlowLog {
    fn default() -> Self {
        Self { threshold_micros: AtomicI64::new(10_000), entries: Mutex::default() }
    }
}

impl SlowLog {
    pub(crate) fn is_slow(&self, took: Duration) -> bool {
        u64::try_from(self.threshold_micros.load(Ordering::Relaxed)).is_ok_and(|micros| took >= Duration::from_micros(micros))
    }
}

fn shortened(arguments: &[&[u8]]) -> Vec<Reply> {
    let shown = if arguments.len() > ARGUMENTS_MAX { ARGUMENTS_MAX - 1 } else { arguments.len() };
    let shorten = |argument: &&[u8]| match argument.split_at_checked(ARGUMENT_BYTES_MAX) {
        Some((start, rest @ [_, ..])) => Reply::Bulk([start, format!("... ({} more bytes)", rest.len()).as_bytes()].concat().into()),
        _ => Reply::Bulk(Bytes::copy_from_slice(argument)),
    };
    let mut parts: Vec<Reply> = arguments[..shown].iter().map(shorten).collect();
    if shown < arguments.len() {
        parts.push(text(format!("... ({} more arguments)", arguments.len() - shown)));
    }
    parts
}

impl Client {
    pub(crate) fn log_slow_command(&self, command: Resolved, mut arguments: &[&[u8]], took: Duration) {
        match command.verb() {
            Some(ServerVerb::Wait) => return,
            Some(ServerVerb::Auth | ServerVerb::Hello) => arguments = &arguments[..1],
            _ => {}
        }
        if self.service.database(self.selected).is_some_and(|database| self.service.backend.keeps_no_values(&database)) {
            arguments = &arguments[..arguments.len().min(1)];
        }
        let names = lock(&self.record.names);
        let mut entries = lock(&self.service.slow_log.entries);
        let entry = vec![
            Reply::Integer(entries.next_id),
            Reply::Integer(self.service.backend.now_ms() / 1000),
            Reply::Integer(took.as_micros() as i64),
            Reply::Array(shortened(arguments)),
            text(names.addresses.map(|(address, _)| address.to_string()).unwrap_or_default()),
            text(names.name.clone()),
        ];
        entries.next_id += 1;
        entries.newest_first.truncate(ENTRIES_MAX - 1);
        entries.newest_first.push_front((self.selected, Reply::Array(entry)));
    }

    /// A client sees only the entries of databases that it may read.
    pub(crate) fn slowlog(&self, arguments: &[&[u8]]) -> Result<Reply, Reply> {
        let mut entries = lock(&self.service.slow_log.entries);
        let visible = entries.newest_first.iter().filter(|(number, _)| self.may_read_number(*number)).map(|(_, entry)| entry);
        match (keyword(arguments[0]).as_str(), &arguments[1..]) {
            ("get", count @ ([] | [_])) => match count.first().map_or(Ok(10), |count| integer(count))? {
                ..-1 => Err(Reply::error("ERR count should be greater than or equal to -1")),
                count => Ok(Reply::Array(visible.take(usize::try_from(count).unwrap_or(ENTRIES_MAX)).cloned().collect())),
            },
            ("len", []) => Ok(Reply::Integer(visible.count() as i64)),
            ("reset", []) => {
                self.require_all_writes()?;
                entries.newest_first.clear();
                Ok(Reply::OK)
            }
            _ => Err(self.bad_subcommand("slowlog", arguments[0], &["get", "len", "reset"])),
        }
    }

    /// As in a Redis whose latency monitor is off.
    pub(crate) fn latency(&self, arguments: &[&[u8]]) -> Result<Reply, Reply> {
        match (keyword(arguments[0]).as_str(), &arguments[1..]) {
            ("latest", []) | ("history", [_]) => Ok(Reply::Array(Vec::new())),
            ("histogram", _) => Ok(Reply::Map(Vec::new())),
            ("reset", _) => Ok(Reply::Integer(0)),
            _ => Err(self.bad_subcommand("latency", arguments[0], &["latest", "history", "histogram", "reset"])),
        }
    }
}
