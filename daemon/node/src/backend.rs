//! The entry point for client commands. Dispatches each one to the part that executes it.

use std::sync::{Arc, Weak};

use bytes::Bytes;

use futures_util::future::BoxFuture;
use isochrone_command::internal::{
    CachePut, FillOutcome, FillRelease, FillRequest, InvalidateCommand, InvalidationReceipt, KeyCounts, KeyListener, KeyStatistics,
    LockPatterns, MemoryBudget, MissTime, RefusedCommands,
};
use isochrone_command::{
    Backend, FastRead, Level, ListCommand, ListPage, LockAcquire, LockHeld, LockRead, LockRelease, LockRenew, LockState, NamespaceView,
    ReadCommand, Receipt, Refusal, SagaBegin, SagaList, SagaLookup, SagaPage, SagaResponse, Served, TransactionCommand, TransactionDone,
    TypedRead, TypedServed, TypedWrite, TypedWritten, WatchCommand, Watching, WriteCommand, Written,
};
use isochrone_command::{Channels, KeyVersion, RedisBatch, RedisDatabase, ReplyBudget, SubscriptionKind};
use isochrone_ident::{Key, Namespace};
use isochrone_redis::internal::{CommandResult, NoticeLevel};
use isochrone_redis::{Command, Reply};

use crate::cluster::residency::Residency;
use crate::components::Node;

impl Backend for Node {
    fn namespace(&self, ns: &Namespace) -> Option<NamespaceView> {
        self.components.local.view.load().namespace_view(ns, self.components.local.options.value_bytes)
    }

    fn glance(&self, ns: &Namespace, key: &[u8], level: Level, session: Option<&str>) -> FastRead {
        if self.components.local.is_out_of_cluster() {
            return FastRead::Ask;
        }
        let read = match level {
            Level::Strong => self.components.strong_path.try_read_leased(ns, key, session).map_or(FastRead::Ask, FastRead::Answer),
            _ => self.components.reads.try_read_fast(ns, key, level, session),
        };
        if let FastRead::Answer(served) = &read {
            self.components.local.traffic.count_key(ns, key, false);
            self.components.local.lookups.count(ns, served.object.is_some());
        }
        read
    }

