//! Keeps an upstream's addresses current. They are resolved again when their TTL expires, and at once if none can be reached or the
//! resolver's settings change.
//!
//! ```text
//!   first lookup ──> addresses ──TTL, 1 s to 60 s──> lookup ──> new addresses: apply at once, also to idle connections
//!                        ^ └────all unreachable────^   └─ failed: the last good addresses stay
//! ```

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::task::BackgroundTask;
use super::url::UpstreamUrl;
use super::{Net, ServiceRecord};

/// The shortest interval between lookups, also used after a failure.
const TTL_MIN: Duration = Duration::from_secs(1);
/// The longest interval between lookups.
const TTL_MAX: Duration = Duration::from_secs(60);
/// The timeout of a lookup. With glibc's defaults, three dead name servers take 30 s.
const LOOKUP_MAX: Duration = Duration::from_secs(60);
/// For this long the first lookup does not count against `connect_timeout`, which is shorter than the timeout of one dead name server.
const FIRST_LOOKUP_WAIT: Duration = Duration::from_secs(10);
/// Further SRV records are ignored.
const SERVICES_MAX: usize = 64;

/// An address to connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct UpstreamEndpoint {
    pub(super) address: SocketAddr,
    /// Those with the lowest number are tried first.
    pub(super) priority: u16,
    /// Its share among those of the same priority.
    pub(super) weight: u16,
}

/// The lookup state of a name.
#[derive(Debug, Clone, Default)]
struct KnownName {
    /// The last successful result, or empty.
    endpoints: Arc<[UpstreamEndpoint]>,
    /// Why the last lookup failed.
    error: Option<Arc<str>>,
    lookups: u64,
    /// When the last lookup ended.
    looked_up: Option<Instant>,
}

/// The addresses behind an upstream's URL.
pub(super) struct UpstreamNames {
    known: watch::Sender<KnownName>,
    /// Incremented whenever the addresses change.
    epoch: AtomicU64,
    /// Requests an early lookup.
    refresh_requested: Notify,
    started: Instant,
}

impl UpstreamNames {
    /// Refreshes the name until the task is dropped. An IP address or a Unix socket needs no task.
    pub(super) fn start(net: &Arc<dyn Net>, url: &UpstreamUrl, background: &Handle) -> (Arc<Self>, Option<BackgroundTask>) {
        if url.socket.is_some() {
            return (Self::none(), None);
        }
        let names = Self::unknown();
        if let Ok(ip) = url.host.parse::<IpAddr>() {
            names.record(Ok(vec![UpstreamEndpoint { address: SocketAddr::new(ip, url.port), priority: 0, weight: 1 }]));
            return (names, None);
        }
        let task = Arc::clone(&names).refresh_loop(Arc::clone(net), url.clone());
        (names, Some(BackgroundTask(background.spawn(task))))
    }

    /// For an upstream that is not reached by its addresses.
    pub(super) fn none() -> Arc<Self> {
        let names = Self::unknown();
        names.record(Ok(Vec::new()));
        names
    }

    fn unknown() -> Arc<Self> {
        Arc::new(Self {
            known: watch::Sender::default(),
            epoch: AtomicU64::new(0),
            refresh_requested: Notify::new(),
            started: Instant::now(),
        })
    }

    /// Whether the first lookup has ended.
    pub(super) fn is_looked_up(&self) -> bool {
        self.known.borrow().lookups > 0
    }

    /// Waits until the first lookup has ended or has run for [`FIRST_LOOKUP_WAIT`].
    pub(super) async fn first_lookup(&self) {
        if !self.is_looked_up() {
            let _ = timeout_at(self.started + FIRST_LOOKUP_WAIT, self.endpoints()).await;
        }
    }

    /// The addresses, once they are known.
    ///
    /// # Errors
    /// Why the name has no address.
    pub(super) async fn endpoints(&self) -> Result<Arc<[UpstreamEndpoint]>, String> {
        let mut known = self.known.subscribe();
        let known = known.wait_for(|known| known.lookups > 0).await.expect("the sender is in self").clone();
        match known.error {
            Some(error) if known.endpoints.is_empty() => Err(error.to_string()),
            _ => Ok(known.endpoints),
        }
    }

