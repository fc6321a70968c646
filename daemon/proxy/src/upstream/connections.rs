//! An upstream's idle HTTP/1.1 connections, reused most recent first, and its shared HTTP/2 connections.
//!
//! A socket is polled by the thread that opened it. Each thread therefore has its own lane, and borrows from another only when its own is
//! empty. Most requests then need no wake-up across threads.

use std::cell::Cell;
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use isochrone_ident::lock;
use tokio::time::Instant;

use super::http1::Http1Connection;
use super::http2::{Http2Connection, SHARED_UPLOAD_BYTES};
use super::names::UpstreamNames;
use super::pinned::ConnectionOwner;
use super::wire::{UpstreamWire, WireState};

/// Further threads share lanes.
const LANES: usize = 32;
/// Idle connections per lane. Beyond that the oldest is closed.
const IDLE_MAX: usize = 256;
/// A request that cannot be retried takes no connection that has been idle this long, because the upstream may be closing it.
pub(super) const FRESH_ENOUGH: Duration = Duration::from_secs(2);
/// Once in this many times a thread opens a connection instead of borrowing one, so that it ends up with as many as it needs.
const LOANS_BEFORE_OWN: usize = 8;

/// What a connection was opened for. It serves only requests with the same identity.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ConnectionIdentity {
    /// The name that TLS verified.
    pub(super) server_name: Option<Arc<str>>,
    /// The client in the PROXY header.
    pub(super) client: Option<IpAddr>,
}

/// What a request needs of a connection.
pub(super) struct ConnectionNeed {
    pub(super) identity: ConnectionIdentity,
    /// The request may be retried if the connection turns out to be dead.
    pub(super) is_idempotent: bool,
    pub(super) is_upgrade: bool,
    /// Who gets the connection after this request.
    pub(super) owner: ConnectionOwner,
    /// Rules out idle connections, and HTTP/2 connections that were opened earlier.
    pub(super) opened_after: Option<Instant>,
    /// When the request started to look for a connection.
    pub(super) since: Instant,
    /// HTTP/2 only: how much of the upstream's connection window the request body could block.
    pub(super) upload_bytes: u32,
    /// HTTP/2 only: the response may have the large receive window.
    pub(super) has_large_window: bool,
}

impl ConnectionNeed {
    /// The request takes over or authenticates the whole connection. It uses HTTP/1.1 if the upstream has it.
    pub(super) const fn needs_own_connection(&self) -> bool {
        self.is_upgrade || !matches!(self.owner, ConnectionOwner::Pool)
    }
}

/// What the pool knows about a connection.
#[derive(Debug, Clone)]
pub(super) struct ConnectionFacts {
    pub(super) address: SocketAddr,
    pub(super) identity: ConnectionIdentity,
    /// The DNS epoch at which `address` was last among the upstream's addresses.
    pub(super) epoch: u64,
    pub(super) lane: usize,
    /// [`ConnectionNeed::upload_bytes`] of the request that holds it.
    pub(super) upload_bytes: u32,
}

/// A connection that a request holds.
pub(super) enum UpstreamConnection {
    /// For this request alone.
    Http1(Http1Connection),
    /// Usually shared with other requests.
    Http2(Arc<Http2Connection>),
    /// For one upgrade at an upstream that only speaks HTTP/2. The upgrade takes the wire.
    ExtendedConnect(Option<UpstreamWire>, Arc<WireState>),
}

impl UpstreamConnection {
    pub(super) fn is_closed(&mut self) -> bool {
        match self {
            Self::Http1(connection) => connection.is_closed(),
            Self::Http2(connection) => connection.is_retired(),
            Self::ExtendedConnect(..) => true,
        }
    }

    /// Like `is_closed`, but lets the runtime poll its sockets first. For a request that cannot be retried.
    pub(super) async fn has_just_closed(&mut self) -> bool {
        tokio::task::yield_now().await;
        self.is_closed()
    }
}

struct IdleConnection {
    connection: Http1Connection,
    facts: ConnectionFacts,
    since: Instant,
}

