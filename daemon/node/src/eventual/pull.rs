//! Pulls the states of specific keys from another node. Used when a delta depends on a write that is missing here (E2), and for
//! anti-entropy.

use bytes::Bytes;
use isochrone_gossip::{Call, PeerBytes, ServiceId, Traffic};
use isochrone_ident::{Hlc, Key, Kind, Namespace, NodeId, lock};
use isochrone_replica::Entry;
use isochrone_store::WriteError;
use isochrone_store::internal::{Access, Lookup, PAGE_KEY_BYTES_MAX, StoredKey};

use crate::cluster::view::ClusterView;
use crate::eventual::announcements::is_announced;
use crate::eventual::merge::StateExchange;
use crate::wire::error::ExchangeError;
use crate::wire::{self, PullRequest, PullResponse};

/// The name of a key.
pub(crate) type RecordName = (Namespace, Kind, Key);

/// The maximum number of names in one request: 64 KiB of short keys.
pub(super) const NAMES_MAX: usize = 512;

/// A node's states of the requested keys.
#[derive(Debug, Default)]
pub(crate) struct PulledStates {
    /// The states. A key that the node does not hold is left out.
    pub(crate) entries: Vec<Entry>,
    /// That node's stable time before it read its store (E7).
    pub(crate) stable_through: Hlc,
}

/// One page of pulled states.
#[derive(Debug)]
pub(crate) struct PulledPage {
    /// The states of the first `looked_at` keys. Absent keys are omitted.
    pub(crate) entries: Vec<Entry>,
    /// How many keys this page covers. At least one.
    pub(crate) looked_at: usize,
    /// That node's stable time before it read its store (E7).
    pub(crate) stable_through: Hlc,
    /// The request's size in bytes.
    pub(crate) sent: usize,
    /// The response's size in bytes.
    pub(crate) received: usize,
}

impl StateExchange {
    /// Pulls the states of `names` from `node`, in as many requests as necessary. Only a joining replica stores anything: the parts of
    /// large collections.
    ///
    /// # Errors
    /// If a request fails or its response is invalid.
    pub(crate) async fn pull(&self, node: NodeId, names: &[RecordName], class: Traffic) -> Result<PulledStates, ExchangeError> {
        let mut pulled = PulledStates { entries: Vec::new(), stable_through: Hlc(u64::MAX) };
        let mut left = names;
        while !left.is_empty() {
            let (mut page, streamed) = self.request_page(self.pull_service(), node, left, class).await?;
            for name in &streamed {
                let unstored = if self.may_store_parts(name) {
                    self.store_parts(node, name).await?
                } else {
                    self.pull_collection(node, name).await?.0
                };
                page.entries.extend(unstored);
            }
            left = &left[page.looked_at..];
            pulled.entries.extend(page.entries);
            pulled.stable_through = pulled.stable_through.min(page.stable_through);
        }
        Ok(pulled)
    }

    /// Pulls the states of as many of the first `names` as fit into one response. `names` must not be empty. Stores nothing.
    ///
    /// # Errors
    /// If the request fails or its response is invalid.
    pub(crate) async fn pull_page(&self, node: NodeId, names: &[RecordName], class: Traffic) -> Result<PulledPage, ExchangeError> {
        self.pull_page_of(self.pull_service(), node, names, class).await
    }

    fn pull_service(&self) -> ServiceId {
        if self.local.replicates_evictions() { wire::PULL_KEYS } else { wire::PULL }
    }

    /// Stores a collection part by part. Returns the first that does not fit, so that the caller finds the store full (C7).
    async fn store_parts(&self, node: NodeId, name: &RecordName) -> Result<Option<Entry>, ExchangeError> {
        let mut parts = self.open_collection(node, name).await?;
        while let Some(part) = parts.next().await? {
            match self.commit(vec![self.placed(part.clone())], false).await {
                Err(WriteError::Full(_)) => return Ok(Some(part)),
                committed => committed?,
            };
        }
        Ok(None)
    }

