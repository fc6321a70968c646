//! Opens a node's identity and stores, and starts it.

use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, anyhow};
use isochrone_config::{IdentityFiles, NodeSettings};
use isochrone_edge::caches::CacheHook;
use isochrone_gossip::{Credentials, MeshOptions, PeerIdentity, Sockets};
use isochrone_ident::{NodeId, lock};
use isochrone_node::start_over::Marker;
use isochrone_node::{Environment, Hooks, MakeStrong, Node, NodeOptions, NodeParts};
use isochrone_placement::Capacity;
use isochrone_store::internal::open_preallocated;
use isochrone_store::{Medium, Store, StrongStore};
use rand::RngExt;

use super::live_settings::LiveSettings;
use super::shutdown::{ShutdownReason, ShutdownSender};
use super::{first_token, lifecycle, settings, wall_clock};

pub(super) const COUNCIL_FILE: &str = "council.redb";

pub(super) fn peer_files(settings: &NodeSettings) -> anyhow::Result<IdentityFiles> {
    settings.peer.identity().ok_or_else(|| {
        anyhow!("peer.ca, peer.cert and peer.key are not set: create them with `isochrone certs ca` and `isochrone certs node`")
    })
}

/// A node's identity and its open store. Opening it is the slow part of a start.
pub(super) struct StoredNode {
    settings: NodeSettings,
    files: IdentityFiles,
    identity: PeerIdentity,
    marker: Option<Marker>,
    store: Store,
}

impl StoredNode {
    pub(super) async fn open(settings: &NodeSettings, environment: &Environment) -> anyhow::Result<Self> {
        let files = peer_files(settings)?;
        let identity = identity_of(&files.cert)?;
        check_identity(settings, &identity)?;
        let data_dir = &settings.node.data_dir;
        std::fs::create_dir_all(data_dir).with_context(|| format!("node.data_dir {}", data_dir.display()))?;
        let marker = Marker::read(data_dir)?;
        let settings = settings_for_start_over(settings, identity.node, marker.as_ref())?;
        let store = open_store(&settings, environment).await?;
        if let Some(marker) = &marker {
            marker.start_over()?.hand_on(&store).await?;
        }
        Ok(Self { settings, files, identity, marker, store })
    }
}

pub(super) async fn start_node(
    stored: StoredNode,
    environment: Environment,
    sockets: Arc<dyn Sockets>,
    live: &Arc<LiveSettings>,
    end: &ShutdownSender,
) -> anyhow::Result<(Node, Option<Marker>)> {
    let StoredNode { settings, files, identity, marker, store } = stored;
    let settings = &settings;
    let council = open_council(&settings.node.data_dir)?;
    let credentials = credentials(files);
    let parts = NodeParts {
        mesh: mesh_options(settings, identity.clone(), credentials, &environment),
        identity,
        zone: settings.node.zone.clone(),
        capacity: Capacity::new(settings.node.capacity).context("node.capacity")?,
        store,
        strong: strong_store(settings, &environment),
        council,
        sockets,
        hooks: hooks(live, end),
        council_options: {
            let settings = settings.clone();
            Box::new(move |options| settings::council_options(&settings, options))
        },
        options: NodeOptions::from(settings),
        environment,
    };
    let cache = live.sites.as_ref().map(|sites| CacheHook::from(&*sites.proxy));
    Ok((Box::pin(Node::start_with(parts, cache, Some(live.file_hook.clone()))).await?, marker))
}

/// Adjusts the settings if `marker` says that the daemon is starting over. Its old stores are moved aside, and the peers that they knew
/// become seeds. Otherwise a cluster's first daemon, which has no seeds, would bootstrap a second cluster.
fn settings_for_start_over(settings: &NodeSettings, node: NodeId, marker: Option<&Marker>) -> anyhow::Result<NodeSettings> {
    let mut settings = settings.clone();
    let Some(marker) = marker else { return Ok(settings) };
    let start_over = marker.start_over()?;
    if start_over.node != node {
        return Err(anyhow!("the data directory belongs to node {}, the certificate to node {node}", start_over.node));
    }
    let data_dir = &settings.node.data_dir;
    marker.set_aside(data_dir)?;
    tracing::warn!(retired = %start_over.store, kept = %marker.folder(data_dir).display(), "starting over with an empty store");
    settings.peer.found = false;
    for seed in start_over.seeds {
        if !settings.peer.join.contains(&seed) {
            settings.peer.join.push(seed);
        }
    }
    Ok(settings)
}

/// Builds the mesh options once the store has supplied its id and incarnation.
type MakeMesh = Box<dyn FnOnce(isochrone_ident::StoreId, isochrone_ident::Incarnation) -> MeshOptions + Send>;

fn mesh_options(settings: &NodeSettings, identity: PeerIdentity, credentials: Credentials, environment: &Environment) -> MakeMesh {
    let settings = settings.clone();
    let seed = environment.seed;
    Box::new(move |store, incarnation| MeshOptions {
        listen: settings.peer.listen,
        advertise: settings.peer.advertise.clone().or_else(|| interface_address(settings.peer.listen, &settings.peer.join)),
        watch: true,
        renewal: Some(lifecycle::renewal_options(&settings)),
        zone: settings.node.zone.clone(),
        seeds: settings.peer.join.clone(),
        bounds: settings::mesh_bounds(&settings),
        // Use the raw system clock, because members compare their machines' clocks.
        ..MeshOptions::new(identity, credentials, store, incarnation, wall_clock(), seed)
    })
}

