//! One watcher per namespace, which moves between daemons during faults and resumes from its cursor. It must never get an older state of a
//! key after a newer one, and its last event for each key must match the key's final state. A gap resets what it knows.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_edge::{Backend, ChangeKind, WatchCommand, WatchEvent, WatchNotification, WatchReceiver, Watching};
use isochrone_ident::{Namespace, Version};
use isochrone_node::Node;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, timeout_at};

use crate::cluster::PAIR;
use crate::history::Name;
use crate::shared::{Shared, Stage, lock};
use crate::violation::ViolationKind;

/// The watched namespaces: eventual with three replicas, eventual with two, and strong.
pub const WATCHED: [&str; 3] = ["data", PAIR, "strong"];
/// The maximum time that a watcher stays connected to one daemon.
const WATCH_MS_MAX: u64 = 4_000;
/// Once writes have stopped, a watcher reconnects for this long, up to `FINAL_WATCHES_MAX` times, until its view matches the stores.
const FINAL_WATCH_TIME: Duration = Duration::from_secs(1);
const FINAL_WATCHES_MAX: u32 = 5;

/// An event for a key: the event's version, and the value's version or `None` if the key is gone.
type KeyEvent = (Version, Option<Version>);

/// The state that a watcher keeps across connections.
#[derive(Debug, Default)]
pub struct WatcherState {
    cursor: Option<Arc<str>>,
    /// The last event for each key.
    known: BTreeMap<String, KeyEvent>,
    /// How many disks had been lost at the last event.
    losses: u64,
    /// Connections since the cluster converged.
    final_watches: u32,
    /// Whether its view has matched the final state.
    is_checked: bool,
}

/// A watcher's connection to one daemon. Dropping it, also in a crash, hands the state back so that the watcher can resume elsewhere.
struct WatchConnection<'a> {
    shared: &'a Shared,
    me: usize,
    number: usize,
    watcher_state: WatcherState,
}

impl Drop for WatchConnection<'_> {
    fn drop(&mut self) {
        lock(&self.shared.watcher_state)[self.number] = Some(std::mem::take(&mut self.watcher_state));
    }
}

/// Whether an event only repeats that a key is gone, with an older version. A daemon that has collected an expired value dates the expiry
/// later than one that still has the record and reports the value's own version. The state is the same, so the later version is kept.
fn is_repeated_removal((known, was): KeyEvent, (version, live): KeyEvent) -> bool {
    was.is_none() && live.is_none() && version < known
}

/// Whether this run has watchers. Directed and strong-only runs have none. Nor do runs with a planted bug, which a watcher might detect
/// before the intended check.
fn has_watchers(shared: &Shared) -> bool {
    !shared.is_scripted && !shared.only_strong && shared.mutation.is_none()
}

/// Whether every watcher's view has matched the final state.
#[must_use]
pub fn are_checked(shared: &Shared) -> bool {
    !has_watchers(shared)
        || lock(&shared.watcher_state)
            .iter()
            .all(|watcher_state| watcher_state.as_ref().is_some_and(|watcher_state| watcher_state.is_checked))
}

/// Connects idle watchers to this daemon, one at a time, for as long as it runs.
pub async fn receive(shared: Arc<Shared>, node: Node, me: usize, incarnation: u64) {
    if !has_watchers(&shared) {
        return;
    }
    let mut rng = StdRng::seed_from_u64(shared.seed ^ (me as u64) << 48 ^ incarnation << 40 ^ 0xa7c4);
    loop {
        sleep(Duration::from_millis(rng.random_range(1..=500))).await;
        let number = rng.random_range(0..WATCHED.len());
        let Some(watcher_state) = lock(&shared.watcher_state)[number].take_if(|watcher_state| !watcher_state.is_checked) else { continue };
        let mut connection = WatchConnection { shared: &shared, me, number, watcher_state };
        connection.watch_for(&node, Duration::from_millis(rng.random_range(100..=WATCH_MS_MAX))).await;
    }
}

