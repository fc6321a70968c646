//! Session tokens: what a client has seen, and whether a replica is recent enough to serve it (E9).
//!
//! A token gives a client the four guarantees of Terry et al. 1994, "Session Guarantees for Weakly Consistent Replicated Data", at any
//! daemon. The paper uses two version vectors, a read set and a write set (section 4). [`Session`] combines them into one: for each daemon,
//! the time up to which the session depends on the writes that this daemon accepted. The guarantees rely on three facts:
//!
//! - A daemon's writes reach each replica in one ordered stream, and its heartbeats report the progress
//!   ([`ReportedWatermarks::sent_through`](crate::ReportedWatermarks)). So checking for all of a node's writes up to some time is one
//!   comparison. [`Session::lacks`] makes it before a read is served.
//! - A state is only ever replaced by a later one, or merged with more writes.
//! - A daemon's clock observes [`Session::latest`] before it timestamps a write of that session.
//!
//! **Read your writes.** A write records the accepting daemon and its timestamp in the session. A replica that has caught up with the
//! session has that write or a later one.
//!
//! **Monotonic reads.** A read records the node and timestamp of each write in its result, which for a value or tombstone is its version.
//! The next replica has those writes too, so it returns them or later ones. A dropped tombstone was stable, so no replica returns anything
//! older (E7).
//!
//! **Writes follow reads, and monotonic writes.** The clock has observed the token, so a write is later than everything that its session
//! has seen. On every replica it therefore overrides what the session read or wrote under the same key, without having to wait.
//!
//! For *other* keys, the record carries the session's [`Causes`]. A session that reads the record inherits them, and so never sees an
//! effect without its cause. One level is enough, because the writer had already inherited the causes of what it read.
//!
//! A change that acts only on what it *observes*, such as a removal from a set or map, must run on a replica that has caught up with the
//! session, like a read. Elsewhere it would miss what the session itself added.
//!
//! Stable writes are left out ([`Session::prune`]), so a token usually names only the one or two daemons that the client used in the last
//! few seconds. Pruning relies on a node serving a slot only once it has been filled. It also relies on the reader being a member: see
//! [`Session::with_removals`].
//!
//! # Token format
//! A token is unpadded base64url of these fields, with sizes in bytes:
//!
//! - format (1) and cluster tag (8)
//! - floor (varint)
//! - in format 2 only, when strong keys were last seen (varint)
//! - for each node, newest first, its id (16) and time (varint: absolute for the first, then the distance to the previous one)
//! - checksum (4)
//!
//! With daemons seen within a minute, a token has 52 characters for 1 node, 108 for 3, 303 for 10, and under 1,000 for 40 or 5,000. A test
//! checks these figures.
//!
//! Node ids are encoded in full. Half an id would be unique enough, and would save a third of a large token. But a reader would then need
//! the member list to decode a token, and could not report whose writes it is waiting for after a member has left.
//!
//! From 36 nodes on (slightly fewer if they were seen days apart), the oldest are folded into the floor. That makes the token demand more
//! than the session saw, never less. Writes older than the latest of about 35 other daemons have usually arrived everywhere anyway.
//!
//! The checksum detects corruption, not forgery. A forger could only delay their own requests, or advance a clock as far as any peer may.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use isochrone_ident::{ClusterName, Hlc, NodeId, Version, WallMicros};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::Horizon;

#[cfg(test)]
mod model;

/// The maximum number of nodes in a token. The other nodes' times are folded into its floor.
const NODES_MAX: usize = 35;
/// The maximum number of nodes in a record's causes.
const CAUSES_MAX: usize = 8;
const FORMAT: u8 = 1;
/// As [`FORMAT`], with the time of [`Session::note_strong`] after the floor.
const FORMAT_STRONG: u8 = 2;
/// A floor below this is a count of removals and not a time, since it would be in the first second of 1970. See [`Session::with_removals`].
const REMOVALS_LIMIT: u64 = 1 << 24;
pub(crate) const CHECKSUM_BYTES: usize = 4;

