//! A daemon's view of the certificates, and the loop that keeps it current.
//!
//! Every daemon keeps a timer for every name. When it fires, the daemon reads the name's record, and competes for the lock only if the
//! record still says that something is due. A missed notification therefore only delays the installation of a renewed certificate.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_config::AcmeSpec;
use isochrone_ident::lock;
use isochrone_tls::{Certificate, map_in_parallel};
use rand::SeedableRng;
use rustls_pki_types::PrivatePkcs8KeyDer;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::error::OrderError;
use crate::messages::{PeerMessage, encode};
use crate::record::{Issued, NameRecord, printable};
use crate::renewal::{Settings, SharedParts};
use crate::schedule::{Activity, NameState, Schedule};
use crate::seal::KeyRing;
use crate::{AcmeParts, CertificateState, CertificateStatus, Disk, StoreError};

/// Concurrent reads of records, and concurrent orders.
const READS_MAX: usize = 32;
const ORDERS_MAX: usize = 128;
/// Concurrent orders that began less than [`SLOW_ORDER_TIME`] ago. Older ones mostly wait for DNS or the CA, and must not hold up others.
const NEW_ORDERS_MAX: usize = 8;
const SLOW_ORDER_TIME: Duration = Duration::from_secs(3);
/// The seconds until a name is checked again while another daemon has its lock, or the store is unavailable.
const BUSY_RETRY: i64 = 2;
const STORE_RETRY: i64 = 5;
/// Timers follow the wall clock, which can jump.
const SLEEP_MAX: Duration = Duration::from_secs(600);
/// The most names, beyond which none is added on demand.
const NAMES_MAX: usize = 200_000;
/// Concurrent checks of whether a name is allowed on demand. Handshakes for further names fail.
const ASKS_MAX: usize = 32;
/// How long a name that is not allowed stays refused without another check, and how many are remembered.
const REFUSAL_TIME: Duration = Duration::from_secs(5);
const REFUSALS_MAX: u64 = 10_000;
/// An on-demand name without a certificate is dropped after this many failures, until a client requests it again.
const ON_DEMAND_FAILURES_MAX: usize = 5;

/// Keeps a daemon's certificates current, together with the other daemons.
pub struct AcmeService {
    shared: SharedParts,
    disk: Arc<dyn Disk>,
    schedule: Mutex<Schedule>,
    /// Wakes the loop.
    wake: Notify,
    /// Wakes the handshakes that wait for a certificate.
    progress: Notify,
    asks: Semaphore,
    /// When each name was refused. The empty name has the time of the last warning.
    refused: moka::sync::Cache<String, Instant>,
}

impl AcmeService {
    /// Installs the certificates that the disk has, which needs no other daemon (rule A6). It blocks while their keys are parsed.
    #[must_use]
    pub fn new(parts: AcmeParts) -> Arc<Self> {
        let AcmeParts { cluster, disk, saved_records, saved_seal_keys, http, tls, dns_command, wall, seed } = parts;
        let (keys, random) = (KeyRing::new(saved_seal_keys, cluster.clone(), disk.clone()), Mutex::new(SeedableRng::seed_from_u64(seed)));
        let shared = SharedParts { cluster, http, tls, keys, dns_command, wall, random };
        let open = |bytes: &Bytes| {
            let record: NameRecord = serde_json::from_slice(bytes).ok()?;
            let issued = record.issued.as_ref()?;
            Some((certificate_of(issued, shared.keys.open_here(&record.name, &issued.key)?)?, record))
        };
        let mut schedule = Schedule::default();
        for (certificate, record) in map_in_parallel(&saved_records, open).into_iter().flatten() {
            shared.tls.set_certificate(&record.name, Some(certificate));
            let state = schedule.add(&record.name, false);
            (state.installed, state.record) = (record.issued.clone(), record);
        }
        Arc::new(Self {
            shared,
            disk,
            schedule: Mutex::new(schedule),
            wake: Notify::new(),
            progress: Notify::new(),
            asks: Semaphore::new(ASKS_MAX),
            refused: moka::sync::Cache::new(REFUSALS_MAX),
        })
    }

