//! `MULTI`, `EXEC`, `DISCARD` and `WATCH`.

use std::sync::Arc;

use bytes::Bytes;
use isochrone_command::internal::{MemoryBudget, MemoryCharge, UNCHARGED_BYTES};
use isochrone_command::{KeyVersion, RedisBatch, RedisDatabase, ReplyBudget};
use isochrone_ident::Key;
use isochrone_listener::auth::Right;
use isochrone_redis::{Limits, Reply};

use crate::catalog::{Property, Resolved, ServerVerb};
use crate::service::RedisService;
use crate::session::{Client, borrowed, owned};

const WATCHED_KEYS_MAX: usize = 10_000;
/// What a queued argument costs besides its bytes.
const ARGUMENT_OVERHEAD_BYTES: usize = 64;

type QueuedCommands = std::iter::Peekable<std::vec::IntoIter<(Resolved, Vec<Bytes>)>>;

/// The commands between `MULTI` and `EXEC`.
pub(crate) struct Transaction {
    pub(crate) commands: Vec<(Resolved, Vec<Bytes>)>,
    pub(crate) bytes: usize,
    memory: MemoryCharge,
    /// Whether a command was rejected, so that `EXEC` fails.
    is_doomed: bool,
    /// Whether it contains `SELECT`. Later commands are then authorized when they run.
    pub(crate) selects: bool,
}

impl Transaction {
    pub(crate) fn new(service: &RedisService) -> Self {
        Self { commands: Vec::new(), bytes: 0, memory: MemoryCharge::new(&service.memory), is_doomed: false, selects: false }
    }
}

impl Client {
    /// Replies to a command that cannot run. That fails the transaction, if one is open.
    pub(crate) fn reject(&mut self, error: &Reply, name: &[u8], output: &mut Vec<u8>) {
        if name.eq_ignore_ascii_case(b"select") {
            self.fail_select();
        }
        if let (Reply::Error(message), true) = (error, name.eq_ignore_ascii_case(b"exec") && self.transaction.is_some()) {
            self.discard();
            let cause = String::from_utf8_lossy(message.strip_prefix(b"ERR ").unwrap_or(message));
            return self.reply(&Reply::error(&format!("EXECABORT Transaction discarded because of: {cause}")), output);
        }
        if let Some(transaction) = &mut self.transaction {
            *transaction = Transaction { is_doomed: true, ..Transaction::new(&self.service) };
        }
        self.reply(error, output);
    }

    pub(crate) fn queue(&mut self, command: Resolved, arguments: &[&[u8]], output: &mut Vec<u8>) {
        let Some(transaction) = &mut self.transaction else { return };
        if command.has(Property::NotInTransactions) {
            return self.reject(&Reply::error("ERR Command not allowed inside a transaction"), arguments[0], output);
        }
        if transaction.is_doomed {
            return self.reply(&Reply::status("QUEUED"), output);
        }
        transaction.bytes += arguments.iter().map(|argument| argument.len() + ARGUMENT_OVERHEAD_BYTES).sum::<usize>();
        let bytes_max = Limits::default().batch_bytes;
        if transaction.bytes > bytes_max {
            return self.reject(
                &self.refuse_with(&format!("LIMIT a transaction may have at most {bytes_max} bytes")),
                arguments[0],
                output,
            );
        } else if !transaction.memory.try_grow(transaction.bytes.saturating_sub(UNCHARGED_BYTES)) {
            return self.reject(&self.refuse(&MemoryBudget::exhausted()), arguments[0], output);
        }
        transaction.selects |= command.verb() == Some(ServerVerb::Select);
        transaction.commands.push((command, owned(arguments)));
        self.reply(&Reply::status("QUEUED"), output);
    }

    pub(crate) fn discard(&mut self) -> Option<Transaction> {
        self.watched = Vec::new();
        self.watched_memory.set(0);
        self.transaction.take()
    }

    pub(crate) async fn watch(&mut self, keys: &[&[u8]]) -> Result<Reply, Reply> {
        if self.transaction.is_some() {
            return Err(Reply::error("ERR WATCH inside MULTI is not allowed"));
        } else if self.watched.len() + keys.len() > WATCHED_KEYS_MAX {
            return Err(self.refuse_with(&format!("LIMIT a connection may watch at most {WATCHED_KEYS_MAX} keys")));
        }
        let database = Arc::clone(self.selected_database()?);
        let names = self.watched.iter().map(|(_, key, _)| key.as_bytes()).chain(keys.iter().copied());
        let bytes: usize = names.map(|key| ARGUMENT_OVERHEAD_BYTES + key.len()).sum();
        if !self.watched_memory.try_grow(bytes.saturating_sub(UNCHARGED_BYTES)) {
            return Err(self.refuse(&MemoryBudget::exhausted()));
        }
        for key in keys {
            self.require(Right::Read, database.namespace_of(key))?;
            let key = Key::long(key).map_err(|error| self.refuse_with(&format!("LIMIT {error}")))?;
            let version = self.service.backend.key_version(&database, &key).await.map_err(|refusal| self.refuse(&refusal))?;
            self.watched.push((Arc::clone(&database), key, version));
        }
        Ok(Reply::OK)
    }

