//! Per-link health (rule M6). It lets routing avoid a bad link within a second or two, long before SWIM declares a node down.
//!
//! A gateway sends heartbeats on all of its links. A heartbeat reports how long ago its sender last heard from the receiver, and
//! how many of the receiver's last sixteen heartbeats arrived. Two gateways therefore know the state of both directions:
//!
//! ```text
//!   we hear them   they hear us
//!       yes            yes        Healthy, or Lossy, or Failing if calls still time out
//!       yes            no         Unheard: a one-way partition towards them
//!       no             ?          Silent: a one-way partition towards us, or a dead peer
//! ```
//!
//! On other links (M16), heartbeats only carry the clock. Such a link is closed if it does not work (see `activity`).
//!
//! Call failures expire, so an avoided link is occasionally tried again.

pub(crate) mod clock;
pub(crate) mod latency;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isochrone_ident::{NodeId, WallMicros};
use serde::{Deserialize, Serialize};

use self::clock::ClockOffsets;
pub use self::clock::{CLOCK_ALARM_MS, ClockVerdict};
use self::latency::CallLatencies;
use crate::tuning::MeshTuning;

/// The shortest heartbeat interval with up to [`PEERS_AT_FULL_RATE`] links. With more, it grows with their number up to the maximum.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_millis(500);
const PEERS_AT_FULL_RATE: u32 = 256;

/// How many heartbeats may be missed before a direction counts as partitioned, and the allowance for jitter.
const HEARTBEATS_MISSED_MAX: u32 = 3;
const JITTER: Duration = Duration::from_millis(100);

/// The loss rate, in thousandths, at which a link is avoided.
const LOSSY_PERMILLE: u16 = 250;

/// The number of consecutive failed calls at which a link is avoided.
const FAILURES_MAX: u32 = 3;

/// Failures are ignored once the last one is this old.
const FAILURES_AGE: Duration = Duration::from_secs(3);

/// The minimum number of packets between two samples for their loss rate to be meaningful.
const PACKETS_MIN: u64 = 10;

/// The state of a link. The failure states are checked in this order, and the first that applies is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LinkState {
    /// Both directions work.
    Healthy,
    /// There is no connection.
    #[default]
    Disconnected,
    /// The peer's heartbeats do not arrive here.
    Silent,
    /// Our heartbeats do not arrive at the peer.
    Unheard,
    /// Calls fail or time out, although heartbeats arrive.
    Failing,
    /// At least a quarter of the packets are lost in one direction.
    Lossy,
}

impl LinkState {
    /// The name used in logs, metrics and API responses.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Disconnected => "disconnected",
            Self::Silent => "silent",
            Self::Unheard => "unheard",
            Self::Failing => "failing",
            Self::Lossy => "lossy",
        }
    }
}

/// The health of a link, for routing and for operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct LinkHealth {
    /// The link's state.
    pub state: LinkState,
    /// 0 (useless) to 100 (perfect).
    pub score: u8,
    /// The worse direction's loss, in thousandths.
    pub loss_permille: u16,
    /// The number of calls that failed or timed out since the last response.
    pub failures: u32,
}

impl LinkHealth {
    /// Whether the link is healthy. Routing prefers healthy links.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.state == LinkState::Healthy
    }
}

/// A sample of a connection's QUIC statistics. The counts are totals for that connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PathSample {
    /// The smoothed RTT.
    pub rtt: Duration,
    /// Packets sent.
    pub sent_packets: u64,
    /// Packets declared lost.
    pub lost_packets: u64,
    /// Identifies the connection. A replacement connection has a different number.
    pub link: u64,
}

/// How a call ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallOutcome {
    /// The peer responded or refused, with this latency.
    Answered(Duration),
    /// Its deadline passed.
    TimedOut,
    /// The link failed during the call.
    Failed,
}

/// A heartbeat. It is small, so that it fits any path that works at all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    /// Counts the sender's heartbeats on this link.
    pub(crate) sequence: u32,
    /// The interval until the next heartbeat, in milliseconds.
    pub(crate) every_ms: u16,
    /// The sender's wall clock.
    pub(crate) wall: WallMicros,
    /// The sender's reception of the receiver's heartbeats. `None` if none has arrived on this connection.
    pub(crate) heard: Option<ReceptionReport>,
}

/// How well one side receives the other's heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReceptionReport {
    /// The time since the last heartbeat arrived, in milliseconds.
    pub(crate) ago_ms: u32,
    /// How many of the last [`WINDOW`] heartbeats arrived.
    pub(crate) received: u8,
    /// How many were expected: [`WINDOW`], or fewer on a new link.
    pub(crate) expected: u8,
}

