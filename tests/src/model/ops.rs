//! The log of client operations, and the visibility relations derived from it: which operation definitely or possibly saw which other.

use std::time::Duration;

/// Stands for a daemon whose machine was replaced.
const FORMER_MACHINE: usize = usize::MAX;

/// An operation's sequence number, in start order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpId(pub usize);

/// A position in a session. Later steps have seen the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    /// The session's number. A client that drops its token starts a new session.
    pub session: u64,
    /// The step in it, counted from 0.
    pub number: u64,
}

/// The outcome of an operation, as far as the client knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OpOutcome {
    /// No response yet.
    #[default]
    Open,
    /// No response, or an inconclusive one (504). It may have been applied, or may be applied later.
    Unknown,
    /// Acknowledged.
    Acknowledged,
    /// Rejected: it was not applied, and never will be.
    Refused,
}

/// The circumstances of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    /// The daemon that receives it.
    pub daemon: usize,
    /// Its position in a session, if any.
    pub step: Option<Step>,
    /// Whether it requests level `quorum`.
    pub quorum: bool,
    /// When it was sent.
    pub begun: Duration,
}

/// One read or write, including all of its attempts.
#[derive(Debug, Clone)]
pub struct Op {
    /// The last attempt.
    pub request: Request,
    /// When the first attempt began.
    pub begun: Duration,
    /// The combined outcome of all attempts.
    pub ending: OpOutcome,
    /// The daemon and time of each acknowledged attempt.
    acknowledged: Vec<(usize, Duration)>,
    /// Whether any attempt has an unknown outcome.
    has_unknown_attempt: bool,
    /// The daemon of the first attempt.
    first_daemon: usize,
    /// Whether it is a read whose response had no age. A daemon without a reachable replica then shows only what it applied itself.
    is_ageless: bool,
}

/// The viewpoint from which a state is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Observer {
    /// A read, or a write that observes the current state.
    Op(OpId),
    /// A read after the cluster has converged.
    End,
}

/// All operations of a run.
#[derive(Debug, Default)]
pub struct OpLog(Vec<Op>);

impl Op {
    /// When it was acknowledged first.
    fn acknowledged_at(&self) -> Option<Duration> {
        self.acknowledged.iter().map(|(_, at)| *at).min()
    }

    /// The time after which it can no longer take effect. `None` if there is no such bound.
    fn last_effect_at(&self) -> Option<Duration> {
        match (self.ending, self.has_unknown_attempt) {
            (OpOutcome::Acknowledged, false) => self.acknowledged.iter().map(|(_, at)| *at).max(),
            _ => None,
        }
    }
}

impl OpLog {
    /// Records the start of an operation.
    pub fn begin(&mut self, request: Request) -> OpId {
        self.0.push(Op {
            request,
            begun: request.begun,
            ending: OpOutcome::Open,
            acknowledged: Vec::new(),
            has_unknown_attempt: false,
            first_daemon: request.daemon,
            is_ageless: false,
        });
        OpId(self.0.len() - 1)
    }

    /// Records that the response to a read had no `Isochrone-Age-Ms`.
    pub fn mark_ageless(&mut self, id: OpId) {
        self.0[id.0].is_ageless = true;
    }

    /// Records a retry under the same idempotency key.
    pub fn retry(&mut self, id: OpId, request: Request) {
        let op = &mut self.0[id.0];
        op.request = request;
        if op.ending == OpOutcome::Refused {
            op.ending = OpOutcome::Open;
        }
    }

    /// Records the outcome of an attempt.
    pub fn end(&mut self, id: OpId, ending: OpOutcome, at: Duration) {
        let op = &mut self.0[id.0];
        match ending {
            OpOutcome::Acknowledged => op.acknowledged.push((op.request.daemon, at)),
            OpOutcome::Unknown | OpOutcome::Open => op.has_unknown_attempt = true,
            OpOutcome::Refused => {}
        }
        op.update_outcome();
    }

