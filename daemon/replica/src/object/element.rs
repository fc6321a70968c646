//! One field, member or counter of an object: each node's latest write, and the increments on top of it.

use bytes::Bytes;
use isochrone_ident::{Hlc, NodeId, Version};

/// A node starts a new run only if its last was removed, or lost in a crash. Older runs than these are dropped.
const RUNS_PER_NODE_MAX: usize = 4;
const WRITE_BYTES: usize = 24;
const RUN_BYTES: usize = 48;

/// Identifies one edit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Dot {
    pub(super) at: Hlc,
    pub(super) node: NodeId,
}

impl Dot {
    pub(super) const fn of(version: Version) -> Self {
        Self { at: version.hlc, node: version.node }
    }
}

/// The operand of an increment.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub enum Addend {
    /// Integers add up exactly.
    Integer(i64),
    /// Floats from several nodes add up to 15 significant digits.
    Float(f64),
}

/// A node's latest write of an element. Of two writes by one node, the greater one wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FieldWrite {
    pub(super) dot: Dot,
    /// When an edit that had seen this write removed or replaced it. Zero while it is live.
    pub(super) removed_at: Hlc,
    /// Orders the fields of a hash.
    pub(super) position: Hlc,
    pub(super) value: Bytes,
}

impl FieldWrite {
    pub(super) const fn new(dot: Dot, position: Hlc, value: Bytes) -> Self {
        Self { dot, removed_at: Hlc::ZERO, position, value }
    }

    fn is_live(&self) -> bool {
        self.removed_at == Hlc::ZERO
    }
}

/// The sum of a run's increments up to a time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Total {
    pub(super) at: Hlc,
    pub(super) integer: i128,
    pub(super) float_bits: u64,
}

/// Consecutive increments by one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Run {
    /// The first increment.
    pub(super) start: Dot,
    pub(super) total: Total,
    /// The value that the last increment returned, if adding up the totals gives a different text, together with the bits of that sum.
    /// It is shown for as long as the sum stays the same, so that a single writer gets exactly the floats of Redis.
    pub(super) result: Option<(u64, Bytes)>,
    /// The total that a removal had seen. Later increments still count.
    pub(super) removed: Total,
    pub(super) removed_at: Hlc,
}

impl Run {
    fn is_live(&self) -> bool {
        self.total.at > self.removed.at
    }

    fn join(&self, other: &Self) -> Self {
        let (total, result) = (self.total, &self.result).max((other.total, &other.result));
        let (removed, removed_at) = (self.removed.max(other.removed), self.removed_at.max(other.removed_at));
        Self { start: self.start, total, result: result.clone(), removed, removed_at }
    }
}

/// An observed-remove register with a counter. A removal affects only the writes and increments that it has seen.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Element {
    /// In the order of nodes.
    pub(super) writes: Vec<FieldWrite>,
    /// In the order of nodes, newest first.
    pub(super) runs: Vec<Run>,
}

