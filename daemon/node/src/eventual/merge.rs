//! Checks the states that come from other nodes, and makes writes of them for this node's store.

use std::sync::Arc;

use isochrone_config::Keeping;
use isochrone_ident::Hlc;
use isochrone_ident::Key;
use isochrone_ident::Kind;
use isochrone_ident::Namespace;
use isochrone_ident::Slot;
use isochrone_ident::Version;
use isochrone_replica::Entry;
use isochrone_store::Durability;
use isochrone_store::Placed;
use isochrone_store::Store;
use isochrone_store::WriteSet;

use crate::cluster::identity::HLC_HIGH;
use crate::cluster::local::LocalNode;
use crate::cluster::view::ClusterView;
use crate::cluster::watermarks::MemberWatermarks;
use crate::wire;
use crate::wire::error::ExchangeError;

/// Exchanges whole states of keys with other nodes.
pub(crate) struct StateExchange {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) store: Store,
}

impl StateExchange {
    /// Takes the times of some records into this node's clock; refuses them when one is too far ahead (E4).
    pub(crate) fn observe_times(&self, entries: &[Entry]) -> Result<(), ExchangeError> {
        self.observe_latest(entries.iter().map(|entry| entry.record.latest()).max())
    }

    pub(crate) fn observe_latest(&self, latest: Option<Hlc>) -> Result<(), ExchangeError> {
        let Some(latest) = latest else { return Ok(()) };
        match self.local.stamps.observe(latest, self.local.now()) {
            Ok(observed) => {
                metrics::gauge!("isochrone_node_peer_clock_ahead_seconds").set(observed.ahead_ms as f64 / 1e3);
                if observed.alarming {
                    metrics::counter!("isochrone_node_clock_alarms_total").increment(1);
                }
                Ok(())
            }
            Err(ahead) => Err(ahead.into()),
        }
    }

    /// Refuses records of a namespace that this node has not heard of yet: what they may be evicted for, and who needs them, it does not know.
    pub(crate) fn check_namespaces(&self, entries: &[Entry]) -> Result<(), ExchangeError> {
        let view = self.local.view.load();
        let unknown = entries.iter().find(|entry| view.namespace(&entry.ns).is_none());
        unknown.map_or(Ok(()), |entry| Err(ExchangeError::UnknownNamespace(entry.ns.clone())))
    }

    /// The commit that merges other nodes' records.
    pub(crate) fn merge_set(&self, entries: Vec<Entry>) -> WriteSet {
        let view = self.local.view.load();
        let mut relaxed = true;
        let entries = entries.into_iter().map(|entry| {
            let evictable = view.namespace(&entry.ns).is_some_and(|spec| spec.keeping == Keeping::Evictable);
            relaxed &= evictable;
            Placed::merging(ClusterView::slot(&entry.ns, entry.key.as_bytes()), entry, evictable)
        });
        let entries: Vec<Placed> = entries.collect();
        WriteSet {
            entries,
            facts: vec![(HLC_HIGH, Some(wire::encode(&self.local.stamps.last())))],
            durability: if relaxed { Durability::Relaxed } else { Durability::AtOnce },
            ..WriteSet::default()
        }
    }
}

/// A record to forget, should it still have that version.
pub(crate) type DoomedRecord = (Slot, Namespace, Kind, Key, Version);
