//! SWIM membership (rule M5): which nodes appear to be alive. This is only a hint, and safety does not depend on it.
//!
//! ```text
//!   region us-east                         region eu-west
//!   +--------------------------+           +--------------------------+
//!   | SWIM pool: all members   |           | SWIM pool: all members   |
//!   | publishers: the 2 lowest |           | publishers               |
//!   +-----------|--------------+           +------------|-------------+
//!               +----- records, digests and reports ----+
//!   publishers relay updates from other regions to their own region's members
//! ```
//!
//! - A *pool* is one SWIM group, and each region has one. Its [`publisher`]s are the lowest active node ids, so no election is needed, and
//!   a failed one is replaced as soon as its pool detects the failure. A publisher is always a gateway (M16).
//! - Members of other regions are kept in a [`directory`] of versioned records. Merging is commutative, associative and idempotent, and
//!   [`digest`]s repair lost updates.
//! - A publisher judges a whole region by its links to it ([`reachability`]).
//! - Timeouts follow the measured RTTs ([`timing`]), and a node checks its own health before it suspects others ([`local_health`]).
//! - Announcements to a new peer are repeated until it responds, because the first datagram on a new connection may be lost.
//!
//! This module is pure. The time is an argument of every call, randomness comes from a seed, and datagrams are returned as values. The same
//! seed and the same calls produce the same datagrams.

mod digest;
pub(crate) mod directory;
pub(crate) mod identity;
mod join;
pub(crate) mod local_health;
pub(crate) mod pool;
mod publisher;
pub(crate) mod reachability;
#[cfg(test)]
mod tests;
pub(crate) mod timing;
pub(crate) mod view;
pub(crate) mod wire;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use foca::Member;
use isochrone_ident::{Incarnation, NodeId, Region};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::digest::DigestRepair;
use self::directory::{MemberRecord, NodeDirectory};
use self::identity::{Address, PoolIdentity};
use self::local_health::{LAG_ALLOWED, LocalHealth};
use self::pool::{PoolEvent, SwimPool};
use self::reachability::{PublisherReports, RegionReachability};
use self::timing::p99;
use self::wire::{GossipMessage, MalformedDatagram, MessageStamp, MessageVersion, PoolScope, ReachReport, message_datagram, pool_datagram};
use crate::peers::Liveness;
use crate::tuning::MeshTuning;

/// How often the periodic tasks run: publisher selection, publishing, announcements and member list requests.
const MAINTENANCE_EVERY: Duration = Duration::from_millis(250);

/// How often the directory drops the records of nodes that died long ago.
const EXPIRE_EVERY: Duration = Duration::from_secs(60);

/// The parameters of [`SwimMembership`].
#[derive(Debug, Clone)]
pub(crate) struct MembershipOptions {
    pub(crate) me: PoolIdentity,
    pub(crate) seed: u64,
    pub(crate) datagram_bytes_max: usize,
    pub(crate) publishers: usize,
    pub(crate) members_max: usize,
}

/// When each periodic task is next due.
#[derive(Debug, Default)]
struct TaskSchedule {
    maintenance: Duration,
    expire: Duration,
    report: Duration,
    request_members: Duration,
}

/// The membership state machine. Its inputs are datagrams, timeouts and connection events. Its output is [`SwimMembership::poll_send`].
pub(crate) struct SwimMembership {
    options: MembershipOptions,
    rng: StdRng,
    health: LocalHealth,
    started: Duration,
    tuning: &'static MeshTuning,
    is_publisher: bool,
    /// When this node last became a publisher.
    elected_at: Duration,
    local: SwimPool,
    directory: NodeDirectory,
    /// The reports of this region's publishers, and those of other regions'.
    reports: PublisherReports,
    remote_reports: PublisherReports,
    contacts: BTreeMap<NodeId, PoolIdentity>,
    links: BTreeSet<NodeId>,
    /// The links whose heartbeats have stopped.
    silent_links: BTreeSet<NodeId>,
    forgotten: BTreeSet<NodeId>,
    list_sent_at: BTreeMap<NodeId, Duration>,
    published: BTreeMap<NodeId, MemberRecord>,
    reported: Vec<(Region, RegionReachability)>,
    /// The size of the local pool when the report was last considered.
    reported_members: usize,
    /// How often the last change to the report is still to be repeated.
    report_repetitions: u8,
    unlinked: BTreeMap<Region, (Duration, RegionReachability)>,
    repairs: BTreeMap<NodeId, DigestRepair>,
    message_sequence: u64,
    due: TaskSchedule,
    sends: VecDeque<(NodeId, Bytes)>,
    rejoined: u64,
    changed: bool,
    has_left: bool,
}