impl Element {
    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.runs.is_empty()
    }

    pub(super) fn is_live(&self) -> bool {
        self.writes.iter().any(FieldWrite::is_live) || self.runs.iter().any(Run::is_live)
    }

    /// The time of its latest edit.
    pub(super) fn changed_at(&self) -> Hlc {
        let writes = self.writes.iter().map(|write| write.dot.at.max(write.removed_at));
        writes.chain(self.runs.iter().map(|run| run.total.at.max(run.removed_at))).max().unwrap_or_default()
    }

    pub(super) fn is_removed_by(&self, time: Hlc) -> bool {
        !self.is_live() && self.changed_at() <= time
    }

    /// The first edit of each of its parts.
    pub(super) fn dots(&self) -> impl Iterator<Item = Dot> {
        self.parts().map(|(dot, _)| dot)
    }

    pub(super) fn position(&self) -> Option<Hlc> {
        let writes = self.writes.iter().filter(|write| write.is_live()).map(|write| write.position);
        writes.chain(self.runs.iter().filter(|run| run.is_live()).map(|run| run.start.at)).min()
    }

    pub(super) fn bytes(&self) -> usize {
        let results = self.runs.iter().map(|run| RUN_BYTES + run.result.as_ref().map_or(0, |(_, text)| text.len()));
        self.writes.iter().map(|write| WRITE_BYTES + write.value.len()).chain(results).sum()
    }

    /// The first edit of each of its parts, and whether the part is live.
    pub(super) fn parts(&self) -> impl Iterator<Item = (Dot, bool)> {
        self.writes.iter().map(|write| (write.dot, write.is_live())).chain(self.runs.iter().map(|run| (run.start, run.is_live())))
    }

    /// The first edit of its oldest live part.
    pub(super) fn oldest(&self) -> Option<Dot> {
        self.parts().filter(|(_, is_live)| *is_live).map(|(dot, _)| dot).min()
    }

    /// The [parts](Self::parts) that `keeps` selects. A run cannot be split, so its first increment decides.
    pub(super) fn filtered(&self, keeps: impl Fn(Dot, bool) -> bool) -> Self {
        Self {
            writes: self.writes.iter().filter(|write| keeps(write.dot, write.is_live())).cloned().collect(),
            runs: self.runs.iter().filter(|run| keeps(run.start, run.is_live())).cloned().collect(),
        }
    }

    pub(super) fn join(&self, other: &Self) -> Self {
        let mut joined = Self { writes: [&self.writes[..], &other.writes].concat(), runs: [&self.runs[..], &other.runs].concat() };
        joined.normalize();
        joined
    }

    /// A join to which an element that was removed by `settled` adds no parts. A node that has pruned it and then written it again lacks
    /// them, and its replicas must get the same state (C1).
    pub(super) fn join_pruned(&self, other: &Self, settled: Hlc) -> Self {
        let joined = self.join(other);
        let kept = match (self.is_removed_by(settled), other.is_removed_by(settled)) {
            (true, false) => other,
            (false, true) => self,
            _ => return joined,
        };
        joined.filtered(|dot, _| kept.dots().any(|own| own == dot))
    }

    /// Sorts the parts, and merges those that correspond.
    pub(super) fn normalize(&mut self) {
        if self.writes.len() <= 1 && self.runs.len() <= 1 {
            return;
        }
        self.writes.sort_unstable_by(|one, other| one.dot.node.cmp(&other.dot.node).then_with(|| other.cmp(one)));
        self.writes.dedup_by_key(|write| write.dot.node);
        self.runs.sort_unstable_by_key(|run| (run.start.node, std::cmp::Reverse(run.start.at)));
        self.runs.dedup_by(|run, kept| (run.start == kept.start).then(|| *kept = kept.join(run)).is_some());
        let mut previous = (None, 0);
        self.runs.retain(|run| {
            previous = (Some(run.start.node), if previous.0 == Some(run.start.node) { previous.1 + 1 } else { 1 });
            previous.1 <= RUNS_PER_NODE_MAX
        });
    }

    pub(super) fn remove(&mut self, at: Hlc) {
        for write in self.writes.iter_mut().filter(|write| write.is_live()) {
            *write = FieldWrite { dot: write.dot, removed_at: at, position: Hlc::ZERO, value: Bytes::new() };
        }
        for run in self.runs.iter_mut().filter(|run| run.is_live()) {
            (run.removed, run.removed_at) = (run.total, at);
        }
    }

    /// Removes each part at its own time, so that all replicas get the same result.
    pub(super) fn evict(&mut self) {
        for write in self.writes.iter_mut().filter(|write| write.is_live()) {
            *write = FieldWrite { dot: write.dot, removed_at: write.dot.at, position: Hlc::ZERO, value: Bytes::new() };
        }
        for run in self.runs.iter_mut().filter(|run| run.is_live()) {
            run.removed = run.total;
            run.removed_at = run.removed_at.max(run.total.at);
        }
    }

    pub(super) fn set(&mut self, dot: Dot, value: Bytes) {
        let position = self.position().unwrap_or(dot.at);
        self.remove(dot.at);
        // Most elements only ever have one write, and a push alone would reserve four.
        self.writes.retain(|write| write.dot.node != dot.node || write.dot >= dot);
        self.writes.reserve_exact(1);
        self.writes.push(FieldWrite::new(dot, position, value));
        self.normalize();
    }

    /// Adds to the element. `result` is the value that the client was given, and `base` the string to which a counter adds.
    pub(super) fn increment(&mut self, dot: Dot, by: Addend, result: &Bytes, base: Option<&Bytes>) {
        let index = self.runs.partition_point(|run| run.start.node < dot.node);
        if !self.runs.get(index).is_some_and(|run| run.start.node == dot.node && run.is_live()) {
            self.runs.reserve_exact(1);
            self.runs.push(Run { start: dot, total: Total::default(), result: None, removed: Total::default(), removed_at: Hlc::ZERO });
            self.normalize();
        }
        let run = &mut self.runs[index];
        (run.total.at, run.result) = (dot.at, None);
        match by {
            Addend::Integer(by) => run.total.integer = run.total.integer.wrapping_add(by.into()),
            Addend::Float(by) => run.total.float_bits = (f64::from_bits(run.total.float_bits) + by).to_bits(),
        }
        if let Some(sum) = self.sum_on(base.or(self.written()))
            && !sum.is(result)
        {
            self.runs[index].result = Some((sum.approximate().to_bits(), result.clone()));
        }
    }

    /// The value of the latest write that was not removed.
    fn written(&self) -> Option<&Bytes> {
        self.writes.iter().filter(|write| write.is_live()).max_by_key(|write| write.dot).map(|write| &write.value)
    }

    /// The element's value, or `None` if it was removed.
    pub(super) fn value(&self) -> Option<Bytes> {
        self.value_on(self.written())
    }

    /// `base` plus the increments. They are ignored if another node has concurrently set a value that is not a number.
    pub(super) fn value_on(&self, base: Option<&Bytes>) -> Option<Bytes> {
        let latest = self.runs.iter().filter(|run| run.is_live()).max_by_key(|run| (run.total.at, run.start));
        let Some((latest, sum)) = latest.and_then(|latest| Some((latest, self.sum_on(base)?))) else { return base.cloned() };
        Some(match &latest.result {
            Some((bits, result)) if *bits == sum.approximate().to_bits() => result.clone(),
            _ => sum.text(),
        })
    }

    fn sum_on(&self, base: Option<&Bytes>) -> Option<Sum> {
        let mut sum = base.map_or(Some(Sum::default()), |base| Sum::parse(base))?;
        for run in self.runs.iter().filter(|run| run.is_live()) {
            sum.integer = sum.integer.wrapping_add(run.total.integer).wrapping_sub(run.removed.integer);
            sum.float += f64::from_bits(run.total.float_bits) - f64::from_bits(run.removed.float_bits);
        }
        Some(sum)
    }
}

