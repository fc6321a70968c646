//! The work on one name under its lock: choosing a CA, ordering, and recording the result (rules A1, A3 and A5).

use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{Either, select};
use isochrone_config::{AcmeSpec, CaSpec};
use isochrone_ident::{WallClock, lock};
use isochrone_tls::ClusterTls;
use metrics::counter;
use rand::RngExt;
use rand::rngs::StdRng;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::dns::DnsProvider;
use crate::error::OrderError;
use crate::messages::{PeerMessage, encode};
use crate::order::renewal_id;
use crate::record::{Failure, Issued, NameRecord, fingerprint, printable, retry_time};
use crate::seal::KeyRing;
use crate::transport::CaTransport;
use crate::{Cluster, Http, Lease, StoreError};

/// After this long, another daemon continues the order of one that has died.
const LEASE: Duration = Duration::from_secs(15);
/// How often an attempt is continued after the CA has rejected nonces.
const NONCE_RETRIES_MAX: usize = 10;
/// The fallback is used once the first CA has failed this often in a row.
const FALLBACK_AFTER: usize = 2;
/// How often a name checks whether a CA's long back-off has been ended by an operator's renewal.
const CA_CHECK_INTERVAL: i64 = 1800;
/// The bounds on the time between two requests for a renewal window, and the time after a failed one (RFC 9773 section 4.3).
const WINDOW_CHECK_MIN: i64 = 60;
const WINDOW_CHECK_MAX: i64 = 86_400;
const WINDOW_CHECK_RETRY: i64 = 6 * 3600;

/// `[acme]` with its [`fingerprint`].
pub(crate) struct Settings {
    pub(crate) spec: AcmeSpec,
    pub(crate) fingerprint: u64,
}

impl Settings {
    pub(crate) fn new(spec: AcmeSpec) -> Self {
        Self { fingerprint: fingerprint(&spec), spec }
    }
}

/// What all of a daemon's work on certificates uses.
pub(crate) struct SharedParts {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) http: Arc<dyn Http>,
    pub(crate) tls: Arc<ClusterTls>,
    pub(crate) keys: KeyRing,
    pub(crate) dns_command: Option<PathBuf>,
    pub(crate) wall: WallClock,
    pub(crate) random: Mutex<StdRng>,
}

/// A record with the revision that it was read at.
pub(crate) struct Stored<T> {
    key: String,
    revision: Option<u64>,
    pub(crate) value: T,
}

impl<T: Default + Serialize + DeserializeOwned> Stored<T> {
    /// A record that is absent is the default. One that cannot be decoded is an error, so that a later release's is not overwritten.
    pub(crate) async fn read(cluster: &dyn Cluster, key: String) -> Result<Self, StoreError> {
        let found = cluster.read(&key).await?;
        let value = found.as_ref().map(|found| serde_json::from_slice(&found.bytes)).transpose();
        let value = value.map_err(|error| StoreError::Unavailable(format!("the record {key} cannot be decoded: {error}")))?;
        Ok(Self { key, revision: found.map(|found| found.revision), value: value.unwrap_or_default() })
    }

    pub(crate) async fn write(&mut self, cluster: &dyn Cluster, ttl: Option<Duration>, fence: Option<&Lease>) -> Result<(), StoreError> {
        self.revision = Some(cluster.write(&self.key, (encode(&self.value), ttl), self.revision, fence).await?);
        Ok(())
    }
}

fn key_of(name: &str) -> String {
    format!("name/{name}")
}

impl SharedParts {
    pub(crate) fn now(&self) -> i64 {
        ((self.wall)().millis() / 1000).cast_signed()
    }

    pub(crate) async fn read_name(&self, name: &str) -> Result<Stored<NameRecord>, StoreError> {
        let mut stored = Stored::<NameRecord>::read(&*self.cluster, key_of(name)).await?;
        name.clone_into(&mut stored.value.name);
        Ok(stored)
    }

    /// Runs `work` while holding the lock for a key, and drops it if the lease is lost. Its writes must be fenced nevertheless.
    pub(crate) async fn locked<T, F>(&self, key: &str, work: impl FnOnce(Lease) -> F) -> Result<T, OrderError>
    where
        F: Future<Output = Result<T, OrderError>>,
    {
        let lease = self.cluster.lock(&format!("isochrone-acme/{key}"), LEASE).await?;
        let keep_alive = async {
            let mut extended = Instant::now();
            loop {
                sleep(LEASE / 4).await;
                match self.cluster.extend(&lease, LEASE).await {
                    Ok(()) => extended = Instant::now(),
                    Err(StoreError::Unavailable(_)) if extended.elapsed() < LEASE => {}
                    Err(error) => return error,
                }
            }
        };
        let result = match select(Box::pin(work(lease.clone())), pin!(keep_alive)).await {
            Either::Left((result, _)) => result,
            Either::Right((error, _)) => Err(error.into()),
        };
        self.cluster.release(&lease).await;
        result
    }

