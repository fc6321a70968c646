//! A watcher of each namespace that goes from daemon to daemon with nothing but its cursor, while things break: it must never be told an older state of a key after
//! a newer one, and what it was told last of a key must be what that holds in the end. After a gap it knows nothing.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_edge::{Backend, Happened, WatchCommand, WatchEvent, WatchNews, WatchReceiver, Watching};
use isochrone_ident::{Namespace, Version};
use isochrone_node::Node;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, timeout_at};

use crate::cluster::PAIR;
use crate::history::Name;
use crate::shared::{Shared, Stage, lock};
use crate::violation::ViolationKind;

/// The namespaces that are watched: one that every region keeps in a cluster of three, one that two daemons keep, and one of quorums.
pub const WATCHED: [&str; 3] = ["data", PAIR, "strong"];
/// How long the watcher stays with a daemon at most.
const STAY_MS_MAX: u64 = 4_000;
/// In the end nothing changes any more: a watcher comes to some daemon for so long, and so often, until it knows what the stores hold.
const LAST_STAY: Duration = Duration::from_secs(1);
const LAST_STAYS_MAX: u32 = 5;

/// As of which version something was told of a key, and the version of its value; `None`: there is no value any more.
type Told = (Version, Option<Version>);

/// What a watcher carries from daemon to daemon.
#[derive(Debug, Default)]
pub struct Luggage {
    cursor: Option<Arc<str>>,
    /// What it was told last of each key.
    known: BTreeMap<String, Told>,
    /// Lost disks that it knows of.
    losses: u64,
    /// Stays since everything has come to rest.
    last_stays: u32,
    /// What it was told is what there is.
    is_checked: bool,
}

/// A watcher that is with a daemon. Its luggage is left behind when the daemon dies, and the watcher goes on from there.
struct Visit<'a> {
    shared: &'a Shared,
    me: usize,
    number: usize,
    luggage: Luggage,
}

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        lock(&self.shared.luggage)[self.number] = Some(std::mem::take(&mut self.luggage));
    }
}

/// Whether somebody who knows that a key is gone is only told so once more. A daemon that has forgotten an expired value dates its end later than one that still has
/// the record, which tells it under the value's own version: the state is the same, and what is known of it stays the later one.
fn is_told_again((known, was): Told, (version, live): Told) -> bool {
    was.is_none() && live.is_none() && version < known
}

/// Whether there are watchers in this run: not where others draw what is asked, nor where a bug is planted that they may be the first to see.
fn are_here(shared: &Shared) -> bool {
    !shared.is_directed && !shared.only_strong && shared.mutation.is_none()
}

/// Whether every watcher was told what there is in the end.
#[must_use]
pub fn are_checked(shared: &Shared) -> bool {
    !are_here(shared) || lock(&shared.luggage).iter().all(|luggage| luggage.as_ref().is_some_and(|luggage| luggage.is_checked))
}

/// Lets the watchers come to a daemon, for as long as it lives.
pub async fn receive(shared: Arc<Shared>, node: Node, me: usize, incarnation: u64) {
    if !are_here(&shared) {
        return;
    }
    let mut rng = StdRng::seed_from_u64(shared.seed ^ (me as u64) << 48 ^ incarnation << 40 ^ 0xa7c4);
    loop {
        sleep(Duration::from_millis(rng.random_range(1..=500))).await;
        let number = rng.random_range(0..WATCHED.len());
        let Some(luggage) = lock(&shared.luggage)[number].take_if(|luggage| !luggage.is_checked) else { continue };
        let mut visit = Visit { shared: &shared, me, number, luggage };
        visit.stay(&node, Duration::from_millis(rng.random_range(100..=STAY_MS_MAX))).await;
    }
}