/// Distinguishes the tokens of different clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterTag(u64);

impl ClusterTag {
    /// Derives the tag from the cluster's name.
    #[must_use]
    pub fn of(cluster: &ClusterName) -> Self {
        Self(xxh3_64(cluster.as_str().as_bytes()))
    }

    pub(crate) const fn to_bytes(self) -> [u8; 8] {
        self.0.to_le_bytes()
    }
}

/// The writes that a session depends on: those of each daemon in `seen` up to its time, and those of all daemons up to `floor`. It only
/// grows, except for pruning.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Session {
    floor: Hlc,
    seen: BTreeMap<NodeId, Hlc>,
    /// When a strong key was last seen. It is only part of the token, because causes and peers do not need it.
    #[serde(skip)]
    strong: Hlc,
}

/// Why a session token was rejected. No part of it was used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadToken {
    /// It was not issued by any cluster.
    #[error("the session token is malformed: send it back unchanged, or start a new session without one")]
    Malformed,
    /// It was issued by another cluster.
    #[error("the session token belongs to another cluster")]
    OtherCluster,
    /// It contains a timestamp that no daemon can have issued yet. Clients never supply time (E4).
    #[error("the session token is {ahead_ms} ms ahead of this daemon's clock")]
    FromTheFuture {
        /// How far ahead, in milliseconds.
        ahead_ms: u64,
    },
}

/// Writes that a session has seen and a replica has not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissingWrites {
    /// The node that accepted them.
    pub node: NodeId,
    /// The replica has all of the node's writes up to this time. [`Hlc::ZERO`] if it has not heard from the node.
    pub has: Hlc,
    /// The session has seen the node's writes up to this time.
    pub wants: Hlc,
}

impl fmt::Display for MissingWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.node;
        if self.has == Hlc::ZERO {
            return write!(f, "the session has seen writes of node {node}, which this replica has not heard from yet");
        }
        let behind_ms = self.wants.wall().0.saturating_sub(self.has.wall().0).div_ceil(1000);
        write!(f, "this replica lacks the last {behind_ms} ms of the writes of node {node} that the session has seen")
    }
}

impl Session {
    /// Adds a dependency on the writes that `node` accepted up to `hlc`.
    pub fn note(&mut self, node: NodeId, hlc: Hlc) {
        if hlc > self.floor {
            let seen = self.seen.entry(node).or_default();
            *seen = (*seen).max(hlc);
        }
    }

    /// Records that the session read strong keys at time `at` of the responding daemon. Read copies served to it must be newer (Q17).
    pub fn note_strong(&mut self, at: Hlc) {
        self.strong = self.strong.max(at);
    }

    /// When the session last saw a strong key, or [`Hlc::ZERO`] if it never did. Eventual keys do not depend on this, so
    /// [`Session::latest`] and [`Session::is_empty`] ignore it.
    #[must_use]
    pub const fn strong(&self) -> Hlc {
        self.strong
    }

    /// Adds a dependency on a write and on its causes.
    pub fn record_write(&mut self, version: Version, causes: &Causes) {
        self.note(version.node, version.hlc);
        self.join(&causes.0);
    }

    /// Adds a dependency on a write's causes.
    pub fn note_causes(&mut self, causes: &Causes) {
        self.join(&causes.0);
    }

    /// Adds all dependencies of another session.
    pub fn join(&mut self, other: &Self) {
        self.raise_floor(other.floor);
        other.seen.iter().for_each(|(&node, &hlc)| self.note(node, hlc));
        self.note_strong(other.strong);
    }

    /// Drops the dependencies that every replica has durably ([`Horizon::stable_through`]).
    pub fn prune(&mut self, stable: Hlc) {
        self.seen.retain(|_, hlc| *hlc > stable);
        if self.floor <= stable {
            self.floor = Hlc::ZERO;
        }
    }