/// The number of heartbeats over which loss is measured.
const WINDOW: u32 = 16;

/// A sliding window of the heartbeats received from a peer.
#[derive(Debug, Default)]
struct HeartbeatWindow {
    last: Option<(Duration, u32)>,
    /// Bit 0 is the last heartbeat, bit 1 the one before.
    received_bits: u16,
    expected: u32,
    every: Duration,
}

impl HeartbeatWindow {
    fn take(&mut self, now: Duration, beat: &Heartbeat) {
        let advance = match self.last {
            // Ignore a reordered or duplicate heartbeat.
            Some((_, last)) if beat.sequence <= last => return,
            Some((_, last)) => beat.sequence - last,
            None => 1,
        };
        self.received_bits = self.received_bits.checked_shl(advance).unwrap_or(0) | 1;
        self.expected = self.expected.saturating_add(advance).min(WINDOW);
        self.last = Some((now, beat.sequence));
        self.every = Duration::from_millis(u64::from(beat.every_ms)).clamp(HEARTBEAT_INTERVAL, MeshTuning::SPARSE.link_heartbeat);
    }

    fn report(&self, now: Duration) -> Option<ReceptionReport> {
        let (at, _) = self.last?;
        let ago_ms = u32::try_from(now.saturating_sub(at).as_millis()).unwrap_or(u32::MAX);
        Some(ReceptionReport { ago_ms, received: self.received(), expected: u8::try_from(self.expected).unwrap_or(u8::MAX) })
    }

    fn received(&self) -> u8 {
        u8::try_from(self.received_bits.count_ones()).unwrap_or(u8::MAX)
    }

    fn loss_permille(&self) -> u16 {
        loss_permille(u32::from(self.received()), self.expected)
    }
}

/// The loss rate in thousandths. It is 0 until half a window of heartbeats has been expected.
fn loss_permille(received: u32, expected: u32) -> u16 {
    if expected < WINDOW / 2 {
        return 0;
    }
    u16::try_from(expected.saturating_sub(received) * 1000 / expected).unwrap_or(1000)
}

/// The heartbeats of a link, as this end sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum HeartbeatMode {
    /// This end sends none.
    Off,
    /// This end sends them, and expects none.
    Send,
    /// Both ends send them, so missing ones count against the link.
    #[default]
    Exchange,
}

#[derive(Debug, Default)]
struct LinkMonitor {
    /// When the connection was established, or its mode last changed.
    connected: Option<Duration>,
    mode: HeartbeatMode,
    heartbeats_sent: u32,
    inbound: HeartbeatWindow,
    /// When the peer's last heartbeat arrived, and the reception that it reported.
    peer_report: Option<(Duration, Option<ReceptionReport>)>,
    failures: u32,
    failed_at: Duration,
    path: Option<PathSample>,
    path_loss_permille: u16,
    latencies: CallLatencies,
    offsets: ClockOffsets,
    health: LinkHealth,
}

impl LinkMonitor {
    fn recent_failures(&self, now: Duration) -> u32 {
        if now.saturating_sub(self.failed_at) < FAILURES_AGE { self.failures } else { 0 }
    }

    /// Forgets the heartbeats that have arrived so far.
    fn restart(&mut self, now: Duration) {
        self.connected = Some(now);
        self.inbound = HeartbeatWindow::default();
        self.peer_report = None;
    }

    fn next_heartbeat(&mut self, now: Duration, wall: WallMicros, every: Duration) -> Heartbeat {
        self.heartbeats_sent = self.heartbeats_sent.wrapping_add(1);
        let every_ms = u16::try_from(every.as_millis()).unwrap_or(u16::MAX);
        Heartbeat { sequence: self.heartbeats_sent, every_ms, wall, heard: self.inbound.report(now) }
    }

    fn evaluate(&self, now: Duration, round_trip: Option<Duration>, every: Duration) -> LinkHealth {
        let failures = self.recent_failures(now);
        let reported_loss =
            self.peer_report.and_then(|(_, heard)| heard).map_or(0, |heard| loss_permille(heard.received.into(), heard.expected.into()));
        let loss_permille = self.inbound.loss_permille().max(reported_loss).max(self.path_loss_permille);
        let state = self.state(now, round_trip.unwrap_or_default(), every, failures, loss_permille);
        LinkHealth { state, score: score(state, loss_permille, failures), loss_permille, failures }
    }

