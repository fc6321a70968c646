//! Starts and drains the listeners of the client API and the Redis protocol.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::join_all;
use isochrone_config::NodeSettings;
use isochrone_edge::http3::{Http3Listener, Http3Options};
use isochrone_edge::{Api, Auth, ClientListener, ListenerOptions, Tls};
use isochrone_node::Node;
use isochrone_resp::{RedisListener, RedisOptions, RedisService};

use super::settings::edge_limits;
use super::sockets::{API_HTTP3_KEY, ListeningSockets};

/// The listeners that applications connect to.
pub(super) struct ApiListeners {
    pub(super) http: ClientListener,
    http3: Vec<Http3Listener>,
    redis: Option<RedisListener>,
}

impl ApiListeners {
    pub(super) fn start(
        settings: &NodeSettings,
        sockets: &mut ListeningSockets,
        api: &Api,
        node: &Node,
        auth: &Arc<Auth>,
        tls: Option<&Arc<Tls>>,
    ) -> anyhow::Result<Self> {
        let redis = start_redis(settings, sockets, node, auth, tls).context("redis.listen")?;
        let threads = settings.http.threads;
        let options = ListenerOptions { address: settings.http.listen, threads, tls: tls.cloned(), limits: edge_limits(settings) };
        let bound = sockets.tcp(options.address, threads).context("http.listen")?;
        let http = ClientListener::start_on(bound, &options, api.clone()).context("http.listen")?;
        let mut http3 = Vec::new();
        if settings.http.http3
            && let Some(tls) = tls
        {
            // The port may have been chosen by the system.
            let address = http.address();
            for socket in sockets.udp(address).context(API_HTTP3_KEY)? {
                let options = Http3Options { address, threads, tls: Arc::clone(tls), limits: options.limits.clone() };
                http3.push(Http3Listener::start_shared(socket, options, api.clone()).context(API_HTTP3_KEY)?);
            }
            http.advertise_http3(Some(address.port()));
        }
        Ok(Self { http, http3, redis })
    }

    /// Takes the Redis listener, and returns a future that ends when it has no connection left. See
    /// [`RedisListener::drain_to_command_boundary`].
    pub(super) fn drain_redis(&mut self, within: Duration) -> impl Future + use<> {
        join_all(self.redis.take().map(|listener| listener.drain_to_command_boundary(within)))
    }

    /// Finishes the requests in flight. Returns how many connections were closed at the timeout.
    pub(super) async fn drain(self, within: Duration) -> usize {
        self.http.advertise_http3(None);
        let http3 = join_all(self.http3.into_iter().map(|listener| listener.drain(within)));
        let redis = join_all(self.redis.map(|listener| listener.drain(within)));
        let (http, http3, redis) = tokio::join!(self.http.drain(within), http3, redis);
        http3.iter().chain(&redis).chain([&http]).map(|drained| drained.cut).sum()
    }
}

/// Returns `None` without `redis.listen`.
fn start_redis(
    settings: &NodeSettings,
    sockets: &mut ListeningSockets,
    node: &Node,
    auth: &Arc<Auth>,
    tls: Option<&Arc<Tls>>,
) -> anyhow::Result<Option<RedisListener>> {
    let redis = &settings.redis;
    // It also applies to the commands that other daemons forward.
    isochrone_command::RedisBackend::client_memory(node).set_bytes_max(redis.memory_bytes.as_usize());
    let Some(address) = redis.listen else { return Ok(None) };
    let mut options = RedisOptions::default();
    options.connections_max = redis.connections_max;
    options.output_bytes = redis.output_bytes.as_usize();
    options.has_builtin_databases = redis.builtin_databases;
    let service = RedisService::new(Arc::new(node.clone()), Arc::clone(auth), options);
    let tls = if redis.tls { tls.cloned() } else { None };
    let listener = RedisListener::start_on(sockets.tcp(address, super::background_threads(redis.threads))?, tls, service)?;
    tracing::info!(address = %listener.address(), "serving Redis clients");
    Ok(Some(listener))
}
