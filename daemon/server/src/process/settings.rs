//! Maps the settings onto the other crates' options. This is the only place that knows both.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isochrone_config::{AuthMode, NodeSettings};
use isochrone_council::{CouncilOptions, Timers};
use isochrone_edge::{EdgeLimits, FileOptions, Grant, Right, Scope, Token};
use isochrone_gossip::{Bounds, EmulatedSockets, LinkShape, RealSockets};
use isochrone_ident::{MemoryAccount, Region};
use isochrone_node::{EmulatedNetwork, Environment};
use isochrone_replica::DigestKey;
use isochrone_store::{Driver, StoreOptions, StrongOptions as StrongStoreOptions};

/// The most packet bytes that the emulated network holds in flight.
const EMULATED_BYTES_MAX: usize = 64 << 20;

/// Allowance for the rest of a batch line. The value itself grows by a third as base64, and up to twofold as escaped text.
const LINE_EXTRA_BYTES: usize = 16 << 10;

/// The eventual store's options.
pub(crate) fn store_options(settings: &NodeSettings, environment: &Environment) -> StoreOptions {
    let store = &settings.store;
    let usual = StoreOptions::new(Driver::Thread, Arc::clone(&environment.wall), Arc::clone(&environment.on_fatal));
    let account = MemoryAccount::of_process();
    StoreOptions {
        batch_bytes_max: usual.batch_bytes_max.min(account.limit_bytes() / 128),
        queue_bytes_max: usual.queue_bytes_max.min(2 * account.buffer_bytes_max()),
        disk_bytes_max: store.disk_bytes.as_u64(),
        evictable_bytes_max: store.evictable_bytes.as_u64(),
        memory_bytes_max: store.memory_bytes.as_u64(),
        write_back_percent: store.write_back_percent,
        write_back_deadline: store.write_back_deadline.duration(),
        batch_max: store.batch_max,
        queue_max: store.queue_max,
        sync_interval: store.sync_interval.duration(),
        seed: environment.seed,
        digest_key: Some(DigestKey::of(&settings.node.cluster)),
        ..usual
    }
}

/// The strong store's options.
pub(crate) fn strong_store_options(settings: &NodeSettings, environment: &Environment) -> StrongStoreOptions {
    let strong = &settings.strong;
    StrongStoreOptions {
        disk_bytes_max: settings.store.disk_bytes.as_u64(),
        memory_bytes_max: strong.memory_bytes.as_u64(),
        queue_rows_max: strong.store_queue,
        queue_bytes_max: strong.store_queue_bytes.as_u64(),
        seed: environment.seed,
        ..StrongStoreOptions::new(Driver::Thread, Arc::clone(&environment.on_fatal))
    }
}

/// The mesh's limits and timeouts.
pub(crate) fn mesh_bounds(settings: &NodeSettings) -> Bounds {
    let peer = &settings.peer;
    let usual = Bounds::default();
    let account = MemoryAccount::of_process();
    let window_bytes_max = |share: u64| u32::try_from(account.limit_bytes() / share).unwrap_or(u32::MAX);
    let mut bounds = Bounds {
        stream_window_bytes: usual.stream_window_bytes.min(window_bytes_max(128)),
        connection_window_bytes: usual.connection_window_bytes.min(window_bytes_max(32)),
        idle_timeout: peer.idle_timeout.duration(),
        keep_alive: peer.idle_timeout.duration() / 4,
        backoff_min: peer.reconnect_min.duration(),
        backoff_max: peer.reconnect_max.duration(),
        inbound_calls_max: peer.calls_max,
        streams_max: peer.streams_max,
        frame_bytes_max: peer.frame_bytes_max.as_usize(),
        deadline_max: peer.call_deadline.duration(),
        retry_percent: (peer.retry_budget * 100.0).round() as u32,
        gateways: peer.gateways,
        ..usual
    };
    // A neighbour with more memory forwards as much as its own limit allows.
    bounds.limit_inbound_bytes(usize::try_from(account.buffer_bytes_max() / 2).unwrap_or(usize::MAX));
    bounds
}