    fn state(&self, now: Duration, round_trip: Duration, every: Duration, failures: u32, loss_permille: u16) -> LinkState {
        let Some(since) = self.connected else { return LinkState::Disconnected };
        if self.mode != HeartbeatMode::Exchange {
            // Loss is not considered, because an avoided link would send too little to show that it has ended.
            return if failures < FAILURES_MAX { LinkState::Healthy } else { LinkState::Failing };
        }
        let timeout = |every: Duration| every * HEARTBEATS_MISSED_MAX + JITTER + round_trip / 2;
        let heard_at = self.inbound.last.map_or(since, |(at, _)| at.max(since));
        if now.saturating_sub(heard_at) > timeout(self.inbound.every.max(every)) {
            return LinkState::Silent;
        }
        if self.peer_silence(now, since) > timeout(every) {
            return LinkState::Unheard;
        }
        match (failures, loss_permille) {
            (FAILURES_MAX.., _) => LinkState::Failing,
            (_, LOSSY_PERMILLE..) => LinkState::Lossy,
            _ => LinkState::Healthy,
        }
    }

    /// How long the peer had not heard from us, according to its last report. If it has never heard from us, the age of the connection.
    fn peer_silence(&self, now: Duration, since: Duration) -> Duration {
        match self.peer_report {
            Some((at, Some(heard))) if at >= since => Duration::from_millis(heard.ago_ms.into()),
            Some((at, None)) if at >= since => now.saturating_sub(since),
            _ => Duration::ZERO,
        }
    }

    fn observe_path(&mut self, sample: PathSample) {
        let before =
            self.path.filter(|before| before.link == sample.link).unwrap_or(PathSample { link: sample.link, ..PathSample::default() });
        let sent = sample.sent_packets.saturating_sub(before.sent_packets);
        if sent < PACKETS_MIN {
            return;
        }
        let lost = sample.lost_packets.saturating_sub(before.lost_packets).min(sent);
        let permille = u16::try_from(lost * 1000 / sent).unwrap_or(1000);
        self.path_loss_permille = (self.path_loss_permille * 3 + permille) / 4;
        self.path = Some(sample);
    }
}

fn score(state: LinkState, loss_permille: u16, failures: u32) -> u8 {
    let best = match state {
        LinkState::Disconnected | LinkState::Silent => 0,
        LinkState::Unheard => 10,
        LinkState::Failing => 30,
        LinkState::Lossy => 50,
        LinkState::Healthy => 100,
    };
    let penalty = u32::from(loss_permille) / 10 + failures.min(5) * 10;
    u8::try_from(100u32.saturating_sub(penalty).min(best)).unwrap_or(0)
}

/// The health monitors of all of this node's links.
#[derive(Debug, Default)]
pub(crate) struct LinkMonitors {
    links: BTreeMap<NodeId, LinkMonitor>,
    connected: BTreeSet<NodeId>,
    /// The links that get their first heartbeat at once, because a daemon accepts no writes until it has compared its clock.
    new: BTreeMap<NodeId, Duration>,
    /// When all links get their next heartbeat.
    due: Duration,
    interval_min: Duration,
    changed: bool,
}

impl LinkMonitors {
    /// The heartbeat interval. It grows with the number of links, to limit the heartbeat traffic in a large mesh.
    fn every(&self) -> Duration {
        let peers = u32::try_from(self.connected.len()).unwrap_or(u32::MAX);
        (HEARTBEAT_INTERVAL * peers / PEERS_AT_FULL_RATE).clamp(HEARTBEAT_INTERVAL, HEARTBEAT_INTERVAL_MAX).max(self.interval_min)
    }

    /// Changes the heartbeat interval. Every link starts again as if it were new.
    pub(crate) fn set_interval(&mut self, now: Duration, interval: Duration) {
        self.interval_min = interval;
        self.due = now;
        for node in self.connected.clone() {
            self.connected(now, node);
        }
    }

    /// Records a new or replacement connection.
    pub(crate) fn connected(&mut self, now: Duration, node: NodeId) {
        self.links.entry(node).or_default().restart(now);
        if self.connected.insert(node) {
            self.new.insert(node, now);
        }
        self.evaluate(now, node, None);
    }

    pub(crate) fn disconnected(&mut self, now: Duration, node: NodeId) {
        if let Some(link) = self.links.get_mut(&node) {
            link.connected = None;
            self.connected.remove(&node);
            self.new.remove(&node);
            self.evaluate(now, node, None);
        }
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.links.remove(&node);
        self.connected.remove(&node);
        self.new.remove(&node);
        self.changed = true;
    }

    pub(crate) fn next_timeout(&self) -> Option<Duration> {
        if self.connected.is_empty() {
            return None;
        }
        Some(self.new.values().copied().fold(self.due, Duration::min))
    }