struct SharedConnection {
    connection: Arc<Http2Connection>,
    facts: ConnectionFacts,
    requests: usize,
    /// The sum of `upload_bytes` over its requests.
    upload_bytes: u32,
    opened: Instant,
    /// When the last request ended, or the connection was opened.
    since: Instant,
}

#[derive(Default)]
struct ConnectionLane {
    idle: VecDeque<IdleConnection>,
    shared: Vec<SharedConnection>,
}

pub(super) struct UpstreamConnections {
    lanes: Vec<Mutex<ConnectionLane>>,
    idle: AtomicUsize,
    loans: AtomicUsize,
    keep_alive: Duration,
}

/// The lane of this thread.
pub(super) fn own_lane() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static LANE: Cell<usize> = const { Cell::new(usize::MAX) });
    LANE.with(|lane| {
        if lane.get() == usize::MAX {
            lane.set(NEXT.fetch_add(1, Ordering::Relaxed) % LANES);
        }
        lane.get()
    })
}

impl UpstreamConnections {
    pub(super) fn new(keep_alive: Duration) -> Self {
        let lanes = (0..LANES).map(|_| Mutex::default()).collect();
        Self { lanes, idle: AtomicUsize::new(0), loans: AtomicUsize::new(0), keep_alive }
    }

    fn lane(&self, lane: usize) -> MutexGuard<'_, ConnectionLane> {
        lock(&self.lanes[lane])
    }

    /// Takes an open connection. `is_scarce` means that opening another may be impossible.
    pub(super) fn take(
        &self,
        need: &ConnectionNeed,
        names: &UpstreamNames,
        is_scarce: bool,
        now: Instant,
    ) -> Option<(UpstreamConnection, ConnectionFacts)> {
        let own = own_lane();
        if let Some(found) = self.take_from(own, need, names, now) {
            return Some(found);
        }
        // This thread cannot see at once that another thread's connection has closed.
        let has_others = need.is_idempotent && need.opened_after.is_none() && self.idle.load(Ordering::Relaxed) > 0;
        let may_borrow = has_others && self.loans.fetch_add(1, Ordering::Relaxed) % LOANS_BEFORE_OWN < LOANS_BEFORE_OWN - 1;
        if !is_scarce && !may_borrow {
            return None;
        }
        (1..LANES).find_map(|step| self.take_from((own + step) % LANES, need, names, now))
    }

    fn take_from(
        &self,
        lane: usize,
        need: &ConnectionNeed,
        names: &UpstreamNames,
        now: Instant,
    ) -> Option<(UpstreamConnection, ConnectionFacts)> {
        let mut lane = self.lane(lane);
        let taken = if need.needs_own_connection() { None } else { lane.take_shared(need, names, now) };
        taken.or_else(|| {
            let before = lane.idle.len();
            let taken = lane.take_idle(need, names, now, self.keep_alive);
            self.idle.fetch_sub(before - lane.idle.len(), Ordering::Relaxed);
            taken
        })
    }

    /// Returns a connection whose request has ended.
    pub(super) fn put_back(&self, connection: UpstreamConnection, facts: ConnectionFacts) {
        let now = Instant::now();
        let mut lane = self.lane(facts.lane);
        match connection {
            UpstreamConnection::Http1(mut connection) => {
                if !connection.prepare_for_reuse() {
                    return;
                }
                lane.idle.push_back(IdleConnection { connection, facts, since: now });
                if lane.idle.len() > IDLE_MAX {
                    lane.idle.pop_front();
                } else {
                    self.idle.fetch_add(1, Ordering::Relaxed);
                }
            }
            UpstreamConnection::ExtendedConnect(..) => {}
            UpstreamConnection::Http2(connection) => {
                if let Some(shared) = lane.shared.iter_mut().find(|shared| Arc::ptr_eq(&shared.connection, &connection)) {
                    shared.requests -= 1;
                    shared.upload_bytes -= facts.upload_bytes;
                    shared.since = now;
                }
            }
        }
    }

    /// Offers a new HTTP/2 connection, which has its first request, to other requests.
    pub(super) fn share(&self, connection: &Arc<Http2Connection>, facts: &ConnectionFacts) {
        let now = Instant::now();
        let shared = SharedConnection {
            connection: Arc::clone(connection),
            facts: facts.clone(),
            requests: 1,
            upload_bytes: facts.upload_bytes,
            opened: now,
            since: now,
        };
        self.lane(facts.lane).shared.push(shared);
    }

    /// Closes what has been idle for too long.
    pub(super) fn expire(&self, now: Instant) {
        for lane in 0..LANES {
            let mut lane = self.lane(lane);
            let before = lane.idle.len();
            lane.idle.retain_mut(|idle| now - idle.since <= self.keep_alive && !idle.connection.is_closed());
            self.idle.fetch_sub(before - lane.idle.len(), Ordering::Relaxed);
            lane.shared.retain(|shared| !shared.connection.is_retired() && (shared.requests > 0 || now - shared.since <= self.keep_alive));
        }
    }

    /// Closes one idle connection, so that one with another identity can be opened.
    pub(super) fn evict(&self) {
        let own = own_lane();
        for step in 0..LANES {
            let mut lane = self.lane((own + step) % LANES);
            if lane.idle.pop_front().is_some() {
                self.idle.fetch_sub(1, Ordering::Relaxed);
                return;
            }
            if let Some(unused) = lane.shared.iter().position(|shared| shared.requests == 0) {
                lane.shared.swap_remove(unused);
                return;
            }
        }
    }
}

