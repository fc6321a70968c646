//! Daemons with a store, locks and disks in memory, and two CAs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use isochrone_config::ClusterSpec;
use isochrone_ident::{WallMicros, lock};
use isochrone_tls::{Certificate, ClusterTls};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::ca::ModelCa;
use crate::{AcmeParts, AcmeService, Cluster, Disk, Http, Lease, StoreError, Versioned};

/// 2026-01-01.
const BEGINNING: i64 = 1_767_225_600;
const LATENCY: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct ModelDaemon {
    running: Option<(Arc<AcmeService>, Arc<ClusterTls>, JoinHandle<()>)>,
    pub(super) is_partitioned: bool,
    /// Its process stops for this long, right before or after that many more calls to the store, a peer or a CA.
    pub(super) freeze: Option<(usize, Duration)>,
    frozen_until: Option<Instant>,
    pub(super) records: BTreeMap<String, Bytes>,
    pub(super) seal_keys: Vec<[u8; 32]>,
}

impl ModelDaemon {
    fn reachable(&self) -> Option<&(Arc<AcmeService>, Arc<ClusterTls>, JoinHandle<()>)> {
        self.running.as_ref().filter(|_| !self.is_partitioned && self.frozen_until.is_none_or(|end| end <= Instant::now()))
    }
}

pub(super) struct ModelState {
    pub(super) daemons: Vec<ModelDaemon>,
    pub(super) cas: [ModelCa; 2],
    pub(super) keys: BTreeMap<String, Versioned>,
    /// The token of each lock, and when it expires.
    locks: BTreeMap<String, (u64, Instant)>,
    revision: u64,
    /// The names under `.customers.test` that may get a certificate, and how often that was checked.
    pub(super) allowed: BTreeSet<&'static str>,
    pub(super) asks: usize,
}

#[derive(Clone)]
pub(super) struct ModelCluster {
    state: Arc<Mutex<ModelState>>,
    began: Instant,
}

/// The cluster as one daemon uses it.
#[derive(Clone)]
struct DaemonLink(ModelCluster, usize);

impl ModelCluster {
    pub(super) fn new(daemons: usize) -> Self {
        let (daemons, cas) =
            ((0..daemons).map(|_| ModelDaemon::default()).collect(), ["https://first", "https://second"].map(ModelCa::new));
        let (keys, locks, allowed) = Default::default();
        Self { state: Arc::new(Mutex::new(ModelState { daemons, cas, keys, locks, revision: 0, allowed, asks: 0 })), began: Instant::now() }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, ModelState> {
        lock(&self.state)
    }

    pub(super) fn now(&self) -> i64 {
        BEGINNING + self.began.elapsed().as_secs().cast_signed()
    }

    /// Starts a daemon, or kills and restarts it, with these further lines in `[acme]`.
    pub(super) async fn start(&self, daemon: usize, settings: &str, names: &[&str]) {
        let (link, tls, clock) = (Arc::new(DaemonLink(self.clone(), daemon)), Arc::new(ClusterTls::new(0)), self.clone());
        let (saved_records, saved_seal_keys) = {
            let own = &mut self.state().daemons[daemon];
            own.running.take().inspect(|(.., task)| task.abort());
            (own.records.values().cloned().collect(), own.seal_keys.clone())
        };
        let service = AcmeService::new(AcmeParts {
            cluster: link.clone(),
            disk: link.clone(),
            saved_records,
            saved_seal_keys,
            http: link,
            tls: tls.clone(),
            dns_command: None,
            wall: Arc::new(move || WallMicros(clock.now().unsigned_abs() * 1_000_000)),
            seed: daemon as u64,
        });
        let file = ClusterSpec::parse(&format!("[acme]\ndirectory = 'https://first/directory'\n{settings}"), "test").expect("a valid file");
        service.configure(file.acme(), &names.iter().map(|name| (*name).to_owned()).collect()).await;
        self.state().daemons[daemon].running = Some((service.clone(), tls, tokio::spawn(service.run())));
    }

    pub(super) async fn start_all(&self, settings: &str, names: &[&str]) {
        let daemons = self.state().daemons.len();
        for daemon in 0..daemons {
            self.start(daemon, settings, names).await;
        }
    }

    pub(super) fn service(&self, daemon: usize) -> Arc<AcmeService> {
        self.state().daemons[daemon].running.as_ref().expect("started").0.clone()
    }

    /// What each daemon serves for a name.
    pub(super) fn served(&self, name: &str) -> Vec<Option<Arc<Certificate>>> {
        self.state().daemons.iter().map(|daemon| daemon.running.as_ref()?.1.certificate(name)).collect()
    }
}

impl DaemonLink {
    async fn pass_step(&self) {
        sleep(LATENCY).await;
        let frozen_until = {
            let own = &mut self.0.state().daemons[self.1];
            own.frozen_until = own.freeze.take_if(|(left, _)| *left == 0).map(|(_, time)| Instant::now() + time).or(own.frozen_until);
            own.freeze.iter_mut().for_each(|(left, _)| *left -= 1);
            own.frozen_until
        };
        sleep_until(frozen_until.unwrap_or_else(Instant::now)).await;
    }

