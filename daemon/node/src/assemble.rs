//! Builds a node's parts in dependency order. A part can reach only what it `uses` or `owns` here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;

use arc_swap::ArcSwap;
use isochrone_council::Council;
use isochrone_council::Member;
use isochrone_gossip::Mesh;
use isochrone_ident::Hlc;
use isochrone_replica::Delivery;
use isochrone_replica::Horizon;
use isochrone_replica::Sequence;
use isochrone_store::Store;
use isochrone_store::internal::ReplicatedCache;
use tokio::sync::watch;

use crate::backup::BackupService;
use crate::backup::BackupState;
use crate::cache_aside::{FillService, FillTokens, FillWaiters, Invalidator, SpreadState};
use crate::cluster::clock::SteadyClock;
use crate::cluster::home_state::HomeState;
use crate::cluster::identity::StoredIdentity;
use crate::cluster::local::LocalNode;
use crate::cluster::lookups::NamespaceLookups;
use crate::cluster::relay::RelayState;
use crate::cluster::sessions::SessionTokens;
use crate::cluster::stable_holds::StableHolds;
use crate::cluster::stamp::WriteStamps;
use crate::cluster::traffic::RegionTraffic;
use crate::cluster::view::{ClusterView, parse_file};
use crate::cluster::watermarks::MemberWatermarks;
use crate::components::NodeComponents;
use crate::erasure::NamespaceEraser;
use crate::eventual::actors::OwnActors;
use crate::eventual::announcements::Announcements;
use crate::eventual::cache::host::NodeCacheHost;
use crate::eventual::cache::recovery::{CacheProgress, CacheRecovery};
use crate::eventual::cache::remote_strings::ByteAudits;
use crate::eventual::cache::uses::KeyUses;
use crate::eventual::cluster_watermarks::WatermarkExchange;
use crate::eventual::copies::ReadCopies;
use crate::eventual::idle_streams::IdleStreams;
use crate::eventual::log::OperationLog;
use crate::eventual::merge::StateExchange;
use crate::eventual::read::ReadPath;
use crate::eventual::receiver::IncomingStreams;
use crate::eventual::receiver::ReplicationReceiver;
use crate::eventual::repair::AntiEntropy;
use crate::eventual::repair::RepairState;
use crate::eventual::retries::RetriedWrites;
use crate::eventual::slot_fetcher::FetchedSlots;
use crate::eventual::slot_fetcher::SlotFetcher;
use crate::eventual::write::WritePath;
use crate::eventual::write_leases::{LeaseState, WriteLeases};
use crate::membership::ClusterMembership;
use crate::membership::activation::FileActivation;
use crate::membership::departure::OwnDeparture;
use crate::membership::hooks::OriginHook;
use crate::membership::rollback::RollbackDetector;
use crate::operator::AdminService;
use crate::operator::survey::SurveyState;
use crate::options::Environment;
use crate::options::NodeOptions;
use crate::redis::{RedisPath, RedisState};
use crate::strong::QuorumEngine;
use crate::strong::gc::StrongUpkeep;
use crate::strong::journal::WriteJournal;
use crate::strong::path::StrongPath;
use crate::strong::sagas::DrivenSagas;
use crate::strong::sagas::SagaDriver;
use crate::upgrade::FormatGate;
use crate::upkeep::StoreUpkeep;
use crate::watch::OpenWatches;
use crate::watch::WatchService;

/// Builds a part. It shares the parts that it `uses`, and takes ownership of the fields that it `owns`.
macro_rules! part {
    ($part:ident $(uses $($used:ident),+)? $(; owns $($owned:tt)+)?) => {
        Arc::new($part { $($($used: $used.clone(),)+)? $($($owned)+)? })
    };
}

/// The components that must be opened or started before the parts can be built.
pub(crate) struct StartedParts {
    pub(crate) me: Member,
    pub(crate) traffic: RegionTraffic,
    pub(crate) mesh: Mesh,
    pub(crate) council: Council,
    pub(crate) store: Store,
    pub(crate) strong: Arc<QuorumEngine>,
    pub(crate) actors: OwnActors,
    pub(crate) flushes: crate::cluster::flushes::NamespaceFlushes,
    pub(crate) formats: Arc<FormatGate>,
    pub(crate) departure: Arc<OwnDeparture>,
    pub(crate) rollbacks: Arc<RollbackDetector>,
    pub(crate) options: NodeOptions,
    pub(crate) environment: Environment,
    pub(crate) clock: Arc<SteadyClock>,
}

