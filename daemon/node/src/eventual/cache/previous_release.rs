//! Caches beside release 0.5.0, until `upgrade finish`. Its replicas evict on their own, so an evictable key is only the latest value or a
//! miss.
//!
//! This daemon meanwhile evicts by ordinary deletes, and reads that release's stubs as deletes. A daemon of either release drops its
//! evictable keys when it cannot know what it has missed.

use std::collections::BTreeMap;

use bytes::Bytes;
use isochrone_gossip::PeerBytes;
use isochrone_ident::{Hlc, Key, Kind, Namespace, Slot, Version};
use isochrone_replica::internal::oldest_write;
use isochrone_replica::{Entry, Record};
use isochrone_store::internal::{CacheHost, ReplicaStore};
use isochrone_store::{Changed, WriteError};
use serde::{Deserialize, Serialize};

use crate::cluster::view::ClusterView;
use crate::eventual::merge::StateExchange;
use crate::eventual::pull::RecordName;
use crate::wire;
use crate::wire::error::ExchangeError;

const KEYS_AT_ONCE: usize = 4096;

/// A call of [`wire::REVALIDATE`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RevalidationRequest {
    /// The response is a [`VersionPage`].
    List(VersionQuery),
    /// The response is the number of these keys that the receiver has pulled.
    Pull(Vec<RecordName>),
    /// The response is the time of the latest write that the receiver has lost in each of these slots.
    Losses(Vec<Slot>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VersionQuery {
    ns: Namespace,
    kind: Kind,
    after: Option<Key>,
    since: Hlc,
}

/// The requester drops what it has from before a slot's loss, unless a row confirms it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct VersionPage {
    rows: BTreeMap<Key, VersionRow>,
    losses: BTreeMap<Slot, Hlc>,
    next: Option<Key>,
}

#[derive(Debug, Serialize, Deserialize)]
struct VersionRow {
    version: Version,
    oldest: Option<Hlc>,
    requesters_write: Option<Hlc>,
}

impl StateExchange {
    /// Serves [`wire::REVALIDATE`]. It confirms no key.
    pub(crate) fn serve_revalidation(&self, body: &PeerBytes) -> Result<Bytes, ExchangeError> {
        let now = self.local.stamps.last();
        Ok(match wire::read(body)? {
            RevalidationRequest::List(_) => {
                wire::encode(&VersionPage { losses: Slot::all().map(|slot| (slot, now)).collect(), ..VersionPage::default() })
            }
            RevalidationRequest::Pull(_) => wire::encode(&0_u64),
            RevalidationRequest::Losses(slots) => wire::encode(&vec![Hlc::ZERO; slots.len()]),
        })
    }

    /// Takes the place of an eviction. Counters, sets, maps and registers have no tombstone.
    pub(super) async fn delete_locally(&self, keys: Vec<(RecordName, Hlc)>) -> Result<(), WriteError> {
        let mut tombstones = Vec::new();
        let mut dropped = Vec::new();
        for ((ns, kind, key), named) in keys {
            let slot = ClusterView::slot(&ns, key.as_bytes());
            let held = self.store.peek(slot, &ns, kind, key.as_bytes()).ok().flatten();
            let outdated = held.filter(|held| oldest_write(held).is_some_and(|oldest| oldest <= named)).map(|held| held.version);
            if kind == Kind::Value {
                let hlc = outdated.map_or(named, |version| version.hlc.max(named)).next();
                let record = Record::tombstone(Version { hlc, node: self.local.id(), ..Version::default() });
                tombstones.push(self.placed(Entry { ns, kind, key, record }));
            } else {
                dropped.extend(outdated.map(|version| (slot, ns, kind, key, version)));
            }
        }
        self.store.forget(dropped).await?;
        self.store.commit(self.write_set(tombstones)).await.map(drop)
    }

    /// Takes the place of a recovery, and of the comparison after a lapse.
    pub(crate) async fn drop_evictable_keys(&self) -> Result<(), ExchangeError> {
        tracing::warn!("dropping the evictable keys, which may be outdated; they can be compared only after `isochrone upgrade finish`");
        let view = self.local.view.load_full();
        for spec in view.namespaces() {
            if view.is_evictable(&spec.name) {
                for kind in Kind::ALL {
                    self.drop_keys(&spec.name, kind).await?;
                }
            }
        }
        Ok(self.store.sync().await?)
    }

    async fn drop_keys(&self, ns: &Namespace, kind: Kind) -> Result<(), ExchangeError> {
        let mut after = None;
        loop {
            let page = self.store.list(ns, kind, b"", after.as_ref().map(Key::as_bytes), KEYS_AT_ONCE, &|_| true)?;
            let mut changes = Vec::new();
            for listed in page.items.into_iter().filter(|listed| listed.live) {
                let slot = ClusterView::slot(ns, listed.key.as_bytes());
                changes.push(Changed { slot, ns: ns.clone(), kind, key: listed.key, version: listed.version, live: false, removed: true });
            }
            self.store
                .forget(changes.iter().map(|change| (change.slot, ns.clone(), kind, change.key.clone(), change.version)).collect())
                .await?;
            self.operations.recovery.host.evicted_silently(&changes);
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }
}
