//! Clients that cache the rows of a slow database, while others change those rows (F1 to F5).
//!
//! Each row is used for one short race and then left alone, so that no later delete hides a wrong outcome.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::patterns::Applications;
use super::{ApiCall, Deployment, Wrong};

const READERS: usize = 3;
const WRITERS_MAX: usize = 2;
/// The clients of a row begin within this time.
const RACE_MS: usize = 700;
const DATABASE_MS_MAX: usize = 1_200;
/// How long a provisional fill can be served (F2).
const PROVISIONAL: Duration = Duration::from_secs(1);
const RECEIPT_ATTEMPTS: usize = 10;

/// An acknowledged delete or invalidation.
pub(super) struct RowChange {
    key: String,
    /// No daemon may serve an earlier revision of the row.
    revision: u64,
    ended: Duration,
}

impl<D: Deployment> Applications<'_, D> {
    pub(super) async fn race_for_row(&self) {
        let key = format!("row:{}:", self.next_serial());
        let revision = Cell::new(0);
        let readers = join_all((0..READERS).map(|_| self.read_row(&key, &revision)));
        let writers = join_all((0..=self.below(WRITERS_MAX)).map(|_| self.change_row(&key, &revision)));
        tokio::join!(biased; readers, writers);
    }

    async fn sleep_up_to(&self, millis: usize) {
        sleep(Duration::from_millis(self.below(millis) as u64)).await;
    }

    async fn read_row(&self, key: &str, revision: &Cell<u64>) -> Option<()> {
        let region = self.below(self.scale.regions);
        self.sleep_up_to(RACE_MS).await;
        let read = if self.scale.uses_fill_tokens { ApiCall::GetToFill } else { ApiCall::Get };
        let reply = self.request(self.daemon_in(region), key, read).await?;
        if !reply.value.is_empty() || (self.scale.uses_fill_tokens && reply.token.is_none()) {
            return Some(());
        }
        let value = revision.get().to_string();
        self.sleep_up_to([20, DATABASE_MS_MAX][self.below(2)]).await;
        self.request(self.daemon_in(region), key, ApiCall::Fill { value, tag: key.to_owned(), token: reply.token }).await.map(drop)
    }

    async fn change_row(&self, key: &str, revision: &Cell<u64>) -> Option<()> {
        self.sleep_up_to(RACE_MS).await;
        revision.update(|revision| revision + 1);
        let revision = revision.get();
        let call = match self.below(4) {
            0 if self.scale.invalidates => ApiCall::InvalidateTag { waits: false },
            1 if self.scale.invalidates => ApiCall::InvalidatePrefix,
            _ => ApiCall::Delete,
        };
        self.request(self.daemon_in(self.below(self.scale.regions)), key, call).await?;
        self.row_changes.borrow_mut().push(RowChange { key: key.to_owned(), revision, ended: self.now() });
        Some(())
    }

    /// Accepts that the writes which ended in this time are lost.
    pub(super) fn allow_loss(&self, time: &Range<Duration>) {
        self.history.borrow_mut().allow_loss(time);
        self.row_changes.borrow_mut().retain(|change| !time.contains(&change.ended));
    }

    /// A receipt also covers the daemon's earlier invalidations.
    async fn await_receipt(&self, daemon: usize) {
        for _ in 0..RECEIPT_ATTEMPTS {
            if self.deployment.call(daemon, "unused".to_owned(), ApiCall::InvalidateTag { waits: true }).await.is_ok() {
                return;
            }
        }
        self.wrong(Wrong::NoProgress, format_args!("the invalidations of daemon {daemon} have not reached all regions"));
    }

    /// Reads the round's rows at every daemon, once the cluster has caught up.
    pub(super) async fn verify_rows(&self) {
        let daemons = 0..self.scale.daemons();
        if self.scale.invalidates {
            join_all(daemons.clone().map(|daemon| self.await_receipt(daemon))).await;
        }
        let changes = self.row_changes.take();
        let last_change = changes.last().map_or(Duration::ZERO, |change| change.ended);
        sleep((last_change + PROVISIONAL).saturating_sub(self.now())).await;
        let verify = async |daemon, RowChange { key, revision, ended }: &RowChange| {
            let served: u64 = self.request(daemon, key, ApiCall::Get).await?.value.parse().ok()?;
            if served < *revision {
                self.wrong(
                    Wrong::OldRow,
                    format_args!("daemon {daemon} serves revision {served} of {key}, which was {revision} at {ended:?}"),
                );
            }
            Some(())
        };
        join_all(daemons.flat_map(|daemon| changes.iter().map(move |change| verify(daemon, change)))).await;
    }
}
