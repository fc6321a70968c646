//! [`PeerTracker`] combines membership, RTTs and link health in one state machine, which produces the peer table.
//!
//! ```text
//!   connections: connected, disconnected, path samples, calls ended  ->  +-------+
//!   the council: learn, forget                                       ->  | Peers | -> datagrams (poll_send)
//!   the wire:    datagrams                                           ->  |       | -> PeerTable, RegionMatrix (refresh)
//!   the clock:   timeout                                             ->  +-------+ -> notices (poll_notice)
//! ```
//!
//! This module is pure. `now` is the monotonic time since the mesh started, and `wall` is the wall clock at that moment.

mod neighbors;
pub(crate) mod notice;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{Incarnation, NodeId, Region, WallMicros};
use rand::SeedableRng;
use rand::rngs::StdRng;

use self::neighbors::UnreachableMembers;
use self::notice::PeerNotice;
pub use self::table::{Liveness, Peer, PeerTable};
use crate::PeerIdentity;
use crate::health::{CallOutcome, LinkMonitors, LinkState, PathSample};
use crate::membership::identity::{Address, InvalidAddress, PoolIdentity};
use crate::membership::view::MemberView;
use crate::membership::wire::{GossipMessage, MalformedDatagram, ParsedDatagram, PoolScope, RoundTripRow, message_datagram, pages};
use crate::membership::{MembershipOptions, SwimMembership};
use crate::round_trips::{MeasuredRoundTrips, RegionMatrix, differs_by};
use crate::tuning::MeshTuning;
use crate::wire::Profile;

/// How often digests are sent, and the timeouts and the row of the RTT matrix are updated.
const TICK: Duration = Duration::from_secs(1);

/// How often the measurements in the table are refreshed if nothing else changes.
const MEASUREMENTS_EVERY: Duration = Duration::from_millis(250);

/// Building the table takes time for each member, so a table with more than this many is built less often.
const SMALL_TABLE_MAX: u32 = 32;
/// For each multiple of that size, a change may wait this long for others.
const REBUILD_PAUSE: Duration = Duration::from_millis(8);

/// The most notices that are queued. Further ones are dropped until the caller polls.
const NOTICES_MAX: usize = 4096;

/// The parameters of [`PeerTracker`].
#[derive(Debug, Clone)]
pub(crate) struct PeersOptions {
    /// This daemon.
    pub(crate) me: Profile,
    /// The seed for all randomness.
    pub(crate) seed: u64,
    /// The maximum datagram size. It must fit the path with the smallest MTU, and be at least 1,000.
    pub(crate) datagram_bytes_max: usize,
    /// How many publishers a region has.
    pub(crate) publishers: usize,
    /// The maximum number of members. Further ones are ignored.
    pub(crate) members_max: usize,
}

impl PeersOptions {
    pub(crate) fn new(me: Profile, seed: u64) -> Self {
        Self { me, seed, datagram_bytes_max: 1100, publishers: 2, members_max: 10_000 }
    }
}

/// The state machine for membership, RTTs and link health.
pub(crate) struct PeerTracker {
    options: PeersOptions,
    membership: SwimMembership,
    links: LinkMonitors,
    round_trips: MeasuredRoundTrips,
    /// When this node last published its row, and that row.
    row_at: Duration,
    last_row: Vec<(Region, u32)>,
    built_at: Option<Duration>,
    tick_due: Duration,
    /// Whether the cluster file has selected the tuning.
    is_mesh_configured: bool,
    /// Whether that has changed since the last table.
    has_switched: bool,
    unreachable: UnreachableMembers,
    dials: Vec<NodeId>,
    rng: StdRng,
    dirty: bool,
    rejoined: u64,
    notices: VecDeque<PeerNotice>,
    sends: VecDeque<(NodeId, Bytes)>,
    table: Arc<PeerTable>,
    previous_table: Option<Arc<PeerTable>>,
    matrix: Arc<RegionMatrix>,
}

impl PeerTracker {
    /// Creates a tracker with no known peers.
    ///
    /// # Errors
    /// If this daemon's advertised address is invalid.
    pub(crate) fn new(options: PeersOptions, now: Duration) -> Result<Self, InvalidAddress> {
        let me = PoolIdentity::of(&options.me)?;
        let PeersOptions { seed, datagram_bytes_max, publishers, members_max, .. } = options;
        let node = me.node;
        Ok(Self {
            membership: SwimMembership::new(MembershipOptions { me, seed, datagram_bytes_max, publishers, members_max }, now),
            links: LinkMonitors::default(),
            round_trips: MeasuredRoundTrips::new(members_max),
            row_at: now,
            last_row: Vec::new(),
            built_at: None,
            tick_due: now,
            is_mesh_configured: false,
            has_switched: false,
            unreachable: UnreachableMembers::new(),
            dials: Vec::new(),
            rng: StdRng::seed_from_u64(!seed),
            dirty: true,
            rejoined: 0,
            notices: VecDeque::new(),
            sends: VecDeque::new(),
            table: Arc::new(PeerTable::empty(node)),
            previous_table: None,
            matrix: Arc::default(),
            options,
        })
    }

