//! Measures this process's resource limits and disk speed. Reads nothing under `/proc/sys`, which the systemd unit hides.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use isochrone_config::NodeSettings;
use isochrone_gossip::RealSockets;
use rustix::process::{Resource, getrlimit};
use socket2::{Domain, Socket, Type};

use super::messages::{DiskSpeed, MachineFacts};
use crate::process::memory_limit::memory_limit_bytes;

/// File descriptors reserved for uses other than client connections.
const DESCRIPTORS_RESERVED: usize = 256;
const SYNCS: usize = 15;
const SMALL_BYTES: usize = 4 << 10;
const LARGE_BYTES: usize = 4 << 20;
/// With less free space the test write is skipped, because the stores need the space.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// The statfs(2) magic numbers of tmpfs and ramfs.
const VOLATILE: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// Measures the machine. The disk test holds `disk_lock`, so a hung disk blocks at most one thread.
pub(super) async fn measure(settings: &NodeSettings, disk_lock: &Arc<tokio::sync::Mutex<()>>, within: Duration) -> MachineFacts {
    let directory = settings.node.data_dir.clone();
    let disk = tokio::time::timeout(within, async {
        let disk_lock = Arc::clone(disk_lock).lock_owned().await;
        tokio::task::spawn_blocking(move || (of_disk(&directory, within / 4), disk_lock).0).await
    });
    let disk = match disk.await {
        Ok(Ok(facts)) => facts,
        _ => MachineFacts { disk_error: Some(format!("a few writes took more than {} ms", within.as_millis())), ..MachineFacts::default() },
    };
    let proxy_connections = settings.proxy.listen.map_or(0, |_| 2 * settings.proxy.max_connections);
    let wanted = RealSockets::default().buffer_bytes;
    MachineFacts {
        descriptors_max: getrlimit(Resource::Nofile).current,
        descriptors_wanted: (settings.http.max_connections.max(proxy_connections) + DESCRIPTORS_RESERVED) as u64,
        buffer_bytes: buffer_bytes(Domain::for_address(settings.peer.listen), wanted).ok(),
        buffer_bytes_wanted: wanted as u64,
        memory_bytes: Some(memory_limit_bytes()),
        memory_bytes_needed: settings.memory_bytes_needed(),
        is_network_emulated: settings.emulation.enabled,
        ..disk
    }
}

/// The measurements that need blocking calls.
fn of_disk(directory: &Path, syncs_for: Duration) -> MachineFacts {
    let free_bytes = rustix::fs::statvfs(directory).ok().map(|system| system.f_bavail.saturating_mul(system.f_frsize));
    let has_room = free_bytes.is_none_or(|free| free >= FREE_BYTES_MIN);
    let speed = if has_room { disk_speed(directory, syncs_for) } else { Err(io::ErrorKind::StorageFull.into()) };
    MachineFacts {
        descriptors_open: std::fs::read_dir("/proc/self/fd").ok().map(|open| open.count() as u64),
        free_bytes,
        is_volatile: rustix::fs::statfs(directory).is_ok_and(|system| VOLATILE.contains(&(system.f_type as u32))),
        disk_error: speed.as_ref().err().map(ToString::to_string),
        disk: speed.ok(),
        ..MachineFacts::default()
    }
}

/// Measures with an unnamed temporary file, which disappears however the process exits.
fn disk_speed(directory: &Path, syncs_for: Duration) -> io::Result<DiskSpeed> {
    let mut file = tempfile::tempfile_in(directory)?;
    let mut synced = |bytes: &[u8]| {
        let began = Instant::now();
        file.write_all(bytes).and_then(|()| file.sync_data()).map(|()| began.elapsed())
    };
    // Random, since a file system may compress.
    let mut bytes = vec![0_u8; LARGE_BYTES];
    rand::fill(&mut bytes[..]);
    let mut times = vec![synced(&bytes[..SMALL_BYTES])?];
    while times.len() < SYNCS && times.iter().sum::<Duration>() < syncs_for {
        times.push(synced(&bytes[..SMALL_BYTES])?);
    }
    times.sort_unstable();
    let bytes_per_second = (LARGE_BYTES as f64 / synced(&bytes)?.as_secs_f64()) as u64;
    Ok(DiskSpeed { sync_ms: times[times.len() / 2].as_micros() as f64 / 1e3, bytes_per_second })
}

/// The buffer size that the kernel grants for the same request as the peer socket's.
fn buffer_bytes(domain: Domain, wanted: usize) -> io::Result<u64> {
    let socket = Socket::new(domain, Type::DGRAM, None)?;
    let _ = (socket.set_recv_buffer_size(wanted), socket.set_send_buffer_size(wanted));
    // Linux reports twice the granted size (socket(7)).
    Ok(socket.recv_buffer_size()?.min(socket.send_buffer_size()?) as u64 / if cfg!(target_os = "linux") { 2 } else { 1 })
}
