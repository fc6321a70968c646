//! The state that all tasks of a mesh share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use isochrone_ident::{NodeId, Region, lock};
use quinn::Endpoint;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::budget::RetryBudget;
use crate::health::CallOutcome;
use crate::links::{PeerLink, PeerLinks};
use crate::metrics::CallMetrics;
use crate::peers::notice::PeerNotice;
use crate::peers::{PeerTable, PeerTracker};
use crate::round_trips::RegionMatrix;
use crate::tls::TlsMaterial;
use crate::tuning::MeshTuning;
use crate::wire::{CloseCode, Profile, Traffic};
use crate::{Admission, MeshOptions, Service, Sockets, metrics};

/// The most distinct refusals that are remembered, so that each is logged as a warning only once.
const REFUSALS_MAX: usize = 1024;

/// The state that all tasks of a mesh share.
pub(crate) struct MeshCore {
    pub(crate) options: MeshOptions,
    pub(crate) me: Profile,
    /// A random id of this process, generated at each start.
    pub(crate) process: u64,
    pub(crate) endpoint: Endpoint,
    /// The transport settings of a connection with keep-alives, and of a quiet one.
    transports: [Arc<quinn::TransportConfig>; 2],
    /// Selects the same tuning as [`PeerTracker::tuning`], without the lock.
    all_are_gateways: AtomicBool,
    pub(crate) sockets: Arc<dyn Sockets>,
    pub(crate) service: Arc<dyn Service>,
    pub(crate) admission: Arc<dyn Admission>,
    pub(crate) material: ArcSwap<TlsMaterial>,
    pub(crate) connection_ids: crate::endpoint::ConnectionIds,
    pub(crate) started: Instant,
    /// The next sequence number for dialed connections and links.
    pub(crate) serial: AtomicU64,
    pub(crate) links: Mutex<PeerLinks>,
    /// Incremented when a link is added, closes or cannot be established. Wakes the calls that wait for a connection.
    pub(crate) link_changes: watch::Sender<u64>,
    pub(crate) peers: Mutex<PeerTracker>,
    /// Notified when membership's next timeout changes.
    pub(crate) timer_moved: Notify,
    pub(crate) table: ArcSwap<PeerTable>,
    pub(crate) matrix: ArcSwap<RegionMatrix>,
    pub(crate) changed: watch::Sender<u64>,
    pub(crate) dialing: Mutex<DialingState>,
    pub(crate) call_outcomes: Mutex<BTreeMap<NodeId, CallOutcomes>>,
    pub(crate) budget: RetryBudget,
    pub(crate) calls: CallMetrics,
    pub(crate) inbound: InboundLimits,
    pub(crate) left: watch::Sender<bool>,
    /// The first peer that reported this daemon's store as retired.
    pub(crate) disowned: watch::Sender<Option<NodeId>>,
    /// The last peer that refused this daemon as a clone.
    pub(crate) refused_as_clone: watch::Sender<Option<NodeId>>,
    pub(crate) expelled: watch::Sender<Option<NodeId>>,
    refusals: Mutex<BTreeSet<(&'static str, String)>>,
}

/// The state of outbound connection attempts.
#[derive(Debug, Default)]
pub(crate) struct DialingState {
    /// Peers that have a task that keeps them connected.
    pub(crate) maintained: BTreeSet<NodeId>,
    /// The connections that are being dialed on demand.
    pub(crate) on_demand: BTreeSet<(NodeId, Traffic)>,
    /// Why the latest attempt failed, until one succeeds.
    pub(crate) failures: BTreeMap<NodeId, String>,
}

/// Limits on concurrent inbound work from peers.
#[derive(Debug)]
pub(crate) struct InboundLimits {
    pub(crate) handshakes: Arc<Semaphore>,
    pub(crate) calls: Arc<Semaphore>,
    pub(crate) bulk_calls: Arc<Semaphore>,
    pub(crate) channels: Arc<Semaphore>,
    /// In units of [`InboundLimits::UNIT_BYTES`].
    bytes: Arc<Semaphore>,
    /// The units that large bodies leave free, so that a burst of them does not turn away votes and locks.
    kept_for_small: usize,
}

impl InboundLimits {
    /// Request bodies are counted in kibibytes.
    const UNIT_BYTES: usize = 1024;
    const SMALL_BYTES: usize = 64 << 10;

