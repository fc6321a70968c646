//! The state of one client, and the path of a command from its bytes to its reply.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use isochrone_command::{KeyVersion, RedisBatch, RedisDatabase, Refusal};
use isochrone_edge::{Credential, Right};
use isochrone_ident::{Key, Namespace};
use isochrone_redis::{Command, Limits, Protocol, Reply, RequestParser, peek_keys};

use crate::catalog::{Resolved, ServerVerb, resolve};
use crate::meters::{count_disconnect, count_refusal};
use crate::pubsub::Subscriber;
use crate::service::RedisService;
use crate::transaction::Transaction;

/// Pipelined commands that have to wait run together, up to these limits. They then share a sync or a round trip.
const PIPELINE_COMMANDS_MAX: usize = 128;
const PIPELINE_BYTES_MAX: usize = 1 << 20;
/// The largest request before `AUTH`. It leaves room for a JWT.
const UNAUTHENTICATED_REQUEST_BYTES: usize = 16 << 10;
/// [`Session::process`] returns once it has this much output, so that the client can start to read.
const OUTPUT_STEP_BYTES: usize = 64 << 10;
/// The keys of this many pipelined commands are prefetched together, if the commands fit into this much input.
const PREFETCH_COMMANDS: usize = 16;
const PREFETCH_BYTES: usize = 32 << 10;

/// How far [`Session::process`] got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The number of bytes to remove from the front of the input.
    pub consumed: usize,
    /// Whether the rest of the input is not a complete request. Otherwise call again without waiting for more.
    pub needs_input: bool,
    /// Whether to close the connection once the output is sent.
    pub must_close: bool,
}

/// One client's connection, without its socket.
pub struct Session {
    parser: RequestParser,
    pub(crate) client: Client,
}

/// What a client's commands can see and change.
pub(crate) struct Client {
    pub(crate) service: Arc<RedisService>,
    pub(crate) id: u64,
    pub(crate) name: Bytes,
    pub(crate) protocol: Protocol,
    /// `None` until the client has authenticated.
    pub(crate) credential: Option<Credential>,
    pub(crate) selected: u32,
    /// `None` if the selected database is not mapped.
    pub(crate) database: Option<Arc<RedisDatabase>>,
    pub(crate) transaction: Option<Transaction>,
    pub(crate) watched: Vec<(Arc<RedisDatabase>, Key, KeyVersion)>,
    pub(crate) subscriber: Subscriber,
    pub(crate) must_close: bool,
    /// Data commands that wait to run together, and their size.
    pipeline: (Vec<Vec<Bytes>>, usize),
}

pub(crate) fn owned(arguments: &[&[u8]]) -> Vec<Bytes> {
    arguments.iter().map(|argument| Bytes::copy_from_slice(argument)).collect()
}

/// The reply for a command that the daemon refused, which is counted.
pub(crate) fn refused(refusal: &Refusal) -> Reply {
    counted(refusal.to_redis_reply())
}

pub(crate) fn counted(error: Reply) -> Reply {
    if let Reply::Error(message) = &error {
        count_refusal(String::from_utf8_lossy(message).split(' ').next().unwrap_or_default());
    }
    error
}

impl Session {
    /// The session of a new connection.
    #[must_use]
    pub fn new(service: Arc<RedisService>) -> Self {
        let id = service.next_connection_id();
        let client = Client {
            id,
            name: Bytes::new(),
            protocol: Protocol::Resp2,
            credential: service.auth.anonymous(),
            selected: 0,
            database: None,
            transaction: None,
            watched: Vec::new(),
            subscriber: Subscriber::default(),
            must_close: false,
            pipeline: Default::default(),
            service,
        };
        Self { parser: RequestParser::default(), client }
    }