impl SwimMembership {
    pub(crate) fn new(options: MembershipOptions, now: Duration) -> Self {
        let mut rng = StdRng::seed_from_u64(options.seed);
        let local = SwimPool::new(options.me.clone(), options.datagram_bytes_max.saturating_sub(1), rng.random());
        let directory = NodeDirectory::new(options.members_max);
        let due = TaskSchedule { maintenance: now, expire: now, report: now, request_members: now };
        let mut membership = Self {
            options,
            rng,
            health: LocalHealth::default(),
            started: now,
            tuning: &MeshTuning::FULL,
            is_publisher: false,
            elected_at: now,
            local,
            directory,
            reports: PublisherReports::default(),
            remote_reports: PublisherReports::default(),
            contacts: BTreeMap::new(),
            links: BTreeSet::new(),
            silent_links: BTreeSet::new(),
            forgotten: BTreeSet::new(),
            list_sent_at: BTreeMap::new(),
            published: BTreeMap::new(),
            reported: Vec::new(),
            reported_members: 0,
            report_repetitions: 0,
            unlinked: BTreeMap::new(),
            repairs: BTreeMap::new(),
            message_sequence: 0,
            due,
            sends: VecDeque::new(),
            rejoined: 0,
            changed: true,
            has_left: false,
        };
        membership.process_pool_output(now);
        membership
    }

    fn own_region(&self) -> &Region {
        &self.options.me.region
    }

    fn me(&self) -> NodeId {
        self.options.me.node
    }

    /// The local health score, from 0 (healthy) to 8.
    pub(crate) fn local_health_score(&self) -> u8 {
        self.health.score()
    }

    /// How often this node was wrongly declared down and rejoined.
    pub(crate) fn rejoined(&self) -> u64 {
        self.rejoined
    }

    /// Whether this node is one of its region's publishers.
    pub(crate) fn is_publisher(&self) -> bool {
        self.is_publisher
    }

    /// Whether this node keeps links to other regions (M16).
    pub(crate) fn is_gateway(&self) -> bool {
        self.tuning.all_are_gateways || self.is_publisher
    }