    pub(crate) fn new(bounds: &crate::Bounds) -> Self {
        let of = |permits: usize| Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)));
        let units = bounds.inbound_bytes_max / Self::UNIT_BYTES;
        Self {
            handshakes: of(bounds.handshakes_max),
            calls: of(bounds.inbound_calls_max),
            bulk_calls: of(bounds.inbound_bulk_calls_max),
            channels: of(bounds.inbound_channels_max),
            bytes: of(units),
            kept_for_small: (units / 8).min(units.saturating_sub(Self::units_of(bounds.frame_bytes_max))),
        }
    }

    fn units_of(bytes: usize) -> usize {
        bytes / Self::UNIT_BYTES + 1
    }

    /// Reserves memory for a request body, if there is enough.
    pub(crate) fn reserve_body(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let units = Self::units_of(bytes);
        if bytes > Self::SMALL_BYTES && self.bytes.available_permits() < units + self.kept_for_small {
            return None;
        }
        Arc::clone(&self.bytes).try_acquire_many_owned(u32::try_from(units).ok()?).ok()
    }
}

/// The outcomes of calls to one peer that have not yet been passed to membership, up to [`CallOutcomes::MAX`] of each kind.
#[derive(Debug, Default)]
pub(crate) struct CallOutcomes {
    pub(crate) outcomes: Vec<CallOutcome>,
    responded: usize,
}

impl CallOutcomes {
    /// The most outcomes kept, counted separately for responses and for failures.
    const MAX: usize = 64;

    /// Records an outcome. Responses beyond the limit add no information, and must not crowd out failures.
    fn record(&mut self, outcome: CallOutcome) {
        let response = matches!(outcome, CallOutcome::Answered(_));
        let count = if response { self.responded } else { self.outcomes.len() - self.responded };
        if count < Self::MAX {
            self.responded += usize::from(response);
            self.outcomes.push(outcome);
        }
    }
}

/// The fields of a [`MeshCore`] that do not start empty.
pub(crate) struct MeshParts {
    pub(crate) options: MeshOptions,
    pub(crate) me: Profile,
    pub(crate) process: u64,
    pub(crate) endpoint: Endpoint,
    pub(crate) transport: Arc<quinn::TransportConfig>,
    pub(crate) sockets: Arc<dyn Sockets>,
    pub(crate) service: Arc<dyn Service>,
    pub(crate) admission: Arc<dyn Admission>,
    pub(crate) material: TlsMaterial,
    pub(crate) connection_ids: crate::endpoint::ConnectionIds,
    pub(crate) peers: PeerTracker,
}

impl MeshCore {
    pub(crate) fn new(parts: MeshParts, started: Instant) -> Self {
        let bounds = &parts.options.bounds;
        Self {
            links: Mutex::new(PeerLinks::new(bounds.handshake_timeout)),
            budget: RetryBudget::new(bounds.retry_percent, bounds.retry_burst),
            inbound: InboundLimits::new(bounds),
            table: ArcSwap::new(parts.peers.table().clone()),
            matrix: ArcSwap::new(parts.peers.round_trips().clone()),
            material: ArcSwap::from_pointee(parts.material),
            peers: Mutex::new(parts.peers),
            transports: [parts.transport, crate::endpoint::transport_of(bounds, true)],
            all_are_gateways: AtomicBool::new(true),
            options: parts.options,
            me: parts.me,
            process: parts.process,
            endpoint: parts.endpoint,
            sockets: parts.sockets,
            service: parts.service,
            admission: parts.admission,
            connection_ids: parts.connection_ids,
            started,
            serial: AtomicU64::new(0),
            link_changes: watch::Sender::new(0),
            timer_moved: Notify::new(),
            changed: watch::Sender::new(0),
            dialing: Mutex::default(),
            call_outcomes: Mutex::default(),
            calls: CallMetrics::new(),
            left: watch::Sender::new(false),
            disowned: watch::Sender::new(None),
            refused_as_clone: watch::Sender::new(None),
            expelled: watch::Sender::new(None),
            refusals: Mutex::default(),
        }
    }

