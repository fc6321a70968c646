//! The violations that a run can find. Tests match on the kind, and the detail is for people.

use std::fmt;
use std::sync::Mutex;

use isochrone_simulator::world::elapsed;

use crate::shared::lock;

/// The guarantee that was violated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ViolationKind {
    /// A key's final version is older than a write that was acknowledged or read.
    LostWrite,
    /// A key ends with a value that an acknowledged delete had seen.
    Resurrection,
    /// A read returned a value that no client wrote, or whose write was rejected.
    PhantomValue,
    /// One write has two versions.
    TwoVersions,
    /// A read returned an older version than its daemon, a quorum or its session had already seen.
    StaleRead,
    /// A session's operations are out of order.
    SessionOrder,
    /// A counter, set, map or register has a state that its updates cannot produce.
    TypedState,
    /// Replicas differ although everything was delivered.
    Divergence,
    /// Two states of a key cannot be merged, because a version or a dot was issued twice.
    Contradiction,
    /// No order was found that explains the history of a strong key.
    NotLinearizable,
    /// Transactions have made or lost money.
    BankSum,
    /// A lock has two holders, or its fencing tokens do not increase.
    LockOrder,
    /// A watcher got events out of order, or missed one.
    WatchOrder,
    /// A read copy is older than the age in its response.
    AgeUnderstated,
    /// A proxy that is not isolated serves a page from before a settled purge.
    PurgeUndone,
    /// A proxy serves another page than the one requested, or another client's.
    WrongContent,
    /// A proxy has lost a cached response that nobody purged.
    CacheEmptied,
    /// A response is malformed, unsorted, or at another level than requested.
    BadResponse,
    /// The cluster did not reach a required state within its bound of virtual time.
    NoProgress,
    /// A task panicked, or a daemon had a fatal error without a disk fault.
    Crash,
    /// A second run of the seed differs.
    NotRepeatable,
    /// An expectation of a script does not hold.
    Unexpected,
}

/// One violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunViolation {
    /// The guarantee that was violated.
    pub kind: ViolationKind,
    /// Where and how.
    pub detail: String,
}

impl ViolationKind {
    /// A violation of this kind, with the virtual time if a host is running.
    #[must_use]
    pub fn because(self, detail: impl fmt::Display) -> RunViolation {
        let at = if elapsed().is_zero() { String::new() } else { format!("at {:.3} s: ", elapsed().as_secs_f64()) };
        RunViolation { kind: self, detail: format!("{at}{detail}") }
    }

    /// Whether any of `violations` is of this kind.
    #[must_use]
    pub fn is_among(self, violations: &[RunViolation]) -> bool {
        violations.iter().any(|violation| violation.kind == self)
    }
}

impl fmt::Display for RunViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.detail)
    }
}

/// Collects violations from the hosts of a script without stopping them.
#[derive(Debug, Default)]
pub struct ViolationLog(Mutex<Vec<RunViolation>>);

impl ViolationLog {
    /// Records a violation.
    pub fn record(&self, kind: ViolationKind, detail: &str) {
        lock(&self.0).push(kind.because(detail));
    }

    /// Records [`ViolationKind::Unexpected`] unless `holds`.
    pub fn expect(&self, holds: bool, what: &str) {
        if !holds {
            self.record(ViolationKind::Unexpected, what);
        }
    }

    /// All recorded violations.
    #[must_use]
    pub fn all(&self) -> Vec<RunViolation> {
        lock(&self.0).clone()
    }
}
