//! The writes of a restore. They are sorted, rate-limited and batched into steps, and a few steps are in flight at a time.

use std::collections::VecDeque;

use isochrone_ident::Namespace;
use isochrone_node::backup::{BackupEntry, BackupStep};
use tokio::task::JoinHandle;

use super::daemon::{BackupDaemon, STEPS_IN_FLIGHT_MAX, join_step};
use super::order::WriteWindow;
use super::throttle::Throttle;
use crate::failure::CommandFailure;

/// A step is sent once it has this many keys or `STEP_BYTES` bytes.
const STEP_KEYS: usize = 4096;
const STEP_BYTES: usize = 512 << 10;

/// The writes into one namespace.
pub(super) struct RestoreWrites<'a> {
    daemon: &'a BackupDaemon,
    ns: &'a Namespace,
    window: WriteWindow,
    in_flight: VecDeque<JoinHandle<Result<(), CommandFailure>>>,
}

impl<'a> RestoreWrites<'a> {
    pub(super) fn new(daemon: &'a BackupDaemon, ns: &'a Namespace, sort_memory: u64) -> Self {
        Self { daemon, ns, window: WriteWindow::new(sort_memory), in_flight: VecDeque::new() }
    }

    pub(super) async fn push(&mut self, entry: &BackupEntry, throttle: &mut Throttle) -> Result<(), CommandFailure> {
        self.window.push(entry);
        if self.window.is_full() { self.send_window(throttle).await } else { Ok(()) }
    }

    /// Sends the remaining entries, and waits until all are written.
    pub(super) async fn finish(mut self, throttle: &mut Throttle) -> Result<(), CommandFailure> {
        self.send_window(throttle).await?;
        for step in self.in_flight {
            join_step(step).await?;
        }
        Ok(())
    }

    async fn send_window(&mut self, throttle: &mut Throttle) -> Result<(), CommandFailure> {
        let mut entries = self.window.drain_tiles().peekable();
        while entries.peek().is_some() {
            let (mut step, mut bytes) = (Vec::new(), 0);
            while let Some(entry) = entries.next_if(|_| step.len() < STEP_KEYS && bytes < STEP_BYTES) {
                throttle.admit(&entry).await;
                bytes += entry.bytes();
                step.push(entry);
            }
            if self.in_flight.len() == STEPS_IN_FLIGHT_MAX
                && let Some(oldest) = self.in_flight.pop_front()
            {
                join_step(oldest).await?;
            }
            self.in_flight.push_back(self.daemon.spawn_step(BackupStep::Write(self.ns.clone(), step)));
        }
        drop(entries);
        self.window.clear();
        Ok(())
    }
}
