//! Strings whose bytes only other replicas have (C8): fetching the bytes, handing them over, and evicting a key that has none anywhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use isochrone_gossip::Traffic;
use isochrone_ident::{Hlc, Kind, NodeId, Slot, lock};
use isochrone_replica::Entry;
use isochrone_replica::internal::{lacks_bytes, string_of};
use isochrone_store::internal::{CachedKey, KeyTag, ReplicatedCache};
use tokio::time::{sleep, timeout};

use super::messages::CacheRequest;
use super::uses::TAGS_MAX;
use crate::cluster::view::ClusterView;
use crate::eventual::announcements::is_announced;
use crate::eventual::merge::StateExchange;
use crate::eventual::pull::RecordName;
use crate::options::Mutation;
use crate::wire;
use crate::wire::cache::KeyTags;

const AUDIT_PAUSE: Duration = Duration::from_millis(200);
const AUDITED_SLOTS_AT_ONCE: usize = 64;
/// A stopping daemon hands over bytes for this long.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);
const HANDED_OVER_AT_ONCE: usize = 64;
const CONCURRENT_HAND_OVERS: usize = 32;

/// The strings whose bytes no replica may have any more.
#[derive(Default)]
pub(crate) struct ByteAudits(Mutex<AuditRequests>);

#[derive(Default)]
struct AuditRequests {
    tags: Vec<KeyTag>,
    all: bool,
}

impl ByteAudits {
    pub(super) fn request(&self, tags: impl Iterator<Item = KeyTag>) {
        let mut requests = lock(&self.0);
        requests.tags.extend(tags);
        requests.all |= requests.tags.len() > TAGS_MAX;
        requests.tags.truncate(TAGS_MAX);
    }

    /// The audit waits until every member is reachable.
    pub(super) fn request_all(&self) {
        lock(&self.0).all = true;
    }
}

fn tag_of((ns, _, key): &RecordName) -> KeyTag {
    KeyTag::of(ClusterView::slot(ns, key.as_bytes()), key.as_bytes())
}

impl StateExchange {
    fn lacks_bytes(&self, name @ (ns, _, key): &RecordName) -> bool {
        self.store.has_bytes(tag_of(name).slot(), ns, key.as_bytes()) == Some(false)
    }

    /// Returns the first record with its bytes that another replica has of a key. Stores nothing.
    pub(crate) async fn find_bytes(&self, name: RecordName) -> Option<Entry> {
        let replicas = self.reachable_replicas(&self.local.view.load(), &name.0, tag_of(&name).slot());
        for replica in self.local.mesh.rank(&replicas) {
            let Ok(page) = self.pull_page_of(wire::PULL, replica, std::slice::from_ref(&name), Traffic::Foreground).await else { continue };
            if let Some(entry) = page.entries.into_iter().find(|entry| string_of(&entry.record).is_some()) {
                return Some(entry);
            }
        }
        None
    }

    /// Stores the bytes that this replica lacks of the keys. It tries `holder`, and then the nearest replicas. Returns their size.
    pub(crate) async fn fill_remote_strings(&self, holder: Option<NodeId>, mut names: Vec<RecordName>) -> usize {
        names.retain(|name| self.lacks_bytes(name));
        if names.is_empty() {
            return 0;
        }
        let mut received = 0;
        let view = self.local.view.load_full();
        let replicas_of = |name: &RecordName| self.reachable_replicas(&view, &name.0, tag_of(name).slot());
        let replicas = BTreeSet::from_iter(names.iter().flat_map(replicas_of).filter(|replica| Some(*replica) != holder));
        for source in holder.into_iter().chain(self.local.mesh.rank(&Vec::from_iter(replicas))) {
            let wanted = Vec::from_iter(names.iter().filter(|name| Some(source) == holder || replicas_of(name).contains(&source)).cloned());
            self.fill_from(source, &wanted, &mut received).await;
            names.retain(|name| self.lacks_bytes(name));
        }
        self.audits.request(names.iter().map(tag_of));
        received
    }

