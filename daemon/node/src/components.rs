//! A running node and the container of its parts.

use std::sync::{Arc, OnceLock};

use isochrone_store::Store;
use tokio::time::Instant;

use crate::backup::BackupService;
use crate::cache_aside::{FillService, Invalidator};
use crate::cluster::local::LocalNode;
use crate::cluster::sessions::SessionTokens;
use crate::eventual::cluster_watermarks::WatermarkExchange;
use crate::eventual::log::OperationLog;
use crate::eventual::merge::StateExchange;
use crate::eventual::read::ReadPath;
use crate::eventual::receiver::ReplicationReceiver;
use crate::eventual::repair::AntiEntropy;
use crate::eventual::slot_fetcher::SlotFetcher;
use crate::eventual::write::WritePath;
use crate::membership::ClusterMembership;
use crate::membership::hooks::Hooks;
use crate::operator::AdminService;
use crate::operator::survey::SurveyHandler;
use crate::strong::gc::StrongUpkeep;
use crate::strong::path::StrongPath;
use crate::strong::sagas::SagaDriver;
use crate::upkeep::StoreUpkeep;
use crate::watch::WatchService;

/// All parts of a node. Only the entry points for clients, operators and peers hold this.
pub(crate) struct NodeComponents {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) sessions: Arc<SessionTokens>,
    pub(crate) operations: Arc<OperationLog>,
    pub(crate) states: Arc<StateExchange>,
    pub(crate) reads: Arc<ReadPath>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) anti_entropy: Arc<AntiEntropy>,
    pub(crate) receiver: Arc<ReplicationReceiver>,
    pub(crate) watermark_exchange: Arc<WatermarkExchange>,
    pub(crate) slot_fetcher: Arc<SlotFetcher>,
    pub(crate) strong_path: Arc<StrongPath>,
    pub(crate) saga_driver: Arc<SagaDriver>,
    pub(crate) strong_upkeep: Arc<StrongUpkeep>,
    pub(crate) watching: Arc<WatchService>,
    pub(crate) redis: Arc<crate::redis::RedisPath>,
    pub(crate) fills: Arc<FillService>,
    pub(crate) invalidator: Arc<Invalidator>,
    pub(crate) upkeep: Arc<StoreUpkeep>,
    pub(crate) backup: Arc<BackupService>,
    pub(crate) membership: Arc<ClusterMembership>,
    pub(crate) operator: Arc<AdminService>,
    pub(crate) store: Store,
    /// The process's handler for other members' calls about certificates.
    pub(crate) certificate_handler: OnceLock<SurveyHandler>,
}

/// A handle to a running node. Dropping the last clone does not stop the node. Call [`Node::stop`] for that.
#[derive(Clone)]
pub struct Node {
    pub(crate) components: Arc<NodeComponents>,
    pub(crate) hooks: Arc<Hooks>,
    pub(crate) started: Instant,
}
