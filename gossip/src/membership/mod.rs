//! SWIM membership (rule M5): which nodes appear to be alive. This is only a hint, and safety does not depend on it.
//!
//! ```text
//!   region us-east                         region eu-west
//!   +--------------------------+           +--------------------------+
//!   | local pool: all members  |           | local pool: all members  |
//!   |   gateways: the 2 lowest |           |   gateways               |
//!   +-----------|--------------+           +------------|-------------+
//!               +------------- wide pool --------------+      gateways only
//!        summaries of a region's members ->  <- summaries
//!   gateways relay updates from other regions to their own region's members
//! ```
//!
//! - A *pool* is one SWIM group. Each region has a local pool, and the gateways of all regions form the wide pool. The gateways are the
//!   lowest active node ids in a local pool, so no election is needed, and a failed gateway is replaced as soon as its pool detects the
//!   failure.
//! - Members of other regions are kept in a [`directory`] of versioned records. Merging is commutative, associative and idempotent. If no
//!   gateway of a region responds, the wide pool marks the region as unreachable ([`reachability`]).
//! - Timeouts follow the measured RTTs ([`timing`]), and a node checks its own health before it suspects others ([`local_health`]).
//! - A sparse mesh has no wide pool, and repairs the directory by digests ([`sparse`]).
//! - Announcements to a new peer are repeated until it responds, because the first datagram on a new connection may be lost.
//!
//! This module is pure. The time is an argument of every call, randomness comes from a seed, and datagrams are returned as values. The same
//! seed and the same calls produce the same datagrams.

pub(crate) mod directory;
mod gateway;
pub(crate) mod identity;
mod join;
pub(crate) mod local_health;
pub(crate) mod pool;
pub(crate) mod reachability;
mod sparse;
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

use self::directory::{MemberRecord, NodeDirectory};
use self::identity::{Address, PoolIdentity};
use self::local_health::{LAG_ALLOWED, LocalHealth};
use self::pool::{PoolEvent, SwimPool};
use self::reachability::{GatewayReports, RegionReachability};
use self::sparse::DigestRepair;
use self::timing::{PoolScope, p99};
use self::wire::{GossipMessage, MalformedDatagram, MessageStamp, MessageVersion, ReachReport, message_datagram, pool_datagram};
use crate::peers::Liveness;

/// How often the periodic tasks run: gateway selection, publishing, announcements and member list requests.
const MAINTENANCE_EVERY: Duration = Duration::from_millis(250);

/// How often the directory drops the records of nodes that died long ago.
const EXPIRE_EVERY: Duration = Duration::from_secs(60);

/// The parameters of [`SwimMembership`].
#[derive(Debug, Clone)]
pub(crate) struct MembershipOptions {
    pub(crate) me: PoolIdentity,
    pub(crate) seed: u64,
    pub(crate) datagram_bytes_max: usize,
    pub(crate) gateways: usize,
    pub(crate) members_max: usize,
}

/// When each periodic task is next due.
#[derive(Debug, Default)]
struct TaskSchedule {
    maintenance: Duration,
    expire: Duration,
    refresh: Duration,
    report: Duration,
    request_members: Duration,
}

/// The membership state machine. Its inputs are datagrams, timeouts and connection events. Its output is [`SwimMembership::poll_send`].
pub(crate) struct SwimMembership {
    options: MembershipOptions,
    rng: StdRng,
    health: LocalHealth,
    started: Duration,
    is_sparse: bool,
    is_gateway: bool,
    /// When this node last became a gateway.
    elected_at: Duration,
    local: SwimPool,
    /// Exists while this node is a gateway in a full mesh.
    wide: Option<SwimPool>,
    /// The `rejoins` of this node's next identity in the wide pool. It must supersede the identity that last left the pool.
    wide_rejoins: u32,
    directory: NodeDirectory,
    reports: GatewayReports,
    contacts: BTreeMap<NodeId, PoolIdentity>,
    links: BTreeSet<NodeId>,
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
        let local = SwimPool::new(PoolScope::Local, options.me.clone(), options.datagram_bytes_max.saturating_sub(1), rng.random());
        let directory = NodeDirectory::new(options.members_max);
        let due = TaskSchedule { maintenance: now, expire: now, refresh: now, report: now, request_members: now };
        let mut membership = Self {
            options,
            rng,
            health: LocalHealth::default(),
            started: now,
            is_sparse: false,
            is_gateway: false,
            elected_at: now,
            local,
            wide: None,
            wide_rejoins: 0,
            directory,
            reports: GatewayReports::default(),
            contacts: BTreeMap::new(),
            links: BTreeSet::new(),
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

    /// Whether this node is one of its region's gateways.
    pub(crate) fn is_gateway(&self) -> bool {
        self.is_gateway
    }

    pub(crate) fn is_sparse(&self) -> bool {
        self.is_sparse
    }

    /// Whether something visible changed since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    pub(crate) fn poll_send(&mut self) -> Option<(NodeId, Bytes)> {
        self.sends.pop_front()
    }

