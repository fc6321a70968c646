//! The state of one client, and the path of a command from its bytes to its reply.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::internal::{MemoryBudget, MemoryCharge, RefusedCommands};
use isochrone_command::{KeyVersion, RedisBatch, RedisDatabase, Refusal};
use isochrone_ident::{Key, Namespace, lock};
use isochrone_listener::auth::{Credential, Right};
use isochrone_redis::{Command, Limits, Protocol, Reply, RequestParser, peek_keys};
use tokio::time::Instant;

use crate::blocking::BlockedCommand;
use crate::catalog::{Property, Resolved, ServerVerb, report_if_missing, resolve};
use crate::clients::ClientRecord;
use crate::fill_guard::RecentMisses;
use crate::key_feed::KeyFeed;
use crate::meters::{CommandTally, count_disconnect};
use crate::pop_attempt::{PendingAttempts, Receipt};
use crate::pubsub::Subscriber;
use crate::service::RedisService;
use crate::tracking::Tracking;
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
    pub(crate) record: Arc<ClientRecord>,
    pub(crate) protocol: Protocol,
    /// `None` until the client has authenticated.
    pub(crate) credential: Option<Credential>,
    pub(crate) selected: u32,
    pub(crate) has_failed_select: bool,
    /// `None` if the last `SELECT` has failed, or the selected database does not exist.
    pub(crate) database: Option<Arc<RedisDatabase>>,
    pub(crate) transaction: Option<Transaction>,
    pub(crate) watched: Vec<(Arc<RedisDatabase>, Key, KeyVersion)>,
    pub(crate) watched_memory: MemoryCharge,
    pub(crate) misses: RecentMisses,
    pub(crate) subscriber: Subscriber,
    pub(crate) tracking: Option<Tracking>,
    pub(crate) blocked: Option<BlockedCommand>,
    /// Exists from the first blocking command on.
    pub(crate) attempts: Option<PendingAttempts>,
    /// The pops whose replies have not been sent, each with the end of its reply in the output.
    pub(crate) receipts: VecDeque<(usize, Receipt)>,
    pub(crate) feeds: Vec<Arc<KeyFeed>>,
    pub(crate) must_close: bool,
    /// The bytes of input and of unsent output that the connection has.
    pub(crate) buffered: (usize, usize),
    /// When the last command ended, or the current one began.
    pub(crate) clock: Instant,
    /// The name of the latest command.
    command: &'static str,
    tally: Option<CommandTally>,
    pipeline: Pipeline,
}

/// Data commands that wait to run together.
#[derive(Default)]
struct Pipeline {
    commands: Vec<Vec<Bytes>>,
    queued: Vec<PipelinedCommand>,
    bytes: usize,
}

struct PipelinedCommand {
    command: &'static Command,
    /// Where it starts in the input.
    start: usize,
    tracks_reads: bool,
}

pub(crate) fn borrowed(arguments: &[Bytes]) -> Vec<&[u8]> {
    arguments.iter().map(AsRef::as_ref).collect()
}

pub(crate) fn owned(arguments: &[&[u8]]) -> Vec<Bytes> {
    arguments.iter().map(|argument| Bytes::copy_from_slice(argument)).collect()
}

impl Session {
    /// The session of a new connection.
    #[must_use]
    pub fn new(service: Arc<RedisService>) -> Self {
        let client = Client {
            record: service.register_client(),
            protocol: Protocol::Resp2,
            credential: service.auth.anonymous(),
            selected: 0,
            has_failed_select: false,
            database: None,
            transaction: None,
            watched: Vec::new(),
            misses: RecentMisses::default(),
            subscriber: Subscriber::default(),
            watched_memory: MemoryCharge::new(&service.memory),
            tracking: None,
            blocked: None,
            attempts: None,
            receipts: VecDeque::new(),
            feeds: Vec::new(),
            must_close: false,
            buffered: (0, 0),
            clock: Instant::now(),
            command: "unknown",
            tally: None,
            pipeline: Pipeline::default(),
            service,
        };
        Self { parser: RequestParser::default(), client }
    }

    /// Runs requests from the front of `input`, and appends their replies to `output`. The future must not be dropped unless the
    /// connection is closed.
    pub async fn process(&mut self, input: &[u8], output: &mut Vec<u8>) -> Progress {
        let progress = self.process_unconfirmed(input, output).await;
        for (_, receipt) in self.client.receipts.drain(..) {
            receipt.confirm();
        }
        progress
    }