    /// Prepares a pruned session for its token, given how many stores the cluster has removed.
    ///
    /// Pruning drops what all *current* members have, so a daemon that was removed without knowing it must not trust a pruned token. The
    /// count lets it detect that. It is stored in the unused floor, which earlier releases read as a time long past. A real floor needs no
    /// count, because it is later than everything that was pruned.
    #[must_use]
    pub fn with_removals(mut self, removals: u64) -> Self {
        if self.floor == Hlc::ZERO {
            self.floor = Hlc(removals.min(REMOVALS_LIMIT - 1));
        }
        self
    }

    /// Undoes [`Session::with_removals`] at a daemon that knows of `known` removals. If the token knows of more, this daemon may be one of
    /// them, and the session then depends on everything up to `now`.
    pub fn check_removals(&mut self, known: u64, now: impl FnOnce() -> Hlc) {
        if self.floor.0 < REMOVALS_LIMIT && std::mem::take(&mut self.floor).0 > known {
            self.raise_floor(now());
        }
    }

    /// The latest timestamp that the session has seen. A clock observes it before it timestamps a write of the session.
    #[must_use]
    pub fn latest(&self) -> Hlc {
        self.seen.values().copied().max().unwrap_or_default().max(self.floor)
    }

    /// The nodes whose writes it has seen.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.seen.keys().copied()
    }

    /// Whether the session has no dependencies.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.latest() == Hlc::ZERO
    }

    /// Returns `None` if the replica `me`, with that horizon, has every write that the session has seen. Otherwise returns the node with
    /// the oldest watermark among those whose writes are missing. A replica always has its own writes.
    ///
    /// A dependency on a removed node applies to every member instead. No node streams its writes any more, but they were replicated before
    /// its removal, so a replica that has heard from all members since then has all that survive. All writes of an unknown node count as
    /// missing. That can happen after a restart from an older cluster state.
    #[must_use]
    pub fn lacks(&self, horizon: &Horizon, me: NodeId) -> Option<MissingWrites> {
        let unknown = self.seen.iter().find(|(node, _)| !horizon.is_member(**node) && !horizon.has_departed(**node));
        if let Some((&node, &wants)) = unknown {
            return Some(MissingWrites { node, has: Hlc::ZERO, wants });
        }
        let departed = self.seen.iter().filter(|(node, _)| horizon.has_departed(**node)).map(|(_, &hlc)| hlc).max();
        let floor = departed.unwrap_or_default().max(self.floor);
        let lacking = |node: NodeId| {
            let wants = self.seen.get(&node).copied().unwrap_or_default().max(floor);
            let has = horizon.heard(node).sent_through;
            (node != me && wants > has).then_some(MissingWrites { node, has, wants })
        };
        horizon.members().filter_map(lacking).min_by_key(|lack| lack.has)
    }

    /// Whether a state that reflects every daemon's writes up to `shown` satisfies the session. Writes that `me` accepted are ignored, and
    /// the caller must check those.
    #[must_use]
    pub fn is_shown_by(&self, shown: Hlc, me: NodeId) -> bool {
        self.floor <= shown && self.seen.iter().all(|(&node, &hlc)| node == me || hlc <= shown)
    }

    fn raise_floor(&mut self, floor: Hlc) {
        self.floor = self.floor.max(floor);
        let floor = self.floor;
        self.seen.retain(|_, hlc| *hlc > floor);
    }

    /// Returns a copy that lists only the latest `nodes_max` nodes. The other nodes' times are folded into the floor.
    pub(crate) fn folded(&self, nodes_max: usize) -> Self {
        let mut folded = self.clone();
        if let Some(&(hlc, _)) = self.newest_first().get(nodes_max) {
            folded.raise_floor(hlc);
        }
        folded
    }

    fn newest_first(&self) -> Vec<(Hlc, NodeId)> {
        let mut entries: Vec<_> = self.seen.iter().map(|(&node, &hlc)| (hlc, node)).collect();
        entries.sort_unstable_by(|a, b| b.cmp(a));
        entries
    }

    /// Encodes the token. It has at most [`Session::TOKEN_BYTES_MAX`] characters for any number of nodes.
    #[must_use]
    pub fn encode(&self, cluster: ClusterTag) -> String {
        const FEW: usize = 4;
        if self.seen.len() <= FEW {
            return self.write(cluster);
        }
        let mut nodes = NODES_MAX;
        loop {
            let token = self.folded(nodes).write(cluster);
            if token.len() <= Self::TOKEN_BYTES_MAX || nodes == 0 {
                return token;
            }
            nodes -= 1;
        }
    }

    fn write(&self, cluster: ClusterTag) -> String {
        let has_strong = self.strong > Hlc::ZERO;
        // Enough for two nodes, so it rarely has to grow.
        let mut bytes = Vec::with_capacity(96);
        bytes.push(if has_strong { FORMAT_STRONG } else { FORMAT });
        bytes.extend_from_slice(&cluster.0.to_le_bytes());
        put_varint(&mut bytes, self.floor.0);
        if has_strong {
            put_varint(&mut bytes, self.strong.0);
        }
        self.put_seen(&mut bytes);
        let checksum = checksum(&bytes);
        bytes.extend_from_slice(&checksum);
        URL_SAFE_NO_PAD.encode(bytes)
    }

    fn put_seen(&self, bytes: &mut Vec<u8>) {
        let mut before = None;
        for (hlc, node) in self.newest_first() {
            bytes.extend_from_slice(&node.0.to_le_bytes());
            put_varint(bytes, before.map_or(hlc.0, |before: Hlc| before.0 - hlc.0));
            before = Some(hlc);
        }
    }

    /// Appends the dependencies on eventual keys to `bytes`. Nothing may follow them, because they have no length prefix.
    pub(crate) fn put(&self, bytes: &mut Vec<u8>) {
        put_varint(bytes, self.floor.0);
        self.put_seen(bytes);
    }

    /// Parses the output of [`Session::put`]. Returns `None` if it is malformed.
    pub(crate) fn take(mut body: &[u8]) -> Option<Self> {
        let floor = Hlc(take_varint(&mut body)?);
        Self { floor, ..Self::default() }.with_seen(body)
    }

    fn with_seen(mut self, mut body: &[u8]) -> Option<Self> {
        let mut before = None;
        while !body.is_empty() {
            let (node, rest) = body.split_first_chunk()?;
            body = rest;
            let number = take_varint(&mut body)?;
            let hlc = before.map_or(Some(number), |before: u64| before.checked_sub(number))?;
            self.note(NodeId(u128::from_le_bytes(*node)), Hlc(hlc));
            before = Some(hlc);
        }
        Some(self)
    }

    /// The maximum length of a token, in characters.
    pub const TOKEN_BYTES_MAX: usize = 1024;

    /// Decodes a token that a client sent.
    ///
    /// # Errors
    /// [`BadToken`] if it is malformed, is from another cluster, or has a time more than `ahead_ms_max` milliseconds after `now`.
    pub fn decode(text: &str, cluster: ClusterTag, now: WallMicros, ahead_ms_max: u64) -> Result<Self, BadToken> {
        let (of, session) = read(text).ok_or(BadToken::Malformed)?;
        if of != cluster {
            return Err(BadToken::OtherCluster);
        }
        let ahead_ms = session.latest().max(session.strong).wall().0.saturating_sub(now.0).div_ceil(1000);
        if ahead_ms > ahead_ms_max { Err(BadToken::FromTheFuture { ahead_ms }) } else { Ok(session) }
    }
}

