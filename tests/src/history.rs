//! The history of client operations on plain eventual values, and the consistency checks on it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{Namespace, Version};
use isochrone_simulator::world::elapsed;

use crate::violation::{RunViolation, ViolationKind};

/// A namespace and a key.
pub type Name = (Namespace, String);

/// A write's sequence number, in start order. A put's value begins with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteId(pub usize);

/// The operation of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValueOp {
    /// Puts a value, which may expire.
    Put {
        /// The value.
        value: Bytes,
        /// Whether it expires.
        expires: bool,
    },
    /// Deletes the key.
    Delete,
}

/// The outcome of a write, as far as the client knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// No response yet. There will be none if the daemon crashed.
    Open,
    /// 504 or the like: it may have been applied.
    Unknown,
    /// Acknowledged with this version.
    Acknowledged(Version),
    /// Acknowledged without a version, as deletes are. It supersedes everything that its daemon had acknowledged before.
    Done,
    /// Refused: it was not applied, and never will be.
    Refused,
}

/// One write.
#[derive(Debug, Clone)]
pub struct Write {
    /// The daemon that received it.
    pub node: usize,
    /// The key.
    pub name: Name,
    /// The operation.
    pub op: ValueOp,
    /// The outcome.
    pub outcome: WriteOutcome,
    /// Its version, from an acknowledgement or from a read of its value.
    pub version: Option<Version>,
    /// The highest version of the key that its daemon had acknowledged when the write began.
    pub above: Option<Version>,
    /// The time of its last response.
    pub ended: Option<Duration>,
}

impl Write {
    /// Whether the key can be absent because of it.
    fn removes_key(&self) -> bool {
        !matches!(self.op, ValueOp::Put { expires: false, .. })
    }
}

#[derive(Debug, Default)]
struct KeyHistory {
    writes: Vec<WriteId>,
    /// The highest version that was acknowledged or read.
    known: Option<Version>,
    /// The highest version that a quorum has acknowledged.
    by_quorum: Option<Version>,
    /// The highest version that an acknowledged delete supersedes.
    deleted_up_to: Option<Version>,
    /// The highest version that each daemon has acknowledged itself.
    acknowledged_at: BTreeMap<usize, Version>,
    /// The versions that were read after every write was delivered, and at which daemon.
    read_after_delivery: BTreeMap<Version, usize>,
}

/// The state of a key as seen by one read, or at the end of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedValue {
    /// The version.
    pub version: Version,
    /// The value, if it was returned.
    pub value: Option<Bytes>,
}

/// No value with a TTL is served for longer: the longest TTL, plus the largest clock step that a writer can have made, plus the skew.
const LIFETIME_MAX: Duration = Duration::from_secs(4 + 5 + 1);

/// All client operations on plain eventual values.
#[derive(Debug, Default)]
pub struct History {
    writes: Vec<Write>,
    keys: BTreeMap<Name, KeyHistory>,
    violations: Vec<RunViolation>,
    /// The number of responses.
    pub responses: u64,
    /// Acknowledged writes.
    pub acknowledged: u64,
    /// Disks that were lost.
    pub losses: u64,
}

/// The value for put `id`: the id followed by padding derived from it.
#[must_use]
pub fn value_of(id: WriteId, length: usize) -> Bytes {
    let mut text = format!("w{}.", id.0);
    while text.len() < length {
        text.push(char::from(b'a' + (text.len() * 7 + id.0) as u8 % 26));
    }
    text.into()
}

fn writer_of(value: &[u8]) -> Option<WriteId> {
    let text = std::str::from_utf8(value).ok()?;
    let (number, _) = text.strip_prefix('w')?.split_once('.')?;
    number.parse().ok().map(WriteId)
}

impl History {
    /// The number that the next write will have.
    #[must_use]
    pub fn next_id(&self) -> WriteId {
        WriteId(self.writes.len())
    }

    /// Records the start of a write at a daemon.
    pub fn begin(&mut self, node: usize, name: &Name, op: ValueOp) -> WriteId {
        let id = self.next_id();
        let above = self.floor(node, name);
        self.keys.entry(name.clone()).or_default().writes.push(id);
        self.writes.push(Write { node, name: name.clone(), op, outcome: WriteOutcome::Open, version: None, above, ended: None });
        id
    }

