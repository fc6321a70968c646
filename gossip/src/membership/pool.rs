//! One SWIM pool: a wrapper around foca that controls its timers, its randomness and its failure verdicts.
//!
//! foca decides which timers to set. This module decides their durations, from the measured RTTs ([`PoolTiming`]) and the local health
//! score ([`LocalHealth`]). Timers fire in the order of their due times (foca issue 26 shows what happens otherwise).
//!
//! foca has no notion of local health, so the pool intervenes in two places while this node is degraded. It completes a failed probe with a
//! synthetic acknowledgement before foca evaluates the probe, and it defers the timer that would declare a suspect down.

use std::collections::{BTreeMap, VecDeque};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use bytes::Bytes;
use foca::{
    Codec, Foca, Header, Member, Message, NoCustomBroadcast, OwnedNotification, PeriodicParams, PostcardCodec, Runtime, State, Timer,
};
use isochrone_ident::{NodeId, Region};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::identity::PoolIdentity;
use super::local_health::{DEFERRALS_MAX, IGNORED_FAILURES_MAX, LocalHealth};
use super::timing::{PoolTiming, transmissions};
use super::wire::MalformedDatagram;
use crate::peers::Liveness;
use crate::tuning::MeshTuning;

/// How long a dead member is remembered. This is long enough that no gossip about it being alive is still circulating.
pub(crate) const REMEMBER_DOWN: Duration = Duration::from_secs(24 * 3600);

/// The number of members that are asked for an indirect probe, and the gossip fanout (SWIM section 3.1: k).
const INDIRECT_PROBES: NonZeroUsize = NonZeroUsize::new(3).expect("three is not zero");

/// How often foca announces to a random member, to learn of members that it has missed.
const ANNOUNCE_EVERY: Duration = Duration::from_secs(30);

/// The actions that foca has requested, in order.
#[derive(Default)]
struct FocaActions {
    sends: VecDeque<(PoolIdentity, Bytes)>,
    timers: VecDeque<Timer<PoolIdentity>>,
    notifications: VecDeque<OwnedNotification<PoolIdentity>>,
}

impl Runtime<PoolIdentity> for FocaActions {
    fn notify(&mut self, notification: foca::Notification<'_, PoolIdentity>) {
        self.notifications.push_back(notification.to_owned());
    }

    fn send_to(&mut self, to: PoolIdentity, data: &[u8]) {
        self.sends.push_back((to, Bytes::copy_from_slice(data)));
    }

    fn submit_after(&mut self, event: Timer<PoolIdentity>, _foca_would_wait: Duration) {
        self.timers.push_back(event);
    }
}

/// A direct probe in flight.
#[derive(Debug)]
struct DirectProbe {
    target: PoolIdentity,
    number: u8,
    acked: bool,
}

/// An event that a pool reports to its owner, for logs, metrics and the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PoolEvent {
    /// A member's state changed.
    Changed,
    /// This node was wrongly declared down, and has rejoined with this identity.
    Rejoined(PoolIdentity),
}

/// One SWIM pool.
pub(crate) struct SwimPool {
    foca: Foca<PoolIdentity, PostcardCodec, StdRng, NoCustomBroadcast>,
    config: foca::Config,
    timing: PoolTiming,
    timers: BTreeMap<(Duration, u64), Timer<PoolIdentity>>,
    timers_made: u64,
    /// The token of the current probe cycle. Timers of an older cycle are ignored, both by foca and here.
    probe_token: Option<u8>,
    probe: Option<DirectProbe>,
    ignored_failures: BTreeMap<NodeId, u8>,
    deferrals: BTreeMap<NodeId, u8>,
    /// This node's SWIM incarnation number (its count of refutations), as foca last sent it.
    swim: u16,
    actions: FocaActions,
    sends: VecDeque<(NodeId, Bytes)>,
    events: VecDeque<PoolEvent>,
}