impl WatchConnection<'_> {
    async fn watch_for(&mut self, node: &Node, time: Duration) {
        let end = if let Stage::Verify(end) = self.shared.stage() { Some(end) } else { None };
        let until = Instant::now() + if end.is_some() { FINAL_WATCH_TIME } else { time };
        let from = self.watcher_state.cursor.clone();
        let command = WatchCommand { ns: self.ns(), prefix: Bytes::new(), from, session: None, deadline: until };
        match node.watch(command).await {
            Ok(Watching { news, .. }) => self.listen(news, until).await,
            Err(refusal) => self.trace(format_args!("is refused: {refusal}")),
        }
        if let Some(end) = end {
            self.check(&end);
        }
    }

    async fn listen(&mut self, mut news: WatchReceiver, until: Instant) {
        self.trace(format_args!("comes"));
        while let Ok(news) = timeout_at(until, news.next()).await {
            match news {
                Some(WatchNotification::Event { event, is_resumable }) => {
                    self.record_event(&event);
                    if is_resumable {
                        self.watcher_state.cursor = Some(Arc::clone(event.cursor()));
                    }
                }
                Some(WatchNotification::Gap { cursor, reason }) => {
                    self.trace(format_args!("has a gap: {reason}"));
                    self.watcher_state.known.clear();
                    self.watcher_state.cursor = Some(cursor);
                }
                Some(WatchNotification::Beat(cursor)) => self.watcher_state.cursor = cursor.or(self.watcher_state.cursor.take()),
                Some(WatchNotification::End(_)) | None => return,
            }
        }
    }

    fn ns(&self) -> Namespace {
        Namespace::new(WATCHED[self.number]).expect("a namespace's name")
    }

    fn trace(&self, event: fmt::Arguments<'_>) {
        self.shared.record(format_args!("watcher of {} at {} {event}", WATCHED[self.number], self.me));
    }

    fn record_event(&mut self, event: &WatchEvent) {
        // Events from before a disk loss may describe writes that are gone.
        let losses = lock(&self.shared.history).losses;
        if std::mem::replace(&mut self.watcher_state.losses, losses) != losses {
            self.watcher_state.known.clear();
        }
        let (key, version) = (event.key().to_string(), event.version());
        let live = matches!(event.happened(), ChangeKind::Put(_)).then_some(version);
        self.trace(format_args!("is told {key} {version} {}", if live.is_some() { "put" } else { "gone" }));
        let before = self.watcher_state.known.get(&key).copied();
        if before.is_some_and(|before| is_repeated_removal(before, (version, live))) {
            return;
        }
        self.watcher_state.known.insert(key.clone(), (version, live));
        if let Some((newer, _)) = before.filter(|(before, _)| version < *before) {
            self.violate(format!("a watcher of {}/{key} got {version} after {newer}", WATCHED[self.number]), &key);
        }
    }

    fn violate(&self, text: String, key: &str) {
        let mut history = lock(&self.shared.history);
        history.violate(ViolationKind::WatchOrder, text);
        history.explain(&(self.ns(), key.to_owned()));
    }

    /// Checks the last events against the stores' final state. Skipped after a disk loss, which may have lost those writes.
    fn check(&mut self, end: &BTreeMap<Name, Option<Version>>) {
        self.watcher_state.final_watches += 1;
        let is_lossy = lock(&self.shared.history).losses > 0;
        let holds = |key: &String| end.get(&(self.ns(), key.clone()));
        let differing = self.watcher_state.known.iter().find(|(key, (_, live))| !is_lossy && holds(key).is_some_and(|held| held != live));
        match differing {
            None => self.watcher_state.is_checked = true,
            Some((key, (_, live))) if self.watcher_state.final_watches == FINAL_WATCHES_MAX => {
                let text = format!("a watcher of {}/{key} last got {live:?}, but the stores hold {:?}", WATCHED[self.number], holds(key));
                self.violate(text, key);
            }
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::Hlc;

    use super::*;

    #[test]
    fn only_a_removal_may_be_repeated_with_an_older_version() {
        let at = |hlc| Version { hlc: Hlc(hlc), ..Version::default() };
        let (put, gone) = (|hlc| (at(hlc), Some(at(hlc))), |hlc| (at(hlc), None));
        assert!(is_repeated_removal(gone(2), gone(1)));
        let others = [(gone(2), put(1)), (put(2), gone(1)), (put(2), put(1)), (gone(1), gone(2)), (gone(1), put(2))];
        assert!(others.into_iter().all(|(known, record_event)| !is_repeated_removal(known, record_event)));
    }
}