    /// Records the response to a write.
    pub fn end(&mut self, id: WriteId, outcome: WriteOutcome) {
        self.responses += 1;
        let write = &mut self.writes[id.0];
        write.ended = Some(elapsed());
        match (write.outcome, outcome) {
            (WriteOutcome::Acknowledged(first), WriteOutcome::Acknowledged(again)) if first != again => {
                let text = format!("write {} was acknowledged as {first}, and its retry as {again}", id.0);
                self.violate(ViolationKind::TwoVersions, text);
            }
            // A rejected retry says nothing about the first attempt.
            (WriteOutcome::Acknowledged(_) | WriteOutcome::Done, _) | (WriteOutcome::Unknown, WriteOutcome::Refused) => {}
            (_, outcome) => write.outcome = outcome,
        }
        match outcome {
            WriteOutcome::Acknowledged(version) => self.acknowledge(id, version),
            WriteOutcome::Done => self.acknowledge_delete(id),
            WriteOutcome::Refused if self.writes[id.0].outcome == WriteOutcome::Refused && self.writes[id.0].version.is_some() => {
                self.violate(ViolationKind::PhantomValue, format!("write {} was refused after it had been read", id.0));
            }
            _ => {}
        }
    }

    fn acknowledge(&mut self, id: WriteId, version: Version) {
        self.acknowledged += 1;
        self.record_version(id, version);
        let write = &self.writes[id.0];
        let node = write.node;
        if let Some(key_history) = self.keys.get_mut(&write.name) {
            let floor = key_history.acknowledged_at.entry(node).or_insert(version);
            *floor = (*floor).max(version);
        }
    }

    fn acknowledge_delete(&mut self, id: WriteId) {
        self.acknowledged += 1;
        let Write { name, above, .. } = &self.writes[id.0];
        if let Some(key_history) = self.keys.get_mut(name) {
            key_history.deleted_up_to = key_history.deleted_up_to.max(*above);
        }
    }

    /// Records a write's version, and checks that it has only one.
    fn record_version(&mut self, id: WriteId, version: Version) {
        let write = &mut self.writes[id.0];
        if let Some(known) = write.version.replace(version).filter(|known| *known != version) {
            let text = format!("write {} has the versions {known} and {version}", id.0);
            self.violate(ViolationKind::TwoVersions, text);
        }
        if let Some(key_history) = self.keys.get_mut(&self.writes[id.0].name) {
            key_history.known = key_history.known.max(Some(version));
        }
    }

    /// The highest version of the key that `node` has acknowledged. A read that starts there afterwards must not return an older one.
    #[must_use]
    pub fn floor(&self, node: usize, name: &Name) -> Option<Version> {
        self.keys.get(name)?.acknowledged_at.get(&node).copied()
    }

    /// Records that a quorum has acknowledged `version`.
    pub fn acknowledge_quorum(&mut self, name: &Name, version: Version) {
        if let Some(key_history) = self.keys.get_mut(name) {
            key_history.by_quorum = key_history.by_quorum.max(Some(version));
        }
    }

    /// The highest version of the key that a quorum has acknowledged. A quorum read that starts afterwards must not return an older one.
    #[must_use]
    pub fn quorum_floor(&self, name: &Name) -> Option<Version> {
        self.keys.get(name)?.by_quorum
    }

    /// Records a disk loss. `clean` is the last time at which all replicas had all of the daemon's writes. Later writes may be lost, so
    /// earlier reads of those keys stop counting as lower bounds.
    pub fn lose_disk(&mut self, node: usize, clean: Duration) {
        self.losses += 1;
        let mut doubtful = BTreeSet::new();
        for write in self.writes.iter_mut().filter(|w| w.node == node && w.outcome != WriteOutcome::Refused) {
            if write.ended.is_none_or(|at| at > clean) {
                write.outcome = WriteOutcome::Unknown;
                doubtful.insert(write.name.clone());
            }
        }
        for name in doubtful {
            let Some(key_history) = self.keys.get_mut(&name) else { continue };
            key_history.acknowledged_at.remove(&node);
            key_history.by_quorum = None;
            key_history.deleted_up_to = None;
            let certain = key_history.writes.iter().filter_map(|id| match self.writes[id.0].outcome {
                WriteOutcome::Acknowledged(version) => Some(version),
                _ => None,
            });
            key_history.known = certain.max();
        }
    }

    /// Checks a read at daemon `node`. `floor` is the lowest version allowed when the read began.
    pub fn read(&mut self, node: usize, name: &Name, floor: Option<Version>, shown: Option<&ObservedValue>) {
        self.responses += 1;
        if let Err(text) = self.check_shown(name, shown) {
            self.violate(ViolationKind::PhantomValue, format!("daemon {node} shows of {}/{}: {text}", name.0, name.1));
        }
        let Some(floor) = floor else { return };
        let falls_back = match shown {
            Some(shown) => shown.version < floor,
            None => !self.may_be_absent(name, floor),
        };
        if falls_back {
            let shown = shown.map_or("nothing".to_owned(), |s| s.version.to_string());
            self.violate(
                ViolationKind::StaleRead,
                format!(
                    "daemon {node} shows {shown} of {}/{}; {floor} was acknowledged by it or a quorum, or seen by the session",
                    name.0, name.1
                ),
            );
        }
    }

