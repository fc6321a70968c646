//! The open connections, and the `CLIENT` command.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use isochrone_ident::lock;
use isochrone_redis::Reply;
use tokio::time::Instant;

use crate::invalidations::InvalidationQueue;
use crate::server_commands::{integer, keyword, syntax_error, text};
use crate::service::RedisService;
use crate::session::Client;

const NAME_BYTES_MAX: usize = 1024;
const SUBCOMMANDS: [&str; 10] = ["id", "getname", "setname", "setinfo", "info", "list", "tracking", "trackinginfo", "caching", "getredir"];

/// What other connections can see of one.
pub(crate) struct ClientRecord {
    pub(crate) id: u64,
    opened: Instant,
    pub(crate) names: Mutex<ClientNames>,
    /// As of its last command.
    pub(crate) state: Mutex<ClientState>,
    pub(crate) invalidations: InvalidationQueue,
}

#[derive(Default)]
pub(crate) struct ClientNames {
    /// The client's address and the listener's.
    pub(crate) addresses: Option<(SocketAddr, SocketAddr)>,
    pub(crate) name: String,
    library: String,
    library_version: String,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct ClientState {
    active_at: Option<Instant>,
    command: Option<&'static str>,
    database: u32,
    protocol: i64,
    channels: usize,
    patterns: usize,
    queued: Option<usize>,
    /// The bytes of input and output.
    buffered: (usize, usize),
    pub(crate) is_blocked: bool,
    /// `None` without tracking.
    pub(crate) redirect: Option<u64>,
}

impl ClientRecord {
    pub(crate) fn new(id: u64) -> Self {
        Self { id, opened: Instant::now(), names: Mutex::default(), state: Mutex::default(), invalidations: InvalidationQueue::default() }
    }

    /// A line of `CLIENT LIST`.
    fn line(&self) -> String {
        let state = *lock(&self.state);
        let names = lock(&self.names);
        let flags = [
            (state.channels + state.patterns > 0, 'P'),
            (state.queued.is_some(), 'x'),
            (state.is_blocked, 'b'),
            (state.redirect.is_some(), 't'),
        ];
        let flags: String = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).collect();
        let (address, local) = names.addresses.map(|(address, local)| (address.to_string(), local.to_string())).unwrap_or_default();
        let (input_bytes, output_bytes) = state.buffered;
        let fields = [
            format!("id={} addr={address} laddr={local} name={}", self.id, names.name),
            format!("age={} idle={}", self.opened.elapsed().as_secs(), state.active_at.unwrap_or(self.opened).elapsed().as_secs()),
            format!("flags={} db={}", if flags.is_empty() { "N" } else { &flags }, state.database),
            format!("sub={} psub={} ssub=0 multi={}", state.channels, state.patterns, state.queued.map_or(-1, |count| count as i64)),
            format!("qbuf={input_bytes} omem={output_bytes} tot-mem={}", input_bytes + output_bytes),
            format!("cmd={} user=default redir={}", state.command.unwrap_or("NULL"), state.redirect.map_or(-1, u64::cast_signed)),
            format!("resp={} lib-name={} lib-ver={}\n", state.protocol.max(2), names.library, names.library_version),
        ];
        fields.join(" ")
    }
}

impl RedisService {
    pub(crate) fn client_record(&self, id: u64) -> Option<Arc<ClientRecord>> {
        lock(&self.clients).get(&id).cloned()
    }

    pub(crate) fn client_records(&self) -> Vec<Arc<ClientRecord>> {
        lock(&self.clients).values().cloned().collect()
    }
}

pub(crate) fn checked_name(name: &[u8]) -> Result<String, Reply> {
    if name.len() > NAME_BYTES_MAX || !name.iter().all(u8::is_ascii_graphic) {
        return Err(Reply::error("ERR Client names cannot contain spaces, newlines or special characters."));
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

impl Client {
    pub(crate) fn publish_state(&self, command: Option<&'static str>) {
        let mut state = lock(&self.record.state);
        *state = ClientState {
            active_at: Some(self.clock),
            command: command.or(state.command),
            database: self.selected,
            protocol: self.protocol_number(),
            channels: self.subscriber.count() - self.subscriber.pattern_count,
            patterns: self.subscriber.pattern_count,
            queued: self.transaction.as_ref().map(|transaction| transaction.commands.len()),
            buffered: self.buffered,
            is_blocked: self.blocked.as_ref().is_some_and(crate::blocking::BlockedCommand::is_waiting),
            redirect: self.tracking.as_ref().map(crate::tracking::Tracking::redirect),
        };
    }

    pub(crate) async fn client(&mut self, arguments: &[&[u8]]) -> Result<Reply, Reply> {
        match (keyword(arguments[0]).as_str(), &arguments[1..]) {
            ("id", []) => Ok(Reply::Integer(self.record.id.cast_signed())),
            ("getname", []) => {
                let name = lock(&self.record.names).name.clone();
                Ok(if name.is_empty() { Reply::Nil } else { Reply::Bulk(Bytes::from(name)) })
            }
            ("setname", [name]) => {
                lock(&self.record.names).name = checked_name(name)?;
                Ok(Reply::OK)
            }
            ("setinfo", [attribute, value]) => {
                let value = keyword(value).replace(|character: char| !character.is_ascii_graphic(), "_");
                match keyword(attribute).as_str() {
                    "lib-name" => lock(&self.record.names).library = value,
                    "lib-ver" => lock(&self.record.names).library_version = value,
                    other => return Err(Reply::error(&format!("ERR Unrecognized option '{other}'"))),
                }
                Ok(Reply::OK)
            }
            ("info", []) => {
                self.publish_state(Some("client|info"));
                Ok(text(self.record.line()))
            }
            ("list", filter) => self.client_list(filter),
            ("tracking", [switch, options @ ..]) => self.client_tracking(switch, options).await,
            ("trackinginfo", []) => Ok(self.tracking_info()),
            ("caching", [switch]) => self.client_caching(switch),
            ("getredir", []) => Ok(Reply::Integer(self.redirect())),
            _ => Err(self.bad_subcommand("client", arguments[0], &SUBCOMMANDS)),
        }
    }

    /// Lists the connections whose selected database this client may read.
    fn client_list(&self, filter: &[&[u8]]) -> Result<Reply, Reply> {
        self.publish_state(Some("client|list"));
        let mut records = self.service.client_records();
        let is_subscriber = |record: &ClientRecord| {
            let state = lock(&record.state);
            state.channels + state.patterns > 0
        };
        match (filter.first().map(|name| keyword(name)).as_deref(), filter.get(1..).unwrap_or_default()) {
            (None, _) => {}
            (Some("id"), ids @ [_, ..]) => {
                let ids = ids.iter().map(|id| integer(id)).collect::<Result<std::collections::BTreeSet<i64>, _>>()?;
                records.retain(|record| ids.contains(&record.id.cast_signed()));
            }
            (Some("type"), [kind]) => match keyword(kind).as_str() {
                "normal" => records.retain(|record| !is_subscriber(record)),
                "pubsub" => records.retain(|record| is_subscriber(record)),
                "master" | "replica" | "slave" => records.clear(),
                other => return Err(Reply::error(&format!("ERR Unknown client type '{other}'"))),
            },
            _ => return Err(syntax_error()),
        }
        records.retain(|record| record.id == self.record.id || self.may_read_number(lock(&record.state).database));
        Ok(text(records.iter().map(|record| record.line()).collect::<String>()))
    }
}
