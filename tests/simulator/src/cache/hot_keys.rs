//! Keys that one region uses all the time, and no other. No fault may cost them (C9 to C11).

use super::patterns::Applications;
use super::{Deployment, RoundFault, Wrong};
use crate::redis::{CACHE, Reply};

/// Each region has this many pages that it only reads, and as many sessions with a sliding expiry.
const HOT_KEYS: usize = 10;
const COUNTERS: usize = 2;
/// Too large to reach every region under `replicate = "keys"`.
const VALUE_BYTES: usize = 200;

/// What they take of each region's cache.
pub(super) const fn bytes(regions: usize) -> u64 {
    (regions * 2 * HOT_KEYS) as u64 * (super::history::KEY_BYTES + VALUE_BYTES as u64)
}

fn keys(kind: &str, region: usize) -> impl Iterator<Item = String> {
    (0..HOT_KEYS).map(move |number| format!("hot:{kind}:{region}:{number}"))
}

impl<D: Deployment> Applications<'_, D> {
    /// Writes a region's hot keys. Its pages come from an editor in another region, if values are replicated.
    pub(super) async fn fill_hot_keys(&self, region: usize) -> Option<()> {
        let set = |key| format!("SET {key} {} EX 3600", "h".repeat(VALUE_BYTES));
        let editor = if self.scale.replicates_values { (region + 1) % self.scale.regions } else { region };
        self.pipeline(editor, CACHE, keys("page", region).map(set).collect()).await?;
        self.pipeline(region, CACHE, keys("session", region).map(set).collect()).await.map(drop)
    }

    /// Uses each of a region's hot keys once. Returns the numbers of pages and of sessions that were missing.
    pub(super) async fn use_hot_keys(&self, region: usize) -> Option<[usize; 2]> {
        let mut commands = Vec::from_iter(keys("page", region).chain(keys("session", region)).map(|key| format!("GET {key}")));
        commands.extend(keys("session", region).map(|key| format!("EXPIRE {key} 3600")));
        commands.extend((0..COUNTERS).map(|number| format!("INCR hot:count:{region}:{number}")));
        let replies = self.pipeline(region, CACHE, commands).await?;
        let counts = Vec::from_iter(replies[3 * HOT_KEYS..].iter().filter_map(Reply::number));
        let mut regions = self.regions.borrow_mut();
        let earlier = std::mem::replace(&mut regions[region].hot_counts, counts.clone());
        // A stand-in may lack the last increment of a daemon that has crashed.
        regions[region].counter_resets.extend(earlier.into_iter().zip(counts).filter(|(earlier, count)| count + 1 < *earlier));
        Some([0, HOT_KEYS].map(|first| replies[first..][..HOT_KEYS].iter().filter(|reply| **reply == Reply::Nil).count()))
    }

    /// Requires 95 % of a region's hot keys, apart from those of which the fault has destroyed the only copy.
    pub(super) async fn verify_hot_keys(&self, region: usize, fault: RoundFault, daemon: usize) -> Option<()> {
        let [mut pages, mut sessions] = self.use_hot_keys(region).await?;
        let mut resets = self.regions.borrow()[region].counter_resets.clone();
        let has_replicas = self.scale.regions <= super::REPLICAS;
        let has_lost_home = fault.is_crash() && (daemon % self.scale.regions == region || !has_replicas);
        if has_lost_home && !self.scale.replicates_values {
            pages = 0;
            sessions = 0;
        }
        // The crashed daemon's writes may have reached no other replica.
        if has_lost_home && fault == RoundFault::CrashInPartition {
            sessions = 0;
            resets.clear();
        }
        if self.scale.is_within_bounds && (pages + sessions > 2 * HOT_KEYS / 20 || !resets.is_empty()) {
            self.wrong(
                Wrong::LostHotKey,
                format_args!("region {region} has lost {pages} pages and {sessions} sessions, and these counts went back: {resets:?}"),
            );
        }
        Some(())
    }
}