    /// The same for a caller that confirms the receipts of pops itself.
    pub(crate) async fn process_unconfirmed(&mut self, input: &[u8], output: &mut Vec<u8>) -> Progress {
        let client = &mut self.client;
        poll_fn(|context| client.poll_unblocked(context)).await;
        client.refresh();
        client.deliver_invalidations(output);
        client.deliver_small_messages(output);
        client.clock = Instant::now();
        let mut limits = Limits::default();
        let request_bytes = MemoryBudget::request_bytes_max(limits.request_bytes);
        let output_max = output.len() + OUTPUT_STEP_BYTES;
        let mut consumed = 0;
        let mut prefetched = 0;
        let mut needs_input = false;
        // Where the commands begin that a pipeline has left for the next call.
        let mut resume_at = None;
        while !client.must_close && !needs_input && output.len() < output_max {
            limits.request_bytes = if client.credential.is_some() { request_bytes } else { UNAUTHENTICATED_REQUEST_BYTES };
            let request = match self.parser.parse(&input[consumed..], &limits) {
                Ok(Some(request)) => request,
                Ok(None) => {
                    needs_input = true;
                    break;
                }
                Err(error) => {
                    resume_at = Box::pin(client.run_pipeline(output)).await;
                    if resume_at.is_none() {
                        let reply = if self.parser.is_over_limit() && client.credential.is_some() {
                            let limit = format!("LIMIT a request may have at most {request_bytes} bytes and about a million arguments");
                            client.service.refused.refuse("unknown", &limit)
                        } else {
                            Reply::error(&format!("ERR {error}"))
                        };
                        client.reply(&reply, output);
                        client.disconnect("protocol");
                    }
                    break;
                }
            };
            if consumed >= prefetched && consumed + request.length < input.len() {
                prefetched = consumed + client.prefetch(&input[consumed..]);
            }
            if let Some(checked) = client.try_execute(&request.arguments, consumed, output) {
                if !client.pipeline.commands.is_empty() {
                    resume_at = Box::pin(client.run_pipeline(output)).await;
                    if resume_at.is_some() || output.len() >= output_max {
                        break;
                    }
                }
                Box::pin(client.execute(checked, &request.arguments, consumed, output)).await;
                if client.blocked.is_some() {
                    break;
                }
                client.must_close |= client.service.is_handing_over.load(Ordering::Relaxed) && *client.service.is_closing.borrow();
            }
            consumed += request.length;
        }
        if !client.pipeline.commands.is_empty() {
            resume_at = Box::pin(client.run_pipeline(output)).await;
        }
        if let Some(start) = resume_at {
            self.parser = RequestParser::default();
            consumed = start;
            needs_input = false;
        }
        client.buffered = (input.len() - consumed, client.buffered.1);
        client.publish_state(client.tally.map(|tally| tally.command.name()));
        client.flush_tally();
        Progress { consumed, needs_input, must_close: client.must_close }
    }
}

impl Client {
    /// Follows changes of the cluster file.
    pub(crate) fn refresh(&mut self) {
        self.database = if self.has_failed_select { None } else { self.service.database(self.selected) };
        if let Some(credential) = &mut self.credential {
            self.service.auth.refresh_credential(credential);
        }
    }

    pub(crate) fn reply(&self, reply: &Reply, output: &mut Vec<u8>) {
        reply.encode(self.protocol, output);
    }

    /// Refuses the current command (R11).
    pub(crate) fn refuse(&self, refusal: &Refusal) -> Reply {
        self.refuse_with(&refusal.to_redis_error())
    }