    /// The time since the mesh started, which is membership's clock.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(crate) fn next_serial(&self) -> u64 {
        self.serial.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn tuning(&self) -> &'static MeshTuning {
        MeshTuning::of(self.all_are_gateways.load(Ordering::Relaxed))
    }

    /// Whether new connections are quiet (see `activity`).
    pub(crate) fn is_quiet(&self) -> bool {
        !self.tuning().keeps_idle_streams
    }

    pub(crate) fn transport(&self, is_quiet: bool) -> &Arc<quinn::TransportConfig> {
        &self.transports[usize::from(is_quiet)]
    }

    /// Whether this daemon keeps a connection to `node` while it has nothing to send.
    pub(crate) fn is_neighbor(&self, node: NodeId) -> bool {
        let table = self.table.load();
        table.get(node).is_some_and(|peer| table.is_neighbor(peer, &self.me.identity.region))
    }

    /// How long a call waits for a connection. For one that is dialed on demand, that may be a whole handshake.
    pub(crate) fn connect_wait(&self, to: NodeId) -> Duration {
        let bounds = &self.options.bounds;
        if self.is_neighbor(to) { bounds.connect_wait } else { bounds.connect_wait.max(bounds.handshake_timeout) }
    }

    pub(crate) fn has_left(&self) -> bool {
        *self.left.borrow()
    }

    /// Applies an input to membership, then sends the resulting datagrams and publishes the changes.
    pub(crate) fn with_peers<T>(&self, input: impl FnOnce(&mut PeerTracker, Duration) -> T) -> T {
        let now = self.now();
        let mut peers = lock(&self.peers);
        let timer = peers.next_timeout();
        let output = input(&mut peers, now);
        let sends: Vec<_> = std::iter::from_fn(|| peers.poll_send()).collect();
        let changed = peers.refresh(now);
        let notices: Vec<_> = std::iter::from_fn(|| peers.poll_notice()).collect();
        self.all_are_gateways.store(peers.tuning().all_are_gateways, Ordering::Relaxed);
        self.publish_snapshots(&peers);
        let moved = peers.next_timeout() != timer;
        drop(peers);
        sends.into_iter().for_each(|(to, bytes)| self.send_datagram(now, to, bytes));
        notices.iter().for_each(PeerNotice::log);
        if changed {
            self.changed.send_modify(|version| *version += 1);
        }
        if moved {
            self.timer_moved.notify_one();
        }
        output
    }

    /// Publishes membership's snapshots to readers. Called under membership's lock, so that an older one never replaces a newer one.
    fn publish_snapshots(&self, peers: &PeerTracker) {
        if !Arc::ptr_eq(&self.table.load(), peers.table()) {
            self.table.store(peers.table().clone());
        }
        if !Arc::ptr_eq(&self.matrix.load(), peers.round_trips()) {
            self.matrix.store(peers.round_trips().clone());
        }
    }

    /// Sends a datagram, or drops it if the send buffer is full. Datagrams have priority over streams, so they must not pile up (M7).
    fn send_datagram(&self, now: Duration, to: NodeId, bytes: bytes::Bytes) {
        let Some(link) = self.best(to, Traffic::Foreground) else {
            return metrics::datagram("unconnected");
        };
        if link.connection.datagram_send_buffer_space() < bytes.len() {
            return metrics::datagram("no-room");
        }
        link.activity.sent_datagram(now);
        match link.connection.send_datagram(bytes) {
            Ok(()) => metrics::datagram("sent"),
            Err(error) => {
                debug!(%to, %error, "datagram not sent");
                metrics::datagram("not-sent");
            }
        }
    }

    /// The connection to use to a peer, if there is one.
    pub(crate) fn best(&self, node: NodeId, traffic: Traffic) -> Option<Arc<PeerLink>> {
        lock(&self.links).best(node, traffic)
    }

    /// Whether there is a foreground connection to that node.
    pub(crate) fn is_linked(&self, node: NodeId) -> bool {
        lock(&self.links).has(node, Traffic::Foreground)
    }

    /// Wakes the calls that wait for a connection, and updates the connection gauges.
    pub(crate) fn notify_link_change(&self) {
        self.link_changes.send_modify(|version| *version += 1);
        let links = lock(&self.links);
        let bulk = links.all().filter(|link| link.traffic == Traffic::Bulk).count();
        metrics::connections(links.all().count() - bulk, bulk);
    }

    /// Counts a refusal, and logs the first of its kind from that peer (or address).
    pub(crate) fn record_refusal(&self, reason: &'static str, peer: &str, detail: &str) {
        metrics::refused(reason);
        let mut refusals = lock(&self.refusals);
        if refusals.len() < REFUSALS_MAX && refusals.insert((reason, peer.to_owned())) {
            warn!(reason, peer, detail, "refused; similar refusals from this peer are only counted, or logged at debug level");
        } else {
            debug!(reason, peer, detail, "refused");
        }
    }

    /// Handles the close code of an authenticated peer. Records the first peer to report that our store is retired or that we were removed.
    pub(crate) fn record_close_code(&self, by: NodeId, code: Option<CloseCode>) {
        let reporter = match code {
            Some(CloseCode::StoreRetired) => &self.disowned,
            Some(CloseCode::NotAdmitted) => &self.expelled,
            _ => return,
        };
        reporter.send_if_modified(|first| {
            let is_first = first.is_none();
            first.get_or_insert(by);
            is_first
        });
    }

    /// Closes the connections of a peer that has lost admission. The close code tells it whether it may return with a new store.
    pub(crate) fn expel(&self, node: NodeId, reason: &str) {
        let links: Vec<_> = {
            let links = lock(&self.links);
            links.all().chain(links.lingering()).filter(|link| link.node() == node).cloned().collect()
        };
        for link in links {
            let profile = &link.profile;
            let is_admitted = self.admission.admit(&profile.identity).is_ok();
            let is_retired = is_admitted && self.admission.admit_store(&profile.identity, profile.store).is_err();
            let code = if is_retired { CloseCode::StoreRetired } else { CloseCode::NotAdmitted };
            self.record_refusal(code.as_str(), &profile.identity.to_string(), reason);
            link.close(code, reason);
        }
        self.with_peers(|peers, now| peers.forget(now, node));
    }

    /// Records the members' addresses as given by the council.
    pub(crate) fn learn<'a>(&self, members: impl IntoIterator<Item = (NodeId, Region, &'a str)>) {
        let invalid: Vec<_> = self.with_peers(|peers, now| {
            let others = members.into_iter().filter(|(node, ..)| *node != self.me.identity.node);
            let invalid = others.filter_map(|(node, region, address)| Some((node, peers.learn(node, region, address).err()?))).collect();
            peers.reconsider_role(now);
            invalid
        });
        for (node, error) in invalid {
            self.record_refusal("bad-address", &node.to_string(), &error.to_string());
        }
    }

    /// Buffers a call's outcome until the next sampling round, so that calls do not take membership's lock.
    pub(crate) fn record_call(&self, node: NodeId, outcome: CallOutcome) {
        lock(&self.call_outcomes).entry(node).or_default().record(outcome);
    }
}
