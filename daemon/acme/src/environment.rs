//! What the daemon provides: the cluster, a disk and an HTTP client.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use isochrone_ident::WallClock;
use isochrone_tls::ClusterTls;

/// Why the cluster's store did not do something.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The key has another revision, or the lease has ended.
    #[error("another daemon has taken over")]
    Conflict,
    /// There is no quorum. A write may have been applied.
    #[error("the cluster's store is unavailable: {0}")]
    Unavailable(String),
}

/// A value with its revision.
#[derive(Debug, Clone)]
pub struct Versioned {
    /// The value.
    pub bytes: Bytes,
    /// Its revision.
    pub revision: u64,
}

/// A lock that this daemon holds.
#[derive(Debug, Clone)]
pub struct Lease {
    /// The lock's name.
    pub name: String,
    /// Its fencing token.
    pub token: u64,
    /// What renews and releases it.
    pub secret: Arc<str>,
}

/// Linearizable keys that no client can reach, locks, and the other daemons.
pub trait Cluster: Send + Sync + 'static {
    /// Reads a key.
    fn read<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<Versioned>, StoreError>>;

    /// Writes a key if it has the revision `expected`, or is absent for `None`, and if `fence` is still held. Returns the new revision.
    fn write<'a>(
        &'a self,
        key: &'a str,
        value: (Bytes, Option<Duration>),
        expected: Option<u64>,
        fence: Option<&'a Lease>,
    ) -> BoxFuture<'a, Result<u64, StoreError>>;

    /// Acquires a lock without waiting. If it is held, the error is [`StoreError::Conflict`].
    fn lock<'a>(&'a self, name: &'a str, ttl: Duration) -> BoxFuture<'a, Result<Lease, StoreError>>;

    /// Extends a lease.
    fn extend<'a>(&'a self, lease: &'a Lease, ttl: Duration) -> BoxFuture<'a, Result<(), StoreError>>;

    /// Releases a lock, or leaves it to expire.
    fn release<'a>(&'a self, lease: &'a Lease) -> BoxFuture<'a, ()>;

    /// Calls [`crate::AcmeService::handle_message`] at all other reachable members, and returns their responses within a few seconds.
    fn broadcast(&self, message: Bytes) -> BoxFuture<'_, Vec<Bytes>>;

    /// Whether a site of this daemon gets certificates on demand for names like this one.
    fn is_on_demand(&self, name: &str) -> bool;

    /// Whether that site's `ask` URL or set allows the name. The error says why that is unknown.
    fn allows<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool, String>>;
}

/// What a daemon keeps for a start during a network partition. Failures are logged, and only cost that ability.
pub trait Disk: Send + Sync + 'static {
    /// Replaces or removes the copy of a name's record.
    fn save_record(&self, name: &str, record: Option<Bytes>) -> BoxFuture<'_, ()>;

    /// Replaces the keys that seal private keys. They must not be stored in the clear.
    fn save_seal_keys(&self, keys: Vec<[u8; 32]>) -> BoxFuture<'_, ()>;
}

/// An HTTP client with a timeout and a limit on the response's size.
pub trait Http: Send + Sync + 'static {
    /// Sends a request with an absolute URL. `ca` is the file with the CAs that verify the server.
    fn send(&self, request: Request<Bytes>, ca: Option<String>) -> BoxFuture<'static, Result<Response<Bytes>, String>>;
}

/// What an [`crate::AcmeService`] is built from.
pub struct AcmeParts {
    /// The cluster.
    pub cluster: Arc<dyn Cluster>,
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// The records that the disk has.
    pub saved_records: Vec<Bytes>,
    /// The seal keys that the disk has.
    pub saved_seal_keys: Vec<[u8; 32]>,
    /// The client for CAs.
    pub http: Arc<dyn Http>,
    /// Where certificates and challenge responses are installed.
    pub tls: Arc<ClusterTls>,
    /// The program that creates DNS records.
    pub dns_command: Option<PathBuf>,
    /// The wall clock.
    pub wall: WallClock,
    /// The seed for spreading renewals over time. Keys come from the system's generator.
    pub seed: u64,
}