    /// A read after every write has reached all of its replicas. It must show what the key ends with, or a value that has not expired yet
    /// (E7, E8). The writes of a daemon that lost its disk may spread later, through anti-entropy.
    pub fn read_after_delivery(&mut self, node: usize, name: &Name, shown: &ObservedValue) {
        let write = shown.value.as_ref().and_then(|value| self.writes.get(writer_of(value)?.0));
        let is_expiring = write.is_some_and(|write| {
            matches!(write.op, ValueOp::Put { expires: true, .. }) && write.ended.is_none_or(|ended| elapsed() < ended + LIFETIME_MAX)
        });
        if let Some(key_history) = self.keys.get_mut(name).filter(|_| !is_expiring && self.losses == 0) {
            key_history.read_after_delivery.insert(shown.version, node);
        }
    }

    /// Checks that the value comes from a write to this key that was not rejected.
    fn check_shown(&mut self, name: &Name, shown: Option<&ObservedValue>) -> Result<(), String> {
        let Some(ObservedValue { version, value: Some(value) }) = shown else { return Ok(()) };
        let id = writer_of(value).filter(|id| id.0 < self.writes.len()).ok_or("a value that no client wrote")?;
        let write = &self.writes[id.0];
        match &write.op {
            ValueOp::Put { value: put, .. } if put == value && write.name == *name => {}
            _ => return Err(format!("the value of write {}, which wrote another key or value", id.0)),
        }
        if write.outcome == WriteOutcome::Refused {
            return Err(format!("the value of write {}, which was refused", id.0));
        }
        self.record_version(id, *version);
        Ok(())
    }

    /// Whether a delete or expiry that is not older than `least` can explain the key's absence.
    fn may_be_absent(&self, name: &Name, least: Version) -> bool {
        let writes = self.keys.get(name).into_iter().flat_map(|key_history| &key_history.writes).map(|id| &self.writes[id.0]);
        writes.filter(|w| w.removes_key() && w.outcome != WriteOutcome::Refused).any(|w| w.version.is_none_or(|version| version >= least))
    }

    /// Checks a key's final state. It must be the highest version among the writes that were acknowledged or may have been applied.
    pub fn check_end(&mut self, name: &Name, shown: Option<&ObservedValue>) {
        if let Err(text) = self.check_shown(name, shown) {
            self.violate(ViolationKind::PhantomValue, format!("{}/{} ends with {text}", name.0, name.1));
        }
        let Some(key_history) = self.keys.get(name) else { return };
        let (known, deleted_up_to) = (key_history.known, key_history.deleted_up_to);
        if let Some((version, node)) =
            key_history.read_after_delivery.iter().find(|(version, _)| shown.is_none_or(|end| end.version != **version))
        {
            let text = format!("daemon {node} served {version} of {}/{} after it was overwritten, deleted or had expired", name.0, name.1);
            self.violate(ViolationKind::Resurrection, text);
        }
        if let Some(shown) = shown.filter(|shown| Some(shown.version) <= deleted_up_to) {
            self.violate(
                ViolationKind::Resurrection,
                format!("{}/{} ends with {}, which an acknowledged delete had seen", name.0, name.1, shown.version),
            );
        }
        let Some(known) = known else { return };
        match shown {
            Some(shown) if shown.version < known => {
                self.violate(
                    ViolationKind::LostWrite,
                    format!("{}/{} ends with {}, and {known} was acknowledged or read", name.0, name.1, shown.version),
                );
            }
            None if !self.may_be_absent(name, known) => {
                self.violate(
                    ViolationKind::LostWrite,
                    format!("{}/{} ends with nothing, and {known} was acknowledged or read", name.0, name.1),
                );
            }
            _ => {}
        }
    }

    /// Every key that was ever written to.
    #[must_use]
    pub fn names(&self) -> Vec<Name> {
        self.keys.keys().cloned().collect()
    }

    /// Records a violation.
    pub fn violate(&mut self, kind: ViolationKind, detail: impl std::fmt::Display) {
        self.violations.push(kind.because(detail));
    }

    /// Adds every write of a key to the last violation.
    pub fn explain(&mut self, name: &Name) {
        let describe_history = self.describe_history(name);
        if let Some(last) = self.violations.last_mut() {
            last.detail.extend(describe_history.iter().map(|line| format!("\n        {line}")));
        }
    }

    /// The violations found so far.
    #[must_use]
    pub fn violations(&self) -> &[RunViolation] {
        &self.violations
    }

    /// How many writes there were.
    #[must_use]
    pub fn written(&self) -> usize {
        self.writes.len()
    }

