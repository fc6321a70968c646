//! Early word that a strong key may have changed: this daemon's acceptor has taken an accept for it.
//!
//! It is a hint and no more. What was accepted here may never be chosen, and what is chosen may reach this acceptor late or not at all. So who is told reads
//! the key at a quorum, and who waits looks again after a while by itself.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering, fence};
use std::sync::{Arc, Mutex, OnceLock};

use isochrone_ident::lock;
use isochrone_quorum::{Ask, Ballot, KeyName, Request, Revision, Row};
use tokio::sync::watch;

use super::QuorumEngine;

/// Is told a key that was accepted here, and with which revision. Called while the acceptor is locked.
pub(crate) type OnAccepted = Box<dyn Fn(&KeyName, Revision) + Send + Sync>;

/// What a request wants accepted.
pub(super) struct WantedAccept {
    key: KeyName,
    ballot: Ballot,
    /// The writes in it that are new here, in order.
    writes: Vec<Revision>,
}

/// Who waits for which key. As many as there are requests that wait: those are bounded where they are taken.
#[derive(Default)]
pub(crate) struct AcceptHints {
    /// How many keys are waited for: what an accept costs while there are none.
    count: AtomicUsize,
    keys: Mutex<BTreeMap<KeyName, watch::Sender<()>>>,
    observer: OnceLock<OnAccepted>,
}

/// One who waits for a key; when the last one of a key goes, the key is forgotten.
struct HintWaiter {
    hints: Arc<AcceptHints>,
    key: KeyName,
    told: Option<watch::Receiver<()>>,
}

impl AcceptHints {
    fn wait(self: &Arc<Self>, key: KeyName) -> HintWaiter {
        let mut keys = lock(&self.keys);
        let told = keys.entry(key.clone()).or_default().subscribe();
        self.count.store(keys.len(), Ordering::Relaxed);
        drop(keys);
        // Together with the one in `tell`: either the accept is told, or whoever reads the key from now on finds it accepted here.
        fence(Ordering::SeqCst);
        HintWaiter { hints: Arc::clone(self), key, told: Some(told) }
    }

    /// An accept for the key was taken.
    fn tell(&self, key: &KeyName) {
        fence(Ordering::SeqCst);
        if self.count.load(Ordering::Relaxed) > 0
            && let Some(waiting) = lock(&self.keys).get(key)
        {
            waiting.send_replace(());
        }
    }
}

impl Drop for HintWaiter {
    fn drop(&mut self) {
        let mut keys = lock(&self.hints.keys);
        drop(self.told.take());
        if keys.get(&self.key).is_some_and(|told| told.receiver_count() == 0) {
            keys.remove(&self.key);
        }
        self.hints.count.store(keys.len(), Ordering::Relaxed);
    }
}

/// What a request wants accepted, if anything. `held`: the revision that is held of a key.
///
/// It is a write when its revision is not below its ballot (Q7), or is higher than what is held: so are those of transactions, which were given theirs before. Everything
/// else was written before, and is only proposed again, or carries a transaction's mark.
pub(super) fn wanted(request: &Request, held: impl Fn(&KeyName) -> Revision) -> Option<WantedAccept> {
    let Ask::Accept { key, record, .. } = &request.ask else { return None };
    let revision = record.envelope.revision;
    let held = held(key);
    // Several writes may have run in one round, or have passed this replica by.
    let listed = record.envelope.ring.iter().rev().map(|answered| answered.revision).take_while(|listed| *listed > held);
    let mut writes: Vec<Revision> = listed.filter(|listed| *listed < revision).collect();
    writes.reverse();
    writes.extend((revision.0 >= record.ballot.counter || revision > held).then_some(revision));
    Some(WantedAccept { key: key.clone(), ballot: record.ballot, writes })
}

impl QuorumEngine {
    /// Resolves once this daemon's acceptor takes an accept for that key, from the moment of this call on, whether or not the future was polled yet. Call it
    /// before you read the key, and nothing that is accepted here after the read is missed. See the module: it is a hint.
    pub(crate) fn changed(&self, key: &KeyName) -> impl Future<Output = ()> + Send + use<> {
        let mut waiting = self.hints.wait(key.clone());
        async move {
            if let Some(told) = &mut waiting.told {
                // The sender stays for as long as somebody waits.
                let _ = told.changed().await;
            }
        }
    }

    /// Has somebody told of every write that is accepted here, from now on. There can be one in a daemon's life.
    pub(crate) fn on_accepted(&self, observer: OnAccepted) {
        let _ = self.hints.observer.set(observer);
    }

    /// Tells who waits for the key, where the acceptor has taken what it was asked to accept.
    pub(super) fn hint(&self, wanted: Option<&WantedAccept>, rows: &[Row]) {
        let Some(WantedAccept { key, ballot, writes }) = wanted else { return };
        let is_taken = |row: &Row| matches!(row, Row::Key(_, name, state) if name == key && state.ballot() == *ballot);
        if !rows.iter().any(is_taken) {
            return;
        }
        self.hints.tell(key);
        if let Some(observer) = self.hints.observer.get() {
            writes.iter().for_each(|revision| observer(key, *revision));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use isochrone_ident::{Key, Namespace};
    use tokio::time::timeout;

    use super::*;

    fn key(name: &str) -> KeyName {
        KeyName { namespace: Namespace::new("strong").expect("a name"), key: Key::new(name.to_owned()).expect("a key") }
    }

    async fn is_told(waiting: &mut HintWaiter) -> bool {
        timeout(Duration::from_millis(1), waiting.told.as_mut().expect("it waits").changed()).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn all_who_wait_for_a_key_are_told_of_what_comes_after_they_began_and_nobody_else() {
        let hints = Arc::new(AcceptHints::default());
        hints.tell(&key("a"));
        let (mut first, mut second, mut other) = (hints.wait(key("a")), hints.wait(key("a")), hints.wait(key("b")));
        assert!(!is_told(&mut first).await, "that was before");
        hints.tell(&key("a"));
        assert!(is_told(&mut first).await && is_told(&mut second).await && !is_told(&mut other).await);
    }

    #[test]
    fn a_key_is_forgotten_with_the_last_who_waits_for_it() {
        let hints = Arc::new(AcceptHints::default());
        let (first, second) = (hints.wait(key("a")), hints.wait(key("a")));
        drop(first);
        assert_eq!(lock(&hints.keys).len(), 1);
        drop(second);
        assert_eq!((lock(&hints.keys).len(), hints.count.load(Ordering::Relaxed)), (0, 0));
    }
}
