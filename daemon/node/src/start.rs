//! Starting and stopping a node.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use isochrone_command::caches::{CacheHook, ClusterOptions, ClusterParts};
use isochrone_council::{Council, CouncilOptions, Member};
use isochrone_gossip::{Mesh, MeshOptions, PeerIdentity, Sockets};
use isochrone_ident::{Epoch, NodeId, Zone, lock};
use isochrone_placement::Capacity;
use isochrone_replica::Sequence;
use isochrone_store::internal::ReplicaStore;
use isochrone_store::{OpenError, Store, StrongStore};
use tokio::sync::watch;
use tokio::time::Instant;

use super::options::{Environment, NodeOptions};
use super::service::MeshWire;
use super::service::PeerRouter;
use super::strong::{self, QuorumEngine};
use super::watch::{self as watching};
use crate::assemble::StartedParts;
use crate::assemble::assemble;
use crate::cluster::certificate;
use crate::cluster::clock::{self, SteadyClock};
use crate::cluster::identity::{self, IdentityError};
use crate::cluster::traffic::RegionTraffic;
use crate::components::Node;
use crate::components::NodeComponents;
use crate::eventual::actors::OwnActors;
use crate::eventual::cache::host::NodeCacheHost;
use crate::eventual::cache::recovery::CacheProgress;
use crate::eventual::copies::{self};
use crate::eventual::repair::{self};
use crate::eventual::slot_fetcher;
use crate::membership::admission::PeerAdmission;
use crate::membership::bootstrap;
use crate::membership::departure::OwnDeparture;
use crate::membership::hooks::{Hooks, OriginHook};
use crate::membership::join::{self, MeshObservations};
use crate::membership::rollback::{self, RollbackDetector};
use crate::membership::split_brain;
use crate::membership::start_over;
use crate::membership::start_over::MarkerError;
use crate::membership::start_over::StartOver;
use crate::membership::start_over::StartsOver;
use crate::upgrade::FormatGate;
use crate::upkeep;

/// Everything that is needed to start a node.
pub struct NodeParts {
    /// The node's identity, which must match its certificate.
    pub identity: PeerIdentity,
    /// The node's zone.
    pub zone: Option<Zone>,
    /// The node's relative share of the data.
    pub capacity: Capacity,
    /// The open store for eventual keys.
    pub store: Store,
    /// Opens the acceptor's store for the given member, which must be the same at every start (Q15).
    pub strong: MakeStrong,
    /// Where the council keeps its log.
    pub council: redb::Database,
    /// Builds the mesh's options once the store id and the incarnation are known.
    pub mesh: Box<dyn FnOnce(isochrone_ident::StoreId, isochrone_ident::Incarnation) -> MeshOptions + Send>,
    /// Creates the mesh's sockets.
    pub sockets: Arc<dyn Sockets>,
    /// Callbacks into the process.
    pub hooks: Hooks,
    /// Adjusts the council's options.
    pub council_options: Box<dyn FnOnce(&mut CouncilOptions) + Send>,
    /// Limits and intervals.
    pub options: NodeOptions,
    /// The sources of time and randomness.
    pub environment: Environment,
}

/// Opens a strong store.
pub type MakeStrong = Box<dyn FnOnce(isochrone_quorum::Member) -> Result<StrongStore, OpenError> + Send>;

