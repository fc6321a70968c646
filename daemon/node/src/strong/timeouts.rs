//! Timeouts for rounds and operations (Q10). They start at the configured values, and grow with slow links and large values.

use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_ident::{Slot, lock};
use isochrone_placement::slot_of;
use isochrone_quorum::{KeyName, transfer_micros};

use super::read_leases::TERM;
use super::{QuorumEngine, micros};
use crate::options::Mutation;

/// The minimum step timeout, in round trips to a quorum.
const STEP_TRIPS: u64 = 2;
/// How often one operation transfers a value: to the proposer, and from there to the replicas.
const TRANSFERS_PER_OPERATION: u32 = 2;

impl QuorumEngine {
    /// Updates the proposer with the current round trip to a quorum, which scales its back-off (Q13) and step timeout.
    pub(crate) fn update_timeouts(&self) {
        let (default, mut own) = self.quorum_micros_by_table();
        own.retain(|_, micros| *micros > 0);
        let farthest = own.values().copied().fold(default, u64::max);
        if farthest == 0 {
            return;
        }
        self.update_lease_pause(farthest);
        let mut proposer = lock(&self.proposer);
        if default > 0 {
            proposer.set_round_trip_micros(default);
        }
        proposer.set_own_round_trips(own);
        if !Mutation::FixedStep.is_planted(self.mutation) {
            let step = micros(self.options.step).max(farthest.saturating_mul(STEP_TRIPS));
            self.step_micros.store(step, Ordering::Relaxed);
            proposer.set_step_micros(step);
        }
    }

    /// The timeout for one exchange of small messages with a quorum.
    pub(super) fn step(&self) -> Duration {
        Duration::from_micros(self.step_micros.load(Ordering::Relaxed))
    }

    /// The timeout for an operation on a small value.
    pub(crate) fn deadline(&self) -> Duration {
        self.options.deadline.mul_f64(self.step().div_duration_f64(self.options.step))
    }

    /// The timeout for an operation that writes `bytes` to `key`. The current value may have to be transferred too.
    pub(crate) fn deadline_for(&self, key: &KeyName, bytes: usize) -> Duration {
        // A moving slot needs two majorities, and each phase change restarts its rounds.
        let is_moving = self.tables(slot_of(&key.namespace, key.key.as_bytes())).is_some_and(|known| known.phase().is_joint());
        // Only half of the time goes to the first route, and a failed lease holder blocks any route for a term.
        let lease_wait = if self.has_read_leases(&key.namespace) { 2 * TERM } else { Duration::ZERO };
        self.deadline() * (1 + u32::from(is_moving)) + self.transfer_time_of(key, bytes) * TRANSFERS_PER_OPERATION + lease_wait
    }

    /// The time allowed to transfer `bytes` or the key's local value, whichever is larger.
    pub(super) fn transfer_time_of(&self, key: &KeyName, bytes: usize) -> Duration {
        let held = self.own(slot_of(&key.namespace, key.key.as_bytes()), key).and_then(|own| own.accepted);
        self.transfer_time(held.map_or(0, |held| held.envelope.bytes()).max(bytes))
    }

    /// The time allowed to transfer all of a slot's local data.
    pub(super) fn slot_transfer_time(&self, slot: Slot) -> Duration {
        self.transfer_time(usize::try_from(self.store.slot_totals(slot).bytes).unwrap_or(usize::MAX))
    }

    pub(super) fn transfer_time(&self, bytes: usize) -> Duration {
        Duration::from_micros(transfer_micros(bytes, self.options.bytes_per_second_min))
    }
}