fn read(text: &str) -> Option<(ClusterTag, Session)> {
    if text.len() > Session::TOKEN_BYTES_MAX {
        return None;
    }
    let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let (body, sum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
    if checksum(body) != *sum {
        return None;
    }
    let (&format, body) = body.split_first()?;
    let (cluster, mut body) = body.split_first_chunk()?;
    let mut session = Session { floor: Hlc(take_varint(&mut body)?), ..Session::default() };
    match format {
        FORMAT => {}
        FORMAT_STRONG => session.strong = Hlc(take_varint(&mut body)?),
        _ => return None,
    }
    Some((ClusterTag(u64::from_le_bytes(*cluster)), session.with_seen(body)?))
}

pub(crate) fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    (xxh3_64(bytes) as u32).to_le_bytes()
}

/// Appends a LEB128 varint: seven bits per byte, lowest first, with the top bit set if more follow.
pub(crate) fn put_varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

pub(crate) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0u64;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = bytes.split_first()?;
        *bytes = rest;
        let part = u64::from(byte & 0x7f);
        number |= part.checked_shl(shift).filter(|shifted| shifted >> shift == part)?;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// The causal dependencies stored in a write's record: what its session had seen, minus what was already stable. It lists at most 8 nodes.
/// The other nodes' times are folded into the floor.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Causes(Session);

