//! The node as the ACME service's cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use http::Request;
use isochrone_acme::{Cluster, Lease, StoreError, Versioned};
use isochrone_config::SiteAcmeSpec;
use isochrone_edge::{
    Backend, Datum, Fence, Level, LockAcquire, LockName, LockRelease, LockRenew, Matcher, Preconditions, Refusal, TypedRead,
    revision_version,
};
use isochrone_ident::{Key, Kind, Namespace, NodeId};
use isochrone_node::{InternalNamespace, Node};
use isochrone_proxy::{Proxy, ServiceClient};
use tokio::sync::Mutex;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(5);
const FENCED_WRITE_ATTEMPTS_MAX: usize = 4;
/// Raising a token also renews the lease. This must last until the holder's next regular renewal.
const RAISED_LEASE_TTL: Duration = Duration::from_secs(15);
/// How long a set of allowed names is reused. Any client can make the daemon check a name.
const SET_AGE_MAX: Duration = Duration::from_secs(2);

/// The first byte of a call to another daemon's certificate service.
#[derive(Debug, Clone, Copy)]
pub(super) enum PeerTopic {
    Acme = 0,
    Tickets = 1,
}

impl PeerTopic {
    pub(super) fn split(request: &[u8]) -> Option<(Self, &[u8])> {
        let (first, message) = request.split_first()?;
        Some(([Self::Acme, Self::Tickets].into_iter().find(|topic| *topic as u8 == *first)?, message))
    }
}

/// A set's members in lower case, and when they were read.
type AllowedNames = (Instant, BTreeSet<Vec<u8>>);

pub(super) struct NodeCluster {
    node: Node,
    client: ServiceClient,
    proxy: Option<Proxy>,
    sets: Mutex<BTreeMap<(Namespace, Key), AllowedNames>>,
}

fn store_error(refusal: Refusal) -> StoreError {
    match refusal {
        Refusal::PreconditionFailed { .. } | Refusal::FenceStale { .. } | Refusal::LockHeld { .. } | Refusal::LeaseLost { .. } => {
            StoreError::Conflict
        }
        other => StoreError::Unavailable(other.to_string()),
    }
}

fn lock_name(name: &str) -> Result<LockName, StoreError> {
    LockName::new(name).map_err(|error| StoreError::Unavailable(error.to_string()))
}

impl NodeCluster {
    pub(super) fn new(node: Node, client: ServiceClient, proxy: Option<Proxy>) -> Self {
        Self { node, client, proxy, sets: Mutex::default() }
    }

    /// In the order of their ids.
    pub(super) fn other_members(&self) -> BTreeSet<NodeId> {
        let me = self.node.mesh().me().identity.node;
        self.node.surveyed_members().into_iter().map(|member| member.node).filter(|member| *member != me).collect()
    }

    pub(super) async fn call(&self, member: NodeId, topic: PeerTopic, message: &[u8]) -> Option<Bytes> {
        self.node.call_certificate_service(member, [&[topic as u8], message].concat().into(), TIMEOUT).await.ok()
    }

    /// Returns the lease's current fencing token, which is greater than `above`.
    async fn renew(&self, lease: &Lease, ttl: Duration, above: Option<u64>) -> Result<u64, StoreError> {
        let command =
            LockRenew { name: lock_name(&lease.name)?, lease: lease.secret.clone(), ttl, above, deadline: Instant::now() + TIMEOUT };
        Ok(self.node.renew_lock(command).await.map_err(store_error)?.token)
    }

    fn on_demand_site(&self, name: &str) -> Option<SiteAcmeSpec> {
        self.proxy.as_ref()?.table().origin_of(name)?.acme().filter(|acme| acme.is_on_demand()).cloned()
    }

    async fn is_approved_by(&self, url: &str, name: &str) -> Result<bool, String> {
        let request = Request::get(format!("{url}{}domain={name}", if url.contains('?') { '&' } else { '?' })).body(Bytes::new());
        let status = self.client.send(request.map_err(|error| error.to_string())?, None, TIMEOUT).await?.status();
        if status.is_server_error() || status == 429 { Err(format!("it responded with {status}")) } else { Ok(status.is_success()) }
    }

