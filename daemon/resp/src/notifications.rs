//! Keyspace notifications. A database is watched while one of this daemon's clients subscribes to them.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::internal::{KeyListener, StoredChange, events_namespace};
use isochrone_command::{Channels, Mailbox, RedisDatabase, SubscriptionKind};
use isochrone_ident::{Key, Namespace, lock};
use isochrone_listener::auth::Right;
use isochrone_redis::Reply;
use isochrone_redis::internal::event_class;
use tokio::time::{Instant, sleep};

use crate::event_merger::EventMerger;
use crate::meters::count_notification_gap;
use crate::service::RedisService;
use crate::session::Client;

/// How often the stored changes that wait for an event are checked.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);
/// The flags that `A` stands for, in the order in which Redis lists them.
const ALL_CLASSES: &str = "g$lshzxetd";

/// The value of `notify-keyspace-events`.
pub(crate) struct EventFlags(Mutex<String>);

impl Default for EventFlags {
    fn default() -> Self {
        Self(Mutex::new(format!("{ALL_CLASSES}KE")))
    }
}

impl EventFlags {
    pub(crate) const ACCEPTED: &str = "Ag$lshzxetdKE";

    pub(crate) fn set(&self, flags: &[u8], may_remove: bool) {
        let mut held = lock(&self.0);
        let is_set = |flag: &char| flags.contains(&(*flag as u8)) || (!may_remove && held.contains(*flag));
        let classes = ALL_CLASSES.chars().filter(|class| flags.contains(&b'A') || is_set(class));
        *held = classes.chain("KE".chars().filter(is_set)).collect();
    }

    pub(crate) fn text(&self) -> String {
        lock(&self.0).replace(ALL_CLASSES, "A")
    }

    fn has(&self, flags: [char; 2]) -> bool {
        let held = lock(&self.0);
        flags.iter().all(|flag| held.contains(*flag))
    }
}

/// Delivers the events of one database. Dropping it removes its listeners.
pub(crate) struct Notifier {
    pub(crate) database: Arc<RedisDatabase>,
    /// Keyed by the database's first namespace.
    pub(crate) channels: Arc<Channels>,
    _listeners: Vec<Arc<EventListener>>,
}

/// Publishes the events of one of a database's namespaces.
struct EventListener {
    service: Arc<RedisService>,
    database: Arc<RedisDatabase>,
    ns: Namespace,
    channels: Arc<Channels>,
    /// It is locked while an event is sent, so that they keep their order.
    merger: Mutex<EventMerger>,
    /// It gets no messages. Its subscription makes all daemons send their commands' events.
    interest: Arc<Mailbox>,
}

impl EventListener {
    fn start(service: &Arc<RedisService>, database: &Arc<RedisDatabase>, ns: &Namespace, channels: &Arc<Channels>) -> Arc<Self> {
        let interest = Arc::new(Mailbox::new(service.next_notifier.fetch_add(1, Ordering::Relaxed), 0));
        service.backend.channels().subscribe(events_namespace(), SubscriptionKind::Channel, ns.to_string().into(), &interest);
        let listener = Arc::new(Self {
            service: Arc::clone(service),
            database: Arc::clone(database),
            ns: ns.clone(),
            channels: Arc::clone(channels),
            merger: Mutex::default(),
            interest,
        });
        let weak = Arc::downgrade(&listener);
        tokio::spawn(async move {
            loop {
                sleep(RELEASE_INTERVAL).await;
                let Some(listener) = weak.upgrade() else { return };
                listener.send_due(&mut lock(&listener.merger));
            }
        });
        listener
    }

    fn send_due(&self, merger: &mut EventMerger) {
        while let Some((key, name)) = merger.next_due(Instant::now()) {
            self.send(&key, &name.into());
        }
    }