    /// Runs requests from the front of `input`, and appends their replies to `output`. The future must not be dropped unless the
    /// connection is closed.
    pub async fn process(&mut self, input: &[u8], output: &mut Vec<u8>) -> Progress {
        let (client, mut limits, output_max) = (&mut self.client, Limits::default(), output.len() + OUTPUT_STEP_BYTES);
        let (mut consumed, mut needs_input, request_bytes) = (0, false, limits.request_bytes);
        let mut prefetched = 0;
        client.refresh();
        while !client.must_close && !needs_input && output.len() < output_max {
            limits.request_bytes = if client.credential.is_some() { request_bytes } else { UNAUTHENTICATED_REQUEST_BYTES };
            match self.parser.parse(&input[consumed..], &limits) {
                Ok(None) => needs_input = true,
                Ok(Some(request)) => {
                    if consumed >= prefetched && consumed + request.length < input.len() {
                        prefetched = consumed + client.prefetch(&input[consumed..]);
                    }
                    consumed += request.length;
                    if let Some(deferred) = client.try_execute(&request.arguments, output) {
                        Box::pin(client.execute(deferred, &request.arguments, output)).await;
                    }
                }
                Err(error) => {
                    Box::pin(client.run_pipeline(output)).await;
                    client.reply(&Reply::error(&format!("ERR {error}")), output);
                    client.disconnect("protocol");
                }
            }
        }
        if !client.pipeline.0.is_empty() {
            Box::pin(client.run_pipeline(output)).await;
        }
        Progress { consumed, needs_input, must_close: client.must_close }
    }
}

impl Client {
    /// Follows changes of the cluster file.
    pub(crate) fn refresh(&mut self) {
        self.database = self.service.database(self.selected);
        if let Some(credential) = &mut self.credential {
            self.service.auth.refresh_credential(credential);
        }
    }

    pub(crate) fn reply(&self, reply: &Reply, output: &mut Vec<u8>) {
        reply.encode(self.protocol, output);
    }

    pub(crate) fn disconnect(&mut self, reason: &'static str) {
        count_disconnect(reason);
        self.must_close = true;
    }

    /// Prefetches the keys of the requests at the start of `input`, and returns the length of those requests.
    fn prefetch(&self, input: &[u8]) -> usize {
        let (keys, length) = peek_keys(&input[..input.len().min(PREFETCH_BYTES)], PREFETCH_COMMANDS);
        if let Some(database) = self.database.as_ref().filter(|_| keys.len() > 1 && self.credential.is_some()) {
            self.service.backend.prefetch(database, &keys);
        }
        length
    }

    /// Runs or queues a data command if that needs no wait. Otherwise returns what is left for [`Self::execute`].
    fn try_execute(&mut self, arguments: &[&[u8]], output: &mut Vec<u8>) -> Option<Result<Resolved, Reply>> {
        if arguments.is_empty() {
            return None;
        }
        let checked = resolve(arguments).and_then(|command| self.check(command, arguments).map(|()| command));
        let (Ok(Resolved::Data(command)), Some(database), None) = (&checked, &self.database, &self.transaction) else {
            return Some(checked);
        };
        if self.is_in_subscriber_mode() || self.pipeline.0.len() >= PIPELINE_COMMANDS_MAX || self.pipeline.1 >= PIPELINE_BYTES_MAX {
            return Some(checked);
        }
        match self.pipeline.0.is_empty().then(|| self.service.backend.try_run(database, command, arguments)).flatten() {
            Some(reply) => self.reply(&reply, output),
            None => self.push_to_pipeline(arguments),
        }
        None
    }

    fn push_to_pipeline(&mut self, arguments: &[&[u8]]) {
        self.pipeline.1 += arguments.iter().map(|argument| argument.len()).sum::<usize>();
        self.pipeline.0.push(owned(arguments));
    }

    async fn execute(&mut self, checked: Result<Resolved, Reply>, arguments: &[&[u8]], output: &mut Vec<u8>) {
        self.run_pipeline(output).await;
        match checked {
            // A web page can make a browser send a request to this port, and the body of that request would run as commands.
            Err(_) if is_http(arguments) => {
                tracing::warn!("closed a connection that sent HTTP to the Redis listener");
                self.disconnect("http");
            }
            Err(error) => self.reject(&error, arguments[0], output),
            Ok(command) if self.transaction.is_some() && !Transaction::is_control(command) => self.queue(command, arguments, output),
            Ok(Resolved::Server(command)) => self.run_server_command(command.verb, arguments, output).await,
            Ok(Resolved::Data(_)) if self.is_in_subscriber_mode() => self.pong(arguments, output),
            Ok(Resolved::Data(_)) => self.push_to_pipeline(arguments),
        }
    }