/// Why a node did not start. It has accepted no request.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The node's identity cannot be loaded from its store.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The strong store cannot be opened.
    #[error("cannot open the strong store: {0}")]
    Strong(#[from] OpenError),
    /// The mesh did not start.
    #[error(transparent)]
    Mesh(#[from] isochrone_gossip::StartError),
    /// The council did not start.
    #[error(transparent)]
    Council(#[from] isochrone_council::StartError),
    /// The operation log cannot be read.
    #[error(transparent)]
    Log(#[from] isochrone_store::ReadError),
}

impl Node {
    /// Starts a node: increments its incarnation, starts the mesh and the council, and spawns the background tasks.
    ///
    /// # Errors
    /// [`StartError`]. The node is not running in that case.
    pub async fn start(parts: NodeParts) -> Result<Self, StartError> {
        Box::pin(Self::start_with(parts, None, None)).await
    }

    /// Starts a node next to a proxy, which receives the messages of other daemons' caches. The proxy's origins arrive through
    /// [`Hooks::origins`]; use [`Self::start_with`] to have them validated too.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_beside<P>(parts: NodeParts, cache: Option<&Arc<P>>) -> Result<Self, StartError>
    where
        CacheHook: for<'a> From<&'a P>,
    {
        Box::pin(Self::start_with(parts, cache.map(|proxy| CacheHook::from(&**proxy)), None)).await
    }

    /// Starts a node with a hook for the messages of other daemons' caches, and one for the cluster file's origins.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_with(
        mut parts: NodeParts,
        cache: Option<CacheHook>,
        origins: Option<Arc<dyn OriginHook>>,
    ) -> Result<Self, StartError> {
        let clock = parts.hooks.clock.take().unwrap_or_else(|| SteadyClock::new(parts.environment.wall));
        parts.environment.wall = clock.wall();
        let formats = FormatGate::load(&parts.store, &parts.environment.wall, &parts.options).await?;
        let cache_host = NodeCacheHost::default();
        let progress = CacheProgress::load(&parts.store, &cache_host).await?;
        let stored = identity::load(&parts.store, parts.identity.node, parts.environment.seed).await?;
        let actors = OwnActors::load(&parts.store, parts.identity.node, parts.environment.seed, stored.incarnation, &parts.options).await?;
        let flushes = crate::cluster::flushes::NamespaceFlushes::load(&parts.store)?;
        let leased_before = strong::leased_namespaces::load(&parts.store)?;
        let acceptor = isochrone_quorum::Member { node: parts.identity.node, store: stored.store };
        let strong = (parts.strong)(acceptor)?;
        identity::check_strong_store(&parts.store, strong.is_new()).await?;
        let router = Arc::new(PeerRouter::new(cache));
        let rollbacks = RollbackDetector::start(&parts.store, &stored, &parts.environment, &parts.options).await?;
        let admission = Arc::new(PeerAdmission::new(Arc::clone(&rollbacks)));
        let options = (parts.mesh)(stored.store, stored.incarnation);
        let mesh = Mesh::start(options, Arc::clone(&parts.sockets), Arc::clone(&router) as _, Arc::clone(&admission) as _).await?;
        let me = Member {
            node: parts.identity.node,
            store: stored.store,
            region: parts.identity.region.clone(),
            zone: parts.zone,
            address: mesh.me().address.clone(),
            capacity: parts.capacity,
            incarnation: stored.incarnation,
        };
        let traffic = RegionTraffic::new();
        let seen = MeshObservations { mesh: mesh.clone(), me: me.node, format: Arc::clone(&formats.format), traffic: traffic.clone() };
        let mut council_options = CouncilOptions::new(me.clone(), parts.identity.cluster.clone(), parts.environment.seed);
        council_options.observations = Arc::new(seen);
        council_options.on_fatal = Arc::clone(&parts.environment.on_fatal);
        council_options.away_max = parts.options.away_max;
        council_options.completes_strong = false;
        (parts.council_options)(&mut council_options);
        let council = Council::start(council_options, parts.council, Arc::new(MeshWire(mesh.clone()))).await?;
        router.set_council(council.clone());
        let strong = QuorumEngine::new(strong::EngineParts {
            format: Arc::clone(&formats.format),
            me: acceptor,
            incarnation: stored.incarnation,
            store: strong,
            mesh: mesh.clone(),
            system_clock: clock.system(),
            leased_before: leased_before.clone(),
            environment: &parts.environment,
            options: &parts.options,
        });
        let (store, options, environment) = (parts.store, parts.options, parts.environment);
        let departure = OwnDeparture::load(&store, &mesh, &council, &options)?;
        let shared = StartedParts {
            me,
            traffic,
            mesh,
            council,
            store,
            strong,
            actors,
            options,
            environment,
            clock,
            formats,
            flushes,
            departure,
            rollbacks,
        };
        let components = assemble(shared, parts.identity.cluster, &stored, (cache_host, progress), origins);
        let hooks = Arc::new(parts.hooks);
        join::adopt(&components.membership, &admission, &hooks).await;
        restore_cursors(&components, stored.trimmed);
        observe_commits(&components);
        watching::observe(&components.watching);
        components.redis.begin_return();
        host_cache(&components);
        router.set_node(&components);
        spawn_tasks(&components, &admission, &hooks);
        components.local.spawn(strong::leased_namespaces::follow(
            Arc::clone(&components.strong_path),
            components.store.clone(),
            leased_before,
        ));
        // A restarted daemon must not open its listeners before it knows its sites.
        components.membership.activation.wait_for_first().await;
        Ok(Self { components, hooks, started: Instant::now() })
    }

    /// Stops the node. It hands its keys over to other replicas, stops accepting writes, notifies its peers, and ensures that all acknowledged writes are on disk.
    pub async fn stop(&self) {
        self.prepare_release().await;
        self.components.local.stop.send_replace(true);
        self.components.local.council.shutdown().await;
        self.components.local.mesh.leave().await;
        self.components.writes.actors.close(&self.components.store).await;
        self.components.strong_path.strong.close().await;
        self.components.store.clone().close().await;
    }

    /// The first step of a restart: other daemons become the homes of this one's Redis keys, and it gives up its read leases. It still
    /// serves.
    #[doc(hidden)]
    pub fn prepare_release(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            tokio::join!(biased; self.components.redis.hand_over(), self.components.strong_path.strong.end_leases());
        })
    }

    /// Stops the node after [`Self::prepare_release`], in a process that keeps running. It serves nothing afterwards (M13). Unlike
    /// [`Self::stop`], it does not wait for its peers, and the proxy's downloads through other daemons continue.
    #[doc(hidden)]
    pub async fn release(&self) {
        let NodeComponents { local, writes, strong_path, store, .. } = &*self.components;
        local.set_out_of_cluster();
        local.stop.send_replace(true);
        local.council.shutdown().await;
        local.mesh.leave_for_successor().await;
        writes.actors.close(store).await;
        tokio::join!(biased; strong_path.strong.close(), store.clone().close());
    }

    /// Runs a task until the node stops.
    #[doc(hidden)]
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.components.local.spawn(task);
    }

    /// Waits until this node has joined and the cluster file's origins are active.
    pub async fn wait_for_origins(&self) {
        self.components.membership.activation.wait_until_caught_up().await;
    }

    /// If this node has left its cluster, waits briefly until `isochrone leave` has seen that. Call it before [`Self::stop`].
    pub async fn wait_until_departure_is_reported(&self) {
        self.components.membership.departure.wait_until_reported().await;
    }

    /// Ends all watches and rejects new ones. Call it before draining the listeners, because a watch never ends by itself.
    pub fn end_watches(&self) {
        self.components.watching.watches.close();
    }

    /// Whether all readiness checks pass.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        isochrone_command::admin::Operator::checks(self).iter().all(|check| check.ok)
    }

    /// A receiver that changes when the node's view of the cluster does.
    #[must_use]
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.components.local.view_changed.subscribe()
    }

    /// Returns the state that an empty store needs in order to succeed this node's store (E7).
    #[must_use]
    pub fn succession(&self) -> StartOver {
        StartOver::of(&self.components.membership)
    }

    /// Whether the council has removed this node, or a peer has reported that.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.components.local.is_removed.load(std::sync::atomic::Ordering::Acquire)
    }

    /// The ids and regions of all members, as metrics label them. Empty until the node has joined.
    #[must_use]
    pub fn member_names(&self) -> std::collections::BTreeSet<String> {
        self.components.local.view.load().members.values().flat_map(|member| [member.node.to_string(), member.region.to_string()]).collect()
    }

    /// Returns what a proxy needs to join this node's cluster.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn cache_parts(&self, options: ClusterOptions) -> Result<ClusterParts, isochrone_store::ReadError> {
        super::caches::cluster_parts(&self.components.reads, options)
    }

    /// Exports the writes that only this node may have to `data_dir`, and writes a marker there that makes the next start use an empty
    /// store (E7). Blocks.
    ///
    /// # Errors
    /// When the marker cannot be written. The store is left unchanged.
    pub fn decide_to_start_over(&self, data_dir: &Path) -> Result<StartsOver, MarkerError> {
        start_over::decide(&self.components.membership, data_dir)
    }

    /// Exports the writes that only this removed node may have to `data_dir`. Blocks.
    pub fn keep_unacknowledged(&self, data_dir: &Path) {
        start_over::keep_unacknowledged(&self.components.membership, data_dir);
    }

    /// The namespaces in which this daemon's clients have waited for other regions.
    #[must_use]
    pub fn remote_waits(&self) -> Vec<crate::cluster::lookups::RemoteWaits> {
        self.components.local.lookups.remote_waits()
    }

    /// The node's store, for checks by a simulation.
    #[doc(hidden)]
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.components.store
    }

    /// The invalidated tags and prefixes that this daemon has not dropped yet.
    #[doc(hidden)]
    #[must_use]
    pub fn pending_invalidations(&self) -> usize {
        self.components.local.flushes.invalidations.table().pending_count()
    }
}

