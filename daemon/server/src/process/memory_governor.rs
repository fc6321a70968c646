//! Measures the process's memory, and gives cached values what is left (H5).
//!
//! Measuring covers what no budget counts: connections, the allocator's fragmentation, and other processes under the same limit, such as the
//! one that a restart replaces. Some memory is kept for the next process, because responses in transit do not make way for it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::ensure;
use isochrone_ident::MemoryAccount;
use isochrone_store::Store;
use isochrone_store::internal::ReplicaStore;
use tokio::time::{Instant, sleep};

use super::memory_limit::{group_usage_bytes, memory_limit_bytes};
use crate::sites::ProxiedSites;

/// What a new process needs before it has keys or clients. The percentages below are of the limit without this.
const RESTART_BYTES: u64 = 32 << 20;
/// How long a new process waits for that memory. The old one allows 30 s for all preparations.
const RESTART_WAIT: Duration = Duration::from_secs(10);
/// Cached values fill the memory up to here. The rest takes a burst until they have made way, and holds the program's code.
const TARGET_PERCENT: u64 = 70;
/// Above this, less is lent to buffers, and new connections wait.
const EXHAUSTED_PERCENT: u64 = 80;
/// Above this, nothing large is lent, and no request goes to an origin.
const CRITICAL_PERCENT: u64 = 85;
/// Each cache keeps at least the limit divided by this.
const FLOOR_SHARE: u64 = 32;
/// The pause between measurements while the process is quiet or has memory to spare, and otherwise.
const CALM_PAUSE: Duration = Duration::from_millis(50);
const BUSY_PAUSE: Duration = Duration::from_millis(5);
/// The control group's statistics cost more to read, and the kernel can delay small changes by two seconds. The interval is still short,
/// because in a restart the other process can grow by 10 MB between two readings.
const GROUP_INTERVAL: Duration = Duration::from_millis(20);

pub(super) const USED: &str = "isochrone_memory_used_bytes";
pub(super) const LIMIT: &str = "isochrone_memory_limit_bytes";
pub(super) const BORROWED: &str = "isochrone_memory_borrowed_bytes";

/// Dropping it stops the governor, and leaves the caches with their last limits.
pub(super) struct MemoryGovernor {
    _stop: mpsc::SyncSender<()>,
}

impl MemoryGovernor {
    /// It has a thread of its own, because the others are busiest when it is needed most.
    pub(super) fn start(store: Store, sites: Option<Arc<ProxiedSites>>) -> io::Result<Self> {
        let (stop, stopped) = mpsc::sync_channel(0);
        std::thread::Builder::new().name("memory".to_owned()).spawn(move || govern(&store, sites.as_deref(), &stopped))?;
        Ok(Self { _stop: stop })
    }
}

#[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
fn govern(store: &Store, sites: Option<&ProxiedSites>, stopped: &mpsc::Receiver<()>) {
    let Ok(status) = File::open("/proc/self/status") else { return };
    let account = MemoryAccount::of_process();
    let limit = account.limit_bytes().saturating_sub(RESTART_BYTES);
    let gauges = [USED, BORROWED].map(|name| metrics::gauge!(name));
    metrics::gauge!(LIMIT).set(limit as f64);
    let mut others = 0;
    let mut group_due = Instant::now();
    let mut previous = 0;
    while let Some(own) = anonymous_bytes(&status) {
        // The allocator returns freed memory only while it is used. An idle process, such as a replaced one, would keep it.
        mimalloc::collect(false);
        if Instant::now() >= group_due {
            others = group_usage_bytes().unwrap_or(0).saturating_sub(own);
            group_due = Instant::now() + GROUP_INTERVAL;
        }
        let used = own + others;
        let cached = [store.value_memory_bytes(), sites.map_or(0, |sites| sites.proxy.response_memory_bytes())];
        let [for_store, for_proxy] = cache_limits(limit, used, cached);
        account.set_exhausted(used > limit / 100 * EXHAUSTED_PERCENT);
        account.set_critical(used > limit / 100 * CRITICAL_PERCENT);
        store.limit_value_memory(for_store);
        if let Some(sites) = sites {
            sites.proxy.limit_response_memory(for_proxy);
        }
        gauges[0].set(used as f64);
        gauges[1].set(account.borrowed_bytes() as f64);
        let is_busy = used > limit / 3 && (used != previous || account.borrowed_bytes() > 0);
        previous = used;
        if stopped.recv_timeout(if is_busy { BUSY_PAUSE } else { CALM_PAUSE }) != Err(mpsc::RecvTimeoutError::Timeout) {
            break;
        }
    }
    account.set_exhausted(false);
    account.set_critical(false);
}

/// Holds a new process back until it fits beside the one that it replaces. Otherwise the kernel would kill the larger of the two.
pub(super) async fn wait_for_restart_memory() -> anyhow::Result<()> {
    let Ok(status) = File::open("/proc/self/status") else { return Ok(()) };
    let deadline = Instant::now() + RESTART_WAIT;
    while let Some((group, own)) = group_usage_bytes().zip(anonymous_bytes(&status)) {
        let free = memory_limit_bytes().saturating_sub(group.saturating_sub(own));
        if free >= RESTART_BYTES {
            break;
        }
        ensure!(
            Instant::now() < deadline,
            "a new process needs {} MiB of memory, and the control group has {} MiB free; try again under less load, or stop and start the \
             daemon",
            RESTART_BYTES >> 20,
            free >> 20,
        );
        sleep(GROUP_INTERVAL).await;
    }
    Ok(())
}

/// The resident memory that is not backed by a file (`proc_pid_status(5)`).
fn anonymous_bytes(status: &File) -> Option<u64> {
    let mut text = [0; 4096];
    let length = status.read_at(&mut text, 0).ok()?;
    let text = String::from_utf8_lossy(&text[..length]);
    let line = text.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

/// Divides what is left between two caches, whose present sizes are part of `used`. Each gets half, and whatever the other does not use.
fn cache_limits(limit: u64, used: u64, cached: [u64; 2]) -> [u64; 2] {
    let available = (limit / 100 * TARGET_PERCENT + cached[0] + cached[1]).saturating_sub(used);
    [cached[1], cached[0]].map(|other| available.saturating_sub(other).max(available / 2).max(limit / FLOOR_SHARE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_share_what_is_left_and_make_way_for_a_burst() {
        assert_eq!(cache_limits(1000, 200, [0, 0]), [500, 500]);
        assert_eq!(cache_limits(1000, 700, [500, 0]), [500, 250], "an unused cache takes nothing, but may grow");
        assert_eq!(cache_limits(1000, 800, [500, 100]), [400, 250]);
        assert_eq!(cache_limits(1000, 900, [250, 250]), [150, 150]);
        assert_eq!(cache_limits(1000, 990, [50, 50]), [31, 31]);
    }

    #[test]
    fn touched_memory_is_measured() {
        let status = File::open("/proc/self/status").expect("Linux has it");
        let block = std::hint::black_box(vec![1_u8; 64 << 20]);
        assert!(anonymous_bytes(&status).expect("it parses") >= block.len() as u64);
    }
}
