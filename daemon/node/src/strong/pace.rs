//! How much time rounds and operations get (Q10): what the settings say, and more where links are slow or values large.

use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_ident::{Slot, lock};
use isochrone_placement::slot_of;
use isochrone_quorum::{KeyName, transfer_micros};

use super::{QuorumEngine, micros};
use crate::options::Mutation;

/// A step lasts at least so many round trips to a quorum.
const STEP_TRIPS: u64 = 2;
/// A value crosses so often in one operation: to its proposer, and from there to the replicas.
const CROSSINGS: u32 = 2;

impl QuorumEngine {
    /// Tells the proposer how far the nearest quorum is now, which its back-offs (Q13) and steps follow.
    pub(crate) fn follow_round_trips(&self) {
        let farthest = self.quorum_micros();
        if farthest == 0 {
            return;
        }
        let mut proposer = lock(&self.proposer);
        proposer.set_round_trip_micros(farthest);
        if self.mutation != Some(Mutation::FixedStep) {
            let step = micros(self.options.step).max(farthest.saturating_mul(STEP_TRIPS));
            self.step_micros.store(step, Ordering::Relaxed);
            proposer.set_step_micros(step);
        }
    }

    /// How long a round of small messages may take.
    pub(super) fn step(&self) -> Duration {
        Duration::from_micros(self.step_micros.load(Ordering::Relaxed))
    }

    /// How long an operation on a small value may take.
    pub(crate) fn deadline(&self) -> Duration {
        self.options.deadline.mul_f64(self.step().div_duration_f64(self.options.step))
    }

    /// How long an operation may take that writes so many bytes to the key. What the key holds may have to cross as well.
    pub(crate) fn deadline_for(&self, key: &KeyName, bytes: usize) -> Duration {
        // A slot that moves needs two majorities, and its rounds begin again with each phase.
        let is_moving = self.configuration(slot_of(&key.namespace, key.key.as_bytes())).is_some_and(|known| known.phase.is_joint());
        self.deadline() * (1 + u32::from(is_moving)) + self.transfer_time_of(key, bytes) * CROSSINGS
    }

    /// How long so many bytes, or what the key holds here, may take to cross.
    pub(super) fn transfer_time_of(&self, key: &KeyName, bytes: usize) -> Duration {
        let held = self.own(slot_of(&key.namespace, key.key.as_bytes()), key).and_then(|own| own.accepted);
        self.transfer_time(held.map_or(0, |held| held.envelope.bytes()).max(bytes))
    }

    /// How long all that a slot holds here may take to cross.
    pub(super) fn slot_transfer_time(&self, slot: Slot) -> Duration {
        self.transfer_time(usize::try_from(self.store.slot_totals(slot).bytes).unwrap_or(usize::MAX))
    }

    fn transfer_time(&self, bytes: usize) -> Duration {
        Duration::from_micros(transfer_micros(bytes, self.options.bytes_per_second_min))
    }
}