impl SwimPool {
    pub(crate) fn new(identity: PoolIdentity, datagram_bytes_max: usize, seed: u64) -> Self {
        let timing = PoolTiming::of(&MeshTuning::FULL, None);
        let config = foca_config(datagram_bytes_max);
        Self {
            foca: Foca::new(identity, config.clone(), StdRng::seed_from_u64(seed), PostcardCodec),
            config,
            timing,
            timers: BTreeMap::new(),
            timers_made: 0,
            probe_token: None,
            probe: None,
            ignored_failures: BTreeMap::new(),
            deferrals: BTreeMap::new(),
            swim: 0,
            actions: FocaActions::default(),
            sends: VecDeque::new(),
            events: VecDeque::new(),
        }
    }

    pub(crate) fn identity(&self) -> &PoolIdentity {
        self.foca.identity()
    }

    /// How often this node has refuted a suspicion under its current identity.
    pub(crate) fn swim(&self) -> u16 {
        self.swim
    }

    /// All members that the pool remembers, including dead ones and excluding this node, in no particular order.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Member<PoolIdentity>> {
        // foca lists this node's earlier identities as dead members.
        self.foca.iter_membership_state().filter(|member| member.id().node != self.foca.identity().node)
    }

    pub(crate) fn is_active(&self, node: NodeId) -> bool {
        self.foca.iter_members().any(|member| member.id().node == node)
    }

    pub(crate) fn active_count(&self) -> usize {
        self.foca.num_members()
    }

    /// Adapts to the measured RTTs and the pool's size (M5). Timers that are already set are not changed.
    pub(crate) fn tune(&mut self, round_trip_p99: Option<Duration>, tuning: &MeshTuning) {
        self.timing = PoolTiming::of(tuning, round_trip_p99);
        let wanted = NonZeroU8::new(transmissions(self.active_count() + 1)).unwrap_or(NonZeroU8::MIN);
        if self.config.max_transmissions != wanted {
            self.config.max_transmissions = wanted;
            // This fails only if the periods change, and they never do.
            let _ = self.foca.set_config(self.config.clone());
        }
    }

    pub(crate) fn next_timeout(&self) -> Option<Duration> {
        self.timers.first_key_value().map(|((due, _), _)| *due)
    }

    /// Postpones every timer, so that a stall of this process does not count against other members.
    pub(crate) fn shift(&mut self, by: Duration) {
        self.timers = std::mem::take(&mut self.timers).into_iter().map(|((due, number), timer)| ((due + by, number), timer)).collect();
    }

    pub(crate) fn poll_send(&mut self) -> Option<(NodeId, Bytes)> {
        self.sends.pop_front()
    }

    pub(crate) fn poll_event(&mut self) -> Option<PoolEvent> {
        self.events.pop_front()
    }

    /// Asks a node to add this one to its pool and to respond with the members that it knows.
    pub(crate) fn announce(&mut self, now: Duration, to: PoolIdentity, health: &mut LocalHealth) {
        let result = self.foca.announce(to, &mut self.actions);
        self.process_actions(now, result, health);
    }

    /// Records direct evidence that `identity` is alive.
    pub(crate) fn saw_alive(&mut self, now: Duration, identity: PoolIdentity, health: &mut LocalHealth) {
        self.apply(now, Member::alive(identity), health);
    }

    /// Records that another node knows `identity` as active, with this SWIM incarnation number. Older news changes nothing.
    pub(crate) fn heard_alive(&mut self, now: Duration, identity: PoolIdentity, swim: u16, health: &mut LocalHealth) {
        self.apply(now, Member::new(identity, swim, State::Alive), health);
    }

    /// Records direct evidence that `identity` is down.
    pub(crate) fn saw_down(&mut self, now: Duration, identity: PoolIdentity, health: &mut LocalHealth) {
        self.apply(now, Member::down(identity), health);
    }

    /// The suspected members, each with the SWIM incarnation number at which it is suspected.
    pub(crate) fn suspects(&self) -> Vec<(PoolIdentity, u16)> {
        self.members().filter(|member| member.state() == State::Suspect).map(|member| (member.id().clone(), member.incarnation())).collect()
    }

    /// Refutes a suspicion of this node that `from` holds. If it concerns an earlier identity, `from` learns the current one.
    pub(crate) fn suspected(&mut self, now: Duration, from: NodeId, identity: &PoolIdentity, swim: u16, health: &mut LocalHealth) {
        if identity == self.foca.identity() {
            self.apply(now, Member::new(identity.clone(), swim, State::Suspect), health);
            // foca has incremented its number, but exposes it only in outgoing messages, and a pool with no other members sends none.
            self.swim = self.swim.max(swim.saturating_add(1));
        }
        self.send_own_number(from);
    }

    /// Sends a member this node's SWIM incarnation number. Gossip spreads only a new number, so a member that has missed an earlier one
    /// would keep its suspicion and declare this node down.
    fn send_own_number(&mut self, to: NodeId) {
        let Some(dst) = self.foca.iter_members().map(Member::id).find(|id| id.node == to).cloned() else { return };
        let header = Header { src: self.foca.identity().clone(), src_incarnation: self.swim, dst, message: Message::Gossip };
        let mut data = Vec::new();
        if PostcardCodec.encode_header(&header, &mut data).is_ok() {
            self.sends.push_back((to, data.into()));
        }
    }

    fn apply(&mut self, now: Duration, member: Member<PoolIdentity>, health: &mut LocalHealth) {
        let result = self.foca.apply_many(std::iter::once(member), true, &mut self.actions);
        self.process_actions(now, result, health);
    }

    /// Rejoins with a newer identity, after another node has declared the current one down.
    pub(crate) fn rejoin(&mut self, now: Duration, health: &mut LocalHealth) {
        if let Some(renewed) = foca::Identity::renew(self.foca.identity()) {
            let result = self.foca.change_identity(renewed.clone(), &mut self.actions);
            self.actions.notifications.push_back(OwnedNotification::Rejoin(renewed));
            self.process_actions(now, result, health);
        }
    }

    /// Notifies the pool that this node is leaving.
    pub(crate) fn leave(&mut self, now: Duration, health: &mut LocalHealth) {
        let result = self.foca.leave_cluster(&mut self.actions);
        self.process_actions(now, result, health);
    }

    /// Handles a datagram for this pool.
    pub(crate) fn datagram(
        &mut self,
        now: Duration,
        from: NodeId,
        region: &Region,
        data: &[u8],
        health: &mut LocalHealth,
    ) -> Result<(), MalformedDatagram> {
        let header = self.validate(from, region, data)?;
        self.observe_ack(&header);
        let result = self.foca.handle_data(data, &mut self.actions);
        let verdict = result.as_ref().err().map(|error| MalformedDatagram::Pool(error.to_string()));
        self.process_actions(now, result, health);
        verdict.map_or(Ok(()), Err)
    }

    /// Checks what foca does not: that the sender matches the connection's identity, and that a local pool gets only members of its region.
    fn validate(&self, from: NodeId, region: &Region, mut data: &[u8]) -> Result<Header<PoolIdentity>, MalformedDatagram> {
        let mut codec = PostcardCodec;
        let header: Header<PoolIdentity> = codec.decode_header(&mut data).map_err(|_| MalformedDatagram::Bytes("pool header"))?;
        if header.src.node != from {
            return Err(MalformedDatagram::NotFromSender);
        }
        let local = |id: &PoolIdentity| id.region == *region;
        let mut fits = local(&header.src);
        if let Some((count, mut rest)) = data.split_first_chunk::<2>().filter(|_| header.message != Message::Broadcast) {
            for _ in 0..u16::from_be_bytes(*count) {
                let member: Member<PoolIdentity> = codec.decode_member(&mut rest).map_err(|_| MalformedDatagram::Bytes("pool update"))?;
                fits &= local(member.id());
            }
        }
        if fits { Ok(header) } else { Err(MalformedDatagram::WrongRegion) }
    }

    fn observe_ack(&mut self, header: &Header<PoolIdentity>) {
        let Some(probe) = self.probe.as_mut().filter(|_| header.dst == *self.foca.identity()) else { return };
        probe.acked |= match &header.message {
            Message::Ack(number) => *number == probe.number && header.src == probe.target,
            Message::ForwardedAck { origin, probe_number } => *probe_number == probe.number && *origin == probe.target,
            _ => false,
        };
    }

    /// Fires every timer that is due, in the order of their due times.
    pub(crate) fn timeout(&mut self, now: Duration, health: &mut LocalHealth) {
        while let Some(entry) = self.timers.first_entry().filter(|entry| entry.key().0 <= now) {
            let timer = entry.remove();
            if self.is_refuted(&timer) || self.defer_down(now, &timer, health) {
                continue;
            }
            if matches!(timer, Timer::ProbeRandomMember(token) if Some(token) == self.probe_token) {
                self.finish_probe(now, health);
            }
            let result = self.foca.handle_timer(timer, &mut self.actions);
            self.process_actions(now, result, health);
        }
    }

    /// Whether this is the timer of a suspicion that no longer holds. foca 2.0.0 would still tell the member that it is down, and the member
    /// would rejoin with a new identity.
    fn is_refuted(&mut self, timer: &Timer<PoolIdentity>) -> bool {
        let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = timer else { return false };
        let is_refuted = !self.members().any(|member| member.id() == member_id && member.incarnation() == *incarnation);
        if is_refuted {
            self.deferrals.remove(&member_id.node);
        }
        is_refuted
    }

    /// Defers declaring a suspect down while this node is degraded. Returns whether the timer was rescheduled.
    fn defer_down(&mut self, now: Duration, timer: &Timer<PoolIdentity>, health: &LocalHealth) -> bool {
        let Timer::ChangeSuspectToDown { member_id, .. } = timer else { return false };
        let deferrals = self.deferrals.entry(member_id.node).or_default();
        if health.is_degraded() && *deferrals < DEFERRALS_MAX {
            *deferrals += 1;
            self.schedule(now, timer.clone(), health);
            return true;
        }
        self.deferrals.remove(&member_id.node);
        false
    }

    /// Ends the probe cycle: updates the local health score, and ignores a failure while this node is degraded.
    fn finish_probe(&mut self, now: Duration, health: &mut LocalHealth) {
        let Some(probe) = self.probe.take() else { return };
        let node = probe.target.node;
        if probe.acked {
            self.ignored_failures.remove(&node);
            return health.probe_acked(node);
        }
        health.probe_failed(node);
        let ignored_failures = self.ignored_failures.entry(node).or_default();
        if health.is_degraded() && *ignored_failures < IGNORED_FAILURES_MAX {
            *ignored_failures += 1;
            self.inject_ack(now, probe, health);
        }
    }

    /// Completes a failed probe with a synthetic acknowledgement. This has no other effect: foca treats an `Alive` with incarnation 0 as
    /// stale for a known member, whether or not that member is suspect.
    fn inject_ack(&mut self, now: Duration, probe: DirectProbe, health: &mut LocalHealth) {
        if !self.foca.iter_members().any(|member| *member.id() == probe.target) {
            return;
        }
        let (dst, message) = (self.foca.identity().clone(), Message::Ack(probe.number));
        let header = Header { src: probe.target, src_incarnation: 0, dst, message };
        let mut data = Vec::new();
        if PostcardCodec.encode_header(&header, &mut data).is_ok() {
            let result = self.foca.handle_data(&data, &mut self.actions);
            self.process_actions(now, result, health);
        }
    }

    /// Processes the timers, datagrams and notifications that foca has requested.
    fn process_actions(&mut self, now: Duration, result: Result<(), foca::Error>, health: &mut LocalHealth) {
        if let Err(error) = result {
            tracing::debug!(%error, "SWIM pool returned an error");
        }
        while let Some(timer) = self.actions.timers.pop_front() {
            if let Timer::ProbeRandomMember(token) = timer {
                self.probe_token = Some(token);
            }
            self.schedule(now, timer, health);
        }
        while let Some((to, data)) = self.actions.sends.pop_front() {
            self.observe_send(&to, &data, health);
            self.sends.push_back((to.node, data));
        }
        while let Some(event) = self.actions.notifications.pop_front() {
            self.handle_notification(event, health);
        }
    }

    fn observe_send(&mut self, to: &PoolIdentity, data: &[u8], health: &mut LocalHealth) {
        let Ok(header) = PostcardCodec.decode_header(data) else { return };
        let header: Header<PoolIdentity> = header;
        if header.src_incarnation > self.swim {
            health.refuted();
        }
        self.swim = header.src_incarnation;
        if let Message::Ping(number) = header.message {
            self.probe = Some(DirectProbe { target: to.clone(), number, acked: false });
        }
    }

    fn handle_notification(&mut self, event: OwnedNotification<PoolIdentity>, health: &mut LocalHealth) {
        match event {
            OwnedNotification::MemberDown(id) => {
                health.forget(id.node);
                self.ignored_failures.remove(&id.node);
                self.deferrals.remove(&id.node);
            }
            OwnedNotification::Idle | OwnedNotification::Defunct => self.probe = None,
            OwnedNotification::Rejoin(id) => {
                self.probe = None;
                self.swim = 0;
                self.events.push_back(PoolEvent::Rejoined(id));
            }
            OwnedNotification::MemberUp(_) | OwnedNotification::Rename(..) | OwnedNotification::Active => {}
        }
        self.events.push_back(PoolEvent::Changed);
    }

    fn schedule(&mut self, now: Duration, timer: Timer<PoolIdentity>, health: &LocalHealth) {
        let wait = match &timer {
            Timer::SendIndirectProbe { .. } => self.timing.probe_rtt * health.timeout_multiplier(),
            Timer::ProbeRandomMember(_) => self.timing.probe_period * health.timeout_multiplier(),
            Timer::ChangeSuspectToDown { .. } => self.timing.suspicion(self.active_count() + 1),
            Timer::PeriodicGossip(_) => self.timing.gossip,
            Timer::PeriodicAnnounce(_) | Timer::PeriodicAnnounceDown(_) => ANNOUNCE_EVERY,
            Timer::RemoveDown(_) => REMEMBER_DOWN,
        };
        self.timers.insert((now + wait, self.timers_made), timer);
        self.timers_made += 1;
    }
}

/// foca's configuration. The periods here only enable the timers. [`SwimPool::schedule`] decides their durations.
fn foca_config(datagram_bytes_max: usize) -> foca::Config {
    let once_each = PeriodicParams { frequency: ANNOUNCE_EVERY, num_members: NonZeroUsize::MIN };
    foca::Config {
        num_indirect_probes: INDIRECT_PROBES,
        max_packet_size: NonZeroUsize::new(datagram_bytes_max).unwrap_or(NonZeroUsize::MIN),
        notify_down_members: true,
        remove_down_after: Some(REMEMBER_DOWN),
        periodic_announce: Some(once_each.clone()),
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(PeriodicParams { num_members: INDIRECT_PROBES, ..once_each }),
        ..foca::Config::simple()
    }
}

/// Whether a member is alive or suspect.
pub(crate) fn is_active(member: &Member<PoolIdentity>) -> bool {
    member.state() != State::Down
}

pub(crate) fn liveness_of(member: &Member<PoolIdentity>) -> Liveness {
    match member.state() {
        State::Down => Liveness::Down,
        State::Suspect => Liveness::Suspect,
        State::Alive => Liveness::Alive,
    }
}
