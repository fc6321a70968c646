//! Rate limiting with the generic cell rate algorithm (GCRA). Each client has a theoretical arrival time, up to which its requests are paid
//! for.
//!
//! A cluster-wide limit adds the requests that other daemons admitted to that time. Requests admitted before the daemons exchange their
//! counts become a debt that the client pays later, so the long-term rate is exact.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use isochrone_config::RateLimitSpec;
use isochrone_ident::lock;
use tokio::time::Instant;

/// The number of sets, each with [`WAYS`] clients. A full set evicts the client that owes least.
const SETS: usize = 16_384;
const WAYS: usize = 4;
/// The most clients reported to the peers per heartbeat.
const REPORTED_MAX: usize = 16_384;

/// Maps a client's hash to its theoretical arrival time, in nanoseconds since `began`.
pub(super) struct RateTable {
    began: Instant,
    sets: Vec<Mutex<[(u64, u64); WAYS]>>,
    /// Usage admitted here that has not been reported to the peers yet.
    spent: Mutex<BTreeMap<u64, u64>>,
}

impl RateTable {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), sets: (0..SETS).map(|_| Mutex::default()).collect(), spent: Mutex::default() }
    }

    /// Counts a request.
    ///
    /// # Errors
    /// How long the client must wait. The request was not counted.
    pub(super) fn admit(&self, client: u64, limit: &RateLimitSpec) -> Result<(), Duration> {
        let (now, cost) = (nanos(self.began.elapsed()), nanos(limit.per / limit.requests));
        self.with_client(client, |paid_until| {
            let next = now.max(*paid_until).saturating_add(cost);
            let excess = (next - now).saturating_sub(cost.saturating_mul(limit.burst.unwrap_or(limit.requests).into()));
            if excess > 0 {
                return Err(Duration::from_nanos(excess));
            }
            *paid_until = next;
            Ok(())
        })?;
        if limit.is_cluster_wide {
            let mut spent = lock(&self.spent);
            if spent.len() < REPORTED_MAX || spent.contains_key(&client) {
                spent.entry(client).and_modify(|sum| *sum = sum.saturating_add(cost)).or_insert(cost);
            }
        }
        Ok(())
    }

    /// Takes the usage admitted since the last call.
    pub(super) fn take_spent(&self) -> Vec<(u64, u64)> {
        std::mem::take(&mut *lock(&self.spent)).into_iter().collect()
    }

    /// Counts what another daemon has admitted within the last `period`.
    pub(super) fn charge(&self, client: u64, cost: u64, period: Duration) {
        let since = nanos(self.began.elapsed().saturating_sub(period));
        self.with_client(client, |paid_until| *paid_until = since.max(*paid_until).saturating_add(cost));
    }

    fn with_client<T>(&self, client: u64, change: impl FnOnce(&mut u64) -> T) -> T {
        let mut set = lock(&self.sets[client as usize % SETS]);
        let place = set.iter_mut().min_by_key(|(known, paid_until)| (*known != client, *paid_until)).expect("a set is never empty");
        if place.0 != client {
            *place = (client, 0);
        }
        change(&mut place.1)
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
