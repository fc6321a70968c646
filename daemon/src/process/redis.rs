//! Starts and drains the Redis listener.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use isochrone_config::NodeSettings;
use isochrone_edge::{Auth, Tls};
use isochrone_node::Node;
use isochrone_resp::{RedisListener, RedisOptions, RedisService};

/// Returns `None` without `redis.listen`.
pub(super) fn start(
    settings: &NodeSettings,
    node: &Node,
    auth: &Arc<Auth>,
    tls: Option<&Arc<Tls>>,
) -> anyhow::Result<Option<RedisListener>> {
    let (redis, mut options) = (&settings.redis, RedisOptions::default());
    let Some(address) = redis.listen else { return Ok(None) };
    options.connections_max = redis.connections_max;
    options.output_bytes = redis.output_bytes.as_usize();
    options.has_builtin_databases = redis.builtin_databases;
    let service = RedisService::new(Arc::new(node.clone()), Arc::clone(auth), options);
    let (threads, tls) = (super::background_threads(redis.threads), tls.filter(|_| redis.tls).cloned());
    let listener = RedisListener::start(address, threads, tls, service).context("redis.listen")?;
    tracing::info!(address = %listener.address(), "serving Redis clients");
    Ok(Some(listener))
}

/// Returns how many connections were closed at the timeout.
pub(super) async fn drain(listener: Option<RedisListener>, within: Duration) -> usize {
    match listener {
        Some(listener) => listener.drain(within).await.cut,
        None => 0,
    }
}