impl ConnectionLane {
    fn take_idle(
        &mut self,
        need: &ConnectionNeed,
        names: &UpstreamNames,
        now: Instant,
        keep_alive: Duration,
    ) -> Option<(UpstreamConnection, ConnectionFacts)> {
        if need.opened_after.is_some() {
            return None;
        }
        let idle_max = if need.is_idempotent { keep_alive } else { keep_alive.min(FRESH_ENOUGH) };
        for index in (0..self.idle.len()).rev() {
            let idle = &mut self.idle[index];
            if now - idle.since >= idle_max {
                // The rest have been idle even longer.
                return None;
            }
            if idle.connection.is_closed() || !idle.facts.is_current(names) {
                self.idle.remove(index);
            } else if idle.facts.identity == need.identity {
                let idle = self.idle.remove(index)?;
                return Some((UpstreamConnection::Http1(idle.connection), idle.facts));
            }
        }
        None
    }

    fn take_shared(&mut self, need: &ConnectionNeed, names: &UpstreamNames, now: Instant) -> Option<(UpstreamConnection, ConnectionFacts)> {
        if self.shared.is_empty() {
            return None;
        }
        self.shared.retain_mut(|shared| !shared.connection.is_retired() && shared.facts.is_current(names));
        let fits = |shared: &&mut SharedConnection| {
            let is_fresh = need.is_idempotent || shared.requests > 0 || now - shared.since < FRESH_ENOUGH;
            let is_new = need.opened_after.is_none_or(|moment| shared.opened >= moment);
            let has_capacity =
                shared.requests < shared.connection.streams_max() && shared.upload_bytes + need.upload_bytes <= SHARED_UPLOAD_BYTES;
            let is_same_kind = shared.facts.identity == need.identity && shared.connection.has_large_window == need.has_large_window;
            is_fresh && is_new && has_capacity && is_same_kind
        };
        let shared = self.shared.iter_mut().find(fits)?;
        shared.requests += 1;
        shared.upload_bytes += need.upload_bytes;
        Some((
            UpstreamConnection::Http2(Arc::clone(&shared.connection)),
            ConnectionFacts { upload_bytes: need.upload_bytes, ..shared.facts.clone() },
        ))
    }
}

impl ConnectionFacts {
    /// Whether the upstream's name still resolves to this connection's address.
    fn is_current(&mut self, names: &UpstreamNames) -> bool {
        let epoch = names.epoch();
        if self.epoch != epoch && names.resolves_to(self.address) {
            self.epoch = epoch;
        }
        self.epoch == epoch
    }
}
