//! The writes of a restore: put in order, paced, and gathered into steps, a few of which are under way.

use std::collections::VecDeque;

use isochrone_ident::Namespace;
use isochrone_node::backup::{BackupEntry, BackupStep};
use tokio::task::JoinHandle;

use super::daemon::{BackupDaemon, STEPS_AT_A_TIME, outcome};
use super::order::WriteWindow;
use super::pace::KeyPace;
use crate::cli::failure::CommandFailure;

/// A step ends with so many keys or bytes.
const STEP_KEYS: usize = 4096;
const STEP_BYTES: usize = 512 << 10;

/// The writes into one namespace.
pub(super) struct RestoreWrites<'a> {
    daemon: &'a BackupDaemon,
    ns: &'a Namespace,
    window: WriteWindow,
    under_way: VecDeque<JoinHandle<Result<(), CommandFailure>>>,
}

impl<'a> RestoreWrites<'a> {
    pub(super) fn new(daemon: &'a BackupDaemon, ns: &'a Namespace, sort_memory: u64) -> Self {
        Self { daemon, ns, window: WriteWindow::new(sort_memory), under_way: VecDeque::new() }
    }

    pub(super) async fn push(&mut self, entry: &BackupEntry, pace: &mut KeyPace) -> Result<(), CommandFailure> {
        self.window.push(entry);
        if self.window.is_full() { self.send_window(pace).await } else { Ok(()) }
    }

    /// Returns when all is written.
    pub(super) async fn finish(mut self, pace: &mut KeyPace) -> Result<(), CommandFailure> {
        self.send_window(pace).await?;
        for step in self.under_way {
            outcome(step).await?;
        }
        Ok(())
    }

    async fn send_window(&mut self, pace: &mut KeyPace) -> Result<(), CommandFailure> {
        let mut entries = self.window.tiled().peekable();
        while entries.peek().is_some() {
            let (mut step, mut bytes) = (Vec::new(), 0);
            while let Some(entry) = entries.next_if(|_| step.len() < STEP_KEYS && bytes < STEP_BYTES) {
                pace.pass(&entry).await;
                bytes += entry.bytes();
                step.push(entry);
            }
            if self.under_way.len() == STEPS_AT_A_TIME
                && let Some(oldest) = self.under_way.pop_front()
            {
                outcome(oldest).await?;
            }
            self.under_way.push_back(self.daemon.begin(BackupStep::Write(self.ns.clone(), step)));
        }
        drop(entries);
        self.window.clear();
        Ok(())
    }
}
