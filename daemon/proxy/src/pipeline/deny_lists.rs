//! The sets in the key-value store that `deny` names. One that has not been read is not empty: its sites admit no client until it is (I8).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use crate::cluster::CacheCluster;
use crate::planted::PlantedBug;
use crate::route::{AddressSet, Table};

struct DenyList {
    members: Vec<Bytes>,
    addresses: AddressSet,
}

/// The lists that have been read, by name.
#[derive(Default)]
pub(super) struct DenyLists {
    lists: ArcSwap<BTreeMap<String, Arc<DenyList>>>,
    lists_changed: Notify,
    /// Notified when sites are activated, which may name other lists.
    pub(super) sites_changed: Notify,
}

impl DenyLists {
    /// Whether one of these lists has the client. `None` if that depends on one that has not been read.
    pub(super) fn contain(&self, names: &[String], client: IpAddr) -> Option<bool> {
        let lists = self.lists.load();
        let mut result = Some(false);
        for name in names {
            match lists.get(name) {
                Some(list) if list.addresses.contains(client) => return Some(true),
                None if !PlantedBug::UnreadDenyListIsEmpty.is_planted() => result = None,
                _ => {}
            }
        }
        result
    }

    /// Waits until these lists have been read. Returns whether they have.
    pub(super) async fn wait_until_read(&self, names: &[String], timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        loop {
            let changed = self.lists_changed.notified();
            if names.iter().all(|name| self.lists.load().contains_key(name)) {
                return true;
            }
            if timeout_at(deadline, changed).await.is_err() {
                return false;
            }
        }
    }

    /// Reads each list of the active sites once per heartbeat, for ever. One that cannot be read stays as it was, and delays no other.
    pub(super) async fn follow(&self, table: &ArcSwap<Table>, cluster: &CacheCluster) {
        let read = async |name: String, pause: Duration| {
            sleep(pause).await;
            let members = cluster.peers.read_set(&name).await;
            (name, members)
        };
        let first_pause = if PlantedBug::UnreadDenyListIsEmpty.is_planted() { cluster.options.heartbeat } else { Duration::ZERO };
        let mut reads = FuturesUnordered::new();
        let mut followed = BTreeSet::new();
        let mut named: BTreeSet<String> = BTreeSet::new();
        loop {
            tokio::select! {
                biased;
                () = self.sites_changed.notified() => {
                    named = table.load().origins().iter().flat_map(|origin| origin.site.deny_sets.clone()).collect();
                    reads.extend(named.difference(&followed).map(|name| read(name.clone(), first_pause)));
                    followed.extend(named.iter().cloned());
                }
                Some((name, members)) = reads.next() => {
                    if !named.contains(&name) {
                        followed.remove(&name);
                        self.change(|lists| drop(lists.remove(&name)));
                        continue;
                    }
                    if let Some(members) = members {
                        self.update(&name, members);
                    }
                    reads.push(read(name, cluster.options.heartbeat));
                }
            }
        }
    }

    fn update(&self, name: &str, members: Vec<Bytes>) {
        if self.lists.load().get(name).is_some_and(|list| list.members == members) {
            return;
        }
        let texts: Vec<_> = members.iter().map(|member| String::from_utf8_lossy(member).trim().to_owned()).collect();
        let mut invalid_count = 0;
        let addresses = AddressSet::parse(&texts, &mut |_| invalid_count += 1);
        if invalid_count > 0 {
            tracing::warn!(set = name, faults = invalid_count, "ignoring members of a denied set that are neither addresses nor ranges");
        }
        self.change(|lists| drop(lists.insert(name.to_owned(), Arc::new(DenyList { members, addresses }))));
    }

    /// Only [`Self::follow`] calls it, so no change is lost.
    fn change(&self, change: impl FnOnce(&mut BTreeMap<String, Arc<DenyList>>)) {
        let mut lists = BTreeMap::clone(&self.lists.load());
        change(&mut lists);
        self.lists.store(Arc::new(lists));
        self.lists_changed.notify_waiters();
    }
}
