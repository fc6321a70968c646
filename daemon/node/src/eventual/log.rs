//! The head of the operation log, and each peer's position in it (E5).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;

use isochrone_ident::NodeId;
use isochrone_ident::lock;
use isochrone_ident::{Epoch, Kind, Namespace, Version};
use isochrone_replica::Delivery;
use isochrone_replica::Pass;
use isochrone_replica::Sequence;
use isochrone_store::{Committed, Store, WriteError};
use tokio::sync::watch;

use crate::cluster::local::LocalNode;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::cache::recovery::CacheRecovery;
use crate::eventual::cache::uses::KeyUses;
use crate::eventual::idle_streams::IdleStreams;

/// Sends the writes that this node accepted to their replicas.
pub(crate) struct OperationLog {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) announcements: Arc<super::announcements::Announcements>,
    pub(crate) delivery: Mutex<Delivery>,
    pub(crate) head: watch::Sender<Sequence>,
    /// Changes whenever a peer has acknowledged more of the log.
    pub(crate) acknowledged: watch::Sender<()>,
    pub(crate) refusals_of_peers: Mutex<BTreeMap<NodeId, super::sender::StreamFailure>>,
    pub(crate) idle: IdleStreams,
    pub(crate) recovery: CacheRecovery,
    pub(crate) uses: KeyUses,
    pub(crate) store: Store,
}

impl OperationLog {
    /// Records a peer's acknowledgement.
    pub(crate) fn acknowledge(&self, peer: NodeId, pass: Pass, sequence: Sequence, epoch: Epoch) {
        lock(&self.delivery).acknowledge(peer, pass, sequence, epoch);
        self.acknowledged.send_replace(());
    }

    /// Whether the store must still have a logged write, or a record that replaces it.
    pub(crate) fn needs_record(&self, ns: &Namespace, kind: Kind, version: Version) -> bool {
        let is_flushed = kind == Kind::Value && self.local.flushes.of(ns).is_some_and(|flush| version < flush);
        version.hlc > self.watermarks.delivered_through() && !is_flushed
    }

    /// Finishes the commit of a local write with this version, whether or not its client is still waiting.
    pub(crate) fn finish_commit(&self, version: Version, committed: &Result<Committed, WriteError>) {
        if let Ok(committed) = committed {
            self.logged_by(committed);
        }
        self.local.stamps.settle(version);
    }

    pub(crate) fn logged_by(&self, committed: &Committed) {
        if let Some(last) = committed.outcomes.iter().filter_map(|outcome| outcome.logged).max() {
            self.logged(last);
        }
    }

    /// Advances the head of the log to `sequence`.
    pub(crate) fn logged(&self, sequence: Sequence) {
        self.head.send_if_modified(|head| {
            let grows = sequence > *head;
            *head = (*head).max(sequence);
            grows
        });
    }
}