    fn send(&self, key: &Key, name: &Bytes) {
        let Self { database, channels, .. } = self;
        let key = key.as_bytes();
        let Some(class) = event_class(name) else { return };
        if *database.namespace_of(key) != self.ns {
            return;
        }
        // Each pattern is matched against the channel.
        if key.len() <= Key::BYTES_MAX && self.service.event_flags.has([class, 'K']) {
            let channel = [format!("__keyspace@{}__:", database.number).as_bytes(), key].concat();
            channels.deliver(&database.namespace, &channel.into(), name);
        }
        if self.service.event_flags.has([class, 'E']) {
            let channel = [format!("__keyevent@{}__:", database.number).as_bytes(), name].concat();
            channels.deliver(&database.namespace, &channel.into(), &Bytes::copy_from_slice(key));
        }
    }
}

impl Drop for EventListener {
    fn drop(&mut self) {
        self.service.backend.channels().unsubscribe(
            events_namespace(),
            SubscriptionKind::Channel,
            self.ns.as_str().as_bytes(),
            &self.interest,
        );
    }
}

impl KeyListener for EventListener {
    fn changed(&self, _: &Key) {}

    fn missed(&self) {}

    fn ended(&self) {}

    fn wants_states(&self) -> bool {
        true
    }

    fn stored(&self, key: &Key, time: u64, change: StoredChange) {
        let mut merger = lock(&self.merger);
        if let Some(name) = merger.store(key, time, change, Instant::now()) {
            self.send(key, &name.into());
        }
        self.send_due(&mut merger);
    }

    fn missed_states(&self) {
        count_notification_gap();
    }

    fn covered(&self, key: &Key, through: u64) {
        lock(&self.merger).cover(key, through);
    }

    fn event(&self, key: &Key, name: &Bytes) {
        let mut merger = lock(&self.merger);
        if merger.admit(key, name) {
            self.send(key, name);
        }
    }
}

/// The number in a name such as `__keyevent@0__:del`.
fn database_number(name: &[u8]) -> Option<u32> {
    let rest = name.strip_prefix(b"__keyspace@").or_else(|| name.strip_prefix(b"__keyevent@"))?;
    std::str::from_utf8(&rest[..rest.iter().position(|byte| *byte == b'_')?]).ok()?.parse().ok()
}

impl Client {
    /// The notifiers of the databases that a channel or pattern may refer to. As in Redis, that does not depend on the selected one.
    pub(crate) async fn notifiers_for(&self, name: &[u8]) -> Result<Vec<Arc<Notifier>>, Reply> {
        let mut notifiers = Vec::new();
        if !name.starts_with(b"__key") {
            return Ok(notifiers);
        }
        let number = database_number(name);
        for database in self.service.databases().iter().filter(|database| number.is_none_or(|number| number == database.number)) {
            if number.is_some() {
                database.namespaces().try_for_each(|ns| self.require(Right::Read, ns))?;
            }
            if self.may_read(database) {
                notifiers.push(self.notifier(database).await?);
            }
        }
        Ok(notifiers)
    }

    async fn notifier(&self, database: &Arc<RedisDatabase>) -> Result<Arc<Notifier>, Reply> {
        let running =
            || lock(&self.service.notifiers).get(&database.number).and_then(Weak::upgrade).filter(|held| held.database == *database);
        if let Some(notifier) = running() {
            return Ok(notifier);
        }
        let channels = Arc::new(Channels::with_budget(Arc::clone(&self.service.memory)));
        let mut listeners = Vec::new();
        for ns in database.namespaces() {
            let listener = EventListener::start(&self.service, database, ns, &channels);
            let weak = Arc::downgrade(&listener);
            self.service.backend.listen(ns, weak).await.map_err(|refusal| self.refuse(&refusal))?;
            listeners.push(listener);
        }
        // Another client may have been faster.
        let notifier = running().unwrap_or_else(|| Arc::new(Notifier { database: Arc::clone(database), channels, _listeners: listeners }));
        lock(&self.service.notifiers).insert(database.number, Arc::downgrade(&notifier));
        Ok(notifier)
    }
}