/// The council's timers and limits.
pub(crate) fn council_options(settings: &NodeSettings, options: &mut CouncilOptions) {
    let council = &settings.council;
    let defaults = Timers::default();
    let heartbeat = council.heartbeat.or(defaults.heartbeat.min(council.election_timeout.or(defaults.lease) / 5));
    let lease = council.election_timeout.or(defaults.lease.max(heartbeat * 5));
    options.timers = Timers { heartbeat, lease, message: defaults.message.min(lease.saturating_sub(heartbeat)), ..defaults };
    options.settle = council.settle.duration();
    options.snapshot_every = council.snapshot_every;
}

/// The HTTP listeners' limits.
pub(crate) fn edge_limits(settings: &NodeSettings) -> EdgeLimits {
    let (http, limits, locks, transactions) = (&settings.http, &settings.limits, &settings.locks, &settings.transactions);
    EdgeLimits {
        hosts: known_hosts(settings, http.listen),
        cors_origins: http.cors_origins.clone().into(),
        header_bytes: http.header_bytes.as_usize(),
        connections: http.max_connections,
        requests: http.max_requests,
        header_read: http.header_timeout.duration(),
        idle: http.idle_timeout.duration(),
        body_idle: http.body_timeout.duration(),
        request_time: http.request_timeout.duration(),
        list_max: limits.list_max,
        list_default: limits.list_max.min(1000),
        batch_lines: limits.batch_lines_max,
        batch_bytes: limits.batch_bytes_max.as_u64(),
        batch_line_bytes: limits.value_bytes.as_usize().saturating_mul(2).saturating_add(LINE_EXTRA_BYTES),
        bodies_bytes: limits.body_bytes_in_flight.as_u64(),
        lock_ttl: (locks.ttl_min.duration(), locks.ttl_max.duration()),
        lock_wait: locks.wait_max.duration(),
        transaction_keys: transactions.keys_max,
        transaction_bytes: transactions.bytes_max.as_u64(),
        transaction_time: transactions.deadline.duration(),
        saga_steps: settings.sagas.steps_max,
        saga_bytes: settings.sagas.bytes_max.as_u64(),
        saga_hosts: settings.sagas.http_hosts.clone().into(),
        files: (http.sendfile_bytes.as_u64() > 0)
            .then(|| FileOptions { folder: settings.node.data_dir.as_path().into(), bytes_max: http.sendfile_bytes.as_u64() }),
        ..EdgeLimits::default()
    }
}

/// The names that a listener accepts in `Host`. `None` accepts any: either other machines can reach the listener, under names that the
/// daemon cannot know, or tokens are required.
pub(crate) fn known_hosts(settings: &NodeSettings, listen: SocketAddr) -> Option<Arc<[String]>> {
    let is_bounded = listen.ip().is_loopback() && settings.auth.mode != Some(AuthMode::Tokens);
    is_bounded.then(|| settings.http.hosts.clone().into())
}

/// The emulation of latency and its controls, if it is enabled.
pub(crate) fn emulation(settings: &NodeSettings, seed: u64) -> Option<(EmulatedSockets, EmulatedNetwork)> {
    if !settings.emulation.enabled {
        return None;
    }
    let (sockets, emulation) = EmulatedSockets::new(RealSockets::default(), seed, EMULATED_BYTES_MAX);
    let network = EmulatedNetwork::new(emulation);
    network.lay(links(settings));
    Some((sockets, network))
}

/// The emulated links: address, region, and delay and loss.
pub(crate) fn links(settings: &NodeSettings) -> impl Iterator<Item = (SocketAddr, Region, LinkShape)> + '_ {
    settings.emulation.links.iter().map(|link| {
        let shape = LinkShape { one_way: link.one_way.duration(), jitter_mean: link.jitter.duration(), loss: link.loss };
        (link.address, link.region.clone(), shape)
    })
}

/// Converts configured tokens to the HTTP listeners' type.
pub(crate) fn tokens(configured: &[isochrone_config::Token]) -> Vec<Token> {
    configured.iter().map(token).collect()
}

fn token(token: &isochrone_config::Token) -> Token {
    Token { name: token.name.as_str().into(), sha256: *token.sha256.as_bytes(), grants: grants(&token.rights).collect() }
}

