//! Joining a cluster, following its council, and leaving it.

pub(crate) mod activation;
pub(crate) mod admission;
pub(crate) mod bootstrap;
pub(crate) mod departure;
mod enrollment;
pub(crate) mod hooks;
pub(crate) mod join;
pub(crate) mod removal;

use std::sync::Arc;

use isochrone_store::Store;

use crate::cluster::local::LocalNode;
use crate::cluster::watermarks::MemberWatermarks;
use crate::erasure::NamespaceEraser;
use crate::eventual::log::OperationLog;
use crate::membership::activation::FileActivation;
use crate::membership::departure::OwnDeparture;
use crate::membership::rollback::RollbackDetector;
use crate::redis::RedisPath;
use crate::strong::path::StrongPath;
use crate::upgrade::FormatGate;
use crate::watch::WatchService;
#[cfg(test)]
mod pinned;
pub(crate) mod renewal;
pub(crate) mod rollback;
pub(crate) mod split_brain;
pub mod start_over;

/// Applies the council's decisions to the parts that depend on them.
pub(crate) struct ClusterMembership {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) operations: Arc<OperationLog>,
    pub(crate) strong_path: Arc<StrongPath>,
    pub(crate) watching: Arc<WatchService>,
    pub(crate) redis: Arc<RedisPath>,
    pub(crate) activation: Arc<FileActivation>,
    pub(crate) eraser: Arc<NamespaceEraser>,
    pub(crate) formats: Arc<FormatGate>,
    pub(crate) departure: Arc<OwnDeparture>,
    pub(crate) rollbacks: Arc<RollbackDetector>,
    pub(crate) store: Store,
}