    /// The current snapshot; [`PeerTracker::refresh`] replaces it.
    pub(crate) fn table(&self) -> &Arc<PeerTable> {
        &self.table
    }

    /// The current matrix; [`PeerTracker::refresh`] replaces it.
    pub(crate) fn round_trips(&self) -> &Arc<RegionMatrix> {
        &self.matrix
    }

    /// The next datagram to send. Drain this after every call.
    pub(crate) fn poll_send(&mut self) -> Option<(NodeId, Bytes)> {
        self.sends.pop_front().or_else(|| self.membership.poll_send())
    }

    /// The next notice.
    pub(crate) fn poll_notice(&mut self) -> Option<PeerNotice> {
        self.notices.pop_front()
    }

    /// When to call [`PeerTracker::timeout`] next.
    pub(crate) fn next_timeout(&self) -> Duration {
        self.links.next_timeout().into_iter().chain([self.tick_due]).fold(self.membership.next_timeout(), Duration::min)
    }

    // ---- Events from the connections and the council.

    /// Records a member's address as given by the council. The member is listed as suspect until gossip or a connection confirms it.
    ///
    /// # Errors
    /// If the address is invalid. Nothing is changed.
    pub(crate) fn learn(&mut self, node: NodeId, region: Region, address: &str) -> Result<(), InvalidAddress> {
        self.membership.learn(node, region, Address::new(address)?);
        Ok(())
    }

    /// Records a connection, dialed by either side, whose greeting was accepted.
    ///
    /// # Errors
    /// If the peer's advertised address is invalid. Nothing is changed.
    pub(crate) fn connected(&mut self, now: Duration, peer: &Profile) -> Result<(), InvalidAddress> {
        let identity = PoolIdentity::of(peer)?;
        let node = identity.node;
        self.links.connected(now, node);
        self.unreachable.remove(&node);
        self.membership.connected(now, identity);
        self.greet(node);
        Ok(())
    }

    /// Records that the last connection to `node` has closed.
    pub(crate) fn disconnected(&mut self, now: Duration, node: NodeId) {
        self.links.disconnected(now, node);
        self.membership.disconnected(node);
    }

    /// Drops all state of a node that the council has removed.
    pub(crate) fn forget(&mut self, now: Duration, node: NodeId) {
        self.links.forget(node);
        self.round_trips.forget(node);
        self.membership.forget(now, node);
    }

    /// Records that this incarnation of `node` closed its connection because it is leaving.
    pub(crate) fn left(&mut self, now: Duration, node: NodeId, incarnation: Incarnation) {
        self.membership.left(now, node, incarnation);
    }

    /// Records a sample of the statistics of the connection to `node`.
    pub(crate) fn path(&mut self, now: Duration, node: NodeId, sample: PathSample) {
        self.round_trips.observe(now, node, sample.rtt);
        self.links.path(now, node, sample, self.round_trips.min(node));
    }

    /// Records the outcome of a call to `node`.
    pub(crate) fn call_ended(&mut self, now: Duration, node: NodeId, outcome: CallOutcome) {
        self.links.call_ended(now, node, outcome, self.round_trips.min(node));
    }

    /// Notifies all peers that this daemon is leaving. The caller must drain the datagrams before it closes the connections.
    pub(crate) fn leave(&mut self, now: Duration) {
        self.membership.leave(now);
    }

    // ---- Datagrams and timers.

    /// Handles a datagram from a peer.
    ///
    /// # Errors
    /// [`MalformedDatagram`] if the peer sent an invalid datagram. It is discarded.
    pub(crate) fn datagram(&mut self, now: Duration, wall: WallMicros, from: NodeId, bytes: &[u8]) -> Result<(), MalformedDatagram> {
        match ParsedDatagram::decode(bytes)? {
            ParsedDatagram::Pool(data) => self.membership.pool_datagram(now, from, data),
            ParsedDatagram::Message(message) => self.message(now, wall, from, message, bytes),
        }
    }

