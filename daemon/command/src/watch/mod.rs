//! Watches: how the backend's change events reach a front end.
//!
//! ```text
//!   backend: a key has changed ─> WatchEvent ─┬─> WatchSender ═ bounded ═ WatchReceiver ─> front end
//!            shared by all watchers           ├─> WatchSender ═══════════ WatchReceiver ─> ...
//! ```
//!
//! An idle watch costs only its connection and an empty queue. A watcher that reads too slowly gets a `gap` and continues with later
//! events. The backend never waits for it.

mod event;
mod queue;

use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::Namespace;
use tokio::time::Instant;

use crate::command::Receipt;
use crate::session::SessionToken;

pub use event::{ChangeKind, WatchEvent};
pub use queue::{QueueOutcome, WatchBounds, WatchNotification, WatchReceiver, WatchSender, watch_queue};

/// A request to watch the values of a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchCommand {
    /// The namespace.
    pub ns: Namespace,
    /// Only keys with this prefix, which may be empty.
    pub prefix: Bytes,
    /// The cursor to resume from: the `id` of an earlier watch's last event. With `None`, the watch starts now.
    pub from: Option<Arc<str>>,
    /// The client's session token (rule E9). No event is older.
    pub session: Option<SessionToken>,
    /// When the request to start the watch times out.
    pub deadline: Instant,
}

/// A running watch. `news` yields every change since [`WatchCommand::from`], and every future one.
#[derive(Debug)]
pub struct Watching {
    /// The region that serves the watch, and its guarantees.
    pub receipt: Receipt,
    /// The events. Dropping it ends the watch.
    pub news: WatchReceiver,
}
