//! Rolling restarts and machine replacements under load and faults, which compress years of operation into minutes.
//!
//! The simulated operator follows the manual: one daemon at a time, and the next once it is ready. Every step has its own faults.

use std::time::Duration;

use isochrone_simulator::world::{Disks, HostCommand};
use rand::RngExt;

use super::{Action, Run};
use crate::faults;
use crate::shared::{Stage, lock};
use crate::violation::RunViolation;

/// Virtual time in which a step must be done. Its faults end within a sixth of that.
const STEP_MAX: Duration = Duration::from_secs(90);
/// The window in which a restart's fault begins, and the maximum duration of any fault, in milliseconds.
const FAULT_MS_MAX: u64 = 3_000;
/// Faults per replacement. A replacement takes about this many times as long as a restart.
const REPLACEMENT_FAULTS: u64 = 3;

/// What the operator does in one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TurnoverPlan {
    /// The number of graceful restarts.
    pub restarts: usize,
    /// The number of machines replaced by an empty one. Three in four leave gracefully. The rest lose their disk and are removed.
    pub replacements: usize,
}

impl Run {
    /// Runs the steps in random order, so that restarts and departures also overlap with slot moves.
    pub(super) fn turn_over(&mut self, mut left: TurnoverPlan) -> Result<(), RunViolation> {
        let nodes = self.down.len();
        *lock(&self.shared.joins_at) = Some(self.sim.elapsed());
        *lock(&self.shared.stage) = Stage::Work;
        self.settle()?;
        while left != TurnoverPlan::default() {
            if self.rng.random_range(0..left.restarts + left.replacements) < left.restarts {
                self.restart(left.restarts % nodes)?;
                left.restarts -= 1;
            } else {
                let n = self.rng.random_range(0..nodes);
                if self.rng.random_ratio(1, 4) { self.replace_dead(n) } else { self.replace_running(n) }?;
                left.replacements -= 1;
            }
        }
        self.settle()
    }

    fn restart(&mut self, n: usize) -> Result<(), RunViolation> {
        self.plan_faults(1);
        self.stop_with(n, HostCommand::Stop)?;
        self.bring_up(n)
    }

    fn replace_running(&mut self, n: usize) -> Result<(), RunViolation> {
        self.plan_faults(REPLACEMENT_FAULTS);
        self.stop_with(n, HostCommand::Leave)?;
        // This is not recorded as a disk loss, because a graceful departure must lose no writes.
        lock(&self.shared.disks)[n] = Disks::default();
        lock(&self.shared.disks_lost)[n] += 1;
        lock(&self.shared.typed).replace_machine(n);
        self.bring_up(n)
    }

    /// An under-replicated cluster cannot survive a disk loss, so placement must settle before and after.
    fn replace_dead(&mut self, n: usize) -> Result<(), RunViolation> {
        self.settle()?;
        self.plan_faults(REPLACEMENT_FAULTS);
        self.lose_disk(n);
        self.bring_up(n)?;
        self.settle()
    }

    fn stop_with(&mut self, n: usize, order: HostCommand) -> Result<(), RunViolation> {
        tracing::info!(now = ?self.sim.elapsed(), n, ?order, "the operator orders");
        lock(&self.shared.commands)[n] = order;
        self.require(&format!("daemon {n} ends after {order:?}"), STEP_MAX, |run| run.shared.order(n) == HostCommand::Ended)?;
        self.crash(n);
        lock(&self.shared.commands)[n] = HostCommand::Serve;
        Ok(())
    }

    fn bring_up(&mut self, n: usize) -> Result<(), RunViolation> {
        self.start(n);
        self.require(&format!("daemon {n} is ready"), STEP_MAX, |run| lock(&run.shared.reports)[n].ready)
    }

    fn settle(&mut self) -> Result<(), RunViolation> {
        lock(&self.shared.reports).iter_mut().for_each(|report| report.is_placed = false);
        *lock(&self.shared.awaits_placement) = true;
        self.require("placement settles", STEP_MAX, |run| {
            lock(&run.shared.pending_removals).is_empty() && lock(&run.shared.reports).iter().all(|report| report.ready && report.is_placed)
        })?;
        *lock(&self.shared.awaits_placement) = false;
        Ok(())
    }

    fn plan_faults(&mut self, count: u64) {
        for _ in 0..count {
            let begin = self.sim.elapsed() + Duration::from_millis(self.rng.random_range(0..FAULT_MS_MAX * count));
            let end = begin + Duration::from_millis(self.rng.random_range(200..FAULT_MS_MAX));
            let fault = faults::random_fault(&mut self.rng, self.down.len());
            self.schedule.extend([(begin, Action::Begin(fault.clone())), (end, Action::End(fault))]);
        }
    }
}
