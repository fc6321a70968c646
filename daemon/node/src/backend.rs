//! The entry point for client commands. Dispatches each one to the part that executes it.

use std::sync::{Arc, Weak};

use bytes::Bytes;

use futures_util::future::BoxFuture;
use isochrone_command::internal::{KeyCounts, KeyListener, KeyStatistics, LockPatterns, MemoryBudget, RefusedCommands};
use isochrone_command::{
    Backend, FastRead, Level, ListCommand, ListPage, LockAcquire, LockHeld, LockRead, LockRelease, LockRenew, LockState, NamespaceView,
    ReadCommand, Receipt, Refusal, SagaBegin, SagaList, SagaLookup, SagaPage, SagaResponse, Served, TransactionCommand, TransactionDone,
    TypedRead, TypedServed, TypedWrite, TypedWritten, WatchCommand, Watching, WriteCommand, Written,
};
use isochrone_command::{Channels, KeyVersion, RedisBatch, RedisDatabase, ReplyBudget, SubscriptionKind};
use isochrone_config::Mode;
use isochrone_ident::{Key, Namespace};
use isochrone_redis::internal::{CommandResult, NoticeLevel};
use isochrone_redis::{Command, Reply};

use crate::components::Node;
use crate::upgrade::IdempotentRequest;

impl Backend for Node {
    fn namespace(&self, ns: &Namespace) -> Option<NamespaceView> {
        self.components.local.view.load().namespace_view(ns, self.components.local.options.value_bytes)
    }

    fn glance(&self, ns: &Namespace, key: &[u8], level: Level, session: Option<&str>) -> FastRead {
        self.components.local.traffic.count_key(ns, key, false);
        if self.components.local.is_out_of_cluster() {
            return FastRead::Ask;
        }
        let read = self.components.reads.try_read_fast(ns, key, level, session);
        if let FastRead::Answer(served) = &read {
            self.components.local.lookups.count(ns, served.object.is_some());
        }
        read
    }

    fn read(&self, command: ReadCommand) -> BoxFuture<'_, Result<Served, Refusal>> {
        Box::pin(async move {
            self.check_is_in_cluster()?;
            let view = self.components.local.view.load_full();
            let Some(spec) = view.namespace(&command.ns) else { return Err(Refusal::NoSuchNamespace(command.ns)) };
            let served = match spec.mode {
                Mode::Strong => self.components.strong_path.read_strong(spec, command).await?,
                Mode::Eventual => self.components.reads.read(&view, spec, command).await?,
            };
            self.components.local.lookups.count(&spec.name, served.object.is_some());
            Ok(served)
        })
    }

    fn write(&self, command: WriteCommand) -> BoxFuture<'_, Result<Written, Refusal>> {
        self.components.local.traffic.count_key(&command.ns, command.key.as_bytes(), true);
        self.execute_idempotent(command, |command| {
            if self.components.local.view.load().is_strong(&command.ns) {
                Box::pin(self.components.strong_path.write_strong(command))
            } else {
                self.components.writes.write(command)
            }
        })
    }

    fn list(&self, mut command: ListCommand) -> BoxFuture<'_, Result<ListPage, Refusal>> {
        self.components.local.traffic.count();
        Box::pin(async move {
            self.check_is_in_cluster()?;
            let view = self.components.local.view.load_full();
            // A long key does not fit in a URL. As a cursor, its start stands for all keys that begin with that.
            if let Some(after) = command.after.as_ref().filter(|after| after.as_bytes().len() == Key::BYTES_MAX)
                && self.components.local.has_format(crate::cluster::format::REDIS_LISTS)
            {
                let mut last = after.as_bytes().to_vec();
                last.resize(Key::LONG_BYTES_MAX, u8::MAX);
                command.after = Key::long(&last).ok();
            }
            let mut page = match view.namespace(&command.ns) {
                None => return Err(Refusal::NoSuchNamespace(command.ns)),
                Some(spec) if spec.mode == Mode::Strong => self.components.strong_path.list_strong(command).await?,
                Some(spec) => self.components.reads.list(&view, spec, command).await?,
            };
            if let Some(start) = page.next.as_ref().and_then(|next| next.as_bytes().get(..Key::BYTES_MAX)) {
                page.next = Key::from_slice(start).ok();
            }
            Ok(page)
        })
    }

    fn read_typed(&self, command: TypedRead) -> BoxFuture<'_, Result<TypedServed, Refusal>> {
        self.components.local.traffic.count_key(&command.ns, command.key.as_bytes(), false);
        Box::pin(async move {
            self.check_is_in_cluster()?;
            self.components.reads.read_typed(command).await
        })
    }

    fn write_typed(&self, command: TypedWrite) -> BoxFuture<'_, Result<TypedWritten, Refusal>> {
        self.components.local.traffic.count_key(&command.ns, command.key.as_bytes(), true);
        self.execute_idempotent(command, |command| Box::pin(self.components.writes.write_typed(command)))
    }

    fn acquire_lock(&self, command: LockAcquire) -> BoxFuture<'_, Result<LockHeld, Refusal>> {
        self.execute_idempotent(command, |command| Box::pin(self.components.strong_path.acquire_lock(command)))
    }

    fn renew_lock(&self, command: LockRenew) -> BoxFuture<'_, Result<LockHeld, Refusal>> {
        Box::pin(self.components.strong_path.renew_lock(command))
    }

    fn release_lock(&self, command: LockRelease) -> BoxFuture<'_, Result<Receipt, Refusal>> {
        Box::pin(self.components.strong_path.release_lock(command))
    }

    fn read_lock(&self, command: LockRead) -> BoxFuture<'_, Result<LockState, Refusal>> {
        Box::pin(self.components.strong_path.read_lock(command))
    }

    fn transact(&self, command: TransactionCommand) -> BoxFuture<'_, Result<TransactionDone, Refusal>> {
        self.execute_idempotent(command, |command| Box::pin(self.components.strong_path.transact(command)))
    }

    fn begin_saga(&self, command: SagaBegin) -> BoxFuture<'_, Result<SagaResponse, Refusal>> {
        self.execute_idempotent(command, |command| Box::pin(self.components.saga_driver.begin_saga(command)))
    }

    fn read_saga(&self, ask: SagaLookup) -> BoxFuture<'_, Result<SagaResponse, Refusal>> {
        Box::pin(self.components.saga_driver.read_saga(ask))
    }

    fn cancel_saga(&self, ask: SagaLookup) -> BoxFuture<'_, Result<SagaResponse, Refusal>> {
        Box::pin(self.components.saga_driver.cancel_saga(ask))
    }

    fn list_sagas(&self, list: SagaList) -> BoxFuture<'_, Result<SagaPage, Refusal>> {
        Box::pin(self.components.saga_driver.list_sagas(list))
    }

    fn watch(&self, command: WatchCommand) -> BoxFuture<'_, Result<Watching, Refusal>> {
        self.components.local.traffic.count();
        Box::pin(async move {
            self.check_is_in_cluster()?;
            self.components.watching.watch(command).await
        })
    }

    fn join_sessions(&self, held: &Arc<str>, newer: &Arc<str>) -> Arc<str> {
        self.components.sessions.join_tokens(held, newer)
    }
}