    /// Activates a cluster file's settings, and the names that get a certificate in advance. Other names stay if they are on demand.
    pub async fn configure(&self, spec: AcmeSpec, names: &BTreeSet<String>) {
        let (settings, mut dropped) = (Settings::new(spec), Vec::new());
        {
            let mut schedule = lock(&self.schedule);
            let has_changed = schedule.settings.as_ref().is_some_and(|old| old.fingerprint != settings.fingerprint);
            schedule.settings = Some(Arc::new(settings));
            for (name, state) in &mut schedule.names {
                state.is_on_demand = !names.contains(name);
                if state.is_on_demand && !self.shared.cluster.is_on_demand(name) {
                    dropped.push(name.clone());
                }
            }
            names.iter().for_each(|name| _ = schedule.add(name, false));
            if has_changed {
                Vec::from_iter(schedule.names.keys().cloned()).iter().for_each(|name| schedule.check_now(name));
            }
        }
        for name in dropped {
            self.forget(&name).await;
        }
        self.wake.notify_one();
    }

    /// Stops serving and renewing a name. Its record stays in the store until it expires, in case the name comes back.
    async fn forget(&self, name: &str) {
        lock(&self.schedule).names.remove(name);
        self.shared.tls.set_certificate(name, None);
        self.disk.save_record(name, None).await;
    }

