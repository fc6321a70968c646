//! Lists a namespace from the local store if this node holds every slot, and otherwise from a nearby replica of each slot.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::{Level, ListCommand, ListPage, Listed, Receipt, Refusal};
use isochrone_config::NamespaceSpec;
use isochrone_gossip::{Call, PeerBytes, Traffic};
use isochrone_ident::{Key, Kind, Namespace, NodeId, Slot, WallMicros};
use isochrone_replica::internal::{Selection, is_cached_value, lacks_bytes, served_version};
use isochrone_replica::{Record, Session};
use isochrone_store::internal::{Access, PAGE_KEY_BYTES_MAX, StoredKey};
use tokio::time::{Instant, timeout_at};

use super::read::check_level;
use super::typed::etag_of;
use crate::cluster::view::ClusterView;
use crate::eventual::read::ReadPath;
use crate::wire::error::ExchangeError;
use crate::wire::{self, ListRequest, ListResponse, ListedState};

/// The maximum number of store pages read for one response page. Deleted keys and keys of other slots also take up room in them.
const LIST_ROUNDS: usize = 16;
/// How long a listing that failed during a move waits for the end of the move.
const VIEW_WAIT: Duration = Duration::from_millis(500);

/// The slots that each replica is asked to list.
type SlotAssignment = BTreeMap<NodeId, Vec<Slot>>;

/// The contents of a listing response.
pub(crate) struct ListingPage {
    pub(crate) entries: Vec<Listed>,
    pub(crate) next: Option<Key>,
    pub(crate) age_ms: Option<u64>,
    pub(crate) level: Level,
    /// The versions of the deleted and expired keys that were omitted (E9).
    pub(crate) gone: Session,
}

impl ReadPath {
    /// Lists keys of an eventual namespace. At the end of a move, a former replica may refuse before this node knows that the move has ended.
    pub(crate) async fn list(&self, view: &ClusterView, spec: &NamespaceSpec, command: ListCommand) -> Result<ListPage, Refusal> {
        if !view.placement.eventual.is_moving() {
            return self.list_in(view, spec, command).await;
        }
        let listed = Box::pin(self.list_in(view, spec, command.clone())).await;
        if !matches!(listed, Err(Refusal::NoReplica { .. } | Refusal::NoQuorum { .. })) {
            return listed;
        }
        let mut changed = self.local.view_changed.subscribe();
        let has_ended = changed.wait_for(|_| self.local.view.load().phase_number() != view.phase_number());
        if timeout_at(command.deadline.min(Instant::now() + VIEW_WAIT), has_ended).await.is_err() {
            return listed;
        }
        Box::pin(self.list_in(&self.local.view.load_full(), spec, command)).await
    }

    async fn list_in(&self, view: &ClusterView, spec: &NamespaceSpec, command: ListCommand) -> Result<ListPage, Refusal> {
        check_level(spec, command.level)?;
        let session = self.sessions.session_of(command.session.as_ref().map(isochrone_command::SessionToken::as_str))?;
        let request = ListRequest {
            ns: command.ns.clone(),
            kind: command.kind,
            prefix: command.prefix,
            after: command.after,
            limit: u32::try_from(command.limit).unwrap_or(u32::MAX),
            slots: None,
            dead: false,
            session,
        };
        if command.level == Level::Quorum {
            return self.list_at_majority(view, request, command.deadline, command.limit).await;
        }
        if Slot::all().all(|slot| view.reads_here(spec, slot)) {
            self.sessions
                .catch_up(&request.session, command.deadline)
                .await
                .map_err(|lack| self.sessions.behind(&lack, "a listing is not forwarded to other replicas"))?;
            let now = self.local.view.load_full();
            if now.served_fingerprint() != view.served_fingerprint() || self.operations.recovery.is_fetching() {
                // Slots have moved during the wait, and what was written to them since was not sent here. Or the cache lacks keys (C10).
                return Box::pin(self.list_everywhere(&now, request, command.deadline, command.limit)).await;
            }
            let response = self.list_here(&request).map_err(|detail| Refusal::Internal { detail: Cow::Owned(detail.to_string()) })?;
            let entries = response.entries.into_iter().map(|entry| Listed::from(entry.listed)).collect();
            let page = ListingPage { entries, next: response.next, age_ms: response.age_ms, level: Level::Local, gone: response.gone };
            return Ok(self.page(request.session, page, command.limit));
        }
        self.list_everywhere(view, request, command.deadline, command.limit).await
    }

    /// Builds the response, with a session token that covers it.
    pub(crate) fn page(&self, mut session: Session, page: ListingPage, limit: usize) -> ListPage {
        let ListingPage { mut entries, mut next, age_ms, level, gone } = page;
        if entries.len() > limit {
            entries.truncate(limit);
            next = entries.last().map(|e| e.key.clone());
        }
        session.join(&gone);
        entries.iter().for_each(|entry| session.note(entry.version.node, entry.version.hlc));
        let session = Some(self.sessions.token(session));
        ListPage {
            entries,
            next,
            receipt: Receipt { consistency: level, region: self.local.me.region.clone(), age_ms, session, path: None },
        }
    }