    /// Evaluates the links that are due, and returns their heartbeats.
    pub(crate) fn due_heartbeats(
        &mut self,
        now: Duration,
        wall: WallMicros,
        round_trip: impl Fn(NodeId) -> Option<Duration>,
        mode_of: impl Fn(NodeId) -> HeartbeatMode,
    ) -> Vec<(NodeId, Heartbeat)> {
        let every = self.every();
        let mut nodes: Vec<NodeId> = std::mem::take(&mut self.new).into_keys().collect();
        if self.due <= now {
            self.due = now + every;
            nodes = self.connected.iter().copied().collect();
        }
        let mut beats = Vec::new();
        for node in nodes {
            let Some(link) = self.links.get_mut(&node) else { continue };
            let mode = mode_of(node);
            if link.mode != mode {
                link.mode = mode;
                link.restart(now);
            }
            if mode != HeartbeatMode::Off {
                beats.push((node, link.next_heartbeat(now, wall, every)));
            }
            self.evaluate(now, node, round_trip(node));
        }
        beats
    }

    /// The connected peers whose heartbeats have stopped.
    pub(crate) fn silent(&self) -> BTreeSet<NodeId> {
        self.connected.iter().copied().filter(|node| self.health(*node).state == LinkState::Silent).collect()
    }

    /// Records a received heartbeat.
    pub(crate) fn on_heartbeat(&mut self, now: Duration, wall: WallMicros, from: NodeId, beat: &Heartbeat, round_trip: Option<Duration>) {
        let Some(link) = self.links.get_mut(&from).filter(|link| link.connected.is_some()) else { return };
        link.inbound.take(now, beat);
        link.peer_report = Some((now, beat.heard));
        link.offsets.push(now, beat.wall, wall, round_trip.unwrap_or_default());
        self.evaluate(now, from, round_trip);
    }

    pub(crate) fn path(&mut self, now: Duration, node: NodeId, sample: PathSample, round_trip: Option<Duration>) {
        if let Some(link) = self.links.get_mut(&node) {
            link.observe_path(sample);
            link.offsets.set_queued(sample.rtt.saturating_sub(round_trip.unwrap_or(sample.rtt)));
            self.evaluate(now, node, round_trip);
        }
    }

    pub(crate) fn call_ended(&mut self, now: Duration, node: NodeId, outcome: CallOutcome, round_trip: Option<Duration>) {
        let Some(link) = self.links.get_mut(&node) else { return };
        match outcome {
            CallOutcome::Answered(latency) => {
                link.failures = 0;
                link.latencies.push(latency);
            }
            CallOutcome::TimedOut | CallOutcome::Failed => {
                link.failures = link.failures.saturating_add(1);
                link.failed_at = now;
            }
        }
        self.evaluate(now, node, round_trip);
    }

    /// Discounts a stall of this process that lasted `by`, so that peers do not appear to have been silent during it.
    pub(crate) fn discount_stall(&mut self, now: Duration, by: Duration) {
        let shifted = |at: Duration| (at + by).min(now);
        for link in self.links.values_mut() {
            if let Some((at, _)) = &mut link.inbound.last {
                *at = shifted(*at);
            }
            link.connected = link.connected.map(shifted);
            if let Some((at, _)) = &mut link.peer_report {
                *at = shifted(*at);
            }
        }
    }

    fn evaluate(&mut self, now: Duration, node: NodeId, round_trip: Option<Duration>) {
        let every = self.every();
        if let Some(link) = self.links.get_mut(&node) {
            let health = link.evaluate(now, round_trip, every);
            self.changed |= health.state != link.health.state;
            link.health = health;
        }
    }

    /// Whether a link's state changed since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    pub(crate) fn health(&self, node: NodeId) -> LinkHealth {
        self.links.get(&node).map(|link| link.health).unwrap_or_default()
    }

    pub(crate) fn hedge_after(&self, node: NodeId, round_trip: Option<Duration>) -> Duration {
        self.links
            .get(&node)
            .map_or_else(|| CallLatencies::default().hedge_after(round_trip), |link| link.latencies.hedge_after(round_trip))
    }

    /// How far that node's clock is ahead of ours, in milliseconds.
    pub(crate) fn clock_offset_ms(&self, now: Duration, node: NodeId) -> Option<i64> {
        self.links.get(&node)?.offsets.offset_ms(now)
    }

    /// Compares this node's clock with those of the connected peers.
    pub(crate) fn clock(&self, now: Duration) -> ClockVerdict {
        let connected = self.links.iter().filter(|(_, link)| link.connected.is_some());
        ClockVerdict::of(connected.filter_map(|(node, _)| self.clock_offset_ms(now, *node)).collect())
    }
}

#[cfg(test)]
mod tests;