impl isochrone_command::RedisBackend for Node {
    fn databases(&self) -> Arc<[Arc<RedisDatabase>]> {
        Arc::clone(&self.components.local.view.load().redis_databases)
    }

    fn has_cache_databases(&self) -> bool {
        self.components.local.has_format(crate::cluster::format::CACHE_DATABASES)
    }

    fn try_run(&self, database: &RedisDatabase, command: &Command, arguments: &[&[u8]]) -> Option<Reply> {
        self.try_run_with(database, command, arguments, NoticeLevel::Messages).map(|result| result.reply)
    }

    fn try_run_with(&self, database: &RedisDatabase, command: &Command, arguments: &[&[u8]], level: NoticeLevel) -> Option<CommandResult> {
        self.components.redis.try_run(database, command, arguments, level)
    }

    fn publish(&self, ns: &Namespace, channel: Bytes, payload: Bytes) {
        self.components.redis.publish(ns, channel, payload);
    }

    fn can_block_on(&self, database: &RedisDatabase, keys: &[Key]) -> bool {
        self.components.redis.can_block_on(database, keys)
    }

    fn quorum_write_time(&self, database: &RedisDatabase, key: &[u8]) -> Result<std::time::Duration, Refusal> {
        let slot = crate::cluster::view::ClusterView::slot(database.namespace_of(key), key);
        self.components.redis.quorum_write_time(slot).ok_or(Refusal::NoQuorum { detail: "too few of them respond".into() })
    }

    fn prefetch(&self, database: &RedisDatabase, keys: &[&[u8]]) {
        self.components.redis.prefetch(&database.namespace, keys);
    }