/// Restores each peer's replication cursor, so that writes acknowledged before the restart are not sent again. If the placement has changed
/// since, the peer restarts from the beginning of the log. A peer that had missed trimmed entries (E5) stays marked as lapsed.
fn restore_cursors(components: &NodeComponents, trimmed: Sequence) {
    let phase = components.local.view.load().phase_number();
    let place = |(then, sequence): (Epoch, Sequence)| if then == phase { sequence } else { sequence.min(trimmed) };
    let load = |peer| identity::load_cursor(&components.store, peer).map(|cursor| (peer, place(cursor)));
    let places: BTreeMap<NodeId, Sequence> = components.local.others().into_iter().filter_map(load).collect();
    lock(&components.operations.delivery).restore(&places);
    repair::load_lapses(&components.anti_entropy);
}

fn spawn_tasks(components: &Arc<NodeComponents>, admission: &Arc<PeerAdmission>, hooks: &Arc<Hooks>) {
    // Peers reach the parts through a weak pointer, which has to outlive the last `Node`.
    let held = Arc::clone(components);
    components.local.spawn(async move {
        let _held = held;
        std::future::pending().await
    });
    components.local.spawn(join::follow(Arc::clone(&components.membership), Arc::clone(admission), Arc::clone(hooks)));
    components.local.spawn(Arc::clone(&components.membership.activation).follow(Arc::clone(hooks)));
    components.local.spawn(join::join(Arc::clone(&components.membership), Arc::clone(hooks)));
    components.local.spawn(join::watch_retirement(Arc::clone(&components.membership), Arc::clone(hooks)));
    components.local.spawn(join::watch_removal(Arc::clone(&components.membership)));
    components.local.spawn(clock::run_clock_sync(Arc::clone(&components.local)));
    components.local.spawn(certificate::warn_before_expiry(Arc::clone(&components.local)));
    components
        .local
        .spawn(Arc::clone(&components.membership.formats).follow(components.local.mesh.clone(), components.local.council.clone()));
    crate::admin::lifecycle::spawn(&components.membership, hooks);
    components.local.spawn(split_brain::watch(Arc::clone(&components.local)));
    components.local.spawn(rollback::report_progress(Arc::clone(&components.membership)));
    components.local.spawn(rollback::retire_rolled_back(Arc::clone(&components.membership)));
    components.local.spawn(rollback::watch_refusal_as_clone(Arc::clone(&components.membership)));
    components.local.spawn(bootstrap::warn_without_seeds(Arc::clone(&components.local)));
    components.local.spawn(upkeep::watermarks(Arc::clone(&components.upkeep)));
    components.local.spawn(Arc::clone(&components.watermark_exchange).run());
    components.local.spawn(crate::eventual::idle_streams::dispatch(Arc::clone(&components.operations)));
    components.local.spawn(crate::redis::spread_flushes(Arc::clone(&components.redis)));
    components.local.spawn(Arc::clone(&components.redis).take_over_when_needed());
    components.local.spawn(Arc::clone(&components.redis).recall_homes());
    components.local.spawn(Arc::clone(&components.redis).follow_moved_homes());
    components.local.spawn(Arc::clone(&components.redis).expire_home_locks());
    components.local.spawn(Arc::clone(&components.redis).report_subscriptions());
    components.local.spawn(Arc::clone(&components.anti_entropy).recover_cache());
    components.local.spawn(Arc::clone(&components.states).restore_log_after_losses());
    components.local.spawn(Arc::clone(&components.states).audit_remote_strings());
    components.local.spawn(Arc::clone(&components.fills).maintain_tokens());
    components.local.spawn(Arc::clone(&components.invalidator).spread());
    components.local.spawn(Arc::clone(&components.invalidator).sweep());
    components.local.spawn(Arc::clone(&components.invalidator).collect());
    components.local.spawn(upkeep::sweep(Arc::clone(&components.upkeep)));
    components.local.spawn(upkeep::free_flushed_keys(Arc::clone(&components.upkeep)));
    components.local.spawn(Arc::clone(&components.operator.eraser).run());
    components.local.spawn(Arc::clone(&components.writes.leases).keep_renewing());
    components.local.spawn(Arc::clone(&components.operator).follow_traffic());
    components.local.spawn(copies::follow_all(Arc::clone(&components.reads)));
    components.local.spawn(slot_fetcher::fetch_gained_slots(Arc::clone(&components.slot_fetcher)));
    components.local.spawn(slot_fetcher::drive(Arc::clone(&components.slot_fetcher)));
    components.local.spawn(Arc::clone(&components.strong_path.strong).tick());
    components.local.spawn(strong::drive(Arc::clone(&components.strong_path)));
    components.local.spawn(strong::collect_garbage(Arc::clone(&components.strong_upkeep)));
    components.local.spawn(strong::prefetch(Arc::clone(&components.strong_path)));
    components.local.spawn(Arc::clone(&components.strong_path).follow_writers());
    if components.local.options.repair.interval.0 < std::time::Duration::MAX {
        components.local.spawn(repair::rounds(Arc::clone(&components.anti_entropy)));
    }
}

/// Subscribes the write path, read copies and watches to the store's commits.
fn observe_commits(components: &Arc<NodeComponents>) {
    components.store.set_registrar(Box::new(crate::eventual::write::WriteRegistrar(Arc::downgrade(&components.writes))));
    let weak = Arc::downgrade(components);
    components.store.observe(Arc::new(move |changed| {
        if let Some(components) = weak.upgrade() {
            components.reads.committed(changed);
            components.watching.record_commit(changed);
        }
    }));
    let watching = Arc::downgrade(&components.watching);
    components.store.observe_expiries(
        components.watching.local.options.clock.ahead_ms_max,
        Arc::new(move |expired| {
            if let Some(watching) = watching.upgrade() {
                watching.record_evicted_expired(expired);
            }
        }),
    );
}

/// Lets the cache log its evictions.
fn host_cache(components: &NodeComponents) {
    let watching = Arc::downgrade(&components.watching);
    let notify_watches = move |keys: &[isochrone_store::Changed]| {
        if let Some(watching) = watching.upgrade() {
            watching.record_evicted(keys);
        }
    };
    components.operations.recovery.host.set_node(&components.states, Arc::new(notify_watches));
}
