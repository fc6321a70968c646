//! Confirms a large clock offset by a round trip (E4).
//!
//! A heartbeat travels one way, so the time that it waits in the queues of an overloaded machine looks like an offset. A reading that is
//! taken during a round trip is wrong by at most half of it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_gossip::Call;
use isochrone_ident::{NodeId, WallMicros, lock};
use tokio::time::Instant;

use super::local::LocalNode;
use crate::wire;

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// A result is dropped at this age, which is less than the time for which a jump of the clock suspends the comparison.
const RESULT_AGE_MAX: Duration = Duration::from_secs(2);

/// How far a peer's clock is ahead.
#[derive(Debug, Clone, Copy)]
struct Reading {
    offset_ms: i64,
    uncertainty_ms: u64,
}

impl Reading {
    fn of(sent: WallMicros, theirs: WallMicros, round_trip: Duration) -> Self {
        let uncertainty_ms = super::clock::millis(round_trip).div_ceil(2);
        Self { offset_ms: theirs.millis().wrapping_sub(sent.millis() + uncertainty_ms).cast_signed(), uncertainty_ms }
    }

    /// The offset, if it is certainly within the allowed skew or certainly beyond it.
    fn conclusive(self, skew_ms: u64) -> Option<i64> {
        (self.offset_ms.unsigned_abs().abs_diff(skew_ms) > self.uncertainty_ms).then_some(self.offset_ms)
    }
}

#[derive(Default)]
pub(super) struct ClockProbes {
    sent: BTreeMap<NodeId, Instant>,
    results: Arc<Mutex<BTreeMap<NodeId, (Instant, Reading)>>>,
}

impl ClockProbes {
    /// The offset that counts for a peer whose heartbeats show `heard_ms`. `None` while there is no conclusive reading.
    pub(super) fn confirm(&mut self, local: &Arc<LocalNode>, peer: NodeId, heard_ms: i64) -> Option<i64> {
        let skew_ms = local.options.clock.ahead_ms_max;
        if heard_ms.unsigned_abs() <= skew_ms {
            return Some(heard_ms);
        }
        self.sent.retain(|_, at| at.elapsed() < PROBE_INTERVAL);
        self.sent.entry(peer).or_insert_with(|| {
            let probe = probe(Arc::clone(local), peer);
            let results = Arc::clone(&self.results);
            local.spawn(async move {
                if let Some(reading) = probe.await {
                    lock(&results).insert(peer, (Instant::now(), reading));
                }
            });
            Instant::now()
        });
        let mut results = lock(&self.results);
        results.retain(|_, (at, _)| at.elapsed() < RESULT_AGE_MAX);
        results.get(&peer)?.1.conclusive(skew_ms)
    }
}

async fn probe(local: Arc<LocalNode>, peer: NodeId) -> Option<Reading> {
    let began = Instant::now();
    let sent = local.clock.system_time();
    let response = local.mesh.ask(peer, Call::new(wire::CLOCK, Bytes::new(), PROBE_TIMEOUT)).await.ok()?;
    Some(Reading::of(sent, wire::read(&response).ok()?, began.elapsed()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn e4_no_delay_in_either_direction_makes_equal_clocks_differ_or_hides_an_hour() {
        let sent = WallMicros(1_000_000_000);
        for there_ms in [0, 40, 700, 3603] {
            for back_ms in [0, 40, 700, 3603] {
                let offset = |ahead_ms: u64| {
                    Reading::of(sent, sent.plus_millis(there_ms + ahead_ms), Duration::from_millis(there_ms + back_ms)).conclusive(500)
                };
                assert!(offset(0).is_none_or(|ms| ms.abs() <= 500), "{there_ms} {back_ms}");
                assert!(offset(3_600_000) > Some(3_590_000));
            }
        }
    }
}
