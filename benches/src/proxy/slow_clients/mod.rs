//! Resident memory while many slow clients download different large responses, under a small cache budget.
//!
//! Each protocol and size gets a new daemon. Clients arrive one after another, each on a TLS or QUIC connection of its own, and then read
//! about 16 KiB a second. The peak is the kernel's `VmHWM`, so it includes what happens between two samples, but no socket buffers.

mod client;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use isochrone_test_origin::free_address;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use self::client::{Client, Protocol};
use super::ProxyArgs;
use super::origin::{LARGE_FILES, Origin};
use super::proxies::start_daemon;
use crate::Failure;
use crate::process::{peak_bytes, reset_peak_bytes, resident_bytes};
use crate::setup::Setup;
use crate::table::{Table, bytes, verdict};

const BUDGET_BYTES: u64 = 64 << 20;
/// A run stops early at this much resident memory, to protect the machine.
const RESIDENT_BYTES_MAX: u64 = 4 << 30;
const ARRIVAL_INTERVAL: Duration = Duration::from_millis(3);
/// No new client starts while this many are waiting for their first bytes. Otherwise handshakes would time out on a busy machine.
const STARTING_MAX: usize = 32;
const READ_BYTES_PER_SECOND: f64 = 16_384.0;
/// The longest wait for response headers, or for the next bytes of a body.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Options of the `slow-clients` case.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct SlowClientsArgs {
    /// Clients of `slow-clients`.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// Only these protocols in `slow-clients`.
    #[arg(long, value_delimiter = ',')]
    protocol: Vec<Protocol>,
    /// The target of `slow-clients`: KiB per connection, beyond the idle daemon and 1.25 times the budget.
    #[arg(long, default_value_t = 256)]
    connection_kib: u64,
}

/// How the clients of one run fared.
#[derive(Debug, Default)]
struct Outcome {
    /// Clients that had received their first bytes and were still downloading at the end.
    downloading: u32,
    /// The first reason why that is not all of them.
    failure: Option<String>,
}

pub(super) fn measure(setup: &Setup, args: &ProxyArgs) -> Result<Table, Failure> {
    let SlowClientsArgs { clients, ref protocol, connection_kib } = args.slow_clients;
    // The daemon inherits the limit.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let title = format!("Resident memory with {clients} slow clients of different responses, and a budget of {}", bytes(BUDGET_BYTES));
    let columns =
        ["protocol", "response", "downloading", "idle", "peak", "per connection beyond 1.25 x budget", "target", "met", "failure"];
    let mut table = Table::new(title, &columns);
    for &protocol in if protocol.is_empty() { Protocol::value_variants() } else { protocol } {
        for file in LARGE_FILES {
            let (idle, peak, Outcome { downloading, failure }) = run(setup, protocol, file, args)?;
            let per_connection = connection_bytes(idle, peak, clients);
            table.row([
                protocol.name().to_owned(),
                bytes(file.1),
                downloading.to_string(),
                bytes(idle),
                bytes(peak),
                format!("{} KiB", per_connection.div_ceil(1024)),
                format!("<= {connection_kib} KiB"),
                verdict(downloading == clients && per_connection <= connection_kib * 1024).to_owned(),
                failure.unwrap_or_default(),
            ]);
        }
    }
    Ok(table)
}

fn connection_bytes(idle: u64, peak: u64, clients: u32) -> u64 {
    peak.saturating_sub(idle + BUDGET_BYTES / 4 * 5).div_ceil(clients.into())
}

/// Returns the daemon's idle and peak resident memory in bytes, and how the clients fared.
fn run(setup: &Setup, protocol: Protocol, file: (&'static str, u64), args: &ProxyArgs) -> Result<(u64, u64, Outcome), Failure> {
    let scratch = setup.scratch()?;
    let origin = Origin::start(scratch.path())?;
    let address = free_address();
    let identity = rcgen::generate_simple_self_signed([client::HOST.to_owned()])?;
    std::fs::write(scratch.path().join("site.crt"), identity.cert.pem())?;
    std::fs::write(scratch.path().join("site.key"), identity.signing_key.serialize_pem())?;
    let settings = format!(
        "listen = \"{address}\"\nto = \"http://{}\"\nmemory_bytes = \"{BUDGET_BYTES}B\"\ntls = {{ cert = \"site.crt\", key = \"site.key\" }}\n",
        origin.at.address
    );
    let mut daemon = start_daemon(setup, scratch.path(), &settings, None)?;
    let (pid, hold) = (daemon.pid(), Duration::from_secs(args.seconds.max(3)));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let client = Arc::new(Client::new(protocol, identity.cert.der().clone())?);
        // What the first request of a protocol allocates belongs to the idle daemon.
        timeout(TIMEOUT, async { client.get(address, "/1k", 1 << 10).await?.read().await }).await??;
        let idle = resident_bytes(pid)?;
        reset_peak_bytes(pid)?;
        let outcome = download_all(&client, address, file, args.slow_clients.clients, hold, pid).await?;
        Ok((idle, peak_bytes(pid)?, outcome))
    });
    // A graceful stop would wait for the downloads.
    daemon.kill();
    result
}

/// Starts all clients, and ends `hold` after the last one has received its first bytes, or after the first failure.
async fn download_all(
    client: &Arc<Client>,
    address: SocketAddr,
    (prefix, length): (&str, u64),
    clients: u32,
    hold: Duration,
    pid: u32,
) -> Result<Outcome, Failure> {
    let (mut arrived, mut starting, mut reading) = (0, JoinSet::new(), JoinSet::new());
    let (mut failure, mut end) = (None, None);
    while end.is_none_or(|end| Instant::now() < end) {
        if arrived < clients && starting.len() < STARTING_MAX {
            let (client, path) = (Arc::clone(client), format!("{prefix}{arrived}"));
            starting.spawn(timeout(TIMEOUT, async move {
                let mut download = client.get(address, &path, length).await?;
                download.read().await.map(|count| (download, count))
            }));
            arrived += 1;
        }
        sleep(ARRIVAL_INTERVAL).await;
        while let Some(started) = starting.try_join_next() {
            match started?.unwrap_or_else(|_| Err(format!("no response within {TIMEOUT:?}").into())) {
                Ok((download, count)) => drop(reading.spawn(read_slowly(download, count))),
                Err(error) => failure = failure.or(Some(error.to_string())),
            }
        }
        while let Some(ended) = reading.try_join_next() {
            failure = failure.or(ended?.err().map(|error| error.to_string()));
        }
        if resident_bytes(pid)? > RESIDENT_BYTES_MAX {
            failure = Some(format!("stopped at {}", bytes(RESIDENT_BYTES_MAX)));
            break;
        }
        let have_all_started = arrived == clients && starting.is_empty();
        end = end.or((have_all_started || failure.is_some()).then(|| Instant::now() + hold));
    }
    Ok(Outcome { downloading: u32::try_from(reading.len())?, failure })
}

/// Reads until the download fails or ends, which are both errors here.
async fn read_slowly(mut download: client::Download, mut count: usize) -> Result<(), Failure> {
    loop {
        sleep(Duration::from_secs_f64(count as f64 / READ_BYTES_PER_SECOND)).await;
        count = timeout(TIMEOUT, download.read()).await??;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_memory_beyond_the_idle_daemon_and_the_allowance_is_charged_to_connections() {
        assert_eq!(connection_bytes(20 << 20, 100 << 20, 1000), 0);
        assert_eq!(connection_bytes(20 << 20, 110 << 20, 10), 1 << 20);
    }
}