    /// Requests a lookup because `old` is unreachable, and returns the addresses if they have changed. A very recent lookup is not repeated.
    pub(super) async fn renewed(&self, old: &Arc<[UpstreamEndpoint]>) -> Option<Arc<[UpstreamEndpoint]>> {
        let mut known = self.known.subscribe();
        let lookups = {
            let known = known.borrow();
            let is_recent = known.looked_up.is_none_or(|looked_up| looked_up.elapsed() < TTL_MIN);
            if is_recent || known.endpoints != *old {
                return (known.endpoints != *old).then(|| Arc::clone(&known.endpoints));
            }
            known.lookups
        };
        self.refresh_requested.notify_one();
        let known =
            known.wait_for(|known| known.lookups > lookups || known.endpoints != *old).await.expect("the sender is in self").clone();
        (known.endpoints != *old).then_some(known.endpoints)
    }

    /// Changes with the addresses, so a connection knows when to check that its address is still current.
    pub(super) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Whether the name still resolves to this address.
    pub(super) fn resolves_to(&self, address: SocketAddr) -> bool {
        self.known.borrow().endpoints.iter().any(|endpoint| endpoint.address == address)
    }

    async fn refresh_loop(self: Arc<Self>, net: Arc<dyn Net>, url: UpstreamUrl) {
        loop {
            let mut resolver_changed = net.resolver_changed();
            let result = tokio::select! {
                biased;
                result = timeout(LOOKUP_MAX, look_up(&*net, &url)) => result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())),
                // The lookup may be waiting for a name server that is no longer listed.
                () = &mut resolver_changed => continue,
            };
            let ttl = result.as_ref().map_or(TTL_MIN, |(_, ttl)| (*ttl).clamp(TTL_MIN, TTL_MAX));
            self.record(result.map(|(endpoints, _)| endpoints).map_err(|error| format!("{} has no address: {error}", url.host)));
            let soonest = Instant::now() + TTL_MIN;
            tokio::select! {
                biased;
                () = self.refresh_requested.notified() => sleep_until(soonest).await,
                () = resolver_changed => {}
                () = sleep(ttl) => {}
            }
        }
    }

    fn record(&self, result: Result<Vec<UpstreamEndpoint>, String>) {
        self.known.send_modify(|known| {
            known.lookups += 1;
            known.looked_up = Some(Instant::now());
            match result {
                Ok(endpoints) => {
                    known.error = None;
                    if *known.endpoints != *endpoints {
                        known.endpoints = endpoints.into();
                        self.epoch.fetch_add(1, Ordering::Relaxed);
                    }
                }
                Err(error) => known.error = Some(error.into()),
            }
        });
    }
}

/// Sorts the endpoints, so that a reordered DNS response is not a change.
async fn look_up(net: &dyn Net, url: &UpstreamUrl) -> io::Result<(Vec<UpstreamEndpoint>, Duration)> {
    let (mut endpoints, ttl) = if url.is_service {
        let (records, ttl) = net.services(&url.host).await?;
        service_endpoints(net, records, ttl).await?
    } else {
        let resolved = net.resolve(&url.host).await?;
        let endpoint = |ip| UpstreamEndpoint { address: SocketAddr::new(ip, url.port), priority: 0, weight: 1 };
        (resolved.addresses.into_iter().map(endpoint).collect(), resolved.ttl)
    };
    endpoints.sort_by_key(|endpoint| (endpoint.priority, endpoint.address));
    endpoints.dedup_by_key(|endpoint| endpoint.address);
    if endpoints.is_empty() {
        Err(io::Error::new(io::ErrorKind::NotFound, "the DNS response has no addresses"))
    } else {
        Ok((endpoints, ttl))
    }
}

/// Resolves the SRV targets. Those that fail are skipped if at least one succeeds.
async fn service_endpoints(net: &dyn Net, records: Vec<ServiceRecord>, ttl: Duration) -> io::Result<(Vec<UpstreamEndpoint>, Duration)> {
    let lookups = records.into_iter().take(SERVICES_MAX).map(|record| async move { (net.resolve(&record.target).await, record) });
    let (mut endpoints, mut ttl, mut last_error) = (Vec::new(), ttl, None);
    for (result, record) in join_all(lookups).await {
        match result {
            Ok(resolved) => {
                ttl = ttl.min(resolved.ttl);
                let endpoint =
                    |ip| UpstreamEndpoint { address: SocketAddr::new(ip, record.port), priority: record.priority, weight: record.weight };
                endpoints.extend(resolved.addresses.into_iter().map(endpoint));
            }
            Err(error) => last_error = Some(error),
        }
    }
    match last_error {
        Some(error) if endpoints.is_empty() => Err(error),
        _ => Ok((endpoints, ttl)),
    }
}