    /// Records a disk loss. Operations that only this daemon acknowledged since `clean` may or may not have been replicated.
    pub fn lose_disk(&mut self, daemon: usize, clean: Duration) {
        for op in &mut self.0 {
            let before = op.acknowledged.len();
            op.acknowledged.retain(|&(by, at)| by != daemon || at <= clean);
            if op.acknowledged.len() < before {
                op.has_unknown_attempt = true;
                op.update_outcome();
            }
        }
        self.replace_machine(daemon);
    }

    /// Records that a daemon's machine was replaced. Its acknowledgements still count, but the new machine need not have seen those writes.
    pub fn replace_machine(&mut self, daemon: usize) {
        let acknowledgements = self.0.iter_mut().flat_map(|op| &mut op.acknowledged);
        acknowledgements.filter(|(by, _)| *by == daemon).for_each(|(by, _)| *by = FORMER_MACHINE);
    }

    /// Looks up an operation.
    #[must_use]
    pub fn of(&self, id: OpId) -> &Op {
        &self.0[id.0]
    }

    /// The number of operations.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Describes an operation, for a failure report.
    #[must_use]
    pub fn describe(&self, id: OpId) -> String {
        let op = self.of(id);
        let session = op.request.step.map_or_else(String::new, |step| format!(" in session {} step {}", step.session, step.number));
        let (begun, over) = (op.begun.as_millis(), op.last_effect_at().map(|over| over.as_millis()));
        format!("operation {} at daemon {}{session} from {begun} to {over:?} ms, {:?}", id.0, op.request.daemon, op.ending)
    }

    /// Whether `observer` has definitely seen `op`.
    #[must_use]
    pub fn surely_seen(&self, observer: Observer, op: OpId) -> bool {
        let seen = self.of(op);
        if seen.ending != OpOutcome::Acknowledged {
            return false;
        }
        match observer {
            Observer::End => true,
            Observer::Op(by) => {
                let Op { request: by, is_ageless, .. } = self.of(by);
                // A daemon that recognises a retry acknowledges it without applying it.
                let may_lack_it = *is_ageless && seen.first_daemon != by.daemon;
                (!may_lack_it && seen.acknowledged.iter().any(|&(daemon, at)| daemon == by.daemon && at <= by.begun))
                    || seen.is_before_in_session(by)
                    || seen.is_before_by_quorum(by)
            }
        }
    }

    /// Whether `observer` can have seen `op`.
    #[must_use]
    pub fn maybe_seen(&self, observer: Observer, op: OpId) -> bool {
        let seen = self.of(op);
        let began_in_time = match observer {
            Observer::End => true,
            Observer::Op(by) => self.of(by).last_effect_at().is_none_or(|over| seen.begun < over),
        };
        seen.ending != OpOutcome::Refused && began_in_time
    }
}

impl Op {
    fn update_outcome(&mut self) {
        self.ending = match (self.acknowledged.is_empty(), self.has_unknown_attempt) {
            (false, _) => OpOutcome::Acknowledged,
            (true, true) => OpOutcome::Unknown,
            (true, false) => OpOutcome::Refused,
        };
    }

    fn is_before_in_session(&self, by: &Request) -> bool {
        let (Some(mine), Some(its)) = (self.request.step, by.step) else { return false };
        mine.session == its.session && mine.number < its.number
    }