    pub(crate) fn next_timeout(&self) -> Duration {
        let pools = [self.local.next_timeout(), self.wide.as_ref().and_then(SwimPool::next_timeout)];
        pools.into_iter().flatten().fold(self.due.maintenance, Duration::min)
    }

    /// Fires the timers that are due. If the call is late, this process was stalled: the local health score rises, and the pools' timers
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
            self.pools().for_each(|pool| pool.shift(lag));
        }
        self.local.timeout(now, &mut self.health);
        if let Some(wide) = &mut self.wide {
            wide.timeout(now, &mut self.health);
        }
        if self.due.maintenance <= now {
            self.due.maintenance = now + MAINTENANCE_EVERY;
            self.maintenance(now);
        }
        self.process_pool_output(now);
        lagged.then_some(lag)
    }

    fn pools(&mut self) -> impl Iterator<Item = &mut SwimPool> {
        std::iter::once(&mut self.local).chain(&mut self.wide)
    }

    fn maintenance(&mut self, now: Duration) {
        if self.due.expire <= now {
            self.due.expire = now + EXPIRE_EVERY;
            self.changed |= self.directory.expire(now);
        }
        self.expire_reports(now);
        self.watch_unlinked(now);
        self.announce(now);
        self.request_members(now);
        self.notify_suspects();
        self.notify_down_members();
        self.publish(now);
        self.report(now);
    }

    /// Adapts the pools' timeouts to the measured RTTs (M6). `round_trip` returns a node's RTT, if it is known.
    pub(crate) fn tune(&mut self, round_trip: impl Fn(NodeId) -> Option<Duration>) {
        let is_sparse = self.is_sparse;
        self.pools().for_each(|pool| {
            let measured = pool.members().filter_map(|member| round_trip(member.id().node)).collect();
            pool.tune(p99(measured), is_sparse);
        });
    }

    /// Collects the pools' datagrams and events, and re-evaluates whether this node is a gateway.
    pub(crate) fn process_pool_output(&mut self, now: Duration) {
        let mut events = Vec::new();
        self.drain_pools(&mut events);
        for event in events {
            self.changed = true;
            if let PoolEvent::Rejoined(_) = event {
                self.rejoined += 1;
            }
            self.due.maintenance = self.due.maintenance.min(now + MAINTENANCE_EVERY / 5);
        }
        if self.elect(now) {
            self.drain_pools(&mut Vec::new());
        }
    }

    fn drain_pools(&mut self, events: &mut Vec<PoolEvent>) {
        for pool in std::iter::once(&mut self.local).chain(&mut self.wide) {
            while let Some((to, data)) = pool.poll_send() {
                self.sends.push_back((to, pool_datagram(pool.scope(), &data)));
            }
            events.extend(std::iter::from_fn(|| pool.poll_event()));
        }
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

    /// Records that the last connection to `node` has closed. Its liveness is left to the pools.
    pub(crate) fn disconnected(&mut self, node: NodeId) {
        self.links.remove(&node);
        self.repairs.remove(&node);
    }

    /// Removes a node that the council has removed from the table and the pools. Gossip cannot bring it back.
    pub(crate) fn forget(&mut self, now: Duration, node: NodeId) {
        if let Some(record) = self.record(node) {
            self.pools_saw_down(now, &record.identity);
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

    fn pools_saw_down(&mut self, now: Duration, identity: &PoolIdentity) {
        let Self { local, wide, health, .. } = self;
        for pool in std::iter::once(local).chain(wide) {
            let known =
                pool.members().map(Member::id).find(|id| id.node == identity.node && id.incarnation <= identity.incarnation).cloned();
            if let Some(known) = known {
                pool.saw_down(now, known, health);
            }
        }
    }

    /// Notifies all connected peers that this node is leaving. Membership messages are neither sent nor processed afterwards.
    pub(crate) fn leave(&mut self, now: Duration) {
        if std::mem::replace(&mut self.has_left, true) {
            return;
        }
        let leave_message = GossipMessage::Leave(self.own_record(Liveness::Left));
        self.send(self.links.clone(), &leave_message);
        let Self { local, wide, health, .. } = self;
        std::iter::once(local).chain(wide).for_each(|pool| pool.leave(now, health));
        self.drain_pools(&mut Vec::new());
    }

    // ---- Datagrams.

    /// Handles a datagram for one of the pools.
    pub(crate) fn pool_datagram(&mut self, now: Duration, from: NodeId, scope: PoolScope, data: &[u8]) -> Result<(), MalformedDatagram> {
        if self.has_left || self.forgotten.contains(&from) {
            return Ok(());
        }
        let region = self.options.me.region.clone();
        let pool = match scope {
            PoolScope::Local => Some(&mut self.local),
            PoolScope::Wide => self.wide.as_mut(),
        };
        let result = match pool {
            Some(pool) => pool.datagram(now, from, &region, data, &mut self.health),
            // The sender wrongly believes that this node is a gateway. The member list shows it the real ones.
            None => {
                self.send_member_list(now, from);
                Ok(())
            }
        };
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

    /// Handles a reachability report from one of this region's gateways.
    pub(crate) fn reach_report(&mut self, now: Duration, from: NodeId, report: ReachReport) -> Result<(), MalformedDatagram> {
        if report.by.author != from {
            return Err(MalformedDatagram::NotFromSender);
        }
        if self.local.is_active(from) {
            self.changed |= self.reports.take(now, report);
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
            self.pools_saw_down(now, &record.identity);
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
        let suspects: Vec<_> =
            self.pools().flat_map(|pool| pool.suspects().into_iter().map(|suspect| (pool.scope(), suspect)).collect::<Vec<_>>()).collect();
        // A suspicion in the directory has no timer, and its author may be gone. Only the suspect can clear it.
        let gossiped: Vec<_> = self
            .linked_records(Liveness::Suspect)
            .filter(|record| !self.is_outdated(record))
            .map(|record| (PoolScope::Local, (record.identity.clone(), record.swim)))
            .collect();
        for (scope, (identity, swim)) in suspects.into_iter().chain(gossiped) {
            self.send([identity.node], &GossipMessage::Suspected { scope, identity, swim });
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

    /// Handles a notification that this node is suspected in the pool `scope`.
    pub(crate) fn suspected(&mut self, now: Duration, from: NodeId, scope: PoolScope, identity: &PoolIdentity, swim: u16) {
        let Self { local, wide, health, .. } = self;
        let pool = match scope {
            PoolScope::Local => Some(local),
            PoolScope::Wide => wide.as_mut(),
        };
        if let Some(pool) = pool.filter(|_| !self.has_left) {
            pool.suspected(now, from, identity, swim, health);
        }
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

    /// The reachability of each other region.
    fn reachabilities(&self) -> BTreeMap<Region, RegionReachability> {
        if !self.is_gateway {
            return self.reports.regions();
        }
        let mut regions: BTreeMap<Region, RegionReachability> =
            self.unlinked.iter().map(|(region, (_, reach))| (region.clone(), *reach)).collect();
        if self.is_sparse {
            let linked = self.linked_regions().into_iter().filter(|region| *region != self.own_region());
            regions.extend(linked.map(|region| (region.clone(), RegionReachability::Reachable)));
        }
        for member in self.wide.iter().flat_map(SwimPool::members).filter(|member| member.id().region != *self.own_region()) {
            let reach = RegionReachability::of(Self::pool_record(member).liveness);
            let known = regions.entry(member.id().region.clone()).or_insert(reach);
            *known = (*known).max(reach);
        }
        regions
    }
}