    /// Consecutive data commands run as one batch. A server command, such as `SELECT` or `FLUSHDB`, runs between two batches.
    pub(crate) async fn exec(&mut self) -> Result<Reply, Reply> {
        let transaction = self.transaction.take().ok_or_else(|| Reply::error("ERR EXEC without MULTI"))?;
        let watched = std::mem::take(&mut self.watched);
        self.watched_memory.set(0);
        if transaction.is_doomed {
            return Err(Reply::error("EXECABORT Transaction discarded because of previous errors."));
        }
        let mut queued = transaction.commands.into_iter().peekable();
        let result = self.run_queued(&mut queued, watched).await;
        // After a conflict on a watched key, the connection stays where it was, as in Redis.
        if !matches!(result, Ok(Reply::NilArray)) && queued.any(|(command, _)| command.verb() == Some(ServerVerb::Select)) {
            self.fail_select();
        }
        result
    }

    /// Commands that get an error without having run stay in `queued`.
    async fn run_queued(
        &mut self,
        queued: &mut QueuedCommands,
        watched: Vec<(Arc<RedisDatabase>, Key, KeyVersion)>,
    ) -> Result<Reply, Reply> {
        let (here, elsewhere): (Vec<_>, Vec<_>) = watched.into_iter().partition(|(database, ..)| Some(database) == self.database.as_ref());
        for (database, key, version) in elsewhere {
            if self.service.backend.key_version(&database, &key).await.map_err(|refusal| self.refuse(&refusal))? != version {
                return Ok(Reply::NilArray);
            }
        }
        let mut watched: Vec<_> = here.into_iter().map(|(_, key, version)| (key, version)).collect();
        let mut replies = Vec::new();
        let mut budget = ReplyBudget::default();
        let mut memory = MemoryCharge::new(&self.service.memory);
        while queued.peek().is_some() || !watched.is_empty() {
            if let Some(error) = budget.error() {
                replies.extend(std::iter::repeat_n(self.refuse_with(&error), queued.len()));
                break;
            }
            let commands: Vec<_> = std::iter::from_fn(|| queued.next_if(|(command, _)| matches!(command, Resolved::Data(_)))).collect();
            let (first, count) = (replies.len(), commands.len());
            if count > 0 || !watched.is_empty() {
                match self.run_atomically(commands, std::mem::take(&mut watched)).await {
                    Ok(Some(ran)) => replies.extend(ran),
                    Ok(None) => return Ok(Reply::NilArray),
                    Err(error) if replies.is_empty() => return Err(error),
                    Err(error) => replies.extend(std::iter::repeat_n(error, count)),
                }
            }
            if let Some((Resolved::Server(command), arguments)) = queued.next() {
                let mut encoded = Vec::new();
                Box::pin(self.run_server_command(command.verb, &borrowed(&arguments), &mut encoded)).await;
                replies.push(Reply::Encoded(encoded.into()));
            }
            budget.charge(&replies[first..]);
            let bytes = memory.bytes() + replies[first..].iter().map(Reply::encoded_bytes_max).sum::<usize>();
            if bytes <= UNCHARGED_BYTES {
                memory.set(bytes);
            } else if queued.peek().is_some() && !memory.try_grow(bytes) {
                let error = self.refuse(&MemoryBudget::exhausted());
                replies.extend(std::iter::repeat_n(error, queued.len()));
                break;
            }
        }
        Ok(Reply::Array(replies))
    }

    /// Runs one data command apart from the pipeline.
    pub(crate) async fn run_alone(&mut self, command: Resolved, arguments: Vec<Bytes>) -> Reply {
        match self.run_atomically(vec![(command, arguments)], Vec::new()).await {
            Ok(replies) => replies.and_then(|mut replies| replies.pop()).unwrap_or(Reply::Nil),
            Err(error) => error,
        }
    }

    async fn run_atomically(
        &mut self,
        commands: Vec<(Resolved, Vec<Bytes>)>,
        watched: Vec<(Key, KeyVersion)>,
    ) -> Result<Option<Vec<Reply>>, Reply> {
        // The token's rights may have changed since the commands were queued.
        for (command, arguments) in &commands {
            if let Resolved::Data(command) = command {
                self.authorize(command, &borrowed(arguments))?;
            }
        }
        let uses_no_database = |(command, _): &(Resolved, _)| command.has(Property::NeedsNoDatabase);
        let database = if self.database.is_none() && commands.iter().all(uses_no_database) {
            Arc::clone(&self.service.databases()[0])
        } else {
            Arc::clone(self.selected_database()?)
        };
        let commands = commands.into_iter().map(|(_, arguments)| arguments).collect();
        let mut batch = RedisBatch::new(Arc::clone(&database), commands, self.protocol);
        batch.is_transaction = true;
        batch.watched = watched;
        let tracks_reads = self.tracks_reads();
        let results = self.run_batch(batch, tracks_reads).await.map_err(|refusal| self.refuse(&refusal))?;
        Ok(results.map(|results| results.into_iter().map(|result| self.apply_notices(&database, result, tracks_reads)).collect()))
    }
}