    fn run(&self, mut batch: RedisBatch) -> BoxFuture<'_, Result<Option<Vec<Reply>>, Refusal>> {
        let redis = &self.components.redis;
        let run_and_publish = move |batch: RedisBatch| async move {
            let database = Arc::clone(&batch.database);
            Ok(self.run_some(batch).await?.map(|results| redis.publish_all(&database, results)))
        };
        if batch.is_transaction {
            return Box::pin(run_and_publish(batch));
        }
        Box::pin(async move {
            let Some(mut replies) = run_and_publish(batch.clone()).await? else { return Ok(None) };
            let mut budget = ReplyBudget::default();
            let mut last = 0;
            batch.watched.clear();
            loop {
                budget.charge(&replies[last..]);
                batch.commands.drain(..replies.len() - last);
                last = replies.len();
                let error = match budget.error() {
                    _ if batch.commands.is_empty() => return Ok(Some(replies)),
                    Some(error) => error,
                    None => match run_and_publish(batch.clone()).await {
                        Ok(more) => {
                            replies.extend(more.unwrap_or_default());
                            continue;
                        }
                        Err(refusal) => refusal.to_redis_error(),
                    },
                };
                replies.extend(redis.refuse(&batch.commands, &error).into_iter().map(|result| result.reply));
            }
        })
    }

    fn run_some(&self, batch: RedisBatch) -> BoxFuture<'_, Result<Option<Vec<CommandResult>>, Refusal>> {
        Box::pin(self.components.redis.run(batch))
    }

    fn key_version<'a>(&'a self, database: &'a RedisDatabase, key: &'a Key) -> BoxFuture<'a, Result<KeyVersion, Refusal>> {
        Box::pin(self.components.redis.key_version(database, key))
    }

    fn flush<'a>(&'a self, database: &'a RedisDatabase) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(self.components.redis.flush(database))
    }

    fn wait_for_replicas<'a>(&'a self, database: &'a RedisDatabase, count: usize, timeout: std::time::Duration) -> BoxFuture<'a, usize> {
        Box::pin(self.components.redis.wait_for_replicas(database, count, timeout))
    }

    fn memory_usage(&self) -> isochrone_command::MemoryUsage {
        let store = &self.components.store;
        isochrone_command::MemoryUsage { used_bytes: store.stats().memory_bytes, bytes_max: store.memory_bytes_max() }
    }

    fn is_evictable(&self, database: &RedisDatabase) -> bool {
        let view = self.components.local.view.load();
        view.namespace(&database.namespace).is_some_and(|spec| spec.keeping == isochrone_config::Retention::Evictable)
    }

    fn evicts_only_expiring(&self, database: &RedisDatabase) -> bool {
        let local = &self.components.local;
        local.view.load().spec.cache_settings(&database.namespace).evicts_only_expiring
            && self.components.membership.formats.has_cache_files()
    }

    fn channels(&self) -> &Channels {
        &self.components.redis.state.channels
    }

    fn client_memory(&self) -> Arc<MemoryBudget> {
        Arc::clone(&self.components.redis.state.memory)
    }

    fn now_ms(&self) -> i64 {
        self.components.redis.now_ms()
    }

    fn lock_patterns(&self) -> Vec<LockPatterns> {
        self.components.redis.lock_patterns()
    }

    fn refused_commands(&self) -> Arc<RefusedCommands> {
        Arc::clone(&self.components.redis.state.refused)
    }

    fn key_statistics(&self) -> KeyStatistics {
        self.components.redis.statistics()
    }

    fn key_counts<'a>(&'a self, database: &'a Arc<RedisDatabase>) -> BoxFuture<'a, Option<KeyCounts>> {
        Box::pin(self.components.redis.key_counts(database))
    }

    fn share_subscriptions(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.components.redis.share_subscriptions())
    }

    fn peer_subscriber_count(&self, ns: &Namespace, channel: &[u8]) -> usize {
        self.components.redis.peer_subscriber_count(ns, channel)
    }

    fn peer_subscription_names(&self, ns: &Namespace, kind: SubscriptionKind) -> Vec<Bytes> {
        self.components.redis.peer_subscription_names(ns, kind)
    }

    fn listen<'a>(&'a self, ns: &'a Namespace, listener: Weak<dyn KeyListener>) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(self.components.watching.listen(ns, listener))
    }

    fn has_event_listeners(&self) -> bool {
        self.components.redis.has_event_listeners()
    }

    fn publish_event(&self, ns: &Namespace, key: &[u8], name: Option<Bytes>, revision: Option<u64>) {
        self.components.redis.publish_event(ns, key, name, revision);
    }
}

impl Node {
    /// Refuses reads that would be served from this daemon's own data after it has stopped receiving writes (M13).
    fn check_is_in_cluster(&self) -> Result<(), Refusal> {
        if self.components.local.is_out_of_cluster() {
            Err(Refusal::NotReady { detail: "it is no longer a member of its cluster".into() })
        } else {
            Ok(())
        }
    }

    fn execute_idempotent<'a, R: IdempotentRequest + 'a, T: 'a>(
        &'a self,
        request: R,
        execute: impl FnOnce(R) -> BoxFuture<'a, Result<T, Refusal>> + Send + 'a,
    ) -> BoxFuture<'a, Result<T, Refusal>> {
        self.components.membership.formats.execute_idempotent(&*self.components.strong_path, &self.components.local.view, request, execute)
    }
}
