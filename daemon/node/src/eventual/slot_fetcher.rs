//! Slot moves. A new replica fetches (*fills*) the slot from an existing one, and the council completes the move once all new replicas have
//! it.
//!
//! One source is enough for every write to arrive eventually. A write leaves the log of the daemon that accepted it only when every replica
//! has it, and a source serves a fetch only once it knows of the move. Writes that the source acknowledged before then are in the fetched
//! pages. Its later acknowledgements carry the new epoch, so the accepting daemon also sends those writes to the new replica (see
//! `Delivery`).
//!
//! The new replica still runs anti-entropy with other old replicas before the slot counts as filled. A write at level `quorum` was
//! acknowledged once a majority of the old replicas had it. Only a node that has read such a majority is sure to have all those writes.
//! That ensures that a majority of the new replicas has them as soon as the move completes.
//!
//! Each table has its own replicas (P8), so a slot is fetched in parts: one for the namespaces of each table.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use isochrone_council::{Command, Role, SlotClass};
use isochrone_gossip::{Call, PeerBytes, ServiceId, Traffic};
use isochrone_ident::{Epoch, Hlc, Key, Kind, Namespace, NodeId, Slot, lock};
use isochrone_store::Store;
use isochrone_store::internal::{BoundedPage, ReplicaStore};

use crate::cluster::format::INDEXED_COLLECTIONS;
use crate::cluster::layout::{ReplicaLayout, TableLayouts, TableNamespaces};
use crate::cluster::local::LocalNode;
use crate::cluster::view::ClusterView;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::announcements::is_announced;
use crate::eventual::leftovers::Leftovers;
use crate::eventual::merge::StateExchange;
use crate::eventual::pull::{NAMES_MAX, RecordName};
use crate::eventual::repair::AntiEntropy;
use crate::wire::error::ExchangeError;
use crate::wire::{self, FetchRequest, FetchResponse, FilledRequest, FilledResponse, SlotPage};

/// Slots per fetch. Most slots of a young cluster are empty, and one round trip for each would take minutes.
const SLOTS_PER_FETCH: usize = 1024;
/// The number of concurrent fetches.
const CONCURRENT_FETCHES: usize = 4;
/// The delay after a failed fetch, and between checks of a move's progress.
const PAUSE: Duration = Duration::from_millis(200);

/// How often the replica that may have the only copy of a string is asked again before another.
const FIRST_SOURCE_RETRIES: usize = 10;

/// A position in a slot: the key after which a page begins.
pub(super) type SlotCursor = Option<(Namespace, Kind, Key)>;

/// Fetches the slots that this node gains from their current replicas.
pub(crate) struct SlotFetcher {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) states: Arc<StateExchange>,
    pub(crate) anti_entropy: Arc<AntiEntropy>,
    pub(crate) filled: Mutex<FetchedSlots>,
    pub(crate) store: Store,
}

/// The slots that this node has filled in the move from one epoch. Kept only in memory, so they are fetched again after a restart.
#[derive(Default)]
pub(crate) struct FetchedSlots {
    epoch: Epoch,
    slots: BTreeSet<Slot>,
    /// The progress in the slots that are not filled yet, for the namespaces of each table.
    parts: BTreeMap<TableNamespaces, PartProgress>,
}

#[derive(Default)]
struct PartProgress {
    /// The slots that are fully fetched but not yet compared with other replicas, each with its source.
    fetched: BTreeMap<Slot, NodeId>,
    done: BTreeSet<Slot>,
}

impl FetchedSlots {
    fn at(&mut self, epoch: Epoch) -> &mut Self {
        if self.epoch != epoch {
            *self = Self { epoch, ..Self::default() };
        }
        self
    }

    fn part(&mut self, namespaces: &TableNamespaces) -> &mut PartProgress {
        self.parts.entry(namespaces.clone()).or_default()
    }
}

/// One move, as a view of the cluster has it. A new cluster file may regroup namespaces meanwhile, but it changes no key's replicas.
struct Move<'a> {
    context: &'a SlotFetcher,
    view: &'a ClusterView,
    tables: Vec<TableLayouts<'a>>,
}

