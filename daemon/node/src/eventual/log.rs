//! The head of the operation log, and each peer's position in it (E5).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;

use isochrone_ident::Epoch;
use isochrone_ident::NodeId;
use isochrone_ident::lock;
use isochrone_replica::Delivery;
use isochrone_replica::Pass;
use isochrone_replica::Sequence;
use isochrone_store::Store;
use tokio::sync::watch;

use crate::cluster::local::LocalNode;
use crate::cluster::watermarks::MemberWatermarks;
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
    pub(crate) refusals_of_peers: Mutex<BTreeMap<NodeId, String>>,
    pub(crate) idle: IdleStreams,
    pub(crate) store: Store,
}

impl OperationLog {
    /// Records a peer's acknowledgement.
    pub(crate) fn acknowledge(&self, peer: NodeId, pass: Pass, sequence: Sequence, epoch: Epoch) {
        lock(&self.delivery).acknowledge(peer, pass, sequence, epoch);
        self.acknowledged.send_replace(());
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