pub(crate) fn assemble(
    shared: StartedParts,
    cluster: isochrone_ident::ClusterName,
    stored: &StoredIdentity,
    (cache_host, progress): (NodeCacheHost, CacheProgress),
    origins: Option<Arc<dyn OriginHook>>,
) -> Arc<NodeComponents> {
    let StartedParts { me, traffic, mesh, council, store, strong, options, environment, .. } = shared;
    let StartedParts { actors, clock, formats, flushes, departure, rollbacks, .. } = shared;
    let state = council.state();
    let spec = parse_file(&state.file, &isochrone_config::ClusterSpec::default());
    let view = ClusterView::of(&state, spec, me.node, Arc::clone(&formats.format));
    store.trim_log(stored.trimmed);
    let delivery = Delivery::new(stored.trimmed, view.phase_number());
    let copies = ReadCopies::new(options.copies, stored.incarnation.0, environment.seed);
    let now = Hlc::at((environment.wall)());
    let watches = OpenWatches::new(&options.watch, (me.node, stored.incarnation), stored.last, now);
    let head: Sequence = store.stats().last_sequence.max(stored.trimmed);
    let local = part!(LocalNode; owns view: ArcSwap::from_pointee(view), view_changed: watch::Sender::new(0),
        prepared_file: Mutex::default(),
        stamps: WriteStamps::new(me.node, stored.incarnation, stored.last, options.clock), stop: watch::Sender::new(false),
        leaving: AtomicU64::new(departure.expects_removal().into()), is_removed: AtomicBool::new(false), cluster, me, options,
        is_out_of_cluster: Arc::clone(&rollbacks.is_out_of_cluster), environment,
        format: Arc::clone(&formats.format), lookups: NamespaceLookups::default(), home: HomeState::new(), relays: RelayState::default(),
        forward_targets: Arc::clone(&strong.forward_targets),
        runtime: tokio::runtime::Handle::current(), mesh, council, clock, traffic, flushes);
    // An earlier run cannot have promised a watermark beyond its last timestamp.
    let watermarks = part!(MemberWatermarks uses local; owns horizon: Mutex::new(Horizon::default()), heard_from_all: AtomicU64::new(0),
        heard_from_lease_holders: AtomicU64::new(0), expired_leases: Mutex::default(),
        stable_through: AtomicU64::new(0), highest_stable: AtomicU64::new(store.collected_through().0), settled: AtomicU64::new(0),
        promised: AtomicU64::new(stored.last.0), delivered: AtomicU64::new(stored.promised.0),
        verified_through: AtomicU64::new(u64::MAX), pulls: Mutex::default(), holds: StableHolds::default(), heard: watch::Sender::new(()),
        requested: Mutex::default());
    let sessions = part!(SessionTokens uses local, watermarks);
    let announcements = Arc::new(Announcements::new());
    let operations = part!(OperationLog uses local, watermarks, announcements, store; owns delivery: Mutex::new(delivery),
        head: watch::Sender::new(head), acknowledged: watch::Sender::new(()), refusals_of_peers: Mutex::new(BTreeMap::new()),
        idle: IdleStreams::default(), uses: KeyUses::default(),
        recovery: CacheRecovery::new(&watermarks, &store, cache_host, progress, now.max(stored.last.next())));
    let watermark_exchange = part!(WatermarkExchange uses local, watermarks, operations; owns reports: Mutex::default());
    let states = part!(StateExchange uses local, watermarks, announcements, operations, store; owns audits: ByteAudits::default(), collection_turn: Default::default());
    let reads = part!(ReadPath uses local, watermarks, sessions, operations, states, store; owns copies);
    let leases = part!(WriteLeases uses local, watermarks; owns state: LeaseState::default());
    let writes = part!(WritePath uses local, watermarks, sessions, operations, states, reads, leases, store; owns
        retries: RetriedWrites::new(local.options.recent_writes_bytes), actors);
    let anti_entropy = part!(AntiEntropy uses local, watermarks, operations, states, reads, store; owns repair: RepairState::new());
    let receiver = part!(ReplicationReceiver uses local, watermarks, states, writes, anti_entropy; owns streams: IncomingStreams::new());
    let slot_fetcher =
        part!(SlotFetcher uses local, watermarks, states, anti_entropy, store; owns filled: Mutex::new(FetchedSlots::default()));
    let strong_path = part!(StrongPath uses local, sessions; owns journal: WriteJournal::new(local.options.watch.recent_bytes), strong);
    let saga_driver = part!(SagaDriver uses local, writes, strong_path; owns sagas: DrivenSagas::default());
    let strong_upkeep = part!(StrongUpkeep uses local, strong_path, saga_driver);
    let watching = part!(WatchService uses local, watermarks, sessions, reads, strong_path, store; owns watches);
    let eraser = part!(NamespaceEraser uses local, reads, strong_path, watching, store; owns drains: Mutex::default());
    let backup = part!(BackupService uses local, watermarks, operations, writes, strong_path, store; owns
        backups: BackupState::default());
    let redis = part!(RedisPath uses local, watermarks, operations, reads, writes, strong_path, formats, watching, store;
        owns state: RedisState::new(local.environment.seed ^ stored.incarnation.0.rotate_left(40), &store, local.view.load_full()));
    let fills = part!(FillService uses local, watermarks, sessions, reads, writes; owns tokens: FillTokens::default(),
        waiters: FillWaiters::default());
    let invalidator = part!(Invalidator uses local, watermarks, writes, watching, fills, store; owns spread: SpreadState::new(&watermarks));
    let upkeep = part!(StoreUpkeep uses local, watermarks, operations, reads, writes, anti_entropy, watching, redis, store);
    let activation = part!(FileActivation uses local; owns origins, active: watch::Sender::new(None));
    let membership = part!(ClusterMembership uses local, watermarks, operations, strong_path, watching, redis, activation, eraser, store;
        owns formats, departure, rollbacks);
    let operator = part!(AdminService uses local, watermarks, operations, strong_path, activation, eraser, store; owns
        is_new: AtomicBool::new(!local.is_member()), survey: SurveyState::default(), validating: Arc::default());
    part!(NodeComponents uses local, sessions, operations, states, reads, writes, anti_entropy, receiver, slot_fetcher, strong_path,
        saga_driver, strong_upkeep, watching, redis, fills, invalidator, upkeep, backup, membership, operator, watermark_exchange, store; owns
        certificate_handler: std::sync::OnceLock::new())
}