    /// Reads and renews names as they become due. It never returns. Dropping it stops all work.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut reads, mut orders) = (JoinSet::new(), JoinSet::new());
            let new_orders = Arc::new(Semaphore::new(NEW_ORDERS_MAX));
            loop {
                let now = self.shared.now();
                self.shared.tls.expire_challenges(now);
                let next = {
                    let mut schedule = lock(&self.schedule);
                    while let Some(settings) = schedule.settings.clone().filter(|_| reads.len() < READS_MAX)
                        && let Some(name) = schedule.next_due(now)
                    {
                        reads.spawn(Arc::clone(&self).check(name, settings));
                    }
                    while let Some(settings) = schedule.settings.clone().filter(|_| orders.len() < ORDERS_MAX)
                        && let Ok(permit) = Arc::clone(&new_orders).try_acquire_owned()
                        && let Some(name) = schedule.waiting.pop_front()
                    {
                        orders.spawn(Arc::clone(&self).renew_with_permit(name, settings, permit));
                    }
                    schedule.timers.first().map(|(at, _)| *at).filter(|at| *at > now)
                };
                tokio::select! {
                    biased;
                    Some(_) = reads.join_next() => self.progress.notify_waiters(),
                    Some(_) = orders.join_next() => {}
                    () = self.wake.notified() => {}
                    () = sleep(next.map_or(SLEEP_MAX, |at| Duration::from_secs((at - now).unsigned_abs()).min(SLEEP_MAX))) => {}
                }
            }
        })
    }

    /// Reads a name's record, installs its certificate, and queues the name if something is due.
    async fn check(self: Arc<Self>, name: String, settings: Arc<Settings>) {
        let mut record = match self.read_and_install(&name).await {
            Ok(record) => record,
            Err(error) => return lock(&self.schedule).rest(&name, self.shared.now() + STORE_RETRY, Some(error.to_string())),
        };
        let mut schedule = lock(&self.schedule);
        let Some(state) = schedule.names.get_mut(&name) else { return };
        // A certificate that could not be installed has lost its key.
        record.issued.take_if(|issued| state.installed.as_ref().is_none_or(|installed| installed.chain != issued.chain));
        let (due_at, is_urgent) = (record.due_at(&settings.spec, settings.fingerprint), state.is_on_demand && state.installed.is_none());
        (state.record, state.problem) = (record, None);
        match () {
            () if self.shared.now() < due_at => schedule.rest(&name, due_at, None),
            () if is_urgent => schedule.waiting.push_front(name),
            () => schedule.waiting.push_back(name),
        }
    }

    async fn read_and_install(&self, name: &str) -> Result<NameRecord, StoreError> {
        let record = self.shared.read_name(name).await?.value;
        let installed = || lock(&self.schedule).names.get(name).and_then(|state| Some(state.installed.as_ref()?.chain.clone()));
        if let Some(issued) = record.issued.as_ref().filter(|issued| installed().is_none_or(|chain| chain != issued.chain))
            && let Some(certificate) = self.shared.keys.open(name, &issued.key).await?.and_then(|key| certificate_of(issued, key))
        {
            self.disk.save_record(name, Some(encode(&record))).await;
            if let Some(state) = lock(&self.schedule).names.get_mut(name) {
                state.installed = Some(issued.clone());
                self.shared.tls.set_certificate(name, Some(certificate));
                tracing::info!(name, expires = issued.not_after, "installed a certificate");
            }
        }
        Ok(record)
    }

    /// Gives up the permit when the order turns out to be slow.
    async fn renew_with_permit(self: Arc<Self>, name: String, settings: Arc<Settings>, permit: OwnedSemaphorePermit) {
        let mut renewal = Box::pin(Arc::clone(&self).renew(name, settings));
        if timeout(SLOW_ORDER_TIME, &mut renewal).await.is_err() {
            drop(permit);
            self.wake.notify_one();
            renewal.await;
        }
    }

    async fn renew(self: Arc<Self>, name: String, settings: Arc<Settings>) {
        let known = lock(&self.schedule).names.get(&name).map(|state| (state.is_on_demand, state.record.clone(), state.activity));
        let Some((is_on_demand, record, activity)) = known else { return };
        let rest = |seconds, problem| lock(&self.schedule).rest(&name, self.shared.now() + seconds, problem);
        if activity != Activity::Busy(false) {
            return rest(0, None);
        }
        // A name without any record has just been allowed.
        if is_on_demand && record != NameRecord::new(&name) && record.order_at(&settings.spec) <= self.shared.now() {
            let is_hopeless = record.issued.is_none() && record.failure.as_ref().is_some_and(|last| last.count >= ON_DEMAND_FAILURES_MAX);
            match self.shared.cluster.allows(&name).await {
                Ok(true) if !is_hopeless || self.is_awaited(&name) => {}
                Ok(_) => return self.forget(&name).await,
                Err(error) => return rest(60, Some(printable(&error))),
            }
        }
        match Box::pin(self.shared.renew(&name, &settings)).await {
            Ok(()) => rest(0, None),
            Err(OrderError::Store(StoreError::Conflict)) => rest(BUSY_RETRY, None),
            Err(error) => rest(STORE_RETRY, Some(printable(&error.to_string()))),
        }
    }

    /// Whether a client has requested the name since its last attempt. The request is used up.
    fn is_awaited(&self, name: &str) -> bool {
        lock(&self.schedule).names.get_mut(name).is_some_and(|state| std::mem::take(&mut state.is_requested))
    }

    /// Gets a certificate for a client's SNI name, if it is allowed on demand. Returns when there is one, or when an attempt has failed.
    pub fn obtain<'a>(&'a self, name: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if !is_dns_name(name) || !self.shared.cluster.is_on_demand(name) {
                return;
            }
            let is_known = lock(&self.schedule).names.contains_key(name);
            if !is_known && !self.admit(name).await {
                return;
            }
            loop {
                let progress = self.progress.notified();
                {
                    let mut schedule = lock(&self.schedule);
                    let Some(state) = schedule.names.get_mut(name) else { return };
                    state.is_requested = true;
                    if state.installed.is_some() || state.record.failure.is_some() || state.problem.is_some() {
                        return;
                    }
                }
                progress.await;
            }
        })
    }

    async fn admit(&self, name: &str) -> bool {
        if self.refused.get(name).is_some_and(|at| at.elapsed() < REFUSAL_TIME) {
            return false;
        }
        let Ok(_permit) = self.asks.try_acquire() else { return false };
        let verdict = self.shared.cluster.allows(name).await;
        if let Err(error) = &verdict
            && self.refused.get("").is_none_or(|at| at.elapsed() >= REFUSAL_TIME)
        {
            self.refused.insert(String::new(), Instant::now());
            tracing::warn!(name, error = printable(error), "cannot check whether a name may get a certificate on demand");
        }
        let is_allowed = verdict == Ok(true) && self.adopt(name);
        if !is_allowed {
            self.refused.insert(name.to_owned(), Instant::now());
        }
        is_allowed
    }

    fn adopt(&self, name: &str) -> bool {
        let mut schedule = lock(&self.schedule);
        let has_room = schedule.names.len() < NAMES_MAX;
        if has_room {
            schedule.add(name, true);
            self.wake.notify_one();
        }
        has_room
    }

    /// Handles another daemon's message. `None` if it is not understood.
    pub fn handle_message<'a>(&'a self, message: &'a [u8]) -> BoxFuture<'a, Option<Bytes>> {
        Box::pin(async move {
            match serde_json::from_slice(message).ok()? {
                PeerMessage::SealKeys { keys } => return Some(encode(&self.shared.keys.merge(keys).await)),
                PeerMessage::Challenges { challenges } => {
                    challenges.iter().try_for_each(|response| response.install(&self.shared.tls, self.shared.now())).ok()?;
                }
                PeerMessage::Changed { name } => {
                    if is_dns_name(&name) && self.shared.cluster.is_on_demand(&name) {
                        self.adopt(&name);
                    }
                    lock(&self.schedule).check_now(&name);
                    self.wake.notify_one();
                }
            }
            Some(Bytes::new())
        })
    }

    /// Orders a new certificate for a name now, whatever the back-offs. Returns false if the name has none from ACME.
    ///
    /// # Errors
    /// If the request cannot be recorded.
    pub fn renew_now<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool, StoreError>> {
        Box::pin(async move {
            if !lock(&self.schedule).names.contains_key(name) {
                return Ok(false);
            }
            self.shared.force(name).await?;
            lock(&self.schedule).names.get_mut(name).into_iter().for_each(|state| (state.record.failure, state.problem) = (None, None));
            lock(&self.schedule).check_now(name);
            self.wake.notify_one();
            Ok(true)
        })
    }

    /// All names in order.
    #[must_use]
    pub fn status(&self) -> Vec<CertificateStatus> {
        let now = self.shared.now();
        let status = |(name, state): (&String, &NameState)| {
            let (installed, failure) = (state.installed.as_ref(), state.record.failure.as_ref());
            let validity = |issued: &Issued| if now < issued.not_after { CertificateState::Valid } else { CertificateState::Expired };
            let renew_at = state.record.issued.as_ref().or(installed).map(|issued| issued.renew_at);
            // A partition is no problem for a certificate that is not due.
            let problem = state.problem.clone().filter(|_| renew_at.is_none_or(|at| at <= now));
            CertificateStatus {
                name: name.clone(),
                state: installed.map_or(CertificateState::Missing, validity),
                on_demand: state.is_on_demand,
                issuer: installed.map(|issued| issued.directory.clone()),
                serial: self.shared.tls.certificate(name).map(|certificate| certificate.serial.to_string()),
                not_before: installed.map(|issued| issued.not_before),
                not_after: installed.map(|issued| issued.not_after),
                renew_at,
                error: problem.or_else(|| Some(failure?.reason.clone())),
                retry_at: failure.map(|failure| failure.retry_at),
            }
        };
        lock(&self.schedule).names.iter().map(status).collect()
    }
}

fn certificate_of(issued: &Issued, key: Vec<u8>) -> Option<Arc<Certificate>> {
    Certificate::from_pem(&issued.chain, PrivatePkcs8KeyDer::from(key).into()).ok().map(Arc::new)
}

/// Whether a CA could issue for a client's SNI name, which is in lower case.
fn is_dns_name(name: &str) -> bool {
    let is_label =
        |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    name.len() <= 253 && name.contains('.') && name.split('.').all(is_label)
}