fn hooks(live: &Arc<LiveSettings>, end: &ShutdownSender) -> Hooks {
    let for_config = Arc::clone(live);
    let for_reload = Arc::clone(live);
    let for_tokens = Arc::clone(live);
    let for_leave = end.clone();
    let for_start_over = end.clone();
    let settings = lock(&live.loaded).settings.clone();
    Hooks {
        config: Box::new(move || lock(&for_config.loaded).effective().to_json()),
        reload: Box::new(move || for_reload.reload()),
        leave: Box::new(move || {
            for_leave.send_replace(Some(ShutdownReason::Requested));
        }),
        start_over: Box::new(move |_| {
            for_start_over.send_replace(Some(ShutdownReason::StartOver));
        }),
        tokens: Box::new(move |tokens| for_tokens.tokens.set_of_cluster(tokens)),
        emulation: live.emulation.clone(),
        clock: Some(Arc::clone(&live.clock)),
        founding: Box::new(move || first_token::issue(&settings, rand::rng().random())),
        ..Hooks::default()
    }
}

/// The default advertised address for a listener on all interfaces: that of the interface that routes to the first seed, or else of the
/// default route. No packet is sent.
pub fn interface_address(listen: SocketAddr, seeds: &[String]) -> Option<String> {
    if !listen.ip().is_unspecified() || listen.port() == 0 {
        return None;
    }
    // Documentation addresses (RFC 5737, RFC 3849) take the default route.
    let anywhere = if listen.is_ipv4() { "192.0.2.1:1" } else { "[2001:db8::1]:1" };
    let names = seeds.iter().map(String::as_str).chain([anywhere]);
    let mut targets = names.filter_map(|name| name.to_socket_addrs().ok()?.find(|address| address.is_ipv4() == listen.is_ipv4()));
    let own = targets.find_map(|target| {
        let socket = UdpSocket::bind(SocketAddr::new(listen.ip(), 0)).ok()?;
        socket.connect(target).ok()?;
        socket.local_addr().ok()
    });
    let address = SocketAddr::new(own?.ip(), listen.port()).to_string();
    tracing::info!(address, "peer.advertise is not set: advertising this address to other daemons");
    Some(address)
}

fn identity_of(certificate: &Path) -> anyhow::Result<PeerIdentity> {
    let text = std::fs::read(certificate).with_context(|| format!("peer.cert {}", certificate.display()))?;
    let chain = isochrone_pem::certificates(&text).with_context(|| format!("peer.cert {}", certificate.display()))?;
    PeerIdentity::of_certificate(&chain[0]).with_context(|| format!("peer.cert {}", certificate.display()))
}

fn credentials(files: IdentityFiles) -> Credentials {
    Credentials::Files { certificate: files.cert, key: files.key, authorities: files.ca }
}

/// Checks that these files are valid peer credentials for a daemon with these settings.
pub fn check_peer_files(settings: &NodeSettings, files: IdentityFiles) -> anyhow::Result<()> {
    let identity = identity_of(&files.cert)?;
    check_identity(settings, &identity)?;
    credentials(files).check_beside(&lifecycle::renewal_options(settings).file, &identity, &wall_clock()).map_err(anyhow::Error::from)
}

fn check_identity(settings: &NodeSettings, identity: &PeerIdentity) -> anyhow::Result<()> {
    let node = &settings.node;
    if node.cluster != identity.cluster || node.region != identity.region {
        return Err(anyhow!(
            "the certificate is for cluster {}, region {}; node.cluster is {} and node.region {}: use the right certificate, or \
             correct the settings",
            identity.cluster,
            identity.region,
            node.cluster,
            node.region
        ));
    }
    Ok(())
}

async fn open_store(settings: &NodeSettings, environment: &Environment) -> anyhow::Result<Store> {
    let path = settings.node.data_dir.join("data.redb");
    let options = settings::store_options(settings, environment);
    let open = move || Store::open(Medium::File(path), options).context("opening the store");
    let runtime = tokio::runtime::Handle::current();
    let opened = tokio::task::spawn_blocking(move || {
        let _in_runtime = runtime.enter();
        open()
    });
    opened.await.context("opening the store")?
}

fn strong_store(settings: &NodeSettings, environment: &Environment) -> MakeStrong {
    let path = settings.node.data_dir.join("strong.redb");
    let options = settings::strong_store_options(settings, environment);
    Box::new(move |member| StrongStore::open(Medium::File(path), member, options))
}

fn open_council(data_dir: &Path) -> anyhow::Result<redb::Database> {
    let path = data_dir.join(COUNCIL_FILE);
    create_atomically(&path)?;
    open_preallocated(&path).with_context(|| {
        format!("{}: if it is damaged, move it and data.redb away and let the node rejoin with a new certificate", path.display())
    })
}

/// Creates a missing database under a temporary name and renames it, so that a power loss never leaves a partial one.
fn create_atomically(path: &Path) -> anyhow::Result<()> {
    if path.exists() {
        return Ok(());
    }
    let new = path.with_extension("new");
    let made = || -> anyhow::Result<()> {
        if new.exists() {
            std::fs::remove_file(&new)?;
        }
        drop(redb::Database::create(&new)?);
        std::fs::File::open(&new)?.sync_all()?;
        std::fs::rename(&new, path)?;
        if let Some(directory) = path.parent() {
            std::fs::File::open(directory)?.sync_all()?;
        }
        Ok(())
    };
    made().with_context(|| format!("creating {}", path.display()))
}

/// Completes a restart with an empty store. Called when the node is ready, which means that the council has admitted the new store.
pub(super) fn finish_start_over(data_dir: &Path, marker: Option<&Marker>) {
    let Some(marker) = marker else { return };
    match marker.finish(data_dir) {
        Ok(()) => {
            tracing::info!(
                kept = %marker.folder(data_dir).display(),
                "this daemon has started over with an empty store; delete the old data once it is not needed"
            )
        }
        Err(error) => tracing::warn!(%error, "started over, but the cleanup failed; it will be retried at the next start"),
    }
}
