//! The daemon's side of backup and restore. The CLI owns the files and drives the steps. One daemon reads and writes the cluster on its
//! behalf.
//!
//! An *image* is a snapshot of one daemon's strong store. A *cut* is a consistent set of images, one from each reachable member.
//!
//! ```text
//!   command ──Cut──────> moment ══> every member: pause the acceptor ── all paused ──> take an image, resume
//!           ──Survey───> moment ══> every member: have all eventual writes arrived?
//!           ──Read─────> page   ══> scan: a quorum's images, or the nearest eventual replica ──> entries
//!           ──Write────> write_strong, write_eventual
//!           ──Record───> history ══> every member: the last backup, and the clusters that were restored here
//! ```
//!
//! # The rules
//! - **B1** Each image of a cut is taken while its acceptor is paused, and after all acceptors have paused. The images therefore hold every
//!   write that was acknowledged before that moment, and none that was sent after it, as after a simultaneous power loss. No clock is
//!   involved.
//! - **B2** A cut is read as a recovery would read it. A key's value is the one with the highest ballot in one fixed quorum. An intent
//!   counts if its transaction record is committed, or if the record is staged and all of its intents exist.
//! - **B3** Eventual keys are read once the replicas have every write that was acknowledged earlier. If that takes too long, all replicas
//!   are merged, and the backup reports since when writes may be missing.
//! - **B4** Before strong keys are restored into another cluster, its floors are raised above the revisions and tokens of the source.
//! - **B5** A restore makes new writes, and never reuses old versions, dots or ballots. Repeating it leaves the same content.

mod changes;
mod cut;
mod entry;
mod error;
mod history;
mod images;
mod page;
mod peers;
mod register;
mod scan;
mod steps;
mod throttle;
mod write_eventual;
mod write_strong;

use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use isochrone_config::Mode;
use isochrone_gossip::Mesh;
use isochrone_ident::{ClusterName, Hlc, Kind, Namespace, WallClock};
use isochrone_placement::slot_of;
use isochrone_quorum::{Member, Registers};
use isochrone_replica::{CollectionKind, Live};
use isochrone_store::Store;

pub use entry::{BackupEntry, EntryPlace, SavedContent, SavedValue};
use error::BackupError;
pub use history::{BackupRecord, ClusterHistory, ClusterId, RestoreRecord};
use peers::PeerRequest;
pub use steps::{BackupStep, ClusterSurvey, EntryPage, IMAGE_LEASE, PageCursor, PageSource, StrongCut};

use crate::cluster::local::LocalNode;
use crate::cluster::residency::Residency;
use crate::cluster::stamp::WriteStamps;
use crate::cluster::traffic::RegionTraffic;
use crate::cluster::view::ClusterView;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::log::OperationLog;
use crate::eventual::write::WritePath;
use crate::options::NodeOptions;
use crate::strong::QuorumEngine;
use crate::strong::path::StrongPath;
use crate::wire::encode;

/// Reads both stores for a backup, and writes to both for a restore.
pub(crate) struct BackupService {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) operations: Arc<OperationLog>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) strong_path: Arc<StrongPath>,
    pub(crate) backups: BackupState,
    pub(crate) store: Store,
}

/// The state that a node keeps between steps.
#[derive(Default)]
pub(crate) struct BackupState {
    images: Arc<images::LeasedImages>,
    /// Held from reading a counter to committing the difference, so that a repeated step does not add it twice.
    typed_lock: tokio::sync::Mutex<()>,
    /// Held from reading the history to committing it.
    history_lock: tokio::sync::Mutex<()>,
}

/// The parts of a node that backups read.
struct BackupContext<'a> {
    local: &'a LocalNode,
    me: Member,
    cluster: &'a ClusterName,
    cluster_id: ClusterId,
    options: &'a NodeOptions,
    wall: &'a WallClock,
    mesh: &'a Mesh,
    view: &'a ArcSwap<ClusterView>,
    store: &'a Store,
    stamps: &'a WriteStamps,
    flushes: &'a crate::cluster::flushes::NamespaceFlushes,
    traffic: &'a RegionTraffic,
    complete_through: Box<dyn Fn() -> Hlc + Send + Sync + 'a>,
    strong: &'a Arc<QuorumEngine>,
    state: &'a BackupState,
}

fn for_reading(context: &BackupService) -> BackupContext<'_> {
    BackupContext {
        local: &context.local,
        me: Member { node: context.local.me.node, store: context.local.me.store },
        cluster: &context.local.cluster,
        cluster_id: ClusterId(context.local.council.state().council.0),
        options: &context.local.options,
        wall: &context.local.environment.wall,
        mesh: &context.local.mesh,
        view: &context.local.view,
        store: &context.store,
        stamps: &context.local.stamps,
        flushes: &context.local.flushes,
        traffic: &context.local.traffic,
        complete_through: Box::new(|| context.watermarks.complete_through()),
        strong: &context.strong_path.strong,
        state: &context.backups,
    }
}

/// Serves a backup request from another daemon.
pub(crate) async fn serve_peer(context: &BackupService, body: &isochrone_gossip::PeerBytes) -> Result<Bytes, BackupError> {
    for_reading(context).serve(&crate::wire::read(body)?).await
}

/// This member's copy of the cluster's history.
pub(crate) fn history(context: &BackupService) -> Result<ClusterHistory, BackupError> {
    for_reading(context).history()
}