    async fn is_in_set(&self, set: (Namespace, Key), name: &str) -> Result<bool, Refusal> {
        let mut sets = self.sets.lock().await;
        sets.retain(|_, (read_at, _)| read_at.elapsed() < SET_AGE_MAX);
        if !sets.contains_key(&set) {
            let ((ns, key), deadline) = (set.clone(), Instant::now() + TIMEOUT);
            let served = self.node.read_typed(TypedRead { ns, kind: Kind::Set, key, level: Level::Local, session: None, deadline }).await?;
            let members = if let Some(Datum::Set(members)) = served.datum { members } else { Vec::new() };
            sets.insert(set.clone(), (Instant::now(), members.iter().map(|member| member.trim_ascii().to_ascii_lowercase()).collect()));
        }
        Ok(sets[&set].1.contains(name.as_bytes()))
    }
}

impl Cluster for NodeCluster {
    fn read<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<Versioned>, StoreError>> {
        Box::pin(async move {
            let found = self.node.read_internal(InternalNamespace::Acme, key).await.map_err(store_error)?;
            Ok(found.map(|object| Versioned { bytes: object.value, revision: object.version.hlc.0 }))
        })
    }

    fn write<'a>(
        &'a self,
        key: &'a str,
        value: (Bytes, Option<Duration>),
        expected: Option<u64>,
        fence: Option<&'a Lease>,
    ) -> BoxFuture<'a, Result<u64, StoreError>> {
        Box::pin(async move {
            let (mut token, mut attempts) = (fence.map(|lease| lease.token), 0);
            loop {
                let preconditions = Preconditions {
                    if_match: expected.map(|revision| Matcher::Versions(vec![revision_version(revision)])),
                    if_none_match: expected.is_none().then_some(Matcher::Any),
                    fence: fence.zip(token).map(|(lease, token)| Fence { lock: lease.name.as_str().into(), token }),
                };
                attempts += 1;
                let written = self.node.write_internal(InternalNamespace::Acme, key, value.clone(), preconditions).await;
                // A token at or below a new key's floor must be raised (rule L5). That makes the lease's own token stale for later
                // writes. Only the holder can renew the lock, so a daemon that has lost it gets no new token.
                let (lease, above) = match (written, fence.filter(|_| attempts < FENCED_WRITE_ATTEMPTS_MAX)) {
                    (Err(Refusal::FenceBelowFloor { floor, .. }), Some(lease)) => (lease, Some(floor)),
                    (Err(Refusal::FenceStale { .. }), Some(lease)) => (lease, None),
                    (written, _) => return written.map(|written| written.version.hlc.0).map_err(store_error),
                };
                token = Some(self.renew(lease, RAISED_LEASE_TTL, above).await?);
            }
        })
    }

    fn lock<'a>(&'a self, name: &'a str, ttl: Duration) -> BoxFuture<'a, Result<Lease, StoreError>> {
        Box::pin(async move {
            let (owner, deadline) = (format!("node {}", self.node.mesh().me().identity.node).into(), Instant::now() + TIMEOUT);
            let command =
                LockAcquire { name: lock_name(name)?, owner, ttl, wait: Duration::ZERO, idempotency_key: None, fingerprint: 0, deadline };
            let held = self.node.acquire_lock(command).await.map_err(store_error)?;
            Ok(Lease { name: name.to_owned(), token: held.token, secret: held.lease })
        })
    }

    fn extend<'a>(&'a self, lease: &'a Lease, ttl: Duration) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move { self.renew(lease, ttl, None).await.map(drop) })
    }

    fn release<'a>(&'a self, lease: &'a Lease) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let Ok(name) = lock_name(&lease.name) {
                drop(self.node.release_lock(LockRelease { name, lease: lease.secret.clone(), deadline: Instant::now() + TIMEOUT }).await);
            }
        })
    }

    fn broadcast(&self, message: Bytes) -> BoxFuture<'_, Vec<Bytes>> {
        Box::pin(async move {
            let calls = self.other_members().into_iter().map(|member| self.call(member, PeerTopic::Acme, &message));
            join_all(calls).await.into_iter().flatten().collect()
        })
    }

    fn is_on_demand(&self, name: &str) -> bool {
        self.on_demand_site(name).is_some()
    }

    fn allows<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool, String>> {
        Box::pin(async move {
            let Some(site) = self.on_demand_site(name) else { return Ok(false) };
            if let Some(set) = site.allow
                && self.is_in_set(set, name).await.map_err(|error| format!("`acme.allow`: {error}"))?
            {
                return Ok(true);
            }
            let Some(url) = site.ask else { return Ok(false) };
            self.is_approved_by(&url, name).await.map_err(|error| format!("`acme.ask`: {error}"))
        })
    }
}