    pub(super) async fn pull_page_of(
        &self,
        service: ServiceId,
        node: NodeId,
        names: &[RecordName],
        class: Traffic,
    ) -> Result<PulledPage, ExchangeError> {
        let (mut page, streamed) = self.request_page(service, node, names, class).await?;
        for name in &streamed {
            let (lacking, bytes) = self.pull_collection(node, name).await?;
            page.entries.extend(lacking);
            page.received += bytes;
        }
        Ok(page)
    }

    /// Also returns the names of the large collections that the page covers but leaves out (R16).
    async fn request_page(
        &self,
        service: ServiceId,
        node: NodeId,
        names: &[RecordName],
        class: Traffic,
    ) -> Result<(PulledPage, Vec<RecordName>), ExchangeError> {
        let mut key_bytes = 0;
        let fits = |(_, _, key): &&RecordName| {
            key_bytes += key.as_bytes().len();
            key_bytes <= PAGE_KEY_BYTES_MAX
        };
        let requested = &names[..names.iter().take(NAMES_MAX).take_while(fits).count()];
        let body = wire::encode(&PullRequest { names: requested.to_vec() });
        let sent = body.len();
        let call = Call { service, class, deadline: self.local.options.read_deadline, body, retries: true };
        let bytes = self.local.call_for_states(node, call).await.map_err(|e| e.at(node))?;
        let (response, streamed): (_, Vec<RecordName>) =
            if service == wire::PULL_KEYS { wire::read(&bytes)? } else { (wire::read(&bytes)?, Vec::new()) };
        let PullResponse { entries, looked_at, stable_through } = response;
        let looked_at = usize::try_from(looked_at).unwrap_or(usize::MAX);
        if looked_at == 0 || looked_at > requested.len() || !streamed.iter().all(|name| requested.contains(name)) {
            return Err(ExchangeError::Protocol("the response covers no key, or more keys than were requested").at(node));
        }
        Ok((PulledPage { entries, looked_at, stable_through, sent, received: bytes.len() }, streamed))
    }

    /// Serves a request from [`Self::pull`]. Covers keys until the page is full, and at least one.
    pub(crate) fn serve_pull(&self, service: ServiceId, from: NodeId, body: &PeerBytes) -> Result<Bytes, ExchangeError> {
        let request: PullRequest = wire::read(body)?;
        // Read before the store, so that the store contains every stable write or one that supersedes it.
        let stable_through = lock(&self.watermarks.horizon).stable_through();
        let (mut entries, mut looked_at, mut bytes) = (Vec::new(), 0, 0);
        let mut streamed = Vec::new();
        for (ns, kind, key) in request.names.into_iter().take(NAMES_MAX) {
            let slot = ClusterView::slot(&ns, key.as_bytes());
            // Sending a key must not protect it from eviction.
            let access = if self.local.view.load().is_evictable(&ns) { Access::Peek } else { Access::Use };
            let found = self.store.lookup(StoredKey { slot, ns: &ns, kind, key: key.as_bytes() }, access, true)?;
            looked_at += 1;
            if service == wire::PULL_KEYS && matches!(&found, Lookup::Indexed(large) if large.bytes() > self.whole_collection_bytes_max()) {
                streamed.push((ns, kind, key));
                break;
            }
            if let Some(mut record) = found.into_whole()? {
                if service == wire::PULL_KEYS {
                    record = self.announcements.for_peer(&self.local, from, slot, &(ns.clone(), kind, key.clone()), record);
                } else if is_announced(&self.local, &self.local.view.load(), &ns) {
                    self.announcements.record_holder(from, &ns, &key);
                }
                bytes += record.bytes() + key.as_bytes().len();
                entries.push(Entry { ns, kind, key, record });
            }
            if bytes >= self.local.options.repair.page_bytes {
                break;
            }
        }
        let response = PullResponse { entries, looked_at, stable_through };
        let response = if service == wire::PULL_KEYS { wire::encode(&(response, streamed)) } else { wire::encode(&response) };
        super::repair::count_bytes(response.len(), body.len());
        Ok(response)
    }
}
