//! Years of operation in minutes: an operator restarts daemons in turn and replaces machines, while clients work and things break.
//!
//! The operator follows the manual: one daemon at a time, and the next when it is ready. Every step comes with faults of its own.

use std::time::Duration;

use rand::RngExt;

use super::{Action, Run};
use crate::faults;
use crate::shared::{Disks, HostOrder, Stage, lock};
use crate::violation::RunViolation;

/// Virtual time in which a step must be done. Its faults end within a sixth of that.
const STEP_MAX: Duration = Duration::from_secs(90);
/// The span in which a restart's fault begins, and the longest that any fault lasts, in milliseconds.
const FAULT_MS_MAX: u64 = 3_000;
/// Faults of one replacement, which takes about so many times as long as a restart.
const REPLACEMENT_FAULTS: u64 = 3;

/// What the operator does in one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TurnoverPlan {
    /// Daemons that are stopped in good order and started again.
    pub restarts: usize,
    /// Machines that give way to an empty one. Three of four leave; the fourth dies with its disk, and is removed.
    pub replacements: usize,
}

impl Run {
    /// Takes the steps in an order that the seed draws, so that restarts and departures also meet slots that are moving.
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
        self.end_by(n, HostOrder::Stop)?;
        self.bring_up(n)
    }

    fn replace_running(&mut self, n: usize) -> Result<(), RunViolation> {
        self.plan_faults(REPLACEMENT_FAULTS);
        self.end_by(n, HostOrder::Leave)?;
        // The histories are not told of this disk: nothing may be lost with it.
        lock(&self.shared.disks)[n] = Disks::default();
        lock(&self.shared.lives)[n] += 1;
        lock(&self.shared.typed).replace_machine(n);
        self.bring_up(n)
    }

    /// No cluster can lose a disk while it has fewer replicas than it should, so placement settles before and after.
    fn replace_dead(&mut self, n: usize) -> Result<(), RunViolation> {
        self.settle()?;
        self.plan_faults(REPLACEMENT_FAULTS);
        self.lose_disk(n);
        self.bring_up(n)?;
        self.settle()
    }

    fn end_by(&mut self, n: usize, order: HostOrder) -> Result<(), RunViolation> {
        tracing::info!(now = ?self.sim.elapsed(), n, ?order, "the operator orders");
        lock(&self.shared.orders)[n] = order;
        self.require(&format!("daemon {n} ends after {order:?}"), STEP_MAX, |run| run.shared.order(n) == HostOrder::Ended)?;
        self.crash(n);
        lock(&self.shared.orders)[n] = HostOrder::Serve;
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
            lock(&run.shared.errands).is_empty() && lock(&run.shared.reports).iter().all(|report| report.ready && report.is_placed)
        })?;
        *lock(&self.shared.awaits_placement) = false;
        Ok(())
    }

    fn plan_faults(&mut self, count: u64) {
        for _ in 0..count {
            let begin = self.sim.elapsed() + Duration::from_millis(self.rng.random_range(0..FAULT_MS_MAX * count));
            let end = begin + Duration::from_millis(self.rng.random_range(200..FAULT_MS_MAX));
            let fault = faults::one(&mut self.rng, self.down.len());
            self.agenda.extend([(begin, Action::Begin(fault.clone())), (end, Action::End(fault))]);
        }
    }
}