    fn message(
        &mut self,
        now: Duration,
        wall: WallMicros,
        from: NodeId,
        message: GossipMessage,
        bytes: &[u8],
    ) -> Result<(), MalformedDatagram> {
        match message {
            GossipMessage::Summary(records) => self.membership.summary(now, from, records, bytes),
            GossipMessage::Reach(report) => self.membership.reach_report(now, from, report)?,
            GossipMessage::Row(row) => self.row(now, from, row, bytes),
            GossipMessage::Beat(beat) => self.links.on_heartbeat(now, wall, from, &beat, self.round_trips.min(from)),
            GossipMessage::Ask => self.membership.send_member_list(now, from),
            GossipMessage::Suspected { scope: PoolScope::Local, identity, swim } => self.membership.suspected(now, from, &identity, swim),
            GossipMessage::Suspected { scope: PoolScope::Wide, .. } => {}
            GossipMessage::Sparse => self.adopt_from_peer(now, &MeshTuning::SPARSE),
            GossipMessage::Digest(digest) => self.membership.digest(now, from, digest),
            GossipMessage::Repair(known) => self.membership.repair(from, known),
            GossipMessage::Leave(record) => self.membership.leave_message(now, from, record)?,
        }
        Ok(())
    }

    fn row(&mut self, now: Duration, from: NodeId, row: RoundTripRow, bytes: &[u8]) {
        if self.round_trips.take(now, row) {
            self.membership.relay(from, bytes);
        }
    }

    /// Fires the timers that are due.
    pub(crate) fn timeout(&mut self, now: Duration, wall: WallMicros) {
        if let Some(lag) = self.membership.timeout(now) {
            self.links.discount_stall(now, lag);
            self.notice(PeerNotice::Stalled(lag));
        }
        self.send_heartbeats(now, wall);
        if self.tick_due <= now {
            self.tick_due = now + TICK;
            self.expire_unreachable(now);
            self.membership.send_digests();
            self.dial_unlinked_regions();
            self.round_trips.expire(now, self.tuning().row_expires);
            self.tune();
            self.publish_row(now);
        }
    }

    fn tune(&mut self) {
        let round_trips = &self.round_trips;
        self.membership.tune(|node| round_trips.recent_max(node));
    }

    /// If this node is a publisher, publishes its region's row of the RTT matrix when the row has changed or is due.
    fn publish_row(&mut self, now: Duration) {
        if !self.membership.is_publisher() {
            return;
        }
        let table = &self.table;
        let cells = self.round_trips.own_cells(|node| table.get(node).map(|peer| peer.identity.region.clone()));
        let tuning = self.tuning();
        let age = now.saturating_sub(self.row_at);
        let has_new_region = cells.len() != self.last_row.len();
        let has_changed = age >= tuning.row_every_min && differs_by(&self.last_row, &cells, tuning.row_noise_micros);
        let is_due = has_new_region || has_changed || age >= tuning.row_every;
        if cells.is_empty() || !is_due {
            return;
        }
        self.row_at = now;
        self.last_row.clone_from(&cells);
        let by = self.membership.next_stamp();
        let recipients = self.membership.recipients();
        for (part, cells) in (0..=u8::MAX).zip(pages(cells, self.options.datagram_bytes_max)) {
            let row = RoundTripRow { by, region: self.options.me.identity.region.clone(), part, cells };
            let datagram = message_datagram(&GossipMessage::Row(row.clone()));
            self.sends.extend(recipients.iter().map(|node| (*node, datagram.clone())));
            self.round_trips.take(now, row);
        }
    }

    /// How far the clock of each connected gateway is ahead of ours, in milliseconds. A large table's offsets are too old to confirm a jump.
    pub(crate) fn gateway_clock_offsets_ms(&self, now: Duration) -> Vec<(NodeId, i64)> {
        let gateways = self
            .membership
            .links()
            .iter()
            .filter(|node| self.table.get(**node).is_some_and(|peer| peer.gateway && peer.link.state != LinkState::Silent));
        gateways.filter_map(|node| Some((*node, self.links.clock_offset_ms(now, *node)?))).collect()
    }

    // ---- The table.

