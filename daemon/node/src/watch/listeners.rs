//! Listeners learn the names of keys that may have changed. That costs no reads, unless they also want the states.
//!
//! A change is reported once for each replica that the hub follows. That includes the replica from which this daemon reads the key.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use isochrone_command::internal::KeyListener;
use isochrone_ident::{Namespace, lock};

/// The listeners of each namespace. Dropping a listener removes it.
#[derive(Default)]
pub(crate) struct KeyListeners(Mutex<BTreeMap<Namespace, Vec<Weak<dyn KeyListener>>>>);

impl KeyListeners {
    pub(super) fn add(&self, ns: &Namespace, listener: Weak<dyn KeyListener>) {
        let mut all = lock(&self.0);
        let listeners = all.entry(ns.clone()).or_default();
        listeners.retain(|held| held.strong_count() > 0);
        listeners.push(listener);
    }

    pub(super) fn of(&self, ns: &Namespace) -> Vec<Arc<dyn KeyListener>> {
        lock(&self.0).get(ns).into_iter().flatten().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn notify(&self, ns: &Namespace, notify: impl Fn(&dyn KeyListener)) {
        for listener in self.of(ns) {
            notify(&*listener);
        }
    }

    pub(super) fn end(&self, ns: &Namespace) {
        let ended = lock(&self.0).remove(ns);
        for listener in ended.iter().flatten().filter_map(Weak::upgrade) {
            listener.ended();
        }
    }
}
