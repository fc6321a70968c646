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
use crate::body::ResponseBody;

/// A body of this size has mostly arrived with its headers.
const SMALL_BYTES: u64 = 16 << 10;
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Waiting bodies start at this interval, so that the measurement keeps up with them.
const START_INTERVAL: Duration = Duration::from_millis(1);

static QUEUE: Mutex<()> = Mutex::const_new(());
/// The fetches that may begin without memory to spare. They are small ones, or join the queue.
static PERMITS: Semaphore = Semaphore::const_new(256);

/// Call it before a fetch, and keep the result until that has its response.
pub(super) fn admit() -> Result<Option<SemaphorePermit<'static>>, UpstreamError> {
    let account = MemoryAccount::of_process();
    if !account.is_exhausted() {
        return Ok(None);
    }
    if !account.is_critical()
        && let Ok(permit) = PERMITS.try_acquire()
    {
        return Ok(Some(permit));
    }
    refused("memory");
    Err(UpstreamError::Full("the daemon is short of memory".to_owned()))
}

pub(super) fn must_wait(body: &ResponseBody) -> bool {
    MemoryAccount::of_process().is_exhausted() && body.size_hint().upper().is_none_or(|bytes| bytes > SMALL_BYTES)
}

/// The origin has run the request, so a timeout is the only error that fits.
pub(super) async fn wait_for_memory() -> Result<(), UpstreamError> {
    let take_turn = async {
        let _turn = QUEUE.lock().await;
        sleep(START_INTERVAL).await;
        while MemoryAccount::of_process().is_exhausted() {
            sleep(START_INTERVAL).await;
        }
    };
    timeout(WAIT_MAX, take_turn).await.map_err(|_| {
        refused("memory");
        UpstreamError::Late
    })
}
