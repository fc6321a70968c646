//! The metrics of the strong path.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use isochrone_command::admin::StrongOperations;
use isochrone_quorum::{Began, Failure, Outcome};
use metrics::{Counter, Gauge, Histogram, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};

use super::operate::FinishedOperation;

/// Metric handles, registered once so that a request needs no lookup.
pub(crate) struct QuorumMeters {
    pub(crate) dropped_for_disk: Counter,
    dropped_messages: Counter,
    sent_messages: Counter,
    pub(crate) returned: Counter,
    pub(crate) forwarded: Counter,
    acquired: Counter,
    not_acquired: Counter,
    by_path: [Counter; 5],
    by_outcome: [Counter; 3],
    trips: Counter,
    reads: Histogram,
    writes: Histogram,
    /// Duplicates `by_path` and `by_outcome` for the status report, because values cannot be read back from the recorder.
    tally: OperationTally,
    pub(super) leases: LeaseMeters,
}

pub(super) struct LeaseMeters {
    pub(super) reads: Counter,
    pub(super) keys: Gauge,
    pub(super) revocations: Counter,
    pub(super) waits: Histogram,
}

#[derive(Debug, Default)]
struct OperationTally {
    by_path: [AtomicU64; 5],
    by_outcome: [AtomicU64; 3],
}

impl QuorumMeters {
    pub(crate) fn new() -> Self {
        let path = |path: &'static str| counter!("isochrone_strong_operations_total", "way" => path);
        let end = |end: &'static str| counter!("isochrone_strong_ended_total", "how" => end);
        Self {
            dropped_for_disk: counter!("isochrone_strong_dropped_total", "why" => "disk"),
            dropped_messages: counter!("isochrone_strong_dropped_total", "why" => "channel"),
            sent_messages: counter!("isochrone_strong_messages_total"),
            returned: counter!("isochrone_strong_came_back_total"),
            forwarded: counter!("isochrone_strong_handed_total"),
            acquired: counter!("isochrone_strong_promises_total", "of" => "slot", "given" => "yes"),
            not_acquired: counter!("isochrone_strong_promises_total", "of" => "slot", "given" => "no"),
            by_path: ["read", "prepare", "warm", "granted", "owner"].map(path),
            by_outcome: ["done", "nothing_happened", "outcome_unknown"].map(end),
            trips: counter!("isochrone_strong_trips_total"),
            reads: histogram!("isochrone_strong_seconds", "op" => "read"),
            writes: histogram!("isochrone_strong_seconds", "op" => "write"),
            tally: OperationTally::default(),
            leases: LeaseMeters {
                reads: counter!("isochrone_strong_leased_reads_total"),
                keys: gauge!("isochrone_strong_leased_keys"),
                revocations: counter!("isochrone_strong_lease_revocations_total"),
                waits: histogram!("isochrone_strong_lease_wait_seconds"),
            },
        }
    }

    /// The operation counts of this daemon's clients since startup.
    pub(super) fn operations(&self) -> StrongOperations {
        let [read, prepared, warm, granted, owner] = self.tally.by_path.each_ref().map(|count| count.load(Ordering::Relaxed));
        let [_, nothing_happened, outcome_unknown] = self.tally.by_outcome.each_ref().map(|count| count.load(Ordering::Relaxed));
        StrongOperations { read, prepared, warm, granted, owner, nothing_happened, outcome_unknown }
    }

    /// Counts a message to a peer as sent or dropped.
    pub(crate) fn sent(&self, is_sent: bool) {
        if is_sent { self.sent_messages.increment(1) } else { self.dropped_messages.increment(1) }
    }

    /// Counts a request for a slot's promise as granted or rejected.
    pub(crate) fn acquired(&self, granted: bool) {
        if granted { self.acquired.increment(1) } else { self.not_acquired.increment(1) }
    }

    /// Records a finished operation of one of this daemon's clients.
    pub(crate) fn ended(&self, finished: &FinishedOperation, took: Duration) {
        let path = match (finished.by, finished.course.began) {
            (Some(_), _) => Some(4),
            (None, Some(Began::Read)) => Some(0),
            (None, Some(Began::Prepared)) => Some(1),
            (None, Some(Began::Warm)) => Some(2),
            (None, Some(Began::Granted)) => Some(3),
            (None, None) => None,
        };
        if let Some(path) = path {
            self.by_path[path].increment(1);
            self.tally.by_path[path].fetch_add(1, Ordering::Relaxed);
        }
        self.trips.increment(u64::from(finished.course.trips));
        let end = match finished.result {
            Ok(_) => 0,
            Err(Failure::NothingHappened(_)) => 1,
            Err(Failure::OutcomeUnknown) => 2,
        };
        self.by_outcome[end].increment(1);
        self.tally.by_outcome[end].fetch_add(1, Ordering::Relaxed);
        match finished.result {
            Ok(Outcome::Read(_)) => self.reads.record(took.as_secs_f64()),
            _ => self.writes.record(took.as_secs_f64()),
        }
    }
}

/// Registers the descriptions of the metrics.
pub(crate) fn describe() {
    describe_counter!(
        "isochrone_strong_operations_total",
        "Reads and writes in strong namespaces, by route: read, prepare (two round trips), warm and granted (one), or at the slot's owner"
    );
    describe_counter!(
        "isochrone_strong_ended_total",
        "Strong operations by outcome: done, nothing_happened (503) or outcome_unknown (504)"
    );
    describe_counter!("isochrone_strong_trips_total", "Quorum round trips made by strong operations");
    describe_counter!("isochrone_strong_handed_total", "Operations that other daemons forwarded to this one");
    describe_counter!("isochrone_strong_came_back_total", "Forwarded operations that fell back to this daemon");
    describe_counter!("isochrone_strong_promises_total", "Requests for a slot's promise (rule Q18), by whether it was granted");
    describe_counter!("isochrone_strong_messages_total", "Quorum requests and responses sent to other daemons");
    describe_counter!(
        "isochrone_strong_dropped_total",
        "Quorum messages dropped, by cause: disk (the strong store is full) or channel (no connection, or a full queue)"
    );
    describe_counter!("isochrone_strong_forgotten_total", "Dead keys erased from every replica (rule Q16)");
    describe_counter!("isochrone_strong_prefetched_total", "Keys prefetched as read copies (rule Q17)");
    describe_gauge!(
        "isochrone_strong_forgetting_waits",
        "1 if this replica blocked the garbage collection of dead keys in the last minute by not responding"
    );
    describe_gauge!("isochrone_strong_slots_moving", "Slots that are moving between replica sets (rule Q14), on the council's leader");
    describe_gauge!("isochrone_strong_keys_to_certify", "Keys that slot moves have listed but not yet certified, on the council's leader");
    describe_counter!("isochrone_strong_leased_reads_total", "Strong reads that a read lease served. They count as no strong operation");
    describe_gauge!("isochrone_strong_leased_keys", "Keys for which this daemon holds a read lease, or is requesting one");
    describe_counter!("isochrone_strong_lease_revocations_total", "Read leases that this replica revoked for a write or a slot move");
    describe_histogram!("isochrone_strong_lease_wait_seconds", Unit::Seconds, "How long writes waited at this replica for read leases");
    describe_histogram!("isochrone_strong_seconds", Unit::Seconds, "Latency of reads and writes in strong namespaces");
}
