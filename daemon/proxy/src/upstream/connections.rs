//! The open connections of an upstream that wait for requests: the last one used is the first one taken.
//!
//! A connection is driven by the thread that opened it, so each thread has a lane of its own, and takes from another's only when its own is empty. That way a request mostly
//! meets a connection whose task runs on the same thread, and nobody is woken across threads.

use std::cell::Cell;
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use isochrone_ident::lock;
use tokio::time::Instant;

use super::http1::Http1Connection;
use super::http2::Http2Connection;
use super::names::UpstreamNames;
use super::wire::{UpstreamWire, WireNotes};

/// Threads beyond these share lanes.
const LANES: usize = 32;
/// More idle connections of a lane are closed, the oldest first.
const IDLE_MAX: usize = 256;
/// A request that must not run twice takes no connection that has been idle for so long: the upstream may be closing it.
pub(super) const FRESH_ENOUGH: Duration = Duration::from_secs(2);
/// Every so-manieth connection that a thread would take from another's lane it opens instead, so that it comes to have as many as it needs.
const LOANS_BEFORE_OWN: usize = 8;

/// For whom a connection was opened: it serves no others.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ConnectionIdentity {
    /// The name that was proved by TLS.
    pub(super) server_name: Option<Arc<str>>,
    /// The client that the PROXY protocol named.
    pub(super) client: Option<IpAddr>,
}

/// What a request asks of a connection.
#[derive(Debug, Clone)]
pub(super) struct ConnectionNeed {
    pub(super) identity: ConnectionIdentity,
    /// Whether it may be sent again when the connection turns out to be dead.
    pub(super) is_idempotent: bool,
    /// An upgrade: no HTTP/2.
    pub(super) needs_http1: bool,
    /// No connection that was used before; one that many share may be as old as that.
    pub(super) opened_after: Option<Instant>,
    /// When it began to look for one.
    pub(super) since: Instant,
}

/// What is known of a connection beside how it is spoken to.
#[derive(Debug, Clone)]
pub(super) struct ConnectionFacts {
    pub(super) address: SocketAddr,
    pub(super) identity: ConnectionIdentity,
    /// The names' epoch at which `address` was last found among the upstream's addresses.
    pub(super) epoch: u64,
    pub(super) lane: usize,
}

/// A connection in somebody's hands.
pub(super) enum UpstreamConnection {
    /// For this request alone.
    Http1(Http1Connection),
    /// Shared with others.
    Http2(Arc<Http2Connection>),
    /// For one upgrade, to an upstream that speaks HTTP/2 alone. The bytes are taken by it.
    Dedicated(Option<UpstreamWire>, Arc<WireNotes>),
}

impl UpstreamConnection {
    /// Whether the upstream has closed an idle connection and this thread has not looked yet. A request that must not run twice asks first.
    pub(super) async fn closes_now(&mut self) -> bool {
        // Has the runtime look at its sockets, and the connection's task run, before this one goes on.
        tokio::task::yield_now().await;
        match self {
            Self::Http1(connection) => connection.is_closed(),
            Self::Http2(connection) => connection.is_closed(),
            Self::Dedicated(..) => false,
        }
    }
}

struct IdleConnection {
    connection: Http1Connection,
    about: ConnectionFacts,
    since: Instant,
}

struct SharedConnection {
    connection: Arc<Http2Connection>,
    about: ConnectionFacts,
    requests: usize,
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

    /// A connection that is there. `is_scarce` says that no further one can be opened.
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
        // What another thread drives may be closed without this one knowing.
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
        let taken = if need.needs_http1 { None } else { lane.take_shared(need, names, now) };
        taken.or_else(|| {
            let before = lane.idle.len();
            let taken = lane.take_idle(need, names, now, self.keep_alive);
            self.idle.fetch_sub(before - lane.idle.len(), Ordering::Relaxed);
            taken
        })
    }

    /// Takes a connection back whose request is over.
    pub(super) fn put_back(&self, connection: UpstreamConnection, about: ConnectionFacts) {
        let now = Instant::now();
        let mut lane = self.lane(about.lane);
        match connection {
            UpstreamConnection::Http1(mut connection) => {
                if connection.is_closed() {
                    return;
                }
                lane.idle.push_back(IdleConnection { connection, about, since: now });
                if lane.idle.len() > IDLE_MAX {
                    lane.idle.pop_front();
                } else {
                    self.idle.fetch_add(1, Ordering::Relaxed);
                }
            }
            UpstreamConnection::Dedicated(..) => {}
            UpstreamConnection::Http2(connection) => {
                if let Some(shared) = lane.shared.iter_mut().find(|shared| Arc::ptr_eq(&shared.connection, &connection)) {
                    shared.requests -= 1;
                    shared.since = now;
                }
            }
        }
    }

    /// Lets others use a new connection beside its first request.
    pub(super) fn share(&self, connection: &Arc<Http2Connection>, about: &ConnectionFacts) {
        let now = Instant::now();
        let shared = SharedConnection { connection: Arc::clone(connection), about: about.clone(), requests: 1, opened: now, since: now };
        self.lane(about.lane).shared.push(shared);
    }

    /// Closes what has been idle for too long.
    pub(super) fn expire(&self, now: Instant) {
        for lane in 0..LANES {
            let mut lane = self.lane(lane);
            let before = lane.idle.len();
            lane.idle.retain_mut(|idle| now - idle.since <= self.keep_alive && !idle.connection.is_closed());
            self.idle.fetch_sub(before - lane.idle.len(), Ordering::Relaxed);
            lane.shared.retain(|shared| !shared.connection.is_closed() && (shared.requests > 0 || now - shared.since <= self.keep_alive));
        }
    }

    /// Closes one idle connection, to make room for one to somebody else.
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
        let patience = if need.is_idempotent { keep_alive } else { keep_alive.min(FRESH_ENOUGH) };
        for index in (0..self.idle.len()).rev() {
            let idle = &mut self.idle[index];
            if now - idle.since >= patience {
                // Those beneath have been idle for longer.
                return None;
            }
            if idle.connection.is_closed() || !idle.about.is_current(names) {
                self.idle.remove(index);
            } else if idle.about.identity == need.identity && idle.connection.is_ready() {
                let idle = self.idle.remove(index)?;
                return Some((UpstreamConnection::Http1(idle.connection), idle.about));
            }
        }
        None
    }

    fn take_shared(&mut self, need: &ConnectionNeed, names: &UpstreamNames, now: Instant) -> Option<(UpstreamConnection, ConnectionFacts)> {
        if self.shared.is_empty() {
            return None;
        }
        self.shared.retain_mut(|shared| !shared.connection.is_closed() && shared.about.is_current(names));
        let fits = |shared: &&mut SharedConnection| {
            let is_fresh = need.is_idempotent || shared.requests > 0 || now - shared.since < FRESH_ENOUGH;
            let is_new = need.opened_after.is_none_or(|moment| shared.opened >= moment);
            is_fresh && is_new && shared.about.identity == need.identity && shared.requests < shared.connection.streams_max()
        };
        let shared = self.shared.iter_mut().find(fits)?;
        shared.requests += 1;
        Some((UpstreamConnection::Http2(Arc::clone(&shared.connection)), shared.about.clone()))
    }
}

impl ConnectionFacts {
    /// Whether the upstream's name still leads to this connection's address.
    fn is_current(&mut self, names: &UpstreamNames) -> bool {
        let epoch = names.epoch();
        if self.epoch != epoch && names.lead_to(self.address) {
            self.epoch = epoch;
        }
        self.epoch == epoch
    }
}