    /// Does what is due for a name, unless another daemon has done it or is doing it.
    pub(crate) async fn renew(&self, name: &str, settings: &Settings) -> Result<(), OrderError> {
        let work = async |lease| {
            let mut record = self.read_name(name).await?;
            if let Some(issued) = &record.value.issued
                && self.keys.open(name, &issued.key).await?.is_none()
            {
                tracing::warn!(name, "no daemon can decrypt the certificate's key any more; ordering a new certificate");
                record.value.issued = None;
            }
            let failures = record.value.failure(settings.fingerprint).map_or(0, |failure| failure.count);
            let renewal = Renewal { shared: self, settings, name, lease, failures };
            match self.now() {
                now if now < record.value.due_at(&settings.spec, settings.fingerprint) => Ok(()),
                now if now < record.value.order_at(&settings.spec) => renewal.check_window(&mut record).await,
                _ => renewal.attempt(&mut record).await,
            }
        };
        self.locked(&key_of(name), work).await
    }

    /// Makes a name due now. Its next attempt ignores every back-off.
    pub(crate) async fn force(&self, name: &str) -> Result<(), StoreError> {
        let mut record = self.read_name(name).await?;
        record.value.is_forced = true;
        record.value.failure = None;
        record.value.limited_until.clear();
        record.write(&*self.cluster, Some(record.value.ttl(self.now())), None).await
    }
}

/// The work on one name.
pub(crate) struct Renewal<'a> {
    pub(crate) shared: &'a SharedParts,
    pub(crate) settings: &'a Settings,
    pub(crate) name: &'a str,
    lease: Lease,
    /// The name's consecutive failures so far.
    pub(crate) failures: usize,
}