impl Visit<'_> {
    async fn stay(&mut self, node: &Node, time: Duration) {
        let end = if let Stage::Verify(end) = self.shared.stage() { Some(end) } else { None };
        let until = Instant::now() + if end.is_some() { LAST_STAY } else { time };
        let from = self.luggage.cursor.clone();
        let command = WatchCommand { ns: self.ns(), prefix: Bytes::new(), from, session: None, deadline: until };
        match node.watch(command).await {
            Ok(Watching { news, .. }) => self.listen(news, until).await,
            Err(refusal) => self.note(format_args!("is refused: {refusal}")),
        }
        if let Some(end) = end {
            self.check(&end);
        }
    }

    async fn listen(&mut self, mut news: WatchReceiver, until: Instant) {
        self.note(format_args!("comes"));
        while let Ok(news) = timeout_at(until, news.next()).await {
            match news {
                Some(WatchNews::Event { event, is_resumable }) => {
                    self.told(&event);
                    if is_resumable {
                        self.luggage.cursor = Some(Arc::clone(event.cursor()));
                    }
                }
                Some(WatchNews::Gap { cursor, reason }) => {
                    self.note(format_args!("has a gap: {reason}"));
                    self.luggage.known.clear();
                    self.luggage.cursor = Some(cursor);
                }
                Some(WatchNews::Beat(cursor)) => self.luggage.cursor = cursor.or(self.luggage.cursor.take()),
                Some(WatchNews::End(_)) | None => return,
            }
        }
    }

    fn ns(&self) -> Namespace {
        Namespace::new(WATCHED[self.number]).expect("a namespace's name")
    }

    fn note(&self, what: fmt::Arguments<'_>) {
        self.shared.note(format_args!("watcher of {} at {} {what}", WATCHED[self.number], self.me));
    }

    fn told(&mut self, event: &WatchEvent) {
        // What was told before a disk was lost may be nowhere any more.
        let losses = lock(&self.shared.history).losses;
        if std::mem::replace(&mut self.luggage.losses, losses) != losses {
            self.luggage.known.clear();
        }
        let (key, version) = (event.key().to_string(), event.version());
        let live = matches!(event.happened(), Happened::Put(_)).then_some(version);
        self.note(format_args!("is told {key} {version} {}", if live.is_some() { "put" } else { "gone" }));
        let before = self.luggage.known.get(&key).copied();
        if before.is_some_and(|before| is_told_again(before, (version, live))) {
            return;
        }
        self.luggage.known.insert(key.clone(), (version, live));
        if let Some((newer, _)) = before.filter(|(before, _)| version < *before) {
            self.violate(format!("a watcher of {}/{key} is told of {version} after {newer}", WATCHED[self.number]), &key);
        }
    }

    fn violate(&self, text: String, key: &str) {
        let mut history = lock(&self.shared.history);
        history.violate(ViolationKind::WatchOrder, text);
        history.explain(&(self.ns(), key.to_owned()));
    }

    /// Holds what was told last against what the stores have come to. Where a disk was lost, so may be what was told.
    fn check(&mut self, end: &BTreeMap<Name, Option<Version>>) {
        self.luggage.last_stays += 1;
        let is_lossy = lock(&self.shared.history).losses > 0;
        let holds = |key: &String| end.get(&(self.ns(), key.clone()));
        let differing = self.luggage.known.iter().find(|(key, (_, live))| !is_lossy && holds(key).is_some_and(|held| held != live));
        match differing {
            None => self.luggage.is_checked = true,
            Some((key, (_, live))) if self.luggage.last_stays == LAST_STAYS_MAX => {
                let text = format!("a watcher of {}/{key} was told {live:?} last, and it holds {:?}", WATCHED[self.number], holds(key));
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
    fn only_the_end_of_a_key_may_be_told_again_as_of_an_earlier_version() {
        let at = |hlc| Version { hlc: Hlc(hlc), ..Version::default() };
        let (put, gone) = (|hlc| (at(hlc), Some(at(hlc))), |hlc| (at(hlc), None));
        assert!(is_told_again(gone(2), gone(1)));
        let others = [(gone(2), put(1)), (put(2), gone(1)), (put(2), put(1)), (gone(1), gone(2)), (gone(1), put(2))];
        assert!(others.into_iter().all(|(known, told)| !is_told_again(known, told)));
    }
}