    fn call<'a, T: Send + 'a>(
        &'a self,
        work: impl FnOnce(&mut ModelState) -> Result<T, StoreError> + Send + 'a,
    ) -> BoxFuture<'a, Result<T, StoreError>> {
        Box::pin(async move {
            self.pass_step().await;
            let is_partitioned = self.0.state().daemons[self.1].is_partitioned;
            let result = if is_partitioned { Err(StoreError::Unavailable("no quorum".to_owned())) } else { work(&mut self.0.state()) };
            self.pass_step().await;
            result
        })
    }
}

impl ModelState {
    fn check_lease(&self, lease: &Lease) -> Result<(), StoreError> {
        self.locks
            .get(&lease.name)
            .filter(|(token, end)| *token == lease.token && Instant::now() < *end)
            .map(drop)
            .ok_or(StoreError::Conflict)
    }
}

impl Cluster for DaemonLink {
    fn read<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<Versioned>, StoreError>> {
        self.call(move |state| Ok(state.keys.get(key).cloned()))
    }

    fn write<'a>(
        &'a self,
        key: &'a str,
        (bytes, _): (Bytes, Option<Duration>),
        expected: Option<u64>,
        fence: Option<&'a Lease>,
    ) -> BoxFuture<'a, Result<u64, StoreError>> {
        self.call(move |state| {
            fence.map_or(Ok(()), |lease| state.check_lease(lease))?;
            (state.keys.get(key).map(|found| found.revision) == expected).ok_or(StoreError::Conflict)?;
            state.revision += 1;
            state.keys.insert(key.to_owned(), Versioned { bytes, revision: state.revision });
            Ok(state.revision)
        })
    }

    fn lock<'a>(&'a self, name: &'a str, ttl: Duration) -> BoxFuture<'a, Result<Lease, StoreError>> {
        self.call(move |state| {
            state.locks.get(name).is_none_or(|(_, end)| *end <= Instant::now()).ok_or(StoreError::Conflict)?;
            state.revision += 1;
            state.locks.insert(name.to_owned(), (state.revision, Instant::now() + ttl));
            Ok(Lease { name: name.to_owned(), token: state.revision, secret: "".into() })
        })
    }

    fn extend<'a>(&'a self, lease: &'a Lease, ttl: Duration) -> BoxFuture<'a, Result<(), StoreError>> {
        self.call(move |state| {
            state.check_lease(lease).map(|()| _ = state.locks.insert(lease.name.clone(), (lease.token, Instant::now() + ttl)))
        })
    }

    fn release<'a>(&'a self, lease: &'a Lease) -> BoxFuture<'a, ()> {
        Box::pin(async move { drop(self.call(move |state| state.check_lease(lease).map(|()| state.locks.remove(&lease.name))).await) })
    }

    fn broadcast(&self, message: Bytes) -> BoxFuture<'_, Vec<Bytes>> {
        let others = self.call(|state| {
            let others = state.daemons.iter().enumerate().filter(|(index, _)| *index != self.1);
            Ok(others.filter_map(|(_, daemon)| Some(daemon.reachable()?.0.clone())).collect::<Vec<_>>())
        });
        Box::pin(async move {
            let mut responses = Vec::new();
            for service in others.await.unwrap_or_default() {
                responses.extend(service.handle_message(&message).await);
            }
            responses
        })
    }

    fn is_on_demand(&self, name: &str) -> bool {
        name.ends_with(".customers.test")
    }

    fn allows<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool, String>> {
        let mut state = self.0.state();
        state.asks += 1;
        Box::pin(std::future::ready(Ok(state.allowed.contains(name))))
    }
}

impl Disk for DaemonLink {
    fn save_record(&self, name: &str, record: Option<Bytes>) -> BoxFuture<'_, ()> {
        let records = &mut self.0.state().daemons[self.1].records;
        records.remove(name);
        records.extend(record.map(|record| (name.to_owned(), record)));
        Box::pin(async {})
    }

    fn save_seal_keys(&self, keys: Vec<[u8; 32]>) -> BoxFuture<'_, ()> {
        self.0.state().daemons[self.1].seal_keys = keys;
        Box::pin(async {})
    }
}

impl Http for DaemonLink {
    /// The CA validates at every reachable daemon, as soon as it is told to (rule A2).
    fn send(&self, request: Request<Bytes>, _: Option<String>) -> BoxFuture<'static, Result<Response<Bytes>, String>> {
        let link = self.clone();
        Box::pin(async move {
            let respond = |state: &mut ModelState| {
                let is_served = |kind: &str, name: &str, token: &str| {
                    let serves = |tls: &ClusterTls| {
                        if kind == "http-01" { tls.http_challenge(token).is_some() } else { tls.alpn_challenge(name).is_some() }
                    };
                    state.daemons.iter().filter_map(ModelDaemon::reachable).all(|(_, tls, _)| serves(tls))
                };
                Ok(state.cas[usize::from(request.uri().host() == Some("second"))].respond(&request, link.0.now(), &is_served))
            };
            link.call(respond).await.map_err(|error| error.to_string())
        })
    }
}