    /// The fetched strings that lack their bytes, in slots of which no neighbour is a replica. This region reads those from other regions.
    pub(crate) fn strings_read_elsewhere<'a>(&self, entries: impl Iterator<Item = &'a Entry>) -> Vec<RecordName> {
        let view = self.local.view.load();
        let names = entries.filter(|entry| lacks_bytes(&entry.record)).map(|entry| (entry.ns.clone(), entry.kind, entry.key.clone()));
        names.filter(|name| !view.neighbours.iter().any(|node| view.is_full(*node, &name.0, tag_of(name).slot()))).collect()
    }

    async fn fill_from(&self, source: NodeId, mut names: &[RecordName], received: &mut usize) -> Option<()> {
        while !names.is_empty() {
            let _hold = self.watermarks.hold_tombstones();
            let mut page = self.pull_page_of(wire::PULL, source, names, Traffic::Foreground).await.ok()?;
            names = &names[page.looked_at..];
            *received += page.received;
            page.entries.retain(|Entry { ns, kind, key, record }| {
                string_of(record).is_some() && self.lacks_bytes(&(ns.clone(), *kind, key.clone()))
            });
            metrics::counter!("isochrone_node_feed_fetched_values_total").increment(page.entries.len() as u64);
            self.observe_times(&page.entries).ok()?;
            self.store.commit(self.write_set(page.entries.into_iter().map(|entry| self.placed(entry)).collect())).await.ok()?;
        }
        Some(())
    }

    /// Has the replicas that will stand in for this daemon fetch its strings, those that are in use first.
    pub(crate) async fn hand_over_bytes(&self) {
        let view = self.local.view.load_full();
        let has_own_bytes = view.namespaces().any(|spec| is_announced(&self.local, &view, &spec.name));
        if !has_own_bytes || view.neighbours.is_empty() || self.local.options.has_planted_bug(Mutation::StandInWithoutBytes) {
            return;
        }
        self.announcements.stop_withholding();
        let hand_over = async {
            for was_used in [true, false] {
                let requests = Slot::all().step_by(AUDITED_SLOTS_AT_ONCE).flat_map(|first| self.hand_over_requests(&view, first, was_used));
                let call = |(stand_in, request)| async move { drop(self.call_cache::<()>(stand_in, &request).await) };
                stream::iter(requests).for_each_concurrent(CONCURRENT_HAND_OVERS, call).await;
            }
        };
        if timeout(HAND_OVER_TIMEOUT, hand_over).await.is_err() {
            tracing::info!("not all cached values were handed over in time; the others are misses until this daemon is back");
        }
    }

    fn hand_over_requests(&self, view: &ClusterView, first: Slot, was_used: bool) -> Vec<(NodeId, CacheRequest)> {
        let mut by_stand_in: BTreeMap<NodeId, Vec<RecordName>> = BTreeMap::new();
        for slot in Slot::all().skip(first.index()).take(AUDITED_SLOTS_AT_ONCE) {
            for held in self.store.cached_keys(slot, None) {
                if !held.lacks_bytes
                    && held.was_used == was_used
                    && is_announced(&self.local, view, &held.ns)
                    && let Some(stand_in) = self.reachable_replicas(view, &held.ns, slot).first()
                {
                    by_stand_in.entry(*stand_in).or_default().push((held.ns, Kind::Value, held.key));
                }
            }
        }
        let mut requests = Vec::new();
        for (stand_in, names) in by_stand_in {
            requests.extend(names.chunks(HANDED_OVER_AT_ONCE).map(|names| (stand_in, CacheRequest::FetchBytes(names.to_vec()))));
        }
        requests
    }

    pub(super) fn serve_held_bytes(&self, tags: KeyTags) -> KeyTags {
        let mut tags = tags.into_tags();
        tags.retain(|tag| self.store.cached_keys(tag.slot(), Some(*tag)).iter().any(|held| !held.lacks_bytes));
        KeyTags::of(tags)
    }

    /// Evicts the strings whose bytes no replica has. It checks all of them after a recovery and after a move. Runs forever.
    pub(crate) async fn audit_remote_strings(self: Arc<Self>) {
        let mut epoch = self.local.view.load().epoch();
        let mut all_after = None;
        loop {
            sleep(if self.store.has_remote_strings() { AUDIT_PAUSE } else { 5 * AUDIT_PAUSE }).await;
            let AuditRequests { tags, all } = std::mem::take(&mut *lock(&self.audits.0));
            if std::mem::replace(&mut epoch, self.local.view.load().epoch()) != epoch || all {
                all_after.get_or_insert(self.local.stamps.last());
            }
            self.audit(tags.into_iter().flat_map(|tag| self.store.cached_keys(tag.slot(), Some(tag))).collect(), Hlc(u64::MAX)).await;
            // The bytes of a later write may still be on their way.
            let stable = self.watermarks.stable();
            if all_after.take_if(|after| *after <= stable).is_some() && self.store.has_remote_strings() {
                let mut keys = Vec::new();
                for slot in Slot::all() {
                    keys.extend(self.store.cached_keys(slot, None));
                    if keys.len() >= TAGS_MAX / 4 {
                        self.audit(std::mem::take(&mut keys), stable).await;
                    }
                }
                self.audit(keys, stable).await;
            }
        }
    }

    async fn audit(&self, keys: Vec<CachedKey>, through: Hlc) {
        let view = self.local.view.load_full();
        let mut orphans = Vec::new();
        let mut by_replica: BTreeMap<NodeId, Vec<KeyTag>> = BTreeMap::new();
        for held in keys.into_iter().filter(|held| held.lacks_bytes && held.version.hlc <= through) {
            let name = (held.ns, Kind::Value, held.key);
            let tag = tag_of(&name);
            // A former replica's key may have been deleted long ago.
            if !view.needs_writes(self.local.id(), &name.0, tag.slot()) {
                continue;
            }
            for replica in view.write_receivers(&name.0, tag.slot()).filter(|replica| *replica != self.local.id()) {
                by_replica.entry(replica).or_default().push(tag);
            }
            orphans.push((name, held.version.hlc));
        }
        let held_at = |(replica, tags): (NodeId, Vec<KeyTag>)| async move {
            if self.local.is_reachable(replica)
                && let Ok(held) = self.call_cache::<KeyTags>(replica, &CacheRequest::HeldBytes(KeyTags::of(tags.clone()))).await
            {
                return held.into_tags();
            }
            // An unreachable replica counts as a holder.
            self.audits.request_all();
            tags
        };
        let held = BTreeSet::from_iter(join_all(by_replica.into_iter().map(held_at)).await.into_iter().flatten());
        orphans.retain(|(name, _)| !held.contains(&tag_of(name)) && self.lacks_bytes(name));
        if self.evict(orphans).await.is_err() {
            self.audits.request_all();
        }
    }
}
