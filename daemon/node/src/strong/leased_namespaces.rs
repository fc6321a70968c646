//! Follows the setting `read_leases`, and stores the namespaces in which this acceptor may have issued leases (Q26).
//!
//! The cluster file cannot tell that after a restart: the setting may just have been removed, or the council's state may be behind.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::Namespace;
use isochrone_store::{Durability, FactKey, Store, WriteSet};
use tokio::time::{Instant, sleep_until};

use super::path::StrongPath;
use super::read_leases::TERM;
use crate::cluster::identity::{self, IdentityError};
use crate::wire;

const LEASED: FactKey = FactKey::fixed("read-leases");
/// The pause before a failed write is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Loads the namespaces in which the previous run may have issued leases.
pub(crate) fn load(store: &Store) -> Result<Vec<Namespace>, IdentityError> {
    Ok(identity::read(store, &LEASED, "namespaces with read leases")?.unwrap_or_default())
}

async fn save(store: &Store, namespaces: &BTreeSet<Namespace>) -> bool {
    let value = (!namespaces.is_empty()).then(|| wire::encode(&Vec::from_iter(namespaces)));
    let facts = vec![(LEASED, value)];
    store.commit(WriteSet { facts, durability: Durability::AtOnce, ..WriteSet::default() }).await.is_ok()
}

/// Turns leases on and off as the cluster file says. `leased_before` is what [`load`] returned. Never returns.
pub(crate) async fn follow(path: Arc<StrongPath>, store: Store, leased_before: Vec<Namespace>) {
    let mut changed = path.local.view_changed.subscribe();
    let quarantine_end = Instant::now() + TERM;
    let mut stored = BTreeSet::from_iter(leased_before.iter().cloned());
    // A holder can renew a lease after the setting is gone, so these stay stored until the next run.
    let mut ever_enabled = BTreeSet::new();
    let mut enabled = Vec::new();
    loop {
        let wanted = path.local.view.load().read_lease_namespaces.clone();
        if wanted != enabled {
            enabled = wanted;
            ever_enabled.extend(enabled.iter().cloned());
            path.strong.hold_leases_in(&enabled);
        }
        let mut needed = ever_enabled.clone();
        let mut wake_at = None;
        if Instant::now() < quarantine_end && !leased_before.is_empty() {
            needed.extend(leased_before.iter().cloned());
            wake_at = Some(quarantine_end);
        }
        if needed != stored {
            if save(&store, &needed).await {
                stored = needed;
            } else {
                // The write may have happened.
                stored.retain(|ns| needed.contains(ns));
                wake_at = Some(Instant::now() + RETRY_PAUSE);
            }
        }
        path.strong.issue_leases_in(enabled.iter().filter(|ns| stored.contains(*ns)).cloned().collect());
        tokio::select! {
            biased;
            _ = changed.changed() => {}
            () = sleep_until(wake_at.unwrap_or(quarantine_end)), if wake_at.is_some() => {}
        }
    }
}
