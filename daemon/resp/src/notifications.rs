//! Keyspace notifications. A database is watched while one of this daemon's clients subscribes to them.

use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use isochrone_command::{ChangeKind, Channels, RedisDatabase, WatchNotification, WatchReceiver};
use isochrone_ident::{Key, Namespace, lock};
use isochrone_listener::auth::Right;
use isochrone_redis::Reply;
use tokio::task::JoinSet;

use crate::meters::count_notification_gap;
use crate::session::Client;

/// The flags that `A` stands for, in the order in which Redis lists them.
const ALL_CLASSES: &str = "g$lshzxetd";

/// The value of `notify-keyspace-events`.
pub(crate) struct EventFlags(Mutex<String>);

impl Default for EventFlags {
    fn default() -> Self {
        Self(Mutex::new("g$xeKE".to_owned()))
    }
}

impl EventFlags {
    /// A watch does not know the command, so every write is reported as `set`. The events of collections cannot be requested.
    pub(crate) const ACCEPTED: &str = "Ag$xeKE";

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

/// Delivers the events of one database. Dropping it ends its watches.
pub(crate) struct Notifier {
    pub(crate) database: Arc<RedisDatabase>,
    /// Keyed by the database's first namespace.
    pub(crate) channels: Arc<Channels>,
    _watches: JoinSet<()>,
}

async fn deliver_events(
    database: Arc<RedisDatabase>,
    ns: Namespace,
    mut watch: WatchReceiver,
    channels: Arc<Channels>,
    flags: Arc<EventFlags>,
) {
    while let Some(notification) = watch.next().await {
        let event = match notification {
            WatchNotification::Event { event, .. } if *database.namespace_of(event.key().as_bytes()) == ns => event,
            WatchNotification::Gap { .. } => {
                count_notification_gap();
                continue;
            }
            _ => continue,
        };
        let (name, class) = match event.happened() {
            ChangeKind::Put(_) => ("set", '$'),
            ChangeKind::Delete if event.is_eviction() => ("evicted", 'e'),
            ChangeKind::Delete => ("del", 'g'),
            ChangeKind::Expire => ("expired", 'x'),
        };
        let key = event.key().as_bytes();
        // Each pattern is matched against the channel.
        if key.len() <= Key::BYTES_MAX && flags.has([class, 'K']) {
            let channel = [format!("__keyspace@{}__:", database.number).as_bytes(), key].concat();
            channels.deliver(&database.namespace, &channel.into(), &Bytes::from_static(name.as_bytes()));
        }
        if flags.has([class, 'E']) {
            channels.deliver(&database.namespace, &format!("__keyevent@{}__:{name}", database.number).into(), &Bytes::copy_from_slice(key));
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
        let mut watches = JoinSet::new();
        for ns in database.namespaces() {
            let watch = self.service.backend.watch_namespace(ns).await.map_err(|refusal| self.refuse(&refusal))?;
            watches.spawn(deliver_events(
                Arc::clone(database),
                ns.clone(),
                watch,
                Arc::clone(&channels),
                Arc::clone(&self.service.event_flags),
            ));
        }
        // Another client may have been faster.
        let notifier = running().unwrap_or_else(|| Arc::new(Notifier { database: Arc::clone(database), channels, _watches: watches }));
        lock(&self.service.notifiers).insert(database.number, Arc::downgrade(&notifier));
        Ok(notifier)
    }
}