    /// Assigns each slot to its nearest live replica.
    pub(super) fn assign_slots(&self, view: &ClusterView, ns: &Namespace) -> SlotAssignment {
        let mut nearest: BTreeMap<Vec<NodeId>, Option<NodeId>> = BTreeMap::new();
        let mut assignment = SlotAssignment::new();
        for slot in Slot::all() {
            let replicas = view.replicas(ns, slot).read;
            let node = *nearest.entry(replicas).or_insert_with_key(|replicas| self.local.mesh.rank(replicas).first().copied());
            if let Some(node) = node {
                assignment.entry(node).or_default().push(slot);
            }
        }
        assignment
    }

    /// Merges a page from several replicas. The page ends at the last key that all of them have covered, and the next page begins there, so
    /// no key is skipped.
    async fn list_everywhere(
        &self,
        view: &ClusterView,
        request: ListRequest,
        deadline: Instant,
        limit: usize,
    ) -> Result<ListPage, Refusal> {
        let began = Instant::now();
        let assignment = self.assign_slots(view, &request.ns);
        let pages = assignment.into_iter().map(|(node, slots)| {
            let request = ListRequest { slots: Some(slots), ..request.clone() };
            async move { self.list_at(node, &request, deadline).await.map_err(|e| e.at(node)) }
        });
        let pages = futures_util::future::try_join_all(pages).await;
        let pages = pages.map_err(|detail| Refusal::NoReplica { detail: Cow::Owned(detail.to_string()) })?;
        let complete_to = pages.iter().filter_map(|a| a.next.clone()).min();
        let spent_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let age_ms = pages.iter().map(|a| a.age_ms).reduce(|a, b| Some(a?.max(b?))).flatten().map(|age| age + spent_ms);
        let mut gone = Session::default();
        pages.iter().for_each(|response| gone.join(&response.gone));
        let mut merged: BTreeMap<Key, Listed> = BTreeMap::new();
        for entry in pages.into_iter().flat_map(|a| a.entries).map(|entry| Listed::from(entry.listed)) {
            if complete_to.as_ref().is_none_or(|bound| entry.key <= *bound) {
                merged.insert(entry.key.clone(), entry);
            }
        }
        let page = ListingPage { entries: merged.into_values().collect(), next: complete_to, age_ms, level: Level::Local, gone };
        Ok(self.page(request.session, page, limit))
    }

    /// Fetches one replica's listing.
    pub(crate) async fn list_at(&self, node: NodeId, request: &ListRequest, deadline: Instant) -> Result<ListResponse, ExchangeError> {
        if node == self.local.id() {
            return self.list_caught_up(request, deadline).await;
        }
        self.list_remote(node, request, deadline).await
    }

    pub(super) async fn list_remote(&self, node: NodeId, request: &ListRequest, deadline: Instant) -> Result<ListResponse, ExchangeError> {
        let budget = deadline.saturating_duration_since(Instant::now()).min(self.local.options.read_deadline);
        let body = wire::encode(request);
        let call = Call { service: wire::LIST, class: Traffic::Foreground, deadline: budget, body, retries: true };
        let bytes = self.local.mesh.ask(node, call).await?;
        wire::read(&bytes)
    }

    /// Serves a peer's list request.
    pub(crate) async fn serve_list(&self, body: &PeerBytes, deadline: Instant) -> Result<Bytes, ExchangeError> {
        Ok(wire::encode(&self.list_caught_up(&wire::read(body)?, deadline).await?))
    }

    async fn list_caught_up(&self, request: &ListRequest, deadline: Instant) -> Result<ListResponse, ExchangeError> {
        self.sessions.catch_up(&request.session, deadline).await.map_err(ExchangeError::Behind)?;
        let may_lack_keys = !request.dead && self.operations.recovery.is_fetching() && self.local.view.load().is_evictable(&request.ns);
        let complete_to = if may_lack_keys { Box::pin(self.complete_listing(request, deadline)).await } else { None };
        let mut response = self.list_here(request)?;
        if let Some(last) = complete_to.filter(|last| response.next.as_ref().is_none_or(|next| last < next)) {
            response.entries.retain(|entry| entry.listed.key <= last);
            response.next = Some(last);
        }
        Ok(response)
    }