    fn read(&self, command: ReadCommand) -> BoxFuture<'_, Result<Served, Refusal>> {
        self.components.local.traffic.count_key(&command.ns, command.key.as_bytes(), false);
        self.components.route(command)
    }

    fn write(&self, command: WriteCommand) -> BoxFuture<'_, Result<Written, Refusal>> {
        self.components.route(command)
    }

    fn list(&self, command: ListCommand) -> BoxFuture<'_, Result<ListPage, Refusal>> {
        self.components.route(command)
    }

    fn read_typed(&self, command: TypedRead) -> BoxFuture<'_, Result<TypedServed, Refusal>> {
        self.components.route(command)
    }

    fn write_typed(&self, command: TypedWrite) -> BoxFuture<'_, Result<TypedWritten, Refusal>> {
        self.components.route(command)
    }

    fn acquire_lock(&self, command: LockAcquire) -> BoxFuture<'_, Result<LockHeld, Refusal>> {
        self.components.execute_idempotent(command, |command| Box::pin(self.components.strong_path.acquire_lock(command)))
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
        match self.components.check_one_residency(&command) {
            Ok(()) => self.components.route(command),
            Err(refusal) => Box::pin(std::future::ready(Err(refusal))),
        }
    }

    fn begin_saga(&self, command: SagaBegin) -> BoxFuture<'_, Result<SagaResponse, Refusal>> {
        self.components.execute_idempotent(command, |command| Box::pin(self.components.saga_driver.begin_saga(command)))
    }

    fn read_saga(&self, lookup: SagaLookup) -> BoxFuture<'_, Result<SagaResponse, Refusal>> {
        Box::pin(self.components.saga_driver.read_saga(lookup))
    }

    fn cancel_saga(&self, lookup: SagaLookup) -> BoxFuture<'_, Result<SagaResponse, Refusal>> {
        Box::pin(self.components.saga_driver.cancel_saga(lookup))
    }

    fn list_sagas(&self, list: SagaList) -> BoxFuture<'_, Result<SagaPage, Refusal>> {
        Box::pin(self.components.saga_driver.list_sagas(list))
    }

    fn watch(&self, command: WatchCommand) -> BoxFuture<'_, Result<Watching, Refusal>> {
        Box::pin(self.components.route_watch(command))
    }

    fn request_fill(&self, request: FillRequest) -> BoxFuture<'_, Result<FillOutcome, Refusal>> {
        Box::pin(self.components.fills.request(request))
    }

    fn put_cached(&self, put: CachePut) -> BoxFuture<'_, Result<Option<Written>, Refusal>> {
        if put.token.is_none() && !self.components.local.has_format(crate::cluster::format::CACHE_ASIDE) {
            return Box::pin(async move { self.write(put.without_options()).await.map(Some) });
        }
        Box::pin(self.components.fills.put(put))
    }

    fn release_fill(&self, release: FillRelease) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            self.components.fills.release(release).await;
            Ok(())
        })
    }

    fn invalidate(&self, command: InvalidateCommand) -> BoxFuture<'_, Result<InvalidationReceipt, Refusal>> {
        Box::pin(self.components.invalidator.invalidate(command))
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
        let ns = database.namespace_of(key);
        self.components
            .redis
            .quorum_write_time(ns, crate::cluster::view::ClusterView::slot(ns, key))
            .ok_or(Refusal::NoQuorum { detail: "too few of them respond".into() })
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
        let redis = &self.components.redis;
        let database = Arc::clone(&batch.database);
        self.route_redis(&database, batch, |batch| Box::pin(redis.run(batch)), |batch| Box::pin(redis.relay_batch(batch)))
    }

    fn key_version<'a>(&'a self, database: &'a RedisDatabase, key: &'a Key) -> BoxFuture<'a, Result<KeyVersion, Refusal>> {
        let redis = &self.components.redis;
        self.route_redis(
            database,
            key,
            |key| Box::pin(redis.key_version(database, key)),
            |key| Box::pin(redis.relay_key_version(database, key)),
        )
    }

    fn flush<'a>(&'a self, database: &'a RedisDatabase) -> BoxFuture<'a, Result<(), Refusal>> {
        let redis = &self.components.redis;
        self.route_redis(database, (), |()| Box::pin(redis.flush(database)), |()| Box::pin(redis.relay_flush(database)))
    }

    fn wait_for_replicas<'a>(&'a self, database: &'a RedisDatabase, count: usize, timeout: std::time::Duration) -> BoxFuture<'a, usize> {
        if self.keeps_no_values(database) {
            return Box::pin(self.components.redis.relay_wait(database, count, timeout));
        }
        Box::pin(self.components.redis.wait_for_replicas(database, count, timeout))
    }

    fn keeps_no_values(&self, database: &RedisDatabase) -> bool {
        self.components.local.view.load().residency(database.namespaces()) == Residency::Outside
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

    fn miss_time(&self) -> Option<MissTime> {
        self.components.local.has_format(crate::cluster::format::CACHE_ASIDE).then(|| self.components.fills.watermarks.miss_time())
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
    /// Runs `local`, or `relayed` if this daemon is outside the regions of a database that stays in them (P10).
    fn route_redis<'a, A: Send + 'a, T: 'a>(
        &'a self,
        database: &RedisDatabase,
        argument: A,
        local: impl FnOnce(A) -> BoxFuture<'a, Result<T, Refusal>> + Send + 'a,
        relayed: impl FnOnce(A) -> BoxFuture<'a, Result<T, Refusal>> + Send + 'a,
    ) -> BoxFuture<'a, Result<T, Refusal>> {
        if self.components.local.view.load().may_keep(database.namespaces()) {
            return local(argument);
        }
        let database = database.clone();
        Box::pin(async move {
            match self.components.local.residency(database.namespaces()).await? {
                Residency::Outside => relayed(argument).await,
                _ => local(argument).await,
            }
        })
    }
}
