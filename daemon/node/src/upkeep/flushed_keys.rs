//! Frees the space of a namespace's keys right after `FLUSHDB`. The sweep would do the same, but takes minutes to reach every slot.
//!
//! Evictable keys are dropped at once. Durable ones give up their contents at once (C7), and are dropped when the flush is settled (E7).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::{Kind, Namespace, Version};
use isochrone_replica::Entry;
use isochrone_store::Placed;
use isochrone_store::internal::ReplicaStore;
use tokio::task::yield_now;
use tokio::time::timeout;

use super::StoreUpkeep;
use crate::cluster::view::ClusterView;
use crate::wire::error::ExchangeError;

const PAGE_KEYS: usize = 512;
/// One commit shrinks records of about this size in all.
const SHRUNK_BYTES_MAX: usize = 1 << 20;
const SETTLE_POLL: Duration = Duration::from_millis(250);

/// Runs forever. Flushes from before the start are left to the sweep.
pub(crate) async fn free_flushed_keys(context: Arc<StoreUpkeep>) {
    let flushes = &context.local.flushes;
    // Each flush that has been handled, and whether its keys were dropped.
    let mut handled: BTreeMap<Namespace, (Version, bool)> = flushes.all().iter().map(|(ns, flush)| (ns.clone(), (*flush, true))).collect();
    loop {
        for (ns, &flush) in flushes.all().iter() {
            let is_settled = flush.hlc <= context.watermarks.settled().min(context.watermarks.stable());
            let may_drop = is_settled || context.local.view.load().is_evictable(ns);
            if handled.get(ns) >= Some(&(flush, may_drop)) {
                continue;
            }
            if let Err(error) = free_namespace(&context, ns, flush, may_drop).await {
                tracing::warn!(%ns, %error, "cannot free the keys of a flushed namespace; the sweep will do it later");
            }
            handled.insert(ns.clone(), (flush, may_drop));
            flushes.freed.send_modify(|freed| {
                freed.insert(ns.clone(), flush);
            });
        }
        if handled.values().all(|(_, is_dropped)| *is_dropped) {
            flushes.changed.notified().await;
        } else {
            drop(timeout(SETTLE_POLL, flushes.changed.notified()).await);
        }
    }
}

async fn free_namespace(context: &StoreUpkeep, ns: &Namespace, flush: Version, may_drop: bool) -> Result<(), ExchangeError> {
    let mut after = None;
    loop {
        let page = context.store.list(ns, Kind::Value, b"", after.as_ref().map(isochrone_ident::Key::as_bytes), PAGE_KEYS, &|_| true)?;
        let mut dropped = Vec::new();
        let mut shrunk = Vec::new();
        let mut shrunk_bytes = 0;
        for listed in page.items.into_iter().filter(|listed| listed.version.hlc < flush.hlc) {
            let slot = ClusterView::slot(ns, listed.key.as_bytes());
            if context.local.is_joining_slot(slot) || context.anti_entropy.repair.is_pulling(slot) {
                continue;
            }
            if may_drop {
                dropped.push((slot, ns.clone(), Kind::Value, listed.key, listed.version));
                continue;
            }
            let Some(record) = context.store.peek(slot, ns, Kind::Value, listed.key.as_bytes())? else { continue };
            let entry = Entry { ns: ns.clone(), kind: Kind::Value, key: listed.key, record };
            let Some(remainder) = context.writes.states.remainder_of(&entry) else { continue };
            shrunk_bytes += entry.record.bytes();
            shrunk.push((Placed::merging(slot, Entry { record: remainder, ..entry.clone() }, false), entry.record));
            if shrunk_bytes >= SHRUNK_BYTES_MAX {
                context.store.replace(std::mem::take(&mut shrunk)).await?;
                shrunk_bytes = 0;
            }
        }
        if !shrunk.is_empty() {
            context.store.replace(shrunk).await?;
        }
        if !dropped.is_empty() {
            metrics::counter!("isochrone_node_forgotten_total").increment(dropped.len() as u64);
            context.store.forget(dropped).await?;
        }
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
        yield_now().await;
    }
}
