//! `WAIT`: how many further replicas have the writes that this daemon's clients have made.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use isochrone_command::RedisDatabase;
use isochrone_config::Mode;
use isochrone_ident::{Namespace, NodeId, Slot, lock};
use isochrone_replica::Session;
use tokio::time::{Instant, sleep, timeout_at};

use super::messages::RedisRequest;
use super::{BATCH_TIMEOUT, RedisPath};

/// The interval between checks of whether the direct writes to the cache have been logged.
const LOG_POLL: Duration = Duration::from_millis(1);

impl RedisPath {
    /// The lowest count among this daemon and the homes to which it has forwarded writes that are not stable yet.
    pub(crate) async fn wait_for_replicas(&self, database: &RedisDatabase, count: usize, timeout: Duration) -> usize {
        let (view, ns, timeout) = (self.local.view.load_full(), &database.namespace, timeout.min(BATCH_TIMEOUT));
        let Some(spec) = view.namespace(ns) else { return 0 };
        if spec.mode == Mode::Strong {
            // A majority has every write that was acknowledged.
            let own_table = view.strong_policies.tables().get(ns).map(|table| table.class.current().depth());
            return own_table.unwrap_or(spec.replicas.into()).min(view.members.len()) / 2;
        }
        let mut forwarded: Session = lock(&self.state.forwarded).clone();
        forwarded.prune(self.watermarks.stable());
        let (until, count) = (Instant::now() + timeout, u32::try_from(count).unwrap_or(u32::MAX));
        let request = RedisRequest::Wait { ns: ns.clone(), count, timeout_ms: timeout.as_millis() as u32 };
        let homes = forwarded.nodes().map(|home| self.call::<u32>(home, &request, until + self.local.options.read_deadline));
        let (own, others) = tokio::join!(self.wait_for_own_writes(ns, count, until), join_all(homes.collect::<Vec<_>>()));
        others.into_iter().map(Result::unwrap_or_default).fold(own, u32::min) as usize
    }

    /// Waits until this daemon's writes so far are in its log, and announced to the holders of read copies. Returns whether they are.
    pub(super) async fn await_logged(&self, until: Instant) -> bool {
        let last = self.local.stamps.last();
        while self.local.stamp_floor() < last {
            if Instant::now() >= until {
                return false;
            }
            sleep(LOG_POLL).await;
        }
        true
    }

    /// Waits until `count` other replicas of every slot have this daemon's writes so far. Returns how many do.
    pub(super) async fn wait_for_own_writes(&self, ns: &Namespace, count: u32, until: Instant) -> u32 {
        if !self.await_logged(until).await {
            return 0;
        }
        let (head, mut acknowledged) = (*self.operations.head.borrow(), self.operations.acknowledged.subscribe());
        let view = self.local.view.load_full();
        let slots = Slot::all().filter(|slot| view.is_full(self.local.id(), ns, *slot));
        let replica_sets: BTreeSet<Vec<NodeId>> = slots.map(|slot| view.replicas(ns, slot).read).collect();
        loop {
            let has_writes = |node: &&NodeId| **node != self.local.id() && lock(&self.operations.delivery).has(**node, head);
            let fewest = replica_sets.iter().map(|set| set.iter().filter(has_writes).count() as u32).min().unwrap_or(0);
            if fewest >= count || !matches!(timeout_at(until, acknowledged.changed()).await, Ok(Ok(()))) {
                return fewest;
            }
        }
    }
}