impl Causes {
    /// The causes of a write made in `session`.
    #[must_use]
    pub fn of(session: &Session, stable: Hlc) -> Self {
        let mut pruned = session.clone();
        pruned.prune(stable);
        Self(pruned.folded(CAUSES_MAX))
    }

    /// Drops the dependencies that have become stable.
    pub fn prune(&mut self, stable: Hlc) {
        self.0.prune(stable);
    }

    /// Adds another write's causes, for a state that merges several writes.
    pub fn join(&mut self, other: &Self) {
        self.0.join(&other.0);
        self.0 = self.0.folded(CAUSES_MAX);
    }

    /// The latest timestamp that the write depends on.
    #[must_use]
    pub fn latest(&self) -> Hlc {
        self.0.latest()
    }

    /// The approximate size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        const NODE_BYTES: usize = 26;
        16 + self.0.seen.len() * NODE_BYTES
    }

    /// Whether all of the write's dependencies are stable.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether these causes are valid for a write with that version: none is later than the write, and the node limit is respected. Causes
    /// from a peer must pass this check.
    #[must_use]
    pub fn may_precede(&self, version: Version) -> bool {
        self.0.latest() <= version.hlc && self.0.seen.len() <= CAUSES_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;
    use crate::ReportedWatermarks;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const NOW: WallMicros = WallMicros(1_790_000_000_000_000);

    fn tag() -> ClusterTag {
        ClusterTag::of(&ClusterName::new("earth").expect("a name"))
    }

    fn session(entries: impl IntoIterator<Item = (NodeId, Hlc)>) -> Session {
        let mut session = Session::default();
        entries.into_iter().for_each(|(node, hlc)| session.note(node, hlc));
        session
    }

    fn horizon(watermarks: &[(NodeId, u64)]) -> Horizon {
        let mut horizon = Horizon::default();
        horizon.set_members(watermarks.iter().map(|(node, _)| *node));
        watermarks
            .iter()
            .for_each(|&(node, hlc)| horizon.hear(node, ReportedWatermarks { sent_through: Hlc(hlc), ..ReportedWatermarks::default() }));
        horizon
    }

    /// A session that has seen `nodes` nodes with full-length ids, each at some time in the last minute.
    fn session_with_nodes(nodes: u64) -> Session {
        let spread = |n: u64| xxh3_64(&n.to_le_bytes());
        session((0..nodes).map(|n| (NodeId(u128::from(spread(n)) << 64 | u128::from(n)), Hlc((NOW.0 - spread(n) % 60_000_000) << 8))))
    }

    #[test]
    fn e9_a_copy_satisfies_a_session_up_to_its_watermark_ignoring_the_holders_own_writes() {
        let seen = session([(A, Hlc(5)), (B, Hlc(9))]);
        assert!(seen.is_shown_by(Hlc(9), C) && !seen.is_shown_by(Hlc(8), C));
        assert!(seen.is_shown_by(Hlc(5), B) && !seen.is_shown_by(Hlc(4), B));
        let floored = Session { floor: Hlc(7), ..Session::default() };
        assert!(floored.is_shown_by(Hlc(7), B) && !floored.is_shown_by(Hlc(6), B));
    }

    #[test]
    fn e9_a_token_is_short_and_bounded_whatever_the_number_of_nodes() {
        let measured = [0, 1, 3, 10, 35, 36, 40, 5000].map(|nodes| session_with_nodes(nodes).encode(tag()).len());
        assert_eq!(measured, [19, 52, 108, 303, 984, 995, 992, 946]);
        let apart = session((1..60).map(|n| (NodeId(u128::MAX - n), Hlc(u64::MAX / 60 * n as u64))));
        assert!((980..=Session::TOKEN_BYTES_MAX).contains(&apart.encode(tag()).len()), "years apart");
    }

    #[test]
    fn e9_the_oldest_are_folded_into_the_floor_and_never_forgotten() {
        let whole = session_with_nodes(40);
        let read = Session::decode(&whole.encode(tag()), tag(), NOW, 500).expect("its own token");
        assert_eq!(read.seen.len(), NODES_MAX);
        assert!(whole.seen.iter().all(|(node, hlc)| *hlc <= read.floor || read.seen.get(node) == Some(hlc)));
        assert_eq!(read.latest(), whole.latest());
    }

    #[test]
    fn a_damaged_token_is_refused_wherever_the_damage_is() {
        let token = session_with_nodes(3).encode(tag());
        for index in 0..token.len() {
            let mut bytes = token.clone().into_bytes();
            bytes[index] = if bytes[index] == b'A' { b'B' } else { b'A' };
            let damaged = String::from_utf8(bytes).expect("letters");
            assert_eq!(Session::decode(&damaged, tag(), NOW, 500), Err(BadToken::Malformed), "{index}");
        }
        for text in ["", "nonsense", "=", &token[1..], &"A".repeat(1025)] {
            assert_eq!(Session::decode(text, tag(), NOW, 500), Err(BadToken::Malformed));
        }
    }

    #[test]
    fn a_token_of_another_cluster_is_refused() {
        let moon = ClusterTag::of(&ClusterName::new("moon").expect("a name"));
        assert_eq!(Session::decode(&session_with_nodes(1).encode(moon), tag(), NOW, 500), Err(BadToken::OtherCluster));
    }

    #[test]
    fn e4_a_token_from_the_future_is_rejected() {
        let at = |ms: u64| session([(A, Hlc::at(NOW.plus_millis(ms)))]).encode(tag());
        assert!(Session::decode(&at(500), tag(), NOW, 500).is_ok());
        assert_eq!(Session::decode(&at(501), tag(), NOW, 500), Err(BadToken::FromTheFuture { ahead_ms: 501 }));
        let forged = Session { floor: Hlc(u64::MAX), ..Session::default() }.encode(tag());
        assert_matches!(Session::decode(&forged, tag(), NOW, 500), Err(BadToken::FromTheFuture { .. }));
    }

    #[test]
    fn e9_a_replica_lacks_the_writes_after_its_watermarks() {
        let seen = session([(A, Hlc(10)), (B, Hlc(20))]);
        assert_eq!(seen.lacks(&horizon(&[(A, 10), (B, 20), (C, 0)]), C), None);
        let lack = MissingWrites { node: B, has: Hlc(19), wants: Hlc(20) };
        assert_eq!(seen.lacks(&horizon(&[(A, 20), (B, 19), (C, 0)]), C), Some(lack));
        assert_eq!(seen.lacks(&horizon(&[(A, 10), (B, 0), (C, 0)]), B), None, "a daemon has its own writes");
    }

    #[test]
    fn e9_a_dependency_on_a_removed_node_applies_to_every_member() {
        let seen = session([(A, Hlc(10))]);
        let without_a = |b: u64| {
            let mut horizon = horizon(&[(B, b), (C, 0)]);
            horizon.set_departed([A]);
            horizon
        };
        assert_eq!(seen.lacks(&without_a(9), C), Some(MissingWrites { node: B, has: Hlc(9), wants: Hlc(10) }));
        assert_eq!(seen.lacks(&without_a(10), C), None);
    }

    #[test]
    fn e9_all_writes_of_an_unknown_node_are_missing() {
        let seen = session([(A, Hlc(10))]);
        assert_eq!(seen.lacks(&horizon(&[(B, 99), (C, 99)]), C), Some(MissingWrites { node: A, has: Hlc::ZERO, wants: Hlc(10) }));
    }

    #[test]
    fn the_message_names_the_node_whose_writes_are_missing() {
        let lack = MissingWrites { node: B, has: Hlc::at(NOW), wants: Hlc::at(NOW.plus_millis(1200)) };
        assert!(lack.to_string().contains("the last 1200 ms of the writes of node 00000000000000000000000000000002"));
    }

    #[test]
    fn the_causes_of_a_write_are_bounded_and_no_later_than_it() {
        let causes = Causes::of(&session_with_nodes(40), Hlc::ZERO);
        assert_eq!(causes.0.seen.len(), CAUSES_MAX);
        let latest = session_with_nodes(40).latest();
        assert!(causes.may_precede(Version { hlc: latest.next(), ..Version::default() }));
        assert!(!causes.may_precede(Version { hlc: latest.previous(), ..Version::default() }));
        assert!(Causes::of(&session_with_nodes(40), latest).is_empty(), "all of it is stable");
    }

    fn sessions() -> impl Strategy<Value = Session> {
        let entries = prop::collection::vec((0u128..60, 0u64..1000), 0..60);
        (0u64..500, entries).prop_map(|(floor, entries)| {
            let mut made = session(entries.into_iter().map(|(node, hlc)| (NodeId(node), Hlc(hlc))));
            made.raise_floor(Hlc(floor));
            made
        })
    }

    #[test]
    fn q17_a_token_carries_when_strong_keys_were_seen_and_the_eventual_path_does_not_wait_for_that() {
        let (mut session, tag) = (Session::default(), ClusterTag(7));
        let before = session.encode(tag);
        session.note_strong(Hlc::at(WallMicros(5_000_000)));
        session.note_strong(Hlc::at(WallMicros(4_000_000)));
        let read = Session::decode(&session.encode(tag), tag, WallMicros(5_000_000), 500).expect("a token");
        assert_eq!((&read, read.strong(), read.is_empty()), (&session, Hlc::at(WallMicros(5_000_000)), true));
        assert!(session.encode(tag).len() > before.len(), "a session without strong reads uses format 1");
        assert_eq!(Session::decode(&session.encode(tag), tag, WallMicros(1_000_000), 500), Err(BadToken::FromTheFuture { ahead_ms: 4000 }));
    }

    proptest! {
        #[test]
        fn a_token_round_trips_and_demands_no_less_than_the_session(session in sessions(), times in prop::collection::vec(0u64..1000, 60)) {
            let read = Session::decode(&session.encode(tag()), tag(), NOW, 500).expect("its own token");
            prop_assert_eq!(&read, &session.folded(NODES_MAX));
            let watermarks: Vec<_> = (0..).map(NodeId).zip(times).collect();
            let horizon = horizon(&watermarks);
            prop_assert!(session.lacks(&horizon, A).is_none() || read.lacks(&horizon, A).is_some());
        }

        #[test]
        fn sessions_join_in_any_order_and_any_number_of_times(a in sessions(), b in sessions(), c in sessions()) {
            let join = |x: &Session, y: &Session| { let mut x = x.clone(); x.join(y); x };
            prop_assert_eq!(join(&a, &b), join(&b, &a));
            prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
            prop_assert_eq!(join(&a, &a), a);
        }

        #[test]
        fn no_text_makes_the_decoder_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let sealed = URL_SAFE_NO_PAD.encode([&bytes[..], &checksum(&bytes)].concat());
            let _ = Session::decode(&sealed, tag(), NOW, 500);
            let _ = Session::decode(&String::from_utf8_lossy(&bytes), tag(), NOW, 500);
        }
    }
}