    /// Whether both use level `quorum` and this was acknowledged before `by` began, so that their majorities overlap.
    fn is_before_by_quorum(&self, by: &Request) -> bool {
        self.request.quorum && by.quorum && self.acknowledged_at().is_some_and(|at| at <= by.begun)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A request at a time in milliseconds, outside of any session.
    pub(crate) fn at(daemon: usize, millis: u64) -> Request {
        Request { daemon, step: None, quorum: false, begun: Duration::from_millis(millis) }
    }

    /// Records an operation that takes one millisecond.
    pub(crate) fn done(ops: &mut OpLog, request: Request, ending: OpOutcome) -> OpId {
        let id = ops.begin(request);
        ops.end(id, ending, request.begun + Duration::from_millis(1));
        id
    }

    fn in_session(daemon: usize, millis: u64, number: u64) -> Request {
        Request { step: Some(Step { session: 7, number }), ..at(daemon, millis) }
    }

    #[test]
    fn an_acknowledged_write_is_definitely_visible_only_at_its_own_daemon() {
        let mut ops = OpLog::default();
        let write = done(&mut ops, at(0, 10), OpOutcome::Acknowledged);
        let (here, there) = (ops.begin(at(0, 20)), ops.begin(at(1, 20)));
        assert!(ops.surely_seen(Observer::Op(here), write));
        assert!(!ops.surely_seen(Observer::Op(there), write));
        assert!(ops.maybe_seen(Observer::Op(there), write));
        assert!(ops.surely_seen(Observer::End, write));
    }

    #[test]
    fn a_session_sees_its_earlier_operations_at_any_daemon_and_no_later_ones() {
        let mut ops = OpLog::default();
        let first = done(&mut ops, in_session(0, 10, 0), OpOutcome::Acknowledged);
        let second = done(&mut ops, in_session(1, 20, 1), OpOutcome::Acknowledged);
        assert!(ops.surely_seen(Observer::Op(second), first));
        assert!(!ops.surely_seen(Observer::Op(first), second));
        assert!(!ops.maybe_seen(Observer::Op(first), second));
    }

    #[test]
    fn a_quorum_read_sees_an_earlier_quorum_write() {
        let mut ops = OpLog::default();
        let quorum = |daemon, millis| Request { quorum: true, ..at(daemon, millis) };
        let write = done(&mut ops, quorum(0, 10), OpOutcome::Acknowledged);
        let (read, local) = (ops.begin(quorum(1, 20)), ops.begin(at(1, 20)));
        assert!(ops.surely_seen(Observer::Op(read), write));
        assert!(!ops.surely_seen(Observer::Op(local), write));
    }

    #[test]
    fn an_unknown_write_may_apply_at_any_time_and_a_rejected_one_never() {
        let mut ops = OpLog::default();
        let unknown = done(&mut ops, at(0, 10), OpOutcome::Unknown);
        let later = done(&mut ops, at(0, 500), OpOutcome::Acknowledged);
        let refused = done(&mut ops, at(0, 600), OpOutcome::Refused);
        assert!(ops.maybe_seen(Observer::Op(unknown), later));
        assert!(!ops.maybe_seen(Observer::End, refused));
        assert!(!ops.surely_seen(Observer::End, unknown));
    }

    #[test]
    fn an_acknowledged_retry_resolves_an_unknown_outcome_and_a_rejected_one_does_not() {
        let mut ops = OpLog::default();
        let add = done(&mut ops, at(0, 10), OpOutcome::Unknown);
        ops.retry(add, at(1, 20));
        ops.end(add, OpOutcome::Refused, Duration::from_millis(21));
        assert_eq!(ops.of(add).ending, OpOutcome::Unknown);
        ops.retry(add, at(2, 30));
        ops.end(add, OpOutcome::Acknowledged, Duration::from_millis(31));
        assert_eq!(ops.of(add).ending, OpOutcome::Acknowledged);
    }

    #[test]
    fn a_disk_loss_makes_only_unreplicated_writes_of_that_daemon_unknown() {
        let mut ops = OpLog::default();
        let early = done(&mut ops, at(0, 10), OpOutcome::Acknowledged);
        let late = done(&mut ops, at(0, 50), OpOutcome::Acknowledged);
        let elsewhere = done(&mut ops, at(1, 50), OpOutcome::Acknowledged);
        ops.lose_disk(0, Duration::from_millis(20));
        let endings = [early, late, elsewhere].map(|id| ops.of(id).ending);
        assert_eq!(endings, [OpOutcome::Acknowledged, OpOutcome::Unknown, OpOutcome::Acknowledged]);
    }
}