/// Exchanges the history with one reachable peer. Peers take turns by `round`.
pub(crate) async fn gossip_history(context: &BackupService, round: usize) -> Result<(), BackupError> {
    let cx = for_reading(context);
    let mut peers = cx.reachable();
    // Only over the connections that stay open anyway (M16).
    let mesh = &context.local.mesh;
    let every = mesh.tuning().slowdown as usize;
    peers.retain(|node| *node != cx.me.node && round.is_multiple_of(every) && mesh.is_neighbor(*node));
    let peer = (round / every).checked_rem(peers.len()).map(|at| peers[at]);
    cx.exchange_history(peer.as_slice()).await.map(drop)
}

/// Executes one [`BackupStep`] for the CLI.
pub(crate) async fn take_step(context: &Arc<BackupService>, body: &[u8]) -> Result<Bytes, BackupError> {
    let cx = &for_reading(context);
    match postcard::from_bytes(body)? {
        BackupStep::Survey(max_wait) => return Ok(encode(&cut::survey(cx, &context.local.council.state(), max_wait).await?)),
        BackupStep::Cut(longest) => return Ok(encode(&cut::cut(cx, context.strong_path.draw(), longest).await?)),
        BackupStep::Read(ns, source, cursor) => return Ok(encode(&page::PageReader { cx, ns, source, cursor }.read().await?)),
        BackupStep::Keep(cut) => drop(cx.call_each::<()>(&cut.nodes, &PeerRequest::Keep(cut.id)).await),
        BackupStep::Release(cut) => drop(cx.call_each::<()>(&cut.nodes, &PeerRequest::Release(cut.id)).await),
        BackupStep::Write(ns, entries) => write(context, ns, entries).await?,
        BackupStep::Raise(floor) => cut::raise(cx, floor).await?,
        // A store that cannot be written any more must still be backed up.
        BackupStep::History => return Ok(encode(&cx.exchange_history(&cx.reachable()).await.or_else(|_| cx.history())?)),
        BackupStep::RecordBackup(backup) => cx.record(|history| history.add_backup(backup)).await?,
        BackupStep::RecordRestore(restore) => cx.record(|history| history.restores.extend([restore])).await?,
    }
    Ok(Bytes::new())
}

/// A line for the audit log, if the step is part of a restore.
pub(crate) fn describe_restore_step(body: &[u8]) -> Option<String> {
    match postcard::from_bytes(body).ok()? {
        BackupStep::Write(ns, _) => Some(format!("writing into the namespace {ns}")),
        BackupStep::RecordRestore(restore) => {
            Some(format!("completed, from a backup of the cluster {}", restore.cluster_id.as_deref().unwrap_or("without an id")))
        }
        _ => None,
    }
}

async fn write(context: &Arc<BackupService>, ns: Namespace, entries: Vec<BackupEntry>) -> Result<(), BackupError> {
    let mode = context.local.view.load().namespace(&ns).map(|spec| spec.mode).ok_or_else(|| BackupError::NoNamespace(ns.clone()))?;
    if context.local.residency([&ns]).await? == Residency::Outside {
        return Err(BackupError::Outside(ns));
    }
    entries.iter().try_for_each(|entry| check_entry(&ns, entry, context.local.options.value_bytes))?;
    if mode == Mode::Eventual {
        return tokio::spawn(write_eventual::write(Arc::clone(context), ns, entries)).await.map_err(|_| BackupError::Stopping)?;
    }
    context.strong_path.check_strong_write()?;
    if entries.iter().any(|entry| entry.content.is_some()) {
        context.strong_path.check_strong_room()?;
    }
    let window_micros = u64::try_from(context.local.options.idempotency_ttl.as_micros()).unwrap_or(u64::MAX);
    write_strong::write(&*context.strong_path, &context.strong_path.transaction_options(), window_micros, &ns, entries).await
}

/// Of a Redis collection, only the names and the values of fields count. Its encoding can be twice as long.
fn is_too_long(SavedValue { bytes, content_type }: &SavedValue, bytes_max: u64) -> bool {
    if bytes.len() as u64 <= bytes_max {
        return false;
    }
    let live = Live { value: bytes.clone(), content_type: content_type.clone(), expires_at: None };
    let Some((kind, elements)) = CollectionKind::decode(&live) else { return true };
    let payload = elements.iter().map(|(name, value)| name.len() + if kind == CollectionKind::Hash { value.len() } else { 0 });
    payload.sum::<usize>() as u64 > bytes_max
}

fn check_entry(ns: &Namespace, BackupEntry { place, content, .. }: &BackupEntry, value_bytes_max: u64) -> Result<(), BackupError> {
    let kind = match content {
        Some(SavedContent::Value(value)) if is_too_long(value, value_bytes_max) => {
            return Err(BackupError::TooLong(place.key.clone()));
        }
        Some(SavedContent::Value(_)) => Kind::Value,
        Some(SavedContent::Counter(_)) => Kind::Counter,
        Some(SavedContent::Set(_)) => Kind::Set,
        Some(SavedContent::Map { .. }) => Kind::Map,
        Some(SavedContent::Register(_)) => Kind::Register,
        None => place.kind,
    };
    let fits = kind == place.kind && place.slot == slot_of(ns, place.key.as_bytes());
    if fits { Ok(()) } else { Err(BackupError::TypeMismatch(place.key.clone())) }
}