    pub(crate) fn tuning(&self) -> &'static MeshTuning {
        self.tuning
    }

    pub(crate) fn set_tuning(&mut self, now: Duration, tuning: &'static MeshTuning) {
        self.tuning = tuning;
        self.changed = true;
        self.due.request_members = now;
    }

    /// The nodes to which there is a connection.
    pub(crate) fn links(&self) -> &BTreeSet<NodeId> {
        &self.links
    }

    /// Whether something visible changed since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    pub(crate) fn poll_send(&mut self) -> Option<(NodeId, Bytes)> {
        self.sends.pop_front()
    }

    pub(crate) fn next_timeout(&self) -> Duration {
        self.local.next_timeout().into_iter().fold(self.due.maintenance, Duration::min)
    }

    /// Fires the timers that are due. If the call is late, this process was stalled: the local health score rises, and the pool's timers
    /// are postponed by the lag. Returns the lag in that case.
    pub(crate) fn timeout(&mut self, now: Duration) -> Option<Duration> {
        if self.has_left {
            self.due.maintenance = now + MAINTENANCE_EVERY;
            return None;
        }
        let lag = now.saturating_sub(self.next_timeout());
        let lagged = lag > LAG_ALLOWED;
        if lagged {
            self.health.lagged(lag);
            self.local.shift(lag);
        }
        self.local.timeout(now, &mut self.health);
        if self.due.maintenance <= now {
            self.due.maintenance = now + MAINTENANCE_EVERY;
            self.maintenance(now);
        }
        self.process_pool_output(now);
        lagged.then_some(lag)
    }

    fn maintenance(&mut self, now: Duration) {
        if self.due.expire <= now {
            self.due.expire = now + EXPIRE_EVERY;
            self.changed |= self.directory.expire(now);
        }
        if self.local.active_count() == 0 {
            // There is no probe whose acknowledgement would do it.
            self.health.recover();
        }
        self.expire_reports(now);
        self.watch_unlinked(now);
        self.announce(now);
        self.request_members(now);
        self.notify_suspects();
        self.notify_down_members();
        self.publish();
        self.report(now);
    }

    /// Adapts the pool's timeouts to the measured RTTs (M6). `round_trip` returns a node's RTT, if it is known.
    pub(crate) fn tune(&mut self, round_trip: impl Fn(NodeId) -> Option<Duration>) {
        let measured = self.local.members().filter_map(|member| round_trip(member.id().node)).collect();
        self.local.tune(p99(measured), self.tuning);
    }

    /// Collects the pool's datagrams and events, and re-evaluates whether this node is a publisher.
    pub(crate) fn process_pool_output(&mut self, now: Duration) {
        while let Some((to, data)) = self.local.poll_send() {
            self.sends.push_back((to, pool_datagram(&data)));
        }
        while let Some(event) = self.local.poll_event() {
            self.changed = true;
            if let PoolEvent::Rejoined(_) = event {
                self.rejoined += 1;
            }
            self.due.maintenance = self.due.maintenance.min(now + MAINTENANCE_EVERY / 5);
        }
        self.elect(now);
    }

    fn send(&mut self, to: impl IntoIterator<Item = NodeId>, message: &GossipMessage) {
        let datagram = message_datagram(message);
        self.sends.extend(to.into_iter().map(|node| (node, datagram.clone())));
    }

    /// Returns the author and version for this node's next message.
    pub(crate) fn next_stamp(&mut self) -> MessageStamp {
        self.message_sequence += 1;
        MessageStamp {
            author: self.me(),
            edition: MessageVersion { incarnation: self.options.me.incarnation, number: self.message_sequence },
        }
    }

    /// This node's own record.
    fn own_record(&self, liveness: Liveness) -> MemberRecord {
        MemberRecord { identity: self.local.identity().clone(), swim: self.local.swim(), liveness }
    }

    // ---- Connection events.

    /// Records a member's address as given by the council. This also readmits a node that was removed.
    pub(crate) fn learn(&mut self, node: NodeId, region: Region, address: Address) {
        if node == self.me() {
            return;
        }
        self.forgotten.remove(&node);
        let unconfirmed = PoolIdentity::unconfirmed(node, region, address);
        let contact = self.contacts.entry(node).or_insert_with(|| unconfirmed.clone());
        if contact.version() == unconfirmed.version() {
            *contact = unconfirmed;
        }
        self.changed = true;
    }

    /// Records a new connection, which is direct evidence that this incarnation of the node is alive.
    pub(crate) fn connected(&mut self, now: Duration, identity: PoolIdentity) {
        let node = identity.node;
        if node == self.me() || self.has_left {
            return;
        }
        self.forgotten.remove(&node);
        self.links.insert(node);
        self.contacts.insert(node, identity.clone());
        if identity.region == *self.own_region() {
            self.local.saw_alive(now, identity, &mut self.health);
        } else {
            let changed = self.directory.merge(now, MemberRecord { identity, swim: 0, liveness: Liveness::Alive });
            self.changed |= changed;
        }
        self.due.maintenance = self.due.maintenance.min(now);
        self.process_pool_output(now);
    }

    /// Records that the last connection to `node` has closed. Its liveness is left to the pool.
    pub(crate) fn disconnected(&mut self, node: NodeId) {
        self.links.remove(&node);
        self.repairs.remove(&node);
    }

    /// Removes a node that the council has removed from the table and the pool. Gossip cannot bring it back.
    pub(crate) fn forget(&mut self, now: Duration, node: NodeId) {
        if let Some(record) = self.record(node) {
            self.pool_saw_down(now, &record.identity);
        }
        self.forgotten.insert(node);
        self.contacts.remove(&node);
        self.links.remove(&node);
        self.published.remove(&node);
        self.list_sent_at.remove(&node);
        self.repairs.remove(&node);
        self.directory.forget(node);
        self.changed = true;
        self.process_pool_output(now);
    }

    /// Records that this incarnation of `node` has left gracefully. The news can arrive after that of its restart.
    pub(crate) fn left(&mut self, now: Duration, node: NodeId, incarnation: Incarnation) {
        if let Some(record) = self.record(node).filter(|record| record.identity.incarnation <= incarnation) {
            self.merge_record(now, MemberRecord { liveness: Liveness::Left, ..record });
            self.process_pool_output(now);
        }
    }

    fn pool_saw_down(&mut self, now: Duration, identity: &PoolIdentity) {
        let known =
            self.local.members().map(Member::id).find(|id| id.node == identity.node && id.incarnation <= identity.incarnation).cloned();
        if let Some(known) = known {
            self.local.saw_down(now, known, &mut self.health);
        }
    }

    /// Notifies all connected peers that this node is leaving. Membership messages are neither sent nor processed afterwards.
    pub(crate) fn leave(&mut self, now: Duration) {
        if std::mem::replace(&mut self.has_left, true) {
            return;
        }
        let leave_message = GossipMessage::Leave(self.own_record(Liveness::Left));
        self.send(self.links.clone(), &leave_message);
        self.local.leave(now, &mut self.health);
        self.process_pool_output(now);
    }

    // ---- Datagrams.

    /// Handles a datagram for the region's pool.
    pub(crate) fn pool_datagram(&mut self, now: Duration, from: NodeId, data: &[u8]) -> Result<(), MalformedDatagram> {
        if self.has_left || self.forgotten.contains(&from) {
            return Ok(());
        }
        let result = self.local.datagram(now, from, &self.options.me.region, data, &mut self.health);
        self.process_pool_output(now);
        result
    }

    /// Merges a page of records. `datagram` is the message as received, so that it can be relayed unchanged.
    pub(crate) fn summary(&mut self, now: Duration, from: NodeId, records: Vec<MemberRecord>, datagram: &[u8]) {
        let mut changed = false;
        for record in records {
            changed |= self.merge_record(now, record);
        }
        if changed {
            self.relay(from, datagram);
        }
        self.process_pool_output(now);
    }

    /// Handles a publisher's reachability report.
    pub(crate) fn reach_report(&mut self, now: Duration, from: NodeId, report: ReachReport) -> Result<(), MalformedDatagram> {
        if report.by.author != from {
            return Err(MalformedDatagram::NotFromSender);
        }
        if self.local.is_active(from) {
            self.changed |= self.reports.take(now, report);
        } else if self.contacts.get(&from).is_some_and(|contact| contact.region != *self.own_region()) {
            self.changed |= self.remote_reports.take(now, report);
        }
        Ok(())
    }

    /// Handles a node's announcement that it is leaving.
    pub(crate) fn leave_message(&mut self, now: Duration, from: NodeId, record: MemberRecord) -> Result<(), MalformedDatagram> {
        if record.identity.node != from || record.liveness != Liveness::Left {
            return Err(MalformedDatagram::NotFromSender);
        }
        self.merge_record(now, record);
        self.process_pool_output(now);
        Ok(())
    }

    /// Merges a record from any source. Returns whether it was new.
    fn merge_record(&mut self, now: Duration, record: MemberRecord) -> bool {
        let node = record.identity.node;
        if self.has_left || self.forgotten.contains(&node) {
            return false;
        }
        if node == self.me() {
            self.refute(now, &record);
            return false;
        }
        if record.liveness == Liveness::Left {
            self.pool_saw_down(now, &record.identity);
        }
        if record.is_active() && record.identity.region == *self.own_region() {
            // The local pool may not know this node. Or it knows it only from a connection, which does not show rejoins and refutations.
            self.local.heard_alive(now, record.identity.clone(), record.swim, &mut self.health);
        }
        let changed = self.directory.merge(now, record);
        self.changed |= changed;
        changed
    }

    /// Notifies suspects directly, so that a live one can refute without waiting for gossip (Lifeguard's buddy system).
    fn notify_suspects(&mut self) {
        let suspects = self.local.suspects();
        // A suspicion in the directory has no timer, and its author may be gone. Only the suspect can clear it.
        let gossiped: Vec<_> = self
            .linked_records(Liveness::Suspect)
            .filter(|record| !self.is_outdated(record))
            .map(|record| (record.identity.clone(), record.swim))
            .collect();
        for (identity, swim) in suspects.into_iter().chain(gossiped) {
            self.send([identity.node], &GossipMessage::Suspected { scope: PoolScope::Local, identity, swim });
        }
    }

    /// The directory's records of connected peers that it lists as suspect, or as down.
    fn linked_records(&self, liveness: Liveness) -> impl Iterator<Item = &MemberRecord> {
        self.directory.doubted().filter(move |record| record.liveness == liveness && self.links.contains(&record.identity.node))
    }

    /// Whether the local pool has a newer record of the same node.
    fn is_outdated(&self, record: &MemberRecord) -> bool {
        self.local.members().any(|member| member.id().node == record.identity.node && Self::pool_record(member).supersedes(record))
    }

    /// Notifies connected peers that are recorded as down, so that they rejoin with a newer identity. The node that declared them down may
    /// have died since, and no other node would notify them.
    fn notify_down_members(&mut self) {
        let dead: Vec<MemberRecord> = self.linked_records(Liveness::Down).cloned().collect();
        for record in dead {
            self.send_records(&[record.identity.node], vec![record]);
        }
    }

    /// Handles a notification that this node is suspected in its region's pool.
    pub(crate) fn suspected(&mut self, now: Duration, from: NodeId, identity: &PoolIdentity, swim: u16) {
        if self.has_left {
            return;
        }
        self.local.suspected(now, from, identity, swim, &mut self.health);
        self.process_pool_output(now);
    }

    /// Rejoins with a newer identity if `record` declares the current one down.
    fn refute(&mut self, now: Duration, record: &MemberRecord) {
        if record.liveness == Liveness::Down && record.identity.version() == self.local.identity().version() {
            self.local.rejoin(now, &mut self.health);
        }
    }

    // ---- Queries.

    /// Converts a pool member to a record.
    fn pool_record(member: &Member<PoolIdentity>) -> MemberRecord {
        MemberRecord { identity: member.id().clone(), swim: member.incarnation(), liveness: pool::liveness_of(member) }
    }

    fn record(&self, node: NodeId) -> Option<MemberRecord> {
        let member = self.view().into_iter().find(|member| member.identity.node == node)?;
        Some(MemberRecord { identity: member.identity.clone(), swim: member.swim, liveness: member.liveness })
    }

    /// All gossiped records, before region reachability is applied: the newer of the directory's and the local pool's for each node.
    fn records(&self) -> BTreeMap<NodeId, MemberRecord> {
        self.records_where(|_| true)
    }

    /// Like [`Self::records`], with only those of the directory's records that are `wanted`.
    fn records_where(&self, wanted: impl Fn(&&MemberRecord) -> bool) -> BTreeMap<NodeId, MemberRecord> {
        let mut records: BTreeMap<_, _> =
            self.directory.records().filter(wanted).map(|record| (record.identity.node, record.clone())).collect();
        for record in self.local.members().map(Self::pool_record) {
            let node = record.identity.node;
            if records.get(&node).is_none_or(|known| record.supersedes(known)) {
                records.insert(node, record);
            }
        }
        records.retain(|node, _| !self.forgotten.contains(node));
        records
    }
}
