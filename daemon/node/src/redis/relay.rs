//! Relays the commands of a database that stays in its regions from a daemon outside them (P10).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::{KeyVersion, RedisBatch, RedisDatabase, Refusal};
use isochrone_ident::{Key, Namespace};
use isochrone_redis::Protocol;
use isochrone_redis::internal::{CommandResult, decode_reply};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::forwarding::encoded;
use super::messages::{ForwardedLevel, ForwardedMiss, ForwardedNotice};
use super::shape::BatchShape;
use super::{BATCH_TIMEOUT, RedisPath};
use crate::cluster::relay::{RelayedRequest, encode_response};
use crate::wire;

/// A request of [`wire::RELAY_REDIS`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RelayedRedis {
    number: u32,
    namespace: Namespace,
    shared_channels: Option<Namespace>,
    strong_keys: Option<(Namespace, Vec<Bytes>)>,
    operation: RedisOperation,
}

#[derive(Debug, Serialize, Deserialize)]
enum RedisOperation {
    /// The response is a [`RelayedReplies`].
    Run {
        commands: Vec<Vec<Bytes>>,
        is_transaction: bool,
        watched: Vec<(Key, u128)>,
        is_resp3: bool,
        notice_level: ForwardedLevel,
        misses: Vec<ForwardedMiss>,
    },
    /// The response is a `u128`.
    KeyVersion(Key),
    Flush,
    /// The response is a `u64`.
    Wait {
        count: u64,
        timeout: Duration,
    },
}

/// Each reply in the client's protocol, with its notices. `None` if a watched key has changed.
pub(super) type RelayedReplies = Option<Vec<(Bytes, Vec<ForwardedNotice>)>>;

impl RedisPath {
    async fn relay<T: DeserializeOwned>(&self, database: &RedisDatabase, operation: RedisOperation, may_write: bool) -> Result<T, Refusal> {
        let RedisDatabase { number, namespace, shared_channels, strong_keys, .. } = database.clone();
        let body = wire::encode(&RelayedRedis { number, namespace, shared_channels, strong_keys, operation });
        let namespaces = database.namespaces().cloned().collect();
        let deadline = Instant::now() + BATCH_TIMEOUT + self.local.options.read_deadline;
        self.local.relay(RelayedRequest { service: wire::RELAY_REDIS, namespaces, daemon: None, body, may_write, deadline }).await
    }

    pub(crate) async fn relay_batch(&self, batch: RedisBatch) -> Result<Option<Vec<CommandResult>>, Refusal> {
        let may_write = BatchShape::of(&batch.commands, &[]).may_write;
        let operation = RedisOperation::Run {
            commands: batch.commands.iter().map(|command| self.state.scripts.with_source(command)).collect(),
            is_transaction: batch.is_transaction,
            watched: batch.watched.into_iter().map(|(key, version)| (key, version.0)).collect(),
            is_resp3: batch.protocol == Protocol::Resp3,
            notice_level: ForwardedLevel(batch.notice_level),
            misses: ForwardedMiss::of(&batch.misses),
        };
        let Some(replies) = self.relay::<RelayedReplies>(&batch.database, operation, may_write).await? else { return Ok(None) };
        let is_count_valid = replies.len() <= batch.commands.len() && replies.is_empty() == batch.commands.is_empty();
        let decode = |(reply, notices): (_, Vec<ForwardedNotice>)| {
            Some(CommandResult { reply: decode_reply(reply)?, notices: notices.into_iter().map(|notice| notice.0).collect() })
        };
        match replies.into_iter().map(decode).collect() {
            Some(results) if is_count_valid => Ok(Some(results)),
            _ => Err(Refusal::OutcomeUnknown { detail: "another daemon sent malformed replies".into() }),
        }
    }

    pub(crate) async fn relay_key_version(&self, database: &RedisDatabase, key: &Key) -> Result<KeyVersion, Refusal> {
        self.relay(database, RedisOperation::KeyVersion(key.clone()), false).await.map(KeyVersion)
    }

    pub(crate) async fn relay_flush(&self, database: &RedisDatabase) -> Result<(), Refusal> {
        self.relay(database, RedisOperation::Flush, true).await
    }

    pub(crate) async fn relay_wait(&self, database: &RedisDatabase, count: usize, timeout: Duration) -> usize {
        self.relay::<u64>(database, RedisOperation::Wait { count: count as u64, timeout }, false).await.unwrap_or(0) as usize
    }

    /// Runs a request that another daemon has relayed, and returns the encoded result.
    pub(crate) async fn serve_relayed(self: &Arc<Self>, request: RelayedRedis) -> Bytes {
        let mut database = RedisDatabase::new(request.number, request.namespace);
        database.shared_channels = request.shared_channels;
        database.strong_keys = request.strong_keys;
        if let Err(refusal) = self.local.check_inside(database.namespaces()).await {
            return encode_response::<()>(Err(refusal));
        }
        match request.operation {
            RedisOperation::Run { commands, is_transaction, watched, is_resp3, notice_level, misses } => {
                let protocol = if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
                let mut batch = RedisBatch::new(Arc::new(database), commands, protocol);
                batch.is_transaction = is_transaction;
                batch.watched = watched.into_iter().map(|(key, version)| (key, KeyVersion(version))).collect();
                batch.notice_level = notice_level.0;
                batch.misses = ForwardedMiss::into_map(misses);
                let encode =
                    |CommandResult { reply, notices }| (encoded(&reply, protocol), notices.into_iter().map(ForwardedNotice).collect());
                let encode_all = |results: Option<Vec<_>>| -> RelayedReplies { Some(results?.into_iter().map(encode).collect()) };
                encode_response(Box::pin(self.run(batch)).await.map(encode_all))
            }
            RedisOperation::KeyVersion(key) => encode_response(self.key_version(&database, &key).await.map(|version| version.0)),
            RedisOperation::Flush => encode_response(Box::pin(self.flush(&database)).await),
            RedisOperation::Wait { count, timeout } => {
                encode_response(Ok(self.wait_for_replicas(&database, count as usize, timeout).await as u64))
            }
        }
    }
}
