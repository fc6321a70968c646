//! Converts settings into a node's options. Defaults are defined only in the schema, so the simulator runs with the same ones as users.

use std::sync::LazyLock;
use std::time::Duration;

use isochrone_command::WatchBounds;
use isochrone_config::{AuthMode, ClusterSpec, NodeSettings};
use isochrone_replica::ClockLimits;

use crate::options::{CopyOptions, Hints, NodeOptions, RepairOptions, SagaOptions, StrongOptions, TypedBounds, WatchOptions};

const SWEEP: (Duration, usize) = (Duration::from_secs(1), 64);
const PAGE_BYTES: usize = 256 << 10;

/// The default settings. The region has no default, so it gets a placeholder.
static DEFAULTS: LazyLock<NodeSettings> = LazyLock::new(|| {
    let region = [("node.region".to_owned(), "any".to_owned())];
    NodeSettings::load(None, std::iter::empty(), &region).expect("the schema's defaults are valid together").settings
});

impl Default for NodeOptions {
    fn default() -> Self {
        Self::from(&*DEFAULTS)
    }
}

impl Default for StrongOptions {
    fn default() -> Self {
        strong_options(&DEFAULTS)
    }
}

impl Default for SagaOptions {
    fn default() -> Self {
        saga_options(&DEFAULTS)
    }
}

impl Default for WatchOptions {
    fn default() -> Self {
        watch_options(&DEFAULTS)
    }
}

impl From<&NodeSettings> for NodeOptions {
    fn from(settings: &NodeSettings) -> Self {
        let (replication, limits) = (&settings.replication, &settings.limits);
        Self {
            asks_for_tokens: settings.auth.mode == Some(AuthMode::Tokens),
            heartbeat: replication.heartbeat.duration(),
            window: replication.window,
            batch_bytes: replication.batch_bytes.as_usize(),
            backoff: (replication.resend_min.duration(), replication.resend_max.duration()),
            clock: ClockLimits {
                ahead_ms_max: replication.clock_ahead_max.as_millis(),
                ahead_ms_alarm: replication.clock_ahead_alarm.as_millis(),
            },
            move_bytes_per_second: replication.move_bytes_per_second.as_u64(),
            disk_bytes_max: settings.store.disk_bytes.as_u64(),
            log_bytes_max: settings.store.log_bytes_max.as_u64(),
            hints: Hints { bytes_max: replication.hint_bytes_max.as_u64(), age_max: replication.hint_age_max.duration() },
            repair: repair_options(settings),
            away_max: settings.council.away_max.duration(),
            copies: copy_options(settings),
            strong: strong_options(settings),
            lock_queue: settings.locks.queue_max,
            transaction_bytes: settings.transactions.bytes_max.as_u64(),
            sagas: saga_options(settings),
            watch: watch_options(settings),
            value_bytes: limits.value_bytes.as_u64(),
            idempotency_ttl: limits.idempotency_ttl.duration(),
            read_deadline: limits.read_deadline.duration(),
            write_deadline: limits.write_deadline.duration(),
            session_wait: limits.session_wait.duration(),
            typed: typed_bounds(settings),
            propose_deadline: settings.council.propose_deadline.duration(),
            join: settings.peer.join.clone(),
            found: settings.peer.found,
            recent_writes_bytes: replication.recent_writes_bytes.as_usize(),
            frame_bytes: settings.peer.frame_bytes_max.as_usize(),
            cluster_file: String::new(),
            cluster_width: ClusterSpec::default().replica_width(),
            sweep: SWEEP,
            page_bytes: PAGE_BYTES,
            mutation: None,
        }
    }
}

fn repair_options(settings: &NodeSettings) -> RepairOptions {
    let replication = &settings.replication;
    RepairOptions {
        interval: (replication.repair_interval_min.duration(), replication.repair_interval_max.duration()),
        bytes_per_second: replication.repair_bytes_per_second.as_u64(),
        page_bytes: replication.repair_page_bytes.as_usize(),
    }
}

fn copy_options(settings: &NodeSettings) -> CopyOptions {
    let copies = &settings.copies;
    CopyOptions { bytes: copies.bytes.as_u64(), subscribers_max: copies.subscribers_max, queue: copies.queue }
}

fn watch_options(settings: &NodeSettings) -> WatchOptions {
    let watch = &settings.watch;
    WatchOptions {
        recent: watch.recent,
        recent_bytes: watch.recent_bytes.as_usize(),
        queue: WatchBounds { events: watch.queue, bytes: watch.queue_bytes.as_usize() },
        heartbeat: watch.heartbeat.duration().min(settings.http.idle_timeout.duration() / 2),
        watchers_max: watch.watchers_max,
    }
}

fn strong_options(settings: &NodeSettings) -> StrongOptions {
    let strong = &settings.strong;
    StrongOptions {
        deadline: strong.deadline.duration(),
        step: strong.step.duration(),
        bytes_per_second_min: strong.bytes_per_second_min.as_u64(),
        queue: strong.queue,
        ring: strong.ring,
        fences: strong.fences,
        warm_keys: strong.warm_keys,
        grant_keys: strong.grant_keys,
        page_keys: strong.page_keys,
        page_bytes: strong.page_bytes.as_usize(),
        channel_queue: strong.channel_queue,
        channel_queue_bytes: strong.channel_queue_bytes.as_usize(),
        memory_bytes: strong.memory_bytes.as_usize(),
        store_queue: strong.store_queue,
        store_queue_bytes: strong.store_queue_bytes.as_usize(),
        copies_bytes: strong.copies_bytes.as_usize(),
        local_age_max: strong.local_age_max.duration(),
        prefetch_rate: strong.prefetch_rate,
        forget_every: strong.forget_every.duration(),
        own_window: strong.own_window.duration(),
        move_keys: strong.move_keys,
        move_slots: strong.move_slots,
    }
}

fn saga_options(settings: &NodeSettings) -> SagaOptions {
    let sagas = &settings.sagas;
    SagaOptions {
        driven_max: sagas.driven_max,
        step_time: sagas.step_time.duration(),
        keep: sagas.keep.duration(),
        http_hosts: sagas.http_hosts.clone(),
        http_timeout: sagas.http_timeout.duration(),
        http_key_quoted: sagas.http_key_quoted,
    }
}

/// The part of a peer frame that is reserved for everything but a key's state: per-writer metadata, names, and other writers' additions.
const FRAME_OVERHEAD_BYTES: usize = 2 << 20;

fn typed_bounds(settings: &NodeSettings) -> TypedBounds {
    let limits = &settings.limits;
    TypedBounds {
        set_members: limits.set_members,
        member_bytes: limits.member_bytes.as_usize(),
        map_fields: limits.map_fields,
        register_values: limits.register_values,
        counter_requests: limits.counter_requests,
        bytes: settings.peer.frame_bytes_max.as_usize().saturating_sub(FRAME_OVERHEAD_BYTES),
    }
}