impl Move<'_> {
    /// Records that a table's part of `slots` is complete. A slot is filled once all of its parts are.
    fn complete_part(&self, table: &TableLayouts<'_>, slots: impl IntoIterator<Item = Slot>) {
        let mut filled = lock(&self.context.filled);
        let filled = filled.at(self.view.epoch());
        let slots = Vec::from_iter(slots);
        let part = filled.part(&table.namespaces);
        for slot in &slots {
            part.fetched.remove(slot);
            part.done.insert(*slot);
        }
        self.record_filled(filled, &slots);
    }

    fn record_filled(&self, filled: &mut FetchedSlots, slots: &[Slot]) {
        let done = Vec::from_iter(self.tables.iter().map(|table| filled.parts.get(&table.namespaces).map(|part| &part.done)));
        let is_done = |slot: &Slot| {
            let mut parts = self.tables.iter().zip(&done);
            parts.all(|(table, done)| done.is_some_and(|done| done.contains(slot)) || !table.is_joining(self.context.local.id(), *slot))
        };
        filled.slots.extend(slots.iter().copied().filter(is_done));
    }
}

/// Fetches the slots that this node gains. Runs forever.
pub(crate) async fn fetch_gained_slots(context: Arc<SlotFetcher>) {
    let mut changed = context.local.view_changed.subscribe();
    loop {
        changed.borrow_and_update();
        let view = context.local.view.load_full();
        let epoch = view.epoch();
        let todo: Vec<Slot> = {
            let mut filled = lock(&context.filled);
            let done = &filled.at(epoch).slots;
            view.slots_to_fetch().into_iter().filter(|slot| !done.contains(slot)).collect()
        };
        if todo.is_empty() {
            if changed.changed().await.is_err() {
                return;
            }
            continue;
        }
        let moving = Move { context: &context, view: &view, tables: view.tables() };
        let batches = Vec::from_iter(batches(&moving, &todo).into_iter().map(|batch| fetch_batch(&moving, batch)));
        let outcomes = futures_util::stream::iter(batches).buffer_unordered(CONCURRENT_FETCHES);
        let failure = outcomes.fold(None, async |failure: Option<ExchangeError>, outcome| outcome.err().or(failure)).await;
        if let Some(reason) = failure {
            tracing::info!(%epoch, %reason, "cannot fetch some moving slots yet; retrying");
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Slots of one table that can be fetched from the same replicas.
struct FetchBatch {
    /// An index into [`Move::tables`].
    table: usize,
    sources: Vec<NodeId>,
    slots: VecDeque<Slot>,
}

fn batches(moving: &Move<'_>, todo: &[Slot]) -> Vec<FetchBatch> {
    let Move { context, view, tables } = moving;
    let mut filled = lock(&context.filled);
    let filled = filled.at(view.epoch());
    // Namespaces may have been regrouped since their parts were fetched.
    moving.record_filled(filled, todo);
    let mut parts = Vec::new();
    for (index, table) in tables.iter().enumerate() {
        let done = &filled.part(&table.namespaces).done;
        parts.extend(
            todo.iter().filter(|slot| table.is_joining(context.local.id(), **slot) && !done.contains(slot)).map(|slot| (index, *slot)),
        );
    }
    let mut by_sources: BTreeMap<(usize, Vec<NodeId>), Vec<Slot>> = BTreeMap::new();
    let has_remote_strings = view.namespaces().any(|spec| is_announced(&context.local, view, &spec.name));
    for (table, slot) in parts {
        let mut sources = context.local.mesh.rank(&view.sources(&tables[table], slot));
        if has_remote_strings && let Some(next) = tables[table].layouts.last().and_then(|widest| widest.next(slot)) {
            // The replica that leaves may be the only one with the bytes of a string (C8).
            sources.sort_by_key(|source| !context.local.is_reachable(*source) || next.clone().any(|replica| replica == *source));
            // It refuses until it has learned of the move, so it gets several attempts.
            if let Some(&first) = sources.first() {
                sources.splice(..0, [first; FIRST_SOURCE_RETRIES]);
            }
        }
        by_sources.entry((table, sources)).or_default().push(slot);
    }
    let split = |((table, sources), slots): ((usize, Vec<NodeId>), Vec<Slot>)| {
        let batch = |slots: &[Slot]| FetchBatch { table, sources: sources.clone(), slots: slots.iter().copied().collect() };
        slots.chunks(SLOTS_PER_FETCH).map(batch).collect::<Vec<FetchBatch>>()
    };
    by_sources.into_iter().flat_map(split).collect()
}

/// Fetches slots from the nearest replica that responds. Slots that one source has completed are not requested from the next.
async fn fetch_batch(moving: &Move<'_>, mut batch: FetchBatch) -> Result<(), ExchangeError> {
    let context = moving.context;
    let epoch = moving.view.epoch();
    let table = &moving.tables[batch.table];
    let mut failure = ExchangeError::Unavailable("the slots have no remaining replica");
    for (source, slots) in fetched_before(context, epoch, &table.namespaces, &mut batch.slots) {
        compare_with_majority(moving, table, source, &slots).await?;
    }
    if batch.slots.is_empty() {
        return Ok(());
    }
    if batch.sources.is_empty() {
        let slots: Vec<u16> = batch.slots.iter().map(|slot| slot.number()).collect();
        tracing::warn!(?slots, "no other replica of these slots remains; continuing with the local data");
        moving.complete_part(table, batch.slots);
        return Ok(());
    }
    let mut previous = None;
    for source in std::mem::take(&mut batch.sources) {
        if previous.replace(source) == Some(source) {
            if !context.local.is_reachable(source) {
                continue;
            }
            tracing::debug!(%failure, "cannot fetch from the preferred replica; retrying");
            tokio::time::sleep(PAUSE).await;
        }
        let all: Vec<Slot> = batch.slots.iter().copied().collect();
        let outcome = fetch_from(context, source, epoch, &table.namespaces, &mut batch.slots).await;
        let full = &all[..all.len() - batch.slots.len()];
        lock(&context.filled).at(epoch).part(&table.namespaces).fetched.extend(full.iter().map(|&slot| (slot, source)));
        compare_with_majority(moving, table, source, full).await?;
        match outcome {
            Ok(()) => return Ok(()),
            Err(reason) => failure = reason.at(source),
        }
    }
    Err(failure)
}

/// Removes the slots that an earlier attempt fetched from `slots`, and returns them grouped by source.
fn fetched_before(
    context: &SlotFetcher,
    epoch: Epoch,
    namespaces: &TableNamespaces,
    slots: &mut VecDeque<Slot>,
) -> BTreeMap<NodeId, Vec<Slot>> {
    let mut filled = lock(&context.filled);
    let fetched = &filled.at(epoch).part(namespaces).fetched;
    let mut by_source: BTreeMap<NodeId, Vec<Slot>> = BTreeMap::new();
    slots.retain(|slot| match fetched.get(slot) {
        Some(&source) => {
            by_source.entry(source).or_default().push(*slot);
            false
        }
        None => true,
    });
    by_source
}

/// Compares slots fetched from `source` with other replicas until a majority of the old replicas has been read. Then marks them as filled.
async fn compare_with_majority(moving: &Move<'_>, table: &TableLayouts<'_>, source: NodeId, slots: &[Slot]) -> Result<(), ExchangeError> {
    let context = moving.context;
    let view = context.local.view.load_full();
    let mut by_peer: BTreeMap<NodeId, Vec<Slot>> = BTreeMap::new();
    for &slot in slots {
        for peer in majority_peers(context, &view, table, source, slot) {
            by_peer.entry(peer).or_default().push(slot);
        }
    }
    for (peer, slots) in by_peer {
        let comparison = context.anti_entropy.comparison_with(peer, None, true);
        context.anti_entropy.repair_slots(&comparison, &slots).await.map_err(|reason| reason.at(peer))?;
    }
    // A crash after the move must not bring the leftovers back.
    context.store.sync().await?;
    moving.complete_part(table, slots.iter().copied());
    Ok(())
}

/// The old replicas that form a majority together with `source`. Considers only current members, and prefers connected ones, then the
/// nearest.
fn majority_peers(context: &SlotFetcher, view: &ClusterView, table: &TableLayouts<'_>, source: NodeId, slot: Slot) -> BTreeSet<NodeId> {
    let mut others = BTreeSet::new();
    for layout in &table.layouts {
        let old: Vec<NodeId> = layout.readers(slot).collect();
        if old.contains(&context.local.id()) {
            continue;
        }
        let left: Vec<NodeId> = old.iter().copied().filter(|n| *n != source && view.members.contains_key(n)).collect();
        let mut ranked = context.local.mesh.rank(&left);
        ranked.sort_by_key(|&node| !context.local.mesh.is_connected(node));
        others.extend(ranked.into_iter().take(old.len() / 2));
    }
    others
}

/// Fetches pages from one source until `slots` is empty. Completed slots are removed from `slots`.
async fn fetch_from(
    context: &SlotFetcher,
    source: NodeId,
    epoch: Epoch,
    namespaces: &TableNamespaces,
    slots: &mut VecDeque<Slot>,
) -> Result<(), ExchangeError> {
    context.states.fetch_uses(source, slots.make_contiguous()).await?;
    let mut after: SlotCursor = None;
    while !slots.is_empty() {
        let _hold = context.watermarks.hold_tombstones();
        let stable = context.watermarks.highest_stable();
        let request = FetchRequest { slots: slots.iter().copied().collect(), after: after.clone(), epoch };
        let (mut response, streamed) = fetch(context, source, request, namespaces).await?;
        // The source may be a new member, which has yet to learn the stable time.
        response.stable_through = response.stable_through.max(stable);
        let bytes: usize = response.pages.iter().flat_map(|p| &p.entries).map(|e| e.record.bytes() + e.key.as_bytes().len()).sum();
        let remote_strings = context.states.strings_read_elsewhere(response.pages.iter().flat_map(|page| &page.entries));
        for name in &streamed {
            Box::pin(fetch_collection(context, source, name, response.stable_through)).await?;
        }
        after = commit_pages(context, source, namespaces, slots, after, response, &streamed).await?;
        pace(context, bytes).await;
        // C8: without their bytes, the new replica would turn its region's hits into misses.
        for names in remote_strings.chunks(NAMES_MAX) {
            pace(context, context.states.fill_remote_strings(None, names.to_vec()).await).await;
        }
    }
    Ok(())
}

/// Fetches a large collection that a page has left out (R16). The source has every write up to `stable`.
async fn fetch_collection(context: &SlotFetcher, source: NodeId, name: &RecordName, stable: Hlc) -> Result<(), ExchangeError> {
    let states = &context.states;
    if !states.may_store_parts(name) {
        let (lacking, bytes) = states.pull_collection(source, name).await?;
        states.merge(Some(source), Vec::from_iter(lacking)).await?;
        pace(context, bytes).await;
        return Ok(());
    }
    let mut parts = states.open_collection(source, name).await?;
    let mut is_first = true;
    while let Some(part) = parts.next().await? {
        if std::mem::take(&mut is_first) {
            context.keep_recent_parts(name, &part.record, stable).await?;
        }
        let bytes = part.record.bytes();
        states.merge(Some(source), vec![part]).await?;
        pace(context, bytes).await;
    }
    Ok(())
}

/// Counts fetched bytes, and pauses to keep the move within its rate.
async fn pace(context: &SlotFetcher, bytes: usize) {
    metrics::counter!("isochrone_node_fill_bytes_total").increment(bytes as u64);
    let seconds = bytes as f64 * CONCURRENT_FETCHES as f64 / context.local.options.move_bytes_per_second.max(1) as f64;
    tokio::time::sleep(Duration::from_secs_f64(seconds.min(5.0))).await;
}

/// Commits the pages. Returns the position at which to continue in the first remaining slot.
async fn commit_pages(
    context: &SlotFetcher,
    source: NodeId,
    namespaces: &TableNamespaces,
    slots: &mut VecDeque<Slot>,
    after: SlotCursor,
    response: FetchResponse,
    streamed: &[RecordName],
) -> Result<SlotCursor, ExchangeError> {
    let (mut place, mut full) = (after, 0);
    let mut entries = Vec::new();
    let mut leftovers = Leftovers::default();
    if response.pages.is_empty() {
        return Err(ExchangeError::Protocol("the response contains no page"));
    }
    for page in response.pages {
        if slots.get(full) != Some(&page.slot) {
            return Err(ExchangeError::Protocol("the response has a slot's page out of order"));
        }
        context.find_leftovers(namespaces, &place, &page, streamed, response.stable_through, &mut leftovers)?;
        entries.extend(page.entries);
        place = page.next;
        if place.is_some() {
            break;
        }
        full += 1;
    }
    if !leftovers.to_drop.is_empty() {
        context.store.forget(std::mem::take(&mut leftovers.to_drop)).await?;
    }
    context.states.merge(Some(source), entries).await?;
    context.drop_outdated_parts(&leftovers, response.stable_through).await?;
    slots.drain(..full);
    Ok(place)
}

/// Also returns the names of the large collections that the pages leave out.
async fn fetch(
    context: &SlotFetcher,
    source: NodeId,
    request: FetchRequest,
    namespaces: &TableNamespaces,
) -> Result<(FetchResponse, Vec<RecordName>), ExchangeError> {
    let (service, body) = if *namespaces == TableNamespaces::ALL && !context.local.has_format(INDEXED_COLLECTIONS) {
        (wire::FETCH, wire::encode(&request))
    } else {
        (wire::FETCH_TABLE, wire::encode(&(request, namespaces)))
    };
    let call = Call { service, class: Traffic::Bulk, deadline: context.local.options.read_deadline, body, retries: true };
    let bytes = context.local.call_for_states(source, call).await?;
    if service == wire::FETCH { Ok((wire::read(&bytes)?, Vec::new())) } else { wire::read(&bytes) }
}

impl SlotFetcher {
    /// Serves a fetch from a new replica.
    pub(crate) fn serve_fetch(&self, service: ServiceId, body: &PeerBytes) -> Result<Bytes, ExchangeError> {
        let (request, namespaces): (FetchRequest, _) =
            if service == wire::FETCH { (wire::read(body)?, TableNamespaces::ALL) } else { wire::read(body)? };
        let view = self.local.view.load();
        if view.epoch() != request.epoch || !view.placement.eventual.is_moving() {
            return Err(ExchangeError::OtherPlacement { here: view.epoch(), asked: request.epoch });
        }
        let layout = match &namespaces {
            TableNamespaces::Except(_) => ReplicaLayout { class: &view.placement.eventual, count: usize::MAX },
            TableNamespaces::Only(own) => {
                // One that is unknown here may have been removed, or may be too new to have a key here.
                let Some(known) = own.iter().find_map(|ns| view.namespace(ns)) else { return Err(ExchangeError::NotReplica) };
                view.layout_of(known)
            }
        };
        if request.slots.iter().any(|&slot| !layout.readers(slot).any(|reader| reader == self.local.id())) {
            return Err(ExchangeError::NotReplica);
        }
        // Read before the scan, so that the scan contains every stable write or one that supersedes it.
        let stable_through = self.watermarks.highest_stable();
        let (mut after, mut left, mut pages) = (request.after, self.local.options.page_bytes, Vec::new());
        let whole_bytes_max = if service == wire::FETCH { usize::MAX } else { self.states.whole_collection_bytes_max() };
        let is_wanted = |ns: &Namespace| !view.is_removed(ns) && namespaces.contains(ns);
        let mut streamed = Vec::new();
        for slot in request.slots {
            let after = after.take();
            // Scanning an empty slot reads the next slot's first record. That record may be large, and a thousand slots may all read it.
            let BoundedPage { mut page, omitted } = match self.store.slot_totals(slot).keys {
                0 => BoundedPage::default(),
                _ => self.store.scan_bounded(slot, after.as_ref(), left, whole_bytes_max)?,
            };
            streamed.extend(omitted.into_iter().filter(|(ns, ..)| is_wanted(ns)));
            left = left.saturating_sub(page.entries.iter().map(|e| e.record.bytes() + e.key.as_bytes().len()).sum());
            page.entries.retain(|entry| is_wanted(&entry.ns));
            let is_partial = page.next.is_some();
            pages.push(SlotPage { slot, entries: page.entries, next: page.next });
            if is_partial || left == 0 {
                break;
            }
        }
        let response = FetchResponse { pages, stable_through };
        Ok(if service == wire::FETCH { wire::encode(&response) } else { wire::encode(&(response, streamed)) })
    }

    /// Reports the filled slots to the council leader, which drives the move.
    pub(crate) fn serve_fetched_slots(&self, body: &PeerBytes) -> Result<Bytes, ExchangeError> {
        let request: FilledRequest = wire::read(body)?;
        let slots = if self.local.view.load().epoch() == request.epoch {
            lock(&self.filled).at(request.epoch).slots.iter().copied().collect()
        } else {
            Vec::new()
        };
        Ok(wire::encode(&FilledResponse { slots }))
    }

    async fn request_fetched_slots(&self, node: NodeId, epoch: Epoch) -> BTreeSet<Slot> {
        let body = wire::encode(&FilledRequest { epoch });
        let response = if node == self.local.id() {
            self.serve_fetched_slots(&PeerBytes::own(body)).map(PeerBytes::own)
        } else {
            let call = Call {
                service: wire::FILLED,
                class: Traffic::Foreground,
                deadline: self.local.options.read_deadline,
                body,
                retries: false,
            };
            self.local.mesh.ask(node, call).await.map_err(ExchangeError::from)
        };
        let slots = response.and_then(|bytes| wire::read::<FilledResponse>(&bytes)).map(|a| a.slots);
        slots.unwrap_or_default().into_iter().collect()
    }
}

/// On the council leader, completes the move of each slot whose new replicas have all filled it. Runs forever.
pub(crate) async fn drive(context: Arc<SlotFetcher>) {
    let mut changed = context.local.view_changed.subscribe();
    loop {
        changed.borrow_and_update();
        let moving = context.local.view.load().placement.eventual.is_moving();
        if moving && context.local.council.status().role == Role::Leader {
            complete(&context).await;
            let _ = tokio::time::timeout(PAUSE, changed.changed()).await;
        } else if tokio::time::timeout(PAUSE * 5, changed.changed()).await.is_ok_and(|c| c.is_err()) {
            return;
        }
    }
}

async fn complete(context: &SlotFetcher) {
    let view = context.local.view.load_full();
    let from = view.epoch();
    let waiting: Vec<(Slot, Vec<NodeId>)> = view
        .placement
        .eventual
        .moving_slots()
        .map(|slot| (slot, view.joiners(slot).into_iter().filter(|n| view.members.contains_key(n)).collect()))
        .collect();
    let nodes: BTreeSet<NodeId> = waiting.iter().flat_map(|(_, joiners)| joiners.iter().copied()).collect();
    let calls = nodes.into_iter().map(|node| async move { (node, context.request_fetched_slots(node, from).await) });
    let filled: BTreeMap<NodeId, BTreeSet<Slot>> = futures_util::future::join_all(calls).await.into_iter().collect();
    let is_done = |slot: &Slot, joiners: &[NodeId]| joiners.iter().all(|n| filled.get(n).is_some_and(|f| f.contains(slot)));
    let slots: Vec<Slot> = waiting.iter().filter(|(slot, joiners)| is_done(slot, joiners)).map(|(slot, _)| *slot).collect();
    metrics::gauge!("isochrone_node_slots_waiting_to_move").set((waiting.len() - slots.len()) as f64);
    if slots.is_empty() {
        return;
    }
    let command = Command::Moved { class: SlotClass::Eventual, from, slots };
    if let Err(error) = context.local.council.propose(command, context.local.options.propose_deadline).await {
        tracing::info!(%error, "cannot complete the move of filled slots yet; retrying");
    }
}