pub(super) fn grants(rights: &[isochrone_config::Grant]) -> impl Iterator<Item = Grant> {
    rights.iter().flat_map(|grant| {
        let scope = match &grant.namespace {
            isochrone_config::Scope::All => Scope::All,
            isochrone_config::Scope::One(ns) => Scope::Namespace(ns.clone()),
        };
        grant.allow.iter().map(move |right| Grant { scope: scope.clone(), right: right_of(*right) })
    })
}

const fn right_of(right: isochrone_config::Right) -> Right {
    match right {
        isochrone_config::Right::Read => Right::Read,
        isochrone_config::Right::Write => Right::Write,
        isochrone_config::Right::Admin => Right::Admin,
    }
}

/// How long a graceful stop may take.
pub(crate) fn drain_timeout(settings: &NodeSettings) -> Duration {
    settings.http.drain_timeout.duration()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use isochrone_config::NODE;
    use isochrone_council::Member;
    use isochrone_ident::{ClusterName, Incarnation, NodeId, StoreId, WallMicros};
    use isochrone_placement::Capacity;

    use super::*;

    /// Keys that are mapped onto an option, each with a non-default value that must change the options.
    const MAPPED: &[(&str, &str)] = &[
        ("http.hosts", "[\"a.example\"]"),
        ("http.cors_origins", "[\"https://a.example\"]"),
        ("http.max_connections", "7"),
        ("http.max_requests", "7"),
        ("http.sendfile_bytes", "\"7MiB\""),
        ("http.header_bytes", "\"9KiB\""),
        ("http.header_timeout", "\"7s\""),
        ("http.body_timeout", "\"7s\""),
        ("http.request_timeout", "\"7s\""),
        ("http.idle_timeout", "\"7s\""),
        ("http.drain_timeout", "\"7s\""),
        ("peer.join", "[\"a.example:1\"]\npeer.ca = \"a\"\npeer.cert = \"c\"\npeer.key = \"k\""),
        ("peer.gateways", "3"),
        ("peer.frame_bytes_max", "\"21MiB\""),
        ("peer.calls_max", "17"),
        ("peer.streams_max", "17"),
        ("peer.call_deadline", "\"7s\""),
        ("peer.retry_budget", "0.5"),
        ("peer.idle_timeout", "\"7s\""),
        ("peer.reconnect_min", "\"7ms\""),
        ("peer.reconnect_max", "\"7s\""),
        ("store.disk_bytes", "\"21GiB\""),
        ("store.evictable_bytes", "\"5GiB\""),
        ("store.memory_bytes", "\"7MiB\""),
        ("store.write_back_percent", "33"),
        ("store.write_back_deadline", "\"7s\""),
        ("store.batch_max", "7"),
        ("store.queue_max", "7"),
        ("store.sync_interval", "\"7ms\""),
        ("store.log_bytes_max", "\"7GiB\""),
        ("limits.value_bytes", "\"7MiB\""),
        ("limits.idempotency_ttl", "\"7s\""),
        ("limits.list_max", "7"),
        ("limits.batch_lines_max", "7"),
        ("limits.batch_bytes_max", "\"7MiB\""),
        ("limits.body_bytes_in_flight", "\"77MiB\""),
        ("limits.read_deadline", "\"7s\""),
        ("limits.write_deadline", "\"7s\""),
        ("limits.session_wait", "\"7s\""),
        ("limits.set_members", "7"),
        ("limits.member_bytes", "\"77B\""),
        ("limits.map_fields", "7"),
        ("limits.register_values", "7"),
        ("limits.counter_requests", "7"),
        ("replication.heartbeat", "\"70ms\""),
        ("replication.window", "7"),
        ("replication.batch_bytes", "\"7MiB\""),
        ("replication.resend_min", "\"70ms\""),
        ("replication.resend_max", "\"7s\""),
        ("replication.clock_ahead_max", "\"700ms\""),
        ("replication.clock_ahead_alarm", "\"70ms\""),
        ("replication.move_bytes_per_second", "\"7MiB\""),
        ("replication.hint_bytes_max", "\"7MiB\""),
        ("replication.hint_age_max", "\"7h\""),
        ("replication.repair_interval_min", "\"7s\""),
        ("replication.repair_interval_max", "\"70s\""),
        ("replication.repair_bytes_per_second", "\"7MiB\""),
        ("replication.repair_page_bytes", "\"7KiB\""),
        ("copies.bytes", "\"0\""),
        ("copies.subscribers_max", "7"),
        ("copies.queue", "77"),
        ("watch.recent", "77"),
        ("watch.recent_bytes", "\"7MiB\""),
        ("watch.queue", "77"),
        ("watch.queue_bytes", "\"7MiB\""),
        ("watch.heartbeat", "\"7s\""),
        ("watch.watchers_max", "77"),
        ("strong.deadline", "\"700ms\""),
        ("peer.found", "true"),
        ("replication.recent_writes_bytes", "\"7MiB\""),
        ("strong.bytes_per_second_min", "\"7MiB\""),
        ("strong.step", "\"700ms\""),
        ("strong.queue", "77"),
        ("strong.ring", "77"),
        ("strong.fences", "77"),
        ("strong.warm_keys", "77"),
        ("strong.grant_keys", "77"),
        ("strong.page_keys", "77"),
        ("strong.page_bytes", "\"7KiB\""),
        ("strong.channel_queue", "77"),
        ("strong.channel_queue_bytes", "\"17MiB\""),
        ("strong.memory_bytes", "\"17MiB\""),
        ("strong.store_queue", "77"),
        ("strong.store_queue_bytes", "\"17MiB\""),
        ("strong.copies_bytes", "\"17MiB\""),
        ("strong.local_age_max", "\"700ms\""),
        ("strong.prefetch_rate", "77"),
        ("strong.forget_every", "\"700ms\""),
        ("strong.own_window", "\"700ms\""),
        ("strong.move_keys", "77"),
        ("strong.move_slots", "77"),
        ("locks.ttl_min", "\"7s\""),
        ("locks.ttl_max", "\"7min\""),
        ("locks.wait_max", "\"7s\""),
        ("locks.queue_max", "7"),
        ("transactions.keys_max", "7"),
        ("transactions.bytes_max", "\"7MiB\""),
        ("transactions.deadline", "\"7s\""),
        ("sagas.steps_max", "7"),
        ("sagas.bytes_max", "\"7KiB\""),
        ("sagas.driven_max", "7"),
        ("sagas.step_time", "\"7s\""),
        ("sagas.keep", "\"7s\""),
        ("sagas.http_hosts", "[\"a.example:1\"]"),
        ("sagas.http_timeout", "\"7s\""),
        ("sagas.http_key_quoted", "true"),
        ("council.heartbeat", "\"70ms\""),
        ("council.election_timeout", "\"7s\""),
        ("council.snapshot_every", "77"),
        ("council.propose_deadline", "\"7s\""),
        ("council.settle", "\"7s\""),
        ("council.away_max", "\"7h\""),
        ("emulation.links", "[{ address = \"127.0.0.1:7\", region = \"eu-west\", one_way = \"7ms\" }]"),
    ];

    /// Keys that are used directly, each with the source text that uses it.
    const USED_DIRECTLY: &[(&str, &str)] = &[
        ("redis.listen", "redis.listen else"),
        ("redis.tls", "if redis.tls {"),
        ("redis.threads", "redis.threads)"),
        ("redis.connections_max", "redis.connections_max"),
        ("redis.output_bytes", "redis.output_bytes"),
        ("redis.memory_bytes", "redis.memory_bytes"),
        ("redis.builtin_databases", "redis.builtin_databases"),
        ("node.cluster", "node.cluster != identity.cluster"),
        ("node.region", "node.region != identity.region"),
        ("node.zone", "zone: settings.node.zone.clone()"),
        ("node.data_dir", "settings.node.data_dir.join("),
        ("node.capacity", "Capacity::new(settings.node.capacity)"),
        ("http.listen", "address: settings.http.listen"),
        ("http.http3", "if settings.http.http3"),
        ("http.threads", "threads = settings.http.threads"),
        ("peer.threads", "background_threads(loaded.settings.peer.threads)"),
        ("http.tls.cert", "settings.http.tls.as_ref().map(load)"),
        ("http.tls.key", "files.key.clone()"),
        ("admin.listen", "address: settings.admin.listen"),
        ("admin.tls.cert", "settings.admin.tls.as_ref().map(load)"),
        ("admin.tls.key", "files.key.clone()"),
        ("peer.listen", "listen: settings.peer.listen"),
        ("peer.advertise", "advertise: settings.peer.advertise.clone().or_else("),
        ("peer.ca", "authorities: files.ca"),
        ("peer.cert", "certificate: files.cert"),
        ("peer.key", "key: files.key"),
        ("auth.mode", "settings.auth.mode =="),
        ("auth.token", "set_of_machine(&settings.auth.token)"),
        ("log.filter", "EnvFilter::try_new(&settings.log.filter)"),
        ("log.format", "match settings.log.format"),
        ("emulation.enabled", "if !settings.emulation.enabled"),
        ("lifecycle.leave_on_stop", "settings.lifecycle.leave_on_stop"),
        ("lifecycle.leave_timeout", "settings.lifecycle.leave_timeout.duration"),
        ("lifecycle.renew_check", "settings.lifecycle.renew_check.duration"),
        ("lifecycle.seal_key", "settings.lifecycle.seal_key.clone"),
        ("survey.drain_notice", "settings.survey.drain_notice;"),
        ("survey.interval", "settings.survey.interval.duration"),
        ("survey.public_url", "settings.survey.public_url.clone"),
        ("survey.timeout", "settings.survey.timeout.duration"),
        ("traces.endpoint", "traces.endpoint else"),
        ("traces.interval", "traces.interval.duration"),
        ("traces.queue", "traces.queue)"),
        ("traces.sample", "traces.sample)"),
        ("traces.timeout", "traces.timeout.duration"),
        ("proxy.listen", "if proxy.listen.is_none()"),
        ("proxy.to", "own: proxy.to.as_ref()"),
        ("proxy.profile", "own_site(url, proxy.profile)"),
        ("proxy.plain_listen", "proxy.plain_listen, None"),
        ("proxy.cluster.lease", "proxy.cluster.lease"),
        ("proxy.cluster.heartbeat", "proxy.cluster.heartbeat"),
        ("proxy.cluster.plugin_wait", "proxy.cluster.plugin_wait"),
        ("proxy.cluster.journal_bytes", "proxy.cluster.journal_bytes"),
        ("proxy.cluster.home_wait", "proxy.cluster.home_wait"),
        ("proxy.cluster.fills", "proxy.cluster.fills"),
        ("proxy.cluster.refreshes", "proxy.cluster.refreshes"),
        ("proxy.cluster.hot_hits", "proxy.cluster.hot_hits"),
        ("proxy.purge_listen", "proxy.purge_listen, None"),
        ("proxy.purge_clients", "settings.proxy.purge_clients.nets()"),
        ("proxy.threads", "threads: proxy.threads"),
        ("proxy.http3", "if proxy.http3"),
        ("proxy.max_connections", "connections: proxy.max_connections"),
        ("proxy.memory_bytes", "memory_bytes: proxy.memory_bytes"),
        ("proxy.disk_dir", "proxy.disk_dir.clone()"),
        ("proxy.disk_bytes", "bytes_max: proxy.disk_bytes"),
        ("proxy.trusted", "settings.proxy.trusted.nets()"),
        ("proxy.forwarded", "uses_forwarded: settings.proxy.forwarded"),
        ("proxy.proxy_protocol", "proxy_protocol: proxy.proxy_protocol.nets()"),
        ("proxy.header_timeout", "header_read: proxy.header_timeout"),
        ("proxy.body_idle_timeout", "body_idle: proxy.body_idle_timeout"),
        ("proxy.keep_alive", "idle: proxy.keep_alive"),
        ("proxy.header_bytes", "head_bytes: proxy.header_bytes"),
        ("proxy.header_fields", "fields: proxy.header_fields"),
        ("proxy.http2_streams", "http2_streams: proxy.http2_streams"),
        ("proxy.tls.cert", "sources(&settings.proxy.tls)"),
        ("proxy.tls.key", "sources(&settings.proxy.tls)"),
        ("certificates.acme", "settings.has_proxy_tls()"),
        ("certificates.dns_command", "settings.certificates.dns_command.clone()"),
        ("proxy.tls.directory", "tls.directory.clone()"),
        ("proxy.tls.certificate", "tls.files()"),
        ("proxy.log.format", "match proxy.log.format"),
        ("proxy.log.file", "proxy.log.file.clone()"),
        ("proxy.log.sample.hit", "hit: share.hit"),
        ("proxy.log.sample.error", "error: share.error"),
        ("proxy.log.sample.other", "other: share.other"),
    ];

    fn settings(text: &str) -> NodeSettings {
        let text = format!("node.region = \"us-east\"\n{text}\n");
        let loaded = NodeSettings::parse(&text, Path::new("node.toml"), std::iter::empty(), &[]);
        loaded.unwrap_or_else(|problems| panic!("{text}: {problems}")).settings
    }

    fn council(settings: &NodeSettings) -> CouncilOptions {
        let me = Member {
            node: NodeId(1),
            store: StoreId(1),
            region: settings.node.region.clone(),
            zone: None,
            address: String::new(),
            capacity: Capacity::ONE,
            incarnation: Incarnation(1),
        };
        let mut council = CouncilOptions::new(me, ClusterName::new("test").expect("a name"), 1);
        council_options(settings, &mut council);
        council
    }

    /// Everything that settings are mapped onto.
    fn options(settings: &NodeSettings) -> String {
        let environment = Environment { wall: Arc::new(|| WallMicros(0)), seed: 1, on_fatal: Arc::new(|_| {}) };
        let store = store_options(settings, &environment);
        let council = council(settings);
        format!(
            "{:?} {store:?} {:?} {:?} {:?} {:?} {:?} {:?} {:?}",
            isochrone_node::NodeOptions::from(settings),
            store.sync_interval,
            mesh_bounds(settings),
            (council.timers, council.settle, council.snapshot_every),
            edge_limits(settings),
            links(settings).collect::<Vec<_>>(),
            tokens(&settings.auth.token),
            drain_timeout(settings),
        )
    }

    #[test]
    fn every_key_of_the_node_file_does_something() {
        let known: BTreeSet<&str> = MAPPED.iter().chain(USED_DIRECTLY).map(|(key, _)| *key).collect();
        let keys: BTreeSet<&str> = NODE.keys().map(|key| key.path).collect();
        assert_eq!(known, keys, "a key was added or removed: update the lists in this test");
        let before = options(&settings(""));
        for (key, value) in MAPPED {
            assert_ne!(options(&settings(&format!("{key} = {value}"))), before, "{key} is read and never used");
        }
        let sites = [include_str!("../sites/mod.rs"), include_str!("../sites/listen.rs")];
        let own = include_str!("settings.rs").split("mod tests").next().unwrap_or_default();
        let sources = [
            include_str!("mod.rs"),
            own,
            sites[0],
            sites[1],
            include_str!("daemon.rs"),
            include_str!("live_settings.rs"),
            include_str!("tokens.rs"),
            include_str!("node_start.rs"),
            include_str!("lifecycle.rs"),
            include_str!("shutdown.rs"),
            include_str!("api_listeners.rs"),
            include_str!("../certificates/mod.rs"),
            include_str!("../survey/mod.rs"),
            include_str!("../survey/report.rs"),
            include_str!("../traces/export.rs"),
        ];
        for (key, place) in USED_DIRECTLY {
            assert!(sources.iter().any(|source| source.contains(place)), "{key} is read and never used: {place:?} is gone");
        }
    }

    #[test]
    fn locks_and_transactions_have_the_same_defaults_with_and_without_a_file() {
        let (limits, plain) = (edge_limits(&settings("")), EdgeLimits::default());
        let locks = |limits: &EdgeLimits| (limits.lock_ttl, limits.lock_wait);
        let transactions = |limits: &EdgeLimits| (limits.transaction_keys, limits.transaction_bytes, limits.transaction_time);
        assert_eq!((locks(&limits), transactions(&limits)), (locks(&plain), transactions(&plain)));
    }

    #[test]
    fn each_of_the_councils_timers_follows_the_other_where_only_one_is_set() {
        let timers = |text: &str| {
            let council = council(&settings(text));
            (council.timers.heartbeat, council.timers.lease, council.timers.message)
        };
        let ms = Duration::from_millis;
        assert_eq!(timers(""), (ms(200), ms(1_000), ms(600)));
        assert_eq!(timers("council.heartbeat = \"2s\""), (ms(2_000), ms(10_000), ms(600)));
        assert_eq!(timers("council.election_timeout = \"100ms\""), (ms(20), ms(100), ms(80)));
    }
}