    pub(crate) fn refuse_with(&self, error: &str) -> Reply {
        self.service.refused.refuse(self.command, error)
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
    fn try_execute(&mut self, arguments: &[&[u8]], start: usize, output: &mut Vec<u8>) -> Option<Result<Resolved, Reply>> {
        if arguments.is_empty() {
            return None;
        }
        let checked = resolve(arguments).and_then(|command| {
            self.command = command.name();
            self.check(command, arguments).map(|()| command)
        });
        let (&Ok(Resolved::Data(command)), Some(database), None) = (&checked, &self.database, &self.transaction) else {
            return Some(checked);
        };
        let is_full = self.pipeline.commands.len() >= PIPELINE_COMMANDS_MAX || self.pipeline.bytes >= PIPELINE_BYTES_MAX;
        let may_block = command.block_timeout(arguments).is_some();
        if is_full || may_block || self.is_in_subscriber_mode() {
            return Some(checked);
        }
        if self.pipeline.commands.is_empty()
            && (command.may_write() || !self.tracks_reads())
            && !self.misses.is_written_by(database, command, arguments)
            && let Some(result) = self.service.backend.try_run_with(database, command, arguments, self.notice_level())
        {
            if database.fill_guard.is_some() {
                self.misses.record(database, command, arguments, &result.reply, || self.service.backend.miss_time());
            }
            let reply = self.apply_notices(database, result, false);
            self.deliver_small_messages(output);
            self.reply(&reply, output);
            self.finish(Resolved::Data(command), arguments, output);
        } else {
            self.push_to_pipeline(command, arguments, start);
        }
        None
    }

    fn push_to_pipeline(&mut self, command: &'static Command, arguments: &[&[u8]], start: usize) {
        self.pipeline.bytes += arguments.iter().map(|argument| argument.len()).sum::<usize>();
        self.pipeline.commands.push(owned(arguments));
        self.pipeline.queued.push(PipelinedCommand { command, start, tracks_reads: self.tracks_reads() });
        if let Some(tracking) = &mut self.tracking {
            tracking.is_reversed = false;
        }
    }

    pub(crate) fn tracks_reads(&self) -> bool {
        self.tracking.as_ref().is_some_and(Tracking::tracks_reads)
    }

    /// Runs a command for which the pipeline has been emptied.
    async fn execute(&mut self, checked: Result<Resolved, Reply>, arguments: &[&[u8]], start: usize, output: &mut Vec<u8>) {
        let command = match checked {
            Ok(command) => command,
            // A web page can make a browser send a request to this port, and the body of that request would run as commands.
            Err(_) if is_http(arguments) => {
                tracing::warn!("closed a connection that sent HTTP to the Redis listener");
                return self.disconnect("http");
            }
            Err(error) => {
                self.blocked = None;
                match resolve(arguments) {
                    Ok(command) => self.count(command, Duration::ZERO),
                    Err(_) if self.credential.is_some() => report_if_missing(arguments[0], &self.service.refused),
                    Err(_) => {}
                }
                return self.reject(&error, arguments[0], output);
            }
        };
        match command {
            _ if self.transaction.is_some() && !command.has(Property::ControlsTransaction) => self.queue(command, arguments, output),
            Resolved::Server(command) => self.run_server_command(command.verb, arguments, output).await,
            Resolved::Data(_) if self.is_in_subscriber_mode() => self.pong(arguments, output),
            Resolved::Data(data) if let Some(blocked) = self.blocking_command(data, arguments) => {
                let database = Arc::clone(&blocked.request.database);
                match self.run_blocking(blocked).await {
                    Ok(None) => return,
                    Ok(Some((result, receipt))) => {
                        self.reply(&self.apply_notices(&database, result, false), output);
                        self.receipts.push_back((output.len(), receipt));
                    }
                    Err(reply) => self.reply(&reply, output),
                }
            }
            Resolved::Data(_) if self.database.is_none() => {
                let reply = self.run_alone(command, owned(arguments)).await;
                self.reply(&reply, output);
            }
            Resolved::Data(data) => return self.push_to_pipeline(data, arguments, start),
        }
        self.finish(command, arguments, output);
    }

    /// Returns the start of the first command that has not run. That happens once the replies are large.
    async fn run_pipeline(&mut self, output: &mut Vec<u8>) -> Option<usize> {
        let Pipeline { commands, queued, .. } = std::mem::take(&mut self.pipeline);
        let first = commands.first()?.clone();
        let database = self.database.clone()?;
        let batch = RedisBatch::new(Arc::clone(&database), commands, self.protocol);
        let results = match self.run_batch(batch, queued.iter().any(|next| next.tracks_reads)).await {
            Ok(results) => results.unwrap_or_default(),
            Err(refusal) => {
                queued.iter().map(|next| self.service.refused.refuse(next.command.name(), &refusal.to_redis_error()).into()).collect()
            }
        };
        let took = self.lap();
        if self.service.slow_log.is_slow(took) {
            self.log_slow_command(Resolved::Data(queued[0].command), &borrowed(&first), took);
        }
        let count = results.len();
        for (result, next) in results.into_iter().zip(&queued) {
            let reply = self.apply_notices(&database, result, next.tracks_reads);
            self.deliver_small_messages(output);
            self.reply(&reply, output);
            self.deliver_invalidations(output);
            self.count(Resolved::Data(next.command), took / count as u32);
        }
        queued.get(count).map(|next| next.start)
    }

    fn lap(&mut self) -> Duration {
        let now = Instant::now();
        now - std::mem::replace(&mut self.clock, now)
    }

    /// Call it after a command's reply.
    fn finish(&mut self, command: Resolved, arguments: &[&[u8]], output: &mut Vec<u8>) {
        if let Some(tracking) = &mut self.tracking {
            tracking.is_reversed &= self.transaction.is_some() || command.verb() == Some(ServerVerb::Client);
        }
        self.deliver_invalidations(output);
        self.deliver_small_messages(output);
        let took = self.lap();
        if self.service.slow_log.is_slow(took) {
            self.log_slow_command(command, arguments, took);
        }
        self.count(command, took);
    }

    fn count(&mut self, command: Resolved, time: Duration) {
        match &mut self.tally {
            Some(tally) if tally.command.index() == command.index() => {
                tally.calls += 1;
                tally.time += time;
            }
            _ => {
                self.flush_tally();
                self.tally = Some(CommandTally { command, calls: 1, time });
            }
        }
    }

    pub(crate) fn flush_tally(&mut self) {
        if let Some(tally) = self.tally.take() {
            self.service.meters.count(tally, self.clock);
        }
    }

    /// Checks that the client may run it now.
    fn check(&self, command: Resolved, arguments: &[&[u8]]) -> Result<(), Reply> {
        if self.credential.is_none() && !command.has(Property::BeforeAuth) {
            return Err(RefusedCommands::count("NOAUTH Authentication required."));
        }
        if self.is_in_subscriber_mode() && !command.has(Property::ForSubscribers) {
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

    /// Most writes reveal something about their keys, so they need the right to read as well.
    pub(crate) fn authorize(&self, command: &Command, arguments: &[&[u8]]) -> Result<(), Reply> {
        if (self.database.is_some() && self.service.auth.is_none()) || command.has(Property::NeedsNoDatabase) {
            return Ok(());
        }
        let database = self.selected_database()?;
        let is_publish = command.is_publish();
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

    pub(crate) fn may_read(&self, database: &RedisDatabase) -> bool {
        self.credential.as_ref().is_some_and(|credential| database.namespaces().all(|ns| credential.allows(Right::Read, ns)))
    }

    pub(crate) fn may_read_number(&self, number: u32) -> bool {
        self.service.auth.is_none() || self.service.database(number).is_some_and(|database| self.may_read(&database))
    }

    /// For commands that affect the clients of every database.
    pub(crate) fn require_all_writes(&self) -> Result<(), Reply> {
        self.service.databases().iter().flat_map(|database| database.namespaces()).try_for_each(|ns| self.require(Right::Write, ns))
    }

    pub(crate) fn require(&self, right: Right, ns: &Namespace) -> Result<(), Reply> {
        if self.credential.as_ref().is_some_and(|credential| credential.allows(right, ns)) {
            return Ok(());
        }
        let right = if right == Right::Read { "read" } else { "write" };
        Err(self.refuse_with(&format!("NOPERM this token has no right to {right} in the namespace '{ns}'")))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.subscriber.clear(self.service.backend.channels());
        self.record.invalidations.is_closed.store(true, Ordering::Release);
        lock(&self.service.clients).remove(&self.record.id);
    }
}

/// Whether an inline command is an HTTP request line or the `Host` header. `GET` is a command, but takes one argument.
fn is_http(arguments: &[&[u8]]) -> bool {
    let is = |name: &[u8]| arguments[0].eq_ignore_ascii_case(name);
    is(b"post") || is(b"host:") || matches!(arguments, [_, [b'/' | b'*', ..], version] if version.starts_with(b"HTTP/"))
}
