//! Holds back large responses while the process is about to run out of memory (H5).
//!
//! A body in transit takes about 100 KiB of buffers for as long as its client does not read it. No budget counts those, because an event
//! stream takes almost none. The server measures them, and this module stops further ones from starting.

use std::time::Duration;

use hyper::body::Body;
use isochrone_ident::MemoryAccount;
use isochrone_listener::meter::refused;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};

use super::UpstreamError;

/// A body of this size has mostly arrived with its headers.
const SMALL_BYTES: u64 = 16 << 10;
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Waiting bodies start at this interval, so that the measurement keeps up with them.
const START_INTERVAL: Duration = Duration::from_millis(1);
const FETCHES_MAX: usize = 256;

static QUEUE: Mutex<()> = Mutex::const_new(());
/// The fetches that may begin without memory to spare. They are small ones, or join the queue.
static PERMITS: Semaphore = Semaphore::const_new(FETCHES_MAX);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MemoryPressure {
    Normal,
    Exhausted,
    Critical,
}

impl MemoryPressure {
    pub(super) fn of_process() -> Self {
        match MemoryAccount::of_process() {
            account if !account.is_exhausted() => Self::Normal,
            account if account.is_critical() => Self::Critical,
            _ => Self::Exhausted,
        }
    }
}

/// Call it before a fetch, and keep the result until that has its response.
pub(super) fn admit(pressure: MemoryPressure) -> Result<Option<SemaphorePermit<'static>>, UpstreamError> {
    if pressure == MemoryPressure::Normal {
        return Ok(None);
    }
    if pressure == MemoryPressure::Exhausted
        && let Ok(permit) = PERMITS.try_acquire()
    {
        return Ok(Some(permit));
    }
    refused("memory");
    Err(UpstreamError::Full("the daemon is short of memory".to_owned()))
}

pub(super) fn must_wait(pressure: MemoryPressure, body: &impl Body) -> bool {
    pressure != MemoryPressure::Normal && body.size_hint().upper().is_none_or(|bytes| bytes > SMALL_BYTES)
}

/// The origin has run the request, so a timeout is the only error that fits.
pub(super) async fn wait_for_memory(measure: impl Fn() -> MemoryPressure) -> Result<(), UpstreamError> {
    let take_turn = async {
        let _turn = QUEUE.lock().await;
        sleep(START_INTERVAL).await;
        while measure() != MemoryPressure::Normal {
            sleep(START_INTERVAL).await;
        }
    };
    timeout(WAIT_MAX, take_turn).await.map_err(|_| {
        refused("memory");
        UpstreamError::Late
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::Full;
    use tokio::time::Instant;

    use super::MemoryPressure::{Critical, Exhausted, Normal};
    use super::*;

    #[test]
    fn fetches_are_limited_while_memory_is_short_and_refused_when_it_is_critical() {
        let permits: Vec<_> = (0..FETCHES_MAX).map(|_| admit(Exhausted).unwrap()).collect();
        assert!(admit(Exhausted).is_err() && admit(Normal).is_ok());
        drop(permits);
        assert!(admit(Exhausted).is_ok() && admit(Critical).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_response_waits_for_memory_but_not_forever() {
        let body = |bytes: usize| Full::new(Bytes::from(vec![0; bytes]));
        assert!(must_wait(Exhausted, &body(1 << 20)));
        assert!(!must_wait(Normal, &body(1 << 20)) && !must_wait(Exhausted, &body(1 << 10)));
        assert_eq!(wait_for_memory(|| Exhausted).await, Err(UpstreamError::Late));
        let began = Instant::now();
        wait_for_memory(|| if began.elapsed().as_secs() < 1 { Critical } else { Normal }).await.unwrap();
        assert_eq!(began.elapsed().as_secs(), 1);
    }
}