impl Renewal<'_> {
    pub(crate) fn dns(&self) -> Result<DnsProvider<'_>, OrderError> {
        DnsProvider::new(self.settings.spec.dns.as_ref(), self.shared.dns_command.as_deref(), &self.shared.wall).map_err(OrderError::Name)
    }

    pub(crate) async fn save(&self, record: &mut Stored<NameRecord>) -> Result<(), StoreError> {
        record.write(&*self.shared.cluster, Some(record.value.ttl(self.shared.now())), Some(&self.lease)).await
    }

    async fn save_and_notify(&self, record: &mut Stored<NameRecord>) -> Result<(), OrderError> {
        self.save(record).await?;
        self.shared.cluster.broadcast(encode(&PeerMessage::Changed { name: self.name.to_owned() })).await;
        Ok(())
    }

    fn transport(&self, ca: &CaSpec) -> CaTransport {
        CaTransport::new(Arc::clone(&self.shared.http), ca.ca.clone(), Arc::clone(&self.shared.wall))
    }

    /// The CA for this attempt, or else the failure that makes the name wait. A name moves on to the next CA after it has tried each challenge.
    async fn choose_ca(&self, record: &NameRecord) -> Result<Result<&CaSpec, Failure>, StoreError> {
        let (cas, now) = (&self.settings.spec.cas, self.shared.now());
        let pending = record.order.as_ref().and_then(|order| cas.iter().position(|ca| ca.directory == order.directory));
        let first = pending.unwrap_or(self.failures / self.settings.spec.challenges.len().max(1));
        if record.is_forced && record.failure.is_none() {
            return Ok(Ok(&cas[first]));
        }
        let mut waits = Vec::new();
        for ca in cas.iter().cycle().skip(first % cas.len()).take(cas.len()) {
            if let Some(until) = record.limited_until.get(&ca.directory).filter(|until| now < **until) {
                let limited = || format!("{}: a rate limit is exceeded", ca.directory);
                waits.push((*until, record.failure.as_ref().map_or_else(limited, |failure| failure.reason.clone())));
                continue;
            }
            let Some(failure) = self.ca_backoff(ca).await? else { return Ok(Ok(ca)) };
            waits.push((failure.retry_at.min(now + CA_CHECK_INTERVAL), failure.reason));
            if failure.count < FALLBACK_AFTER {
                break;
            }
        }
        let (retry_at, reason) = waits.into_iter().min().unwrap_or_default();
        Ok(Err(Failure { count: self.failures, retry_at, reason, settings: self.settings.fingerprint }))
    }

    async fn attempt(&self, record: &mut Stored<NameRecord>) -> Result<(), OrderError> {
        let ca = match self.choose_ca(&record.value).await? {
            Ok(ca) => ca,
            Err(failure) => {
                record.value.failure = Some(failure);
                return self.save_and_notify(record).await;
            }
        };
        let transport = self.transport(ca);
        let mut result = Err(OrderError::BadNonce);
        for _ in 0..NONCE_RETRIES_MAX {
            if matches!(result, Err(OrderError::BadNonce)) {
                result = Box::pin(self.order(ca, &transport, record)).await;
            }
        }
        match result {
            Ok(issued) => {
                let (expires, directory) = (issued.not_after, &ca.directory);
                record.value = NameRecord { issued: Some(issued), ..NameRecord::new(self.name) };
                self.save_and_notify(record).await?;
                counter!("isochrone_acme_orders_total", "result" => "issued").increment(1);
                tracing::info!(name = self.name, directory, expires, "got a certificate");
                Ok(self.record_ca(ca, None).await?)
            }
            Err(error) => self.fail(ca, error, transport.retry_after(), record).await,
        }
    }

    async fn fail(
        &self,
        ca: &CaSpec,
        error: OrderError,
        retry_after: Option<i64>,
        record: &mut Stored<NameRecord>,
    ) -> Result<(), OrderError> {
        let (now, settings, reason) = (self.shared.now(), self.settings.fingerprint, printable(&format!("{}: {error}", ca.directory)));
        let own = Failure::of_name(record.value.failure.as_ref(), &reason, settings, now);
        // The CA's back-off decides how long the name waits then. The wait here only keeps it from spinning if that cannot be recorded.
        let for_ca = Failure { count: self.failures, retry_at: now + 1, ..own.clone() };
        let (failure, of_ca) = match error {
            OrderError::Store(_) => return Err(error),
            OrderError::Name(_) => {
                record.value.order = None;
                (own, None)
            }
            OrderError::RateLimited(_) => {
                // It outlasts the name's own back-off, so that the next attempt goes to the fallback.
                record.value.limited_until.insert(ca.directory.clone(), retry_time(now, retry_after).max(own.retry_at + 2));
                (own, None)
            }
            OrderError::Interrupted(_) => {
                if self.failures > 0 {
                    record.value.order = None;
                }
                (Failure { retry_at: own.retry_at.max(retry_time(now, retry_after)), ..own }, None)
            }
            OrderError::AccountGone(_) => {
                self.drop_account(ca).await?;
                (for_ca, Some((reason.as_str(), None)))
            }
            OrderError::Ca(_) | OrderError::BadNonce => (for_ca, Some((reason.as_str(), retry_after))),
        };
        counter!("isochrone_acme_orders_total", "result" => "failed").increment(1);
        tracing::warn!(name = self.name, reason, "cannot get a certificate; the current one, if there is one, stays in use");
        record.value.failure = Some(failure);
        let recorded = self.record_ca(ca, of_ca).await;
        self.save_and_notify(record).await?;
        Ok(recorded?)
    }

    /// Fetches the CA's renewal window. If that fails, the planned time stays.
    async fn check_window(&self, record: &mut Stored<NameRecord>) -> Result<(), OrderError> {
        let Some(issued) = &mut record.value.issued else { return Ok(()) };
        let (now, planned) = (self.shared.now(), issued.renew_at);
        issued.window_check_at = match self.fetch_window(issued).await {
            Ok(None) => None,
            Ok(Some((window, wait))) => {
                if issued.window.replace(window) != Some(window) {
                    issued.plan_renewal(lock(&self.shared.random).random());
                }
                Some(now + wait.clamp(WINDOW_CHECK_MIN, WINDOW_CHECK_MAX))
            }
            Err(error @ OrderError::Store(_)) => return Err(error),
            Err(error) => {
                tracing::info!(name = self.name, error = printable(&error.to_string()), "cannot fetch the CA's renewal window");
                Some(now + WINDOW_CHECK_RETRY)
            }
        };
        if issued.renew_at == planned { Ok(self.save(record).await?) } else { self.save_and_notify(record).await }
    }

    /// The window, and the seconds until it should be fetched again. `None` if the CA has no such service.
    async fn fetch_window(&self, issued: &Issued) -> Result<Option<((i64, i64), i64)>, OrderError> {
        let ca = self.settings.spec.cas.iter().find(|ca| ca.directory == issued.directory);
        let Some((ca, id)) = ca.zip(renewal_id(issued)) else { return Ok(None) };
        let transport = self.transport(ca);
        let window = match self.account(ca, &transport).await?.renewal_info(&id).await {
            Err(instant_acme::Error::Unsupported(_)) => return Ok(None),
            result => result?.0.suggested_window,
        };
        let (start, end) = (window.start.unix_timestamp(), window.end.unix_timestamp());
        if start >= end {
            return Err(OrderError::Ca("the window is empty".to_owned()));
        }
        Ok(Some(((start, end), transport.retry_after().unwrap_or(WINDOW_CHECK_RETRY))))
    }
}
