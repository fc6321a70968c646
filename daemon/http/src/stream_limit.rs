//! Limits the concurrent requests of HTTP/2 and HTTP/3 while the process is short of memory (H5).
//!
//! Each takes about 10 KiB until its client has read the response. New connections wait in a shortage, but each open one could still add
//! a hundred requests. The caller resets a refused stream with the code that tells the client to retry, because a response would take
//! memory too.

use isochrone_ident::MemoryAccount;
use isochrone_listener::meter::refused;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The requests that may have begun in a shortage, beside the first of each connection.
const STREAMS_MAX: usize = 512;

static PERMITS: Semaphore = Semaphore::const_new(STREAMS_MAX);

/// Keep it until the response is sent.
#[derive(Debug, Default)]
pub(crate) struct StreamPermit {
    _permit: Option<SemaphorePermit<'static>>,
}

/// A connection's only request is always admitted, as with HTTP/1.1, so that slow clients cannot lock out the others (I5).
pub(crate) fn admit_stream(is_alone: bool) -> Option<StreamPermit> {
    if is_alone || !MemoryAccount::of_process().is_exhausted() {
        return Some(StreamPermit::default());
    }
    let permit = PERMITS.try_acquire().inspect_err(|_| refused("memory")).ok()?;
    Some(StreamPermit { _permit: Some(permit) })
}