    fn list_here(&self, request: &ListRequest) -> Result<ListResponse, ExchangeError> {
        // Of a slot that is not replicated to this node any more, the store holds only leftovers, which may have been deleted since (E7).
        let view = self.local.view.load_full();
        if request.slots.iter().flatten().any(|&slot| !view.receives_writes(self.local.id(), &request.ns, slot)) {
            return Err(ExchangeError::NotReplica);
        }
        let wanted = request.slots.as_ref().map(|slots| slots.iter().copied().collect::<BTreeSet<Slot>>());
        let want = |key: &Key| wanted.as_ref().is_none_or(|slots| slots.contains(&ClusterView::slot(&request.ns, key.as_bytes())));
        let limit = request.limit as usize;
        let (mut entries, mut next, mut gone) = (Vec::new(), request.after.clone(), Session::default());
        for _ in 0..LIST_ROUNDS {
            let after = next.as_ref().map(Key::as_bytes);
            let page = self.store.list(&request.ns, request.kind, &request.prefix, after, limit - entries.len(), &want)?;
            for item in page.items {
                let item = self.as_served(&view, request, item)?;
                let (version, bytes, expires_at) = (item.version, item.bytes, item.expires_at);
                let mut state =
                    ListedState { listed: wire::KeySummary { key: item.key, version, etag: None, bytes, expires_at }, live: item.live };
                if request.dead || self.is_visible(&state) {
                    state.listed.etag = self.listed_etag(request, &state.listed.key)?;
                    entries.push(state);
                } else {
                    gone.note(version.node, version.hlc);
                }
            }
            next = page.next;
            let key_bytes: usize = entries.iter().map(|entry| entry.listed.key.as_bytes().len()).sum();
            if next.is_none() || entries.len() >= limit || key_bytes > PAGE_KEY_BYTES_MAX {
                break;
            }
        }
        Ok(ListResponse { entries, next, age_ms: self.watermarks.age_ms(&view, &request.ns), gone })
    }

    /// A listed value as a read would return it. Only an object can have lost a part to a flush (R5), or have survived an eviction (C2).
    fn as_served(
        &self,
        view: &ClusterView,
        request: &ListRequest,
        item: isochrone_store::Listed,
    ) -> Result<isochrone_store::Listed, ExchangeError> {
        let ns = &request.ns;
        if request.kind != Kind::Value {
            return Ok(item);
        }
        let flush = self.local.flushes.of(ns);
        if let Some(flush) = flush.filter(|flush| item.version < *flush) {
            return Ok(isochrone_store::Listed { version: flush, bytes: 0, expires_at: None, live: false, ..item });
        }
        let invalidations = &self.local.flushes.invalidations;
        let is_object = isochrone_replica::is_object_version(item.version);
        if !is_object
            && invalidations.has_pending(ns)
            && invalidations.table().eviction_time_of(ns, item.key.as_bytes(), &[], item.version.hlc).is_some()
        {
            return Ok(invalidated(item));
        }
        let may_differ = is_object && (flush.is_some() || view.is_evictable(ns) || invalidations.has_pending(ns));
        if !may_differ || item.expires_at == Some(WallMicros(0)) {
            return Ok(item);
        }
        let key = item.key.as_bytes();
        let served = |record: &Record| {
            let record = self.local.flushes.after_flush(ns, record.clone());
            if invalidations.eviction_time(ns, key, &record).is_some() {
                return invalidated(item.clone());
            }
            // Sessions must cover the eviction of a key that is left out.
            let version = if record.expires_at() == Some(WallMicros(0)) { record.version } else { served_version(&record) };
            let bytes = written_bytes(&record).unwrap_or(item.bytes);
            isochrone_store::Listed { version, bytes, expires_at: record.expires_at(), ..item.clone() }
        };
        let name = StoredKey { slot: ClusterView::slot(ns, key), ns, kind: Kind::Value, key };
        Ok(self.store.with_record(name, Access::Peek, Selection::default(), served)?.unwrap_or(item))
    }

    /// The `ETag` of a typed key. `None` for a plain value.
    fn listed_etag(&self, request: &ListRequest, key: &Key) -> Result<Option<u128>, ExchangeError> {
        if request.kind == Kind::Value {
            return Ok(None);
        }
        let slot = ClusterView::slot(&request.ns, key.as_bytes());
        let record = self.store.get(slot, &request.ns, request.kind, key.as_bytes())?;
        Ok(self.visible_datum(record.as_ref()).as_ref().map(etag_of))
    }
}

/// A listed value that an invalidation has removed (F5).
fn invalidated(item: isochrone_store::Listed) -> isochrone_store::Listed {
    isochrone_store::Listed { bytes: 0, expires_at: None, live: false, ..item }
}

/// The size of a value that was written whole, however it is stored (C2), or zero for a remote string (C8). `None` for other states, which
/// are listed with their stored size.
pub(super) fn written_bytes(record: &Record) -> Option<u64> {
    if lacks_bytes(record) {
        return Some(0);
    } else if record.as_object().is_some() && isochrone_replica::is_object_version(served_version(record)) && !is_cached_value(record) {
        return None;
    }
    Some(record.clone().into_visible(WallMicros(0), 0)?.value.len() as u64)
}
