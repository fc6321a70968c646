//! The responder's side: lists the versions of the entries that the requester may lack.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use isochrone_gossip::PeerBytes;
use isochrone_ident::{Hlc, Key, Kind, Namespace, NodeId, Slot, Version};
use isochrone_replica::internal::oldest_write;
use isochrone_replica::is_object_version;
use isochrone_store::Listed;
use isochrone_store::internal::ReplicaStore;
use serde::{Deserialize, Serialize};

use super::Revalidation;
use super::comparison::ListedKey;
use crate::cluster::view::ClusterView;
use crate::eventual::pull::RecordName;
use crate::wire;
use crate::wire::error::ExchangeError;

/// The keys that are read from the store at a time, and the most such reads for one page.
pub(super) const KEYS_AT_ONCE: usize = 512;
const READS_PER_PAGE: usize = 32;
const PAGE_BYTES: usize = 256 << 10;
const ROW_BYTES: usize = 64;

/// A call of [`wire::REVALIDATE`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RevalidationRequest {
    /// The response is a [`VersionPage`].
    List(VersionQuery),
    /// Asks the receiver to pull these keys from the sender. The response is the number that changed.
    Pull(Vec<RecordName>),
    /// The response is the time of the latest write that the receiver has lost in each of these slots.
    Losses(Vec<Slot>),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct VersionQuery {
    pub(super) ns: Namespace,
    pub(super) kind: Kind,
    pub(super) after: Option<Key>,
    /// The requester has all writes up to this time.
    pub(super) since: Hlc,
}

/// The entries that were written after `since`, and all entries of the slots in `losses`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VersionPage {
    pub(super) rows: BTreeMap<Key, VersionRow>,
    /// The slots that have lost a write after `since`, with its time.
    pub(super) losses: BTreeMap<Slot, Hlc>,
    pub(super) next: Option<Key>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct VersionRow {
    pub(super) version: Version,
    /// The time of its oldest contents, if it has any.
    pub(super) oldest: Option<Hlc>,
    /// The time of the requester's latest write in it.
    pub(super) requesters_write: Option<Hlc>,
}

impl Revalidation {
    /// Serves [`wire::REVALIDATE`].
    pub(crate) async fn serve(self: &Arc<Self>, from: NodeId, body: &PeerBytes) -> Result<Bytes, ExchangeError> {
        Ok(match wire::read(body)? {
            RevalidationRequest::List(query) => {
                let responder = Arc::clone(self);
                wire::encode(&self.local.run_blocking(move || responder.page(from, &query)).await?)
            }
            RevalidationRequest::Pull(names) => {
                let keys: Vec<_> = names.into_iter().map(|name| ListedKey { name, written_at: Hlc::ZERO, has_contents: false }).collect();
                wire::encode(&self.pull(from, &keys, false).await?)
            }
            RevalidationRequest::Losses(slots) => {
                wire::encode(&Vec::from_iter(slots.into_iter().map(|slot| self.store.lost_through(slot))))
            }
        })
    }

    fn page(&self, requester: NodeId, query: &VersionQuery) -> Result<VersionPage, ExchangeError> {
        let VersionQuery { ns, kind, since, .. } = query;
        let view = self.local.view.load_full();
        let mut page = VersionPage { rows: BTreeMap::new(), losses: BTreeMap::new(), next: query.after.clone() };
        let mut bytes = 0;
        'page: for _ in 0..READS_PER_PAGE {
            let listing = self.store.list(ns, *kind, b"", page.next.as_ref().map(Key::as_bytes), KEYS_AT_ONCE, &|_| true)?;
            for listed in listing.items {
                let slot = ClusterView::slot(ns, listed.key.as_bytes());
                // It may have been deleted since (E7).
                let is_leftover =
                    !view.needs_writes(self.local.id(), ns, slot) && listed.version.hlc <= self.watermarks.delivered_through();
                if is_leftover || listed.version.hlc.max(self.store.lost_through(slot)) <= *since {
                    continue;
                }
                let Some(row) = self.row(slot, query, &listed, requester) else { continue };
                if view.needs_writes(requester, ns, slot) || row.requesters_write > Some(*since) {
                    bytes += ROW_BYTES + listed.key.as_bytes().len();
                    page.rows.insert(listed.key.clone(), row);
                }
                if bytes >= PAGE_BYTES.min(self.local.options.frame_bytes / 4) {
                    page.next = Some(listed.key);
                    break 'page;
                }
            }
            page.next = listing.next;
            if page.next.is_none() {
                break;
            }
        }
        let slots = Slot::all().filter(|slot| self.store.lost_through(*slot) > *since && view.needs_writes(requester, ns, *slot));
        page.losses = slots.map(|slot| (slot, self.store.lost_through(slot))).collect();
        Ok(page)
    }

    fn row(&self, slot: Slot, query: &VersionQuery, listed: &Listed, requester: NodeId) -> Option<VersionRow> {
        let version = listed.version;
        if query.kind == Kind::Value && !is_object_version(version) {
            let requesters_write = (version.node == requester).then_some(version.hlc);
            return Some(VersionRow { version, oldest: listed.live.then_some(version.hlc), requesters_write });
        }
        let record = self.states.cached(slot, &query.ns, query.kind, &listed.key)?;
        let requesters_write = record.as_typed().and_then(|typed| typed.seen().find(|(node, _)| *node == requester)).map(|(_, at)| at);
        Some(VersionRow { version: record.version, oldest: oldest_write(&record), requesters_write })
    }
}
