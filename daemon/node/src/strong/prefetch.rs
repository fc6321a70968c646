//! Prefetches read copies of strong keys (Q17). A partitioned region can then serve reads at level `local` for all keys of its replica, not
//! only for those that were read there before.
//!
//! The local store shows which keys exist and which copies are behind. Its values may not be chosen, so each key is read from a quorum.
//! That read does not transfer a value that is already here.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use isochrone_config::Mode;
use isochrone_ident::Slot;
use isochrone_quorum::{Configuration, KeyName, Outcome, Proposal, ProposalKind, View as _};
use tokio::time::{Instant, sleep, sleep_until};

use super::read_copies::ReadStart;
use crate::cluster::view::ClusterView;
use crate::strong::path::StrongPath;

/// The pause between two passes over all slots.
const PASS_INTERVAL: Duration = Duration::from_secs(5);
/// Throttles the scan to 1 % of a core, by sleeping 100 times as long as it runs. `BYTES_A_MICRO` also limits it to 4 MB/s of disk reads.
const PAUSE_PER_SCAN_TIME: u32 = 100;
const BYTES_A_MICRO: u64 = 4;
/// Shorter pauses are accumulated until they reach this.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// How many keys are read concurrently.
const READ_CONCURRENCY_MAX: usize = 16;

/// Keeps read copies of the local store's keys up to date. Runs forever, unless prefetching is disabled.
pub(crate) async fn prefetch(context: Arc<StrongPath>) {
    let options = &context.local.options.strong;
    if options.prefetch_rate == 0 || options.copies_bytes == 0 {
        return;
    }
    loop {
        sleep(PASS_INTERVAL).await;
        context.prefetch_all().await;
    }
}

impl StrongPath {
    async fn prefetch_all(&self) {
        let mut rest = Duration::ZERO;
        for slot in Slot::all().filter(|&slot| !self.strong.store.is_empty(slot)) {
            let started = Instant::now();
            let wanted = self.wanted_copies(&self.local.view.load_full(), slot);
            rest += (started.elapsed() * PAUSE_PER_SCAN_TIME)
                .max(Duration::from_micros(self.strong.store.slot_totals(slot).bytes / BYTES_A_MICRO));
            for some in wanted.chunks(READ_CONCURRENCY_MAX) {
                let next = Instant::now() + Duration::from_secs(1) * some.len() as u32 / self.local.options.strong.prefetch_rate;
                join_all(some.iter().map(|key| self.prefetch_key(key))).await;
                sleep_until(next).await;
            }
            if rest >= PAUSE_MIN {
                sleep(std::mem::take(&mut rest)).await;
            }
        }
    }

    /// The keys of a slot that should be prefetched. Empty unless this daemon is a replica.
    fn wanted_copies(&self, view: &ClusterView, slot: Slot) -> Vec<KeyName> {
        let mut wanted = Vec::new();
        let Some(tables) = self.strong.tables(slot) else { return wanted };
        // Some replica sets may have a reachable quorum while others do not.
        let is_usable = |table: &&Arc<Configuration>| table.joined(self.strong.me).is_some() && self.strong.quorum_timeout(table).is_some();
        let usable = Vec::from_iter(tables.iter().filter(is_usable).map(|configuration| configuration.table));
        if usable.is_empty() {
            return wanted;
        }
        self.strong.store.walk(slot, None, &mut |name, held| {
            let spec =
                view.namespace(&name.namespace).filter(|spec| spec.mode == Mode::Strong && usable.contains(&tables.of_key(&name).table));
            if spec.zip(held.accepted).is_some_and(|(spec, accepted)| self.strong.chosen.should_prefetch(&name, &accepted.envelope, spec)) {
                wanted.push(name);
            }
            true
        });
        wanted
    }

    /// Reads a key to update its copy. If that fails or a transaction blocks it, the next pass retries.
    async fn prefetch_key(&self, key: &KeyName) {
        let begun = ReadStart { at: Instant::now(), wall: self.local.now() };
        let finished = self.operate(key.clone(), Proposal::from(ProposalKind::Read), begun.at + self.strong.deadline_for(key, 0)).await;
        if let Ok(Outcome::Read(envelope)) = finished.result
            && self.extract_and_cache(key, envelope, "prefetch", begun).await.is_ok()
        {
            metrics::counter!("isochrone_strong_prefetched_total").increment(1);
        }
    }
}
