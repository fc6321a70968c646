//! What all connections share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use isochrone_command::internal::{MemoryBudget, RefusedCommands};
use isochrone_command::{RedisBackend, RedisDatabase};
use isochrone_ident::{Namespace, lock};
use isochrone_listener::auth::Auth;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use crate::clients::ClientRecord;
use crate::databases::{Databases, DefaultDatabases};
use crate::key_feed::KeyFeed;
use crate::meters::ListenerMeters;
use crate::notifications::{EventFlags, Notifier};
use crate::pop_attempt::MoveTurns;
use crate::slowlog::SlowLog;

/// The listener's limits and defaults.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RedisOptions {
    /// The maximum number of open connections.
    pub connections_max: usize,
    /// The unsent output at which a subscriber is disconnected, and other clients' commands wait.
    pub output_bytes: usize,
    /// Without databases in the cluster file: whether 1 is `data` and 2 is `strong`, in place of two of the 16 caches.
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
    pub(crate) meters: ListenerMeters,
    pub(crate) started: Instant,
    pub(crate) default_databases: DefaultDatabases,
    pub(crate) opened: AtomicU64,
    /// Whether the listener drains for a restart. `is_closing` then follows soon.
    pub(crate) is_handing_over: AtomicBool,
    /// Once this is set, every connection closes after the command that it is running.
    pub(crate) is_closing: watch::Sender<bool>,
    pub(crate) memory: Arc<MemoryBudget>,
    /// See [`ConnectionMemory`](crate::connection_memory::ConnectionMemory).
    pub(crate) overdrafts: Arc<Semaphore>,
    pub(crate) refused: Arc<RefusedCommands>,
    pub(crate) slow_log: SlowLog,
    pub(crate) next_notifier: AtomicU64,
    pub(crate) event_flags: EventFlags,
    pub(crate) move_turns: MoveTurns,
    /// Each client with tracking holds a reference.
    pub(crate) tracking_clients: Arc<()>,
    pub(crate) clients: Mutex<BTreeMap<u64, Arc<ClientRecord>>>,
    pub(crate) feeds: Mutex<BTreeMap<Namespace, Weak<KeyFeed>>>,
    /// By the number of their database.
    pub(crate) notifiers: Mutex<BTreeMap<u32, Weak<Notifier>>>,
}

impl RedisService {
    /// Creates the service. A backend can have only one, because connections identify their subscriptions by number.
    #[must_use]
    pub fn new(backend: Arc<dyn RedisBackend>, auth: Arc<Auth>, options: RedisOptions) -> Arc<Self> {
        Arc::new(Self {
            memory: backend.client_memory(),
            refused: backend.refused_commands(),
            default_databases: DefaultDatabases::new(options.has_builtin_databases),
            backend,
            auth,
            options,
            meters: ListenerMeters::new(),
            started: Instant::now(),
            opened: AtomicU64::new(0),
            is_handing_over: AtomicBool::new(false),
            is_closing: watch::Sender::default(),
            overdrafts: Arc::new(Semaphore::new(1)),
            slow_log: SlowLog::default(),
            next_notifier: AtomicU64::new(0),
            event_flags: EventFlags::default(),
            move_turns: MoveTurns::default(),
            tracking_clients: Arc::default(),
            clients: Mutex::default(),
            feeds: Mutex::default(),
            notifiers: Mutex::default(),
        })
    }

    pub(crate) fn databases(&self) -> Databases {
        self.default_databases.unless_listed(&*self.backend)
    }

    pub(crate) fn database(&self, number: u32) -> Option<Arc<RedisDatabase>> {
        self.databases().iter().find(|database| database.number == number).cloned()
    }

    pub(crate) fn register_client(&self) -> Arc<ClientRecord> {
        let record = Arc::new(ClientRecord::new(self.opened.fetch_add(1, Ordering::Relaxed) + 1));
        lock(&self.clients).insert(record.id, Arc::clone(&record));
        record
    }
}
