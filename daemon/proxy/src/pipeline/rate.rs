//! Rate limits by the generic cell rate algorithm: for each client, the time until which its requests are paid for.
//!
//! A limit for the whole cluster adds what other daemons have admitted to that time. What they admit before they hear of one another is a debt, which the client pays
//! afterwards: over a long time the rate is exact.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use isochrone_config::RateLimitSpec;
use isochrone_ident::lock;
use tokio::time::Instant;

/// The table has so many sets of [`WAYS`] clients. Where one is full, the client that owes least is forgotten.
const SETS: usize = 16_384;
const WAYS: usize = 4;
/// Of so many clients are the others told with each heartbeat.
const TOLD_MAX: usize = 16_384;

/// Clients by a hash, each with its time in nanoseconds since `began`.
pub(super) struct RateTable {
    began: Instant,
    sets: Vec<Mutex<[(u64, u64); WAYS]>>,
    /// What was admitted here, and the others have not heard of.
    spent: Mutex<BTreeMap<u64, u64>>,
}

impl RateTable {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), sets: (0..SETS).map(|_| Mutex::default()).collect(), spent: Mutex::default() }
    }

    /// Counts a request.
    ///
    /// # Errors
    /// How long the client has to wait; nothing was counted.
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
            if spent.len() < TOLD_MAX || spent.contains_key(&client) {
                spent.entry(client).and_modify(|sum| *sum = sum.saturating_add(cost)).or_insert(cost);
            }
        }
        Ok(())
    }

    /// What was admitted since the last call.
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
        let place = set.iter_mut().min_by_key(|(known, paid_until)| (*known != client, *paid_until)).expect("a set has places");
        if place.0 != client {
            *place = (client, 0);
        }
        change(&mut place.1)
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