#[derive(Clone, Copy, Default)]
struct Sum {
    integer: i128,
    float: f64,
}

impl Sum {
    fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let integer = text.parse::<i64>().map(|integer| Self { integer: integer.into(), float: 0.0 });
        integer.or_else(|_| text.parse().map(|float| Self { integer: 0, float })).ok()
    }

    /// The sum as a float. The bits of a NaN differ between processors, so it counts as zero.
    fn approximate(self) -> f64 {
        Some(self.integer as f64 + self.float).filter(|sum| !sum.is_nan()).unwrap_or(0.0)
    }

    /// It saturates if concurrent increments in several regions overflowed 64 bits.
    fn saturated(self) -> i64 {
        self.integer.clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }

    fn is(self, text: &[u8]) -> bool {
        if self.float == 0.0 { itoa::Buffer::new().format(self.saturated()).as_bytes() == text } else { self.text() == text }
    }

    fn text(self) -> Bytes {
        if self.float == 0.0 {
            return Bytes::copy_from_slice(itoa::Buffer::new().format(self.saturated()).as_bytes());
        }
        let sum = self.approximate();
        let rounded = if sum.fract() == 0.0 { sum } else { format!("{sum:.14e}").parse().unwrap_or(sum) };
        rounded.to_string().into()
    }
}
