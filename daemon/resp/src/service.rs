//! What all connections share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use isochrone_command::{RedisBackend, RedisDatabase};
use isochrone_edge::Auth;
use isochrone_ident::Namespace;
use tokio::time::Instant;

use crate::meters::CommandMeters;

/// The listener's limits and defaults.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RedisOptions {
    /// The maximum number of open connections.
    pub connections_max: usize,
    /// The unsent output at which a subscriber is disconnected, and other clients' commands wait.
    pub output_bytes: usize,
    /// Without databases in the cluster file: whether 1 is `data` and 2 is `strong`. Database 0 is then `cache` in any case.
    pub has_builtin_databases: bool,
}

impl Default for RedisOptions {
    fn default() -> Self {
        Self { connections_max: 10_000, output_bytes: 32 << 20, has_builtin_databases: false }
    }
}

/// Serves Redis commands from a backend.
pub struct RedisService {
    pub(crate) backend: Arc<dyn RedisBackend>,
    pub(crate) auth: Arc<Auth>,
    pub(crate) options: RedisOptions,
    pub(crate) meters: CommandMeters,
    pub(crate) started: Instant,
    default_databases: Arc<[Arc<RedisDatabase>]>,
    pub(crate) opened: AtomicU64,
    pub(crate) closed: AtomicU64,
}

impl RedisService {
    /// Creates the service. A backend can have only one, because connections identify their subscriptions by number.
    #[must_use]
    pub fn new(backend: Arc<dyn RedisBackend>, auth: Arc<Auth>, options: RedisOptions) -> Arc<Self> {
        let names = ["cache", "data", "strong"].into_iter().take(if options.has_builtin_databases { 3 } else { 1 });
        let database = |(number, name)| Some(Arc::new(RedisDatabase::new(number, Namespace::new(name).ok()?)));
        Arc::new(Self {
            backend,
            auth,
            options,
            meters: CommandMeters::new(),
            started: Instant::now(),
            default_databases: (0..).zip(names).filter_map(database).collect(),
            opened: AtomicU64::new(0),
            closed: AtomicU64::new(0),
        })
    }

    pub(crate) fn databases(&self) -> Arc<[Arc<RedisDatabase>]> {
        Some(self.backend.databases()).filter(|declared| !declared.is_empty()).unwrap_or_else(|| Arc::clone(&self.default_databases))
    }

    pub(crate) fn database(&self, number: u32) -> Option<Arc<RedisDatabase>> {
        self.databases().iter().find(|database| database.number == number).cloned()
    }

    pub(crate) fn next_connection_id(&self) -> u64 {
        self.opened.fetch_add(1, Ordering::Relaxed) + 1
    }
}