    async fn run_pipeline(&mut self, output: &mut Vec<u8>) {
        let (commands, _) = std::mem::take(&mut self.pipeline);
        let (count, Some(database)) = (commands.len(), self.database.clone()) else { return };
        if count > 0 {
            let replies = self.service.backend.run(RedisBatch::new(database, commands, self.protocol)).await;
            let replies = replies.map_or_else(|refusal| vec![refused(&refusal); count], Option::unwrap_or_default);
            replies.iter().for_each(|reply| self.reply(reply, output));
        }
    }

    /// Counts a command, and checks that the client may run it now.
    fn check(&self, command: Resolved, arguments: &[&[u8]]) -> Result<(), Reply> {
        use ServerVerb::{Auth, Hello, PatternSubscribe, PatternUnsubscribe, Quit, Reset, Subscribe, Unsubscribe};
        self.service.meters.count(command.index(), command.name());
        let verb = if let Resolved::Server(command) = command { Some(command.verb) } else { None };
        if self.credential.is_none() && !matches!(verb, Some(Auth | Hello | Quit | Reset)) {
            return Err(counted(Reply::error("NOAUTH Authentication required.")));
        }
        let is_for_subscribers = matches!(verb, Some(Subscribe | Unsubscribe | PatternSubscribe | PatternUnsubscribe | Quit | Reset));
        if self.is_in_subscriber_mode() && !is_for_subscribers && command.name() != "ping" {
            let allowed = "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
            return Err(Reply::error(&format!("ERR Can't execute '{}': {allowed}", command.name())));
        }
        match command {
            // In a transaction, `SELECT` can change the database first.
            Resolved::Data(command) if self.transaction.as_ref().is_none_or(|transaction| !transaction.selects) => {
                self.authorize(command, arguments)
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn selected_database(&self) -> Result<&Arc<RedisDatabase>, Reply> {
        self.database.as_ref().ok_or_else(|| unmapped(self.selected.into()))
    }

    /// Most writes reveal something about their keys, so they need the right to read as well.
    pub(crate) fn authorize(&self, command: &Command, arguments: &[&[u8]]) -> Result<(), Reply> {
        let database = self.selected_database()?;
        if self.service.auth.is_none() || matches!(command.name(), "ping" | "echo" | "time") {
            return Ok(());
        }
        let is_publish = command.name() == "publish";
        let reads = !(command.overwrites(arguments) || command.deletes() || is_publish);
        let rights = [(reads, Right::Read), (command.may_write(), Right::Write)];
        let require = |ns| rights.iter().filter(|(is_needed, _)| *is_needed).try_for_each(|(_, right)| self.require(*right, ns));
        if is_publish {
            require(&database.namespace)
        } else if command.is_script() || command.keys(arguments).next().is_none() {
            database.namespaces().try_for_each(require)
        } else {
            command.keys(arguments).try_for_each(|key| require(database.namespace_of(key)))
        }
    }

    pub(crate) fn require(&self, right: Right, ns: &Namespace) -> Result<(), Reply> {
        if self.credential.as_ref().is_some_and(|credential| credential.allows(right, ns)) {
            return Ok(());
        }
        let right = if right == Right::Read { "read" } else { "write" };
        Err(counted(Reply::error(&format!("NOPERM this token has no right to {right} in the namespace '{ns}'"))))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.subscriber.clear(self.service.backend.channels());
        self.service.closed.fetch_add(1, Ordering::Relaxed);
    }
}

pub(crate) fn unmapped(number: i64) -> Reply {
    Reply::error(&format!(
        "ERR DB index is out of range: map database {number} to a namespace with a [[redis_database]] table in the cluster file"
    ))
}

/// Whether an inline command is an HTTP request line or the `Host` header. `GET` is a command, but takes one argument.
fn is_http(arguments: &[&[u8]]) -> bool {
    let is = |name: &[u8]| arguments[0].eq_ignore_ascii_case(name);
    is(b"post") || is(b"host:") || matches!(arguments, [_, [b'/' | b'*', ..], version] if version.starts_with(b"HTTP/"))
}