    /// Describes every write to a key, for a failure report.
    #[must_use]
    pub fn describe_history(&self, name: &Name) -> Vec<String> {
        let writes = self.keys.get(name).into_iter().flat_map(|key_history| &key_history.writes);
        writes
            .map(|id| {
                let write = &self.writes[id.0];
                let op = match &write.op {
                    ValueOp::Put { expires: false, .. } => "put",
                    ValueOp::Put { expires: true, .. } => "put that expires",
                    ValueOp::Delete => "delete",
                };
                format!(
                    "write {} at daemon {}: {op}, {:?}, version {:?}",
                    id.0,
                    write.node,
                    write.outcome,
                    write.version.map(|v| v.to_string())
                )
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Hlc, Incarnation, NodeId};

    use super::*;

    fn name() -> Name {
        (Namespace::new("data").expect("a name"), "k".to_owned())
    }

    fn version(hlc: u64) -> Version {
        Version { hlc: Hlc(hlc), node: NodeId(1), incarnation: Incarnation(1) }
    }

    fn put(history: &mut History, outcome: WriteOutcome) -> (WriteId, Bytes) {
        let value = value_of(history.next_id(), 16);
        let id = history.begin(0, &name(), ValueOp::Put { value: value.clone(), expires: false });
        history.end(id, outcome);
        (id, value)
    }

    fn shown(hlc: u64, value: &Bytes) -> ObservedValue {
        ObservedValue { version: version(hlc), value: Some(value.clone()) }
    }

    #[test]
    fn a_lost_acknowledged_write_is_a_violation() {
        let mut history = History::default();
        let (_, first) = put(&mut history, WriteOutcome::Acknowledged(version(1)));
        put(&mut history, WriteOutcome::Acknowledged(version(2)));
        history.check_end(&name(), Some(&shown(1, &first)));
        assert_eq!(history.violations().len(), 1);
        history.check_end(&name(), None);
        assert_eq!(history.violations().len(), 2);
    }

    #[test]
    fn an_unknown_write_may_win_or_not() {
        let mut history = History::default();
        let (_, first) = put(&mut history, WriteOutcome::Acknowledged(version(1)));
        let (_, second) = put(&mut history, WriteOutcome::Unknown);
        history.check_end(&name(), Some(&shown(1, &first)));
        history.check_end(&name(), Some(&shown(2, &second)));
        assert!(history.violations().is_empty(), "{:?}", history.violations());
    }

    #[test]
    fn a_refused_write_must_never_be_seen() {
        let mut history = History::default();
        let (_, value) = put(&mut history, WriteOutcome::Refused);
        history.read(1, &name(), None, Some(&shown(1, &value)));
        assert_eq!(history.violations().len(), 1);
    }

    #[test]
    fn an_absent_key_needs_a_delete_that_is_not_older() {
        let mut history = History::default();
        let delete = history.begin(0, &name(), ValueOp::Delete);
        history.end(delete, WriteOutcome::Acknowledged(version(1)));
        history.check_end(&name(), None);
        assert!(history.violations().is_empty());
        put(&mut history, WriteOutcome::Acknowledged(version(2)));
        history.check_end(&name(), None);
        assert_eq!(history.violations().len(), 1);
    }

    #[test]
    fn a_value_deleted_at_the_same_daemon_must_not_reappear() {
        let mut history = History::default();
        let (_, first) = put(&mut history, WriteOutcome::Acknowledged(version(1)));
        let delete = history.begin(0, &name(), ValueOp::Delete);
        history.end(delete, WriteOutcome::Done);
        history.check_end(&name(), None);
        let (_, second) = put(&mut history, WriteOutcome::Acknowledged(version(3)));
        history.check_end(&name(), Some(&shown(3, &second)));
        assert!(history.violations().is_empty(), "{:?}", history.violations());
        history.check_end(&name(), Some(&shown(1, &first)));
        assert_eq!(history.violations()[0].kind, ViolationKind::Resurrection);
    }

    #[test]
    fn a_daemon_never_serves_an_older_version_than_it_acknowledged() {
        let mut history = History::default();
        let (_, first) = put(&mut history, WriteOutcome::Acknowledged(version(1)));
        put(&mut history, WriteOutcome::Acknowledged(version(2)));
        let floor = history.floor(0, &name());
        history.read(0, &name(), floor, Some(&shown(1, &first)));
        assert_eq!(history.violations().len(), 1);
    }

    #[test]
    fn a_value_that_nobody_wrote_is_a_violation() {
        let mut history = History::default();
        history.read(0, &name(), None, Some(&shown(1, &Bytes::from_static(b"w7.x"))));
        history.read(0, &name(), None, Some(&shown(1, &Bytes::from_static(b"nonsense"))));
        assert_eq!(history.violations().len(), 2);
    }
}