    /// Rebuilds the snapshots if needed. Returns whether the change is significant enough to wake watchers.
    pub(crate) fn refresh(&mut self, now: Duration) -> bool {
        if self.links.take_changed() {
            self.membership.set_silent_links(self.links.silent());
            self.dirty = true;
        }
        self.dirty |= self.membership.take_changed();
        let matrix = self.round_trips.take_matrix().map(Arc::new);
        let matrix_changed = matrix.is_some();
        if let Some(matrix) = matrix {
            self.matrix = matrix;
        }
        let scale = u32::try_from(self.table.peers.len()).unwrap_or(u32::MAX) / SMALL_TABLE_MAX;
        let pause = if self.dirty { REBUILD_PAUSE * scale } else { MEASUREMENTS_EVERY * scale.max(1) };
        if !self.has_switched && self.built_at.is_some_and(|at| now < at + pause) {
            return matrix_changed;
        }
        (self.dirty, self.built_at) = (false, Some(now));
        let previous = self.previous_table.take().and_then(Arc::into_inner);
        let table = self.build(now, previous);
        let changed = table.differs(&self.table) | std::mem::take(&mut self.has_switched);
        if changed {
            self.queue_notices(&table);
        }
        self.previous_table = Some(std::mem::replace(&mut self.table, Arc::new(table)));
        changed || matrix_changed
    }

    pub(crate) fn rejoin_count(&self) -> u64 {
        self.membership.rejoined()
    }

    /// Builds the table. If the one before the current table has the same members and no readers, it is overwritten in place.
    fn build(&self, now: Duration, previous: Option<PeerTable>) -> PeerTable {
        let (view, mut peers) = (self.membership.view(), previous.map(|table| table.peers).unwrap_or_default());
        let mut estimates = BTreeMap::new();
        let mut peer = |member: &MemberView<'_>, address| {
            let estimate = |region: &Region| *estimates.entry(region.clone()).or_insert_with(|| self.estimated_round_trip(region));
            self.peer(now, member, address, estimate)
        };
        if peers.keys().eq(view.iter().map(|member| &member.identity.node)) {
            peers.values_mut().zip(&view).for_each(|(old, member)| *old = peer(member, std::mem::take(&mut old.address)));
        } else {
            peers = view.iter().map(|member| (member.identity.node, peer(member, String::new()))).collect();
        }
        PeerTable {
            me: self.options.me.identity.node,
            peers,
            clock: self.links.clock(now),
            doubt: self.membership.local_health_score(),
            gateway: self.membership.is_gateway(),
        }
    }

    /// A member's entry. `address` is a buffer to reuse.
    fn peer(
        &self,
        now: Duration,
        member: &MemberView<'_>,
        mut address: String,
        estimate: impl FnOnce(&Region) -> Option<Duration>,
    ) -> Peer {
        let PoolIdentity { node, region, zone, store, incarnation, .. } = member.identity;
        let round_trip = self.round_trips.min(*node).or_else(|| estimate(region));
        address.clear();
        address.push_str(member.identity.address.as_str());
        Peer {
            identity: PeerIdentity { cluster: self.options.me.identity.cluster.clone(), region: region.clone(), node: *node },
            address,
            zone: zone.clone(),
            store: *store,
            incarnation: *incarnation,
            liveness: member.liveness,
            gateway: member.is_gateway,
            round_trip,
            round_trip_now: self.round_trips.latest(*node),
            link: self.link_health(member),
            clock_offset_ms: self.links.clock_offset_ms(now, *node),
            hedge_after: self.links.hedge_after(*node, round_trip),
        }
    }

    fn queue_notices(&mut self, after: &PeerTable) {
        let before = Arc::clone(&self.table);
        let mut known = before.peers.iter().peekable();
        for (node, peer) in &after.peers {
            while known.next_if(|(other, _)| *other < node).is_some() {}
            match known.next_if(|(other, _)| *other == node) {
                None => self.notice(PeerNotice::Joined(*node, peer.liveness)),
                Some((_, known)) => self.queue_peer_notices(*node, known, peer),
            }
        }
        if before.gateway != after.gateway {
            self.notice(PeerNotice::Gateway(after.gateway));
        }
        if self.membership.rejoined() > self.rejoined {
            self.rejoined = self.membership.rejoined();
            self.notice(PeerNotice::Rejoined);
        }
    }

    fn queue_peer_notices(&mut self, node: NodeId, before: &Peer, after: &Peer) {
        if after.incarnation > before.incarnation {
            self.notice(PeerNotice::Restarted(node));
        }
        if after.liveness != before.liveness {
            self.notice(PeerNotice::Liveness(node, after.liveness));
        }
        if after.link.state != before.link.state {
            self.notice(PeerNotice::Link(node, after.link.state));
        }
    }

    fn notice(&mut self, notice: PeerNotice) {
        if self.notices.len() < NOTICES_MAX {
            self.notices.push_back(notice);
        }
    }
}
