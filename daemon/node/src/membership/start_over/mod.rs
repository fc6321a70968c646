//! Starting over (E7). A daemon that was unreachable for longer than tombstones are kept has its store retired. It then rejoins with an
//! empty store, and copies its slots from the other members.
//!
//! ```text
//!   store retired ----> drain ----> removed-<time>/unacknowledged/   writes that only this daemon may have, ready for import
//!                             ----> start-over.json                  the commit point: the decision survives any crash
//!   the process exits, and is restarted
//!   start-over.json exists ----> data.redb, strong.redb, council.redb move to removed-<time>/, each once
//!                          ----> an empty store, which continues from the old one's incarnation and clock (M1, E3)
//!                          ----> joins through the members that the old one knew ----> copies its slots
//!   it is a member ----> start-over.json moves to removed-<time>/
//! ```
//!
//! The process exits instead of restarting the node internally. That way no task of the old store can outlive it, and a clean exit, a crash
//! and a power loss all resume in the same way, from the marker file. A store is moved only if `removed-<time>/` has no file of that name
//! yet. Each step is therefore idempotent, and the data directory always holds either the old store or the new one.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use isochrone_ident::{Hlc, Incarnation, Kind, Namespace, NodeId, Slot, StoreId, WallMicros, lock};
use isochrone_replica::{Entry, State};
use isochrone_store::{ReadError, Store};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::cluster::identity::{self, IdentityError};
use crate::membership::ClusterMembership;

/// The marker file. If it exists, the daemon starts over.
const MARKER: &str = "start-over.json";
/// The version of the marker file. Other versions are rejected.
const FORMAT: u32 = 1;
/// The files that are moved aside, in this order.
const STORES: [&str; 4] = ["data.redb", "data.redb-cache", "strong.redb", "council.redb"];
/// The subdirectory for writes that can be imported, with one file per namespace.
const UNACKNOWLEDGED: &str = "unacknowledged";
/// The file that lists the writes that cannot be imported.
const NOT_IMPORTABLE: &str = "unacknowledged-others.ndjson";
/// A store that was rolled back does not know of its later starts (M12). Its successor skips this many incarnations.
const LOST_STARTS_MAX: u64 = 1000;
/// Bytes read from a slot at a time.
const PAGE_BYTES: usize = 1 << 20;

/// The error with which the process exits so that the daemon can start over at its next run.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "this daemon was away for longer than `council.away_max` or was restored from a snapshot, so its store was retired; it starts over \
     with an empty one when it is run again, and its old data is kept in {}",
    folder.display()
)]
pub struct StartsOver {
    /// The directory that the old stores will be moved to.
    pub folder: PathBuf,
}

/// The state that an empty store inherits from the retired store of the same node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartOver {
    /// The node's id.
    pub node: NodeId,
    /// The id of the retired store.
    pub store: StoreId,
    /// The incarnation that the new store continues from (M1). Peers do not accept a lower one as a later start of the node.
    pub incarnation: Incarnation,
    /// The latest timestamp that the old store issued or observed. All writes under the new store get later ones.
    pub last: Hlc,
    /// The last known addresses of the other members, to join through.
    pub seeds: Vec<String>,
}

impl StartOver {
    pub(crate) fn of(context: &ClusterMembership) -> Self {
        let view = context.local.view.load();
        let others = view.members.values().filter(|member| member.node != context.local.id());
        Self {
            node: context.local.id(),
            store: context.local.me.store,
            incarnation: Incarnation(context.local.me.incarnation.0 + LOST_STARTS_MAX),
            last: context.local.stamps.last(),
            seeds: others.map(|member| member.address.clone()).collect(),
        }
    }

    /// Writes the inherited state into an empty store. Call it before [`crate::Node::start`]. Idempotent.
    ///
    /// # Errors
    /// [`IdentityError`]. The store must not be used in that case.
    pub async fn hand_on(&self, to: &Store) -> Result<(), IdentityError> {
        identity::follow(to, self.incarnation, self.last).await
    }
}

/// Why the marker file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum MarkerError {
    /// The file cannot be read or written, or a store cannot be moved.
    #[error("starting over: {0}")]
    Io(#[from] io::Error),
    /// The file was written by another version, or edited by hand.
    #[error(
        "starting over: {MARKER} is invalid: move data.redb, strong.redb and council.redb to another folder and delete it to start empty"
    )]
    Malformed,
}

/// The content of the marker file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    format: u32,
    folder: String,
    node: String,
    store: String,
    incarnation: u64,
    last: u64,
    seeds: Vec<String>,
}

impl Marker {
    /// Creates a marker for a decision made at `unix_seconds`. It is not yet written to disk.
    pub(crate) fn new(start_over: &StartOver, unix_seconds: u64) -> Self {
        Self {
            format: FORMAT,
            folder: format!("removed-{unix_seconds}"),
            node: start_over.node.to_string(),
            store: start_over.store.to_string(),
            incarnation: start_over.incarnation.0,
            last: start_over.last.0,
            seeds: start_over.seeds.clone(),
        }
    }

    /// Returns the state that the new store inherits.
    pub fn start_over(&self) -> Result<StartOver, MarkerError> {
        let (node, store) = (self.node.parse(), self.store.parse());
        let (Ok(node), Ok(store)) = (node, store) else { return Err(MarkerError::Malformed) };
        Ok(StartOver { node, store, incarnation: Incarnation(self.incarnation), last: Hlc(self.last), seeds: self.seeds.clone() })
    }

    /// The directory for the retired stores and the exported writes.
    pub fn folder(&self, data_dir: &Path) -> PathBuf {
        data_dir.join(&self.folder)
    }

    /// Makes the decision durable.
    pub(crate) fn write(&self, data_dir: &Path) -> Result<(), MarkerError> {
        let bytes = serde_json::to_vec_pretty(self).map_err(|_| MarkerError::Malformed)?;
        let (new, path) = (data_dir.join("start-over.new"), data_dir.join(MARKER));
        let mut file = File::create(&new)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        fs::rename(&new, &path)?;
        Ok(sync_directory(data_dir)?)
    }

    /// Reads the marker. `None` if no start-over is pending.
    pub fn read(data_dir: &Path) -> Result<Option<Self>, MarkerError> {
        let bytes = match fs::read(data_dir.join(MARKER)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let marker: Self = serde_json::from_slice(&bytes).map_err(|_| MarkerError::Malformed)?;
        let is_valid = marker.format == FORMAT && marker.folder.starts_with("removed-") && !marker.folder.contains(['/', '\\']);
        if is_valid { Ok(Some(marker)) } else { Err(MarkerError::Malformed) }
    }

    /// Moves each retired store aside once. It is safe to call again after a crash at any point.
    pub fn set_aside(&self, data_dir: &Path) -> Result<(), MarkerError> {
        let folder = self.folder(data_dir);
        fs::create_dir_all(&folder)?;
        sync_directory(data_dir)?;
        for name in STORES {
            move_once(data_dir, &folder, name)?;
        }
        Ok(())
    }

    /// Completes the start-over by moving the marker aside. Call it once the node has joined with the new store.
    pub fn finish(&self, data_dir: &Path) -> Result<(), MarkerError> {
        let folder = self.folder(data_dir);
        fs::rename(data_dir.join(MARKER), folder.join(MARKER))?;
        sync_directory(&folder)?;
        Ok(sync_directory(data_dir)?)
    }
}

/// Moves a store into `folder`, unless it is already there. In that case the file in `data_dir` is the new store, and stays.
fn move_once(data_dir: &Path, folder: &Path, name: &str) -> io::Result<()> {
    let (from, to) = (data_dir.join(name), folder.join(name));
    if to.exists() || !from.exists() {
        return Ok(());
    }
    fs::rename(&from, &to)?;
    sync_directory(folder)?;
    sync_directory(data_dir)
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Counts of the exported writes, which only this daemon may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ExportCounts {
    /// Puts, which are exported as lines for `isochrone import`.
    pub(crate) puts: u64,
    /// Deletes and keys of other types, of which only the names are listed.
    pub(crate) others: u64,
}

/// Exports the writes that only this daemon may have, then writes the marker. If the export fails, the writes are still in the retired
/// store, which is kept.
pub(crate) fn decide(context: &ClusterMembership, data_dir: &Path) -> Result<StartsOver, MarkerError> {
    let marker = Marker::new(&StartOver::of(context), context.local.now().millis() / 1000);
    let folder = marker.folder(data_dir);
    export_and_log(context, &folder);
    marker.write(data_dir)?;
    Ok(StartsOver { folder })
}

/// Exports the writes that only this removed daemon may have. Its stores are not moved.
pub(crate) fn keep_unacknowledged(context: &ClusterMembership, data_dir: &Path) {
    let folder = data_dir.join(format!("removed-{}", context.local.now().millis() / 1000));
    if export_and_log(context, &folder) == Some(ExportCounts::default())
        && let Err(error) = fs::remove_dir_all(&folder)
    {
        tracing::debug!(%error, "failed to remove an empty folder");
    }
}

fn export_and_log(context: &ClusterMembership, folder: &Path) -> Option<ExportCounts> {
    let left = export_unacknowledged(context, folder);
    match &left {
        Ok(ExportCounts { puts: 0, others: 0 }) => tracing::info!("every write that this daemon accepted is acknowledged by its replicas"),
        Ok(left) => tracing::warn!(
            puts = left.puts,
            others = left.others,
            folder = %folder.display(),
            "saved the writes that not every replica has acknowledged: load the files in {UNACKNOWLEDGED}/, one per namespace, with \
             `isochrone import`; {NOT_IMPORTABLE} lists deletes and keys of other types"
        ),
        Err(error) => tracing::error!(%error, "unacknowledged writes could not be listed; they are in the retired store"),
    }
    left.ok()
}

/// Why the unacknowledged writes could not be exported.
#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Exports the writes that this node accepted after the time up to which every replica is known to have them all. It scans the store and
/// not the operation log, because the log is trimmed when a node is unreachable for long.
fn export_unacknowledged(context: &ClusterMembership, folder: &Path) -> Result<ExportCounts, ExportError> {
    let delivered = lock(&context.watermarks.horizon).heard(context.local.id()).stable_through;
    let mut out = ExportFiles::new(folder)?;
    for slot in Slot::all().filter(|&slot| context.store.slot_totals(slot).keys > 0) {
        let mut after = None;
        loop {
            let page = context.store.scan_slot(slot, after.as_ref(), PAGE_BYTES)?;
            for entry in page.entries.iter().filter(|entry| may_be_unreplicated(context.local.id(), entry, delivered)) {
                out.add(context.local.now(), entry)?;
            }
            match page.next {
                Some(next) => after = Some(next),
                None => break,
            }
        }
    }
    out.finish()
}

/// Whether an entry may be missing from its replicas. A value's version identifies its writer. The state of other types is merged from many
/// writers, so only its latest timestamp decides.
fn may_be_unreplicated(me: NodeId, entry: &Entry, delivered: Hlc) -> bool {
    let version = entry.record.version;
    version.hlc > delivered && (version.node == me || entry.kind != Kind::Value)
}

/// The output files of the export.
struct ExportFiles {
    folder: PathBuf,
    puts: BTreeMap<Namespace, BufWriter<File>>,
    others: BufWriter<File>,
    count: ExportCounts,
}

impl ExportFiles {
    fn new(folder: &Path) -> io::Result<Self> {
        fs::create_dir_all(folder.join(UNACKNOWLEDGED))?;
        let others = BufWriter::new(File::create(folder.join(NOT_IMPORTABLE))?);
        Ok(Self { folder: folder.to_owned(), puts: BTreeMap::new(), others, count: ExportCounts::default() })
    }

    fn add(&mut self, now: WallMicros, entry: &Entry) -> io::Result<()> {
        let mut line = key_of(entry);
        let edited = entry.record.as_object().and_then(|_| entry.record.clone().into_visible(now, 0));
        if let Some(live) = if let State::Live(live) = &entry.record.state { Some(live) } else { edited.as_ref() } {
            line["op"] = json!("put");
            line["base64"] = json!(BASE64.encode(&live.value));
            if let Some(content_type) = &live.content_type {
                line["content_type"] = json!(**content_type);
            }
            if let Some(expires_at) = live.expires_at {
                line["ttl_ms"] = json!(expires_at.millis().saturating_sub(now.millis()).max(1));
            }
            self.count.puts += 1;
            return writeln!(self.file_of(&entry.ns)?, "{line}");
        }
        line["kind"] = json!(entry.kind.to_string());
        line["deleted"] = json!(matches!(entry.record.state, State::Tombstone));
        self.count.others += 1;
        writeln!(self.others, "{line}")
    }

    fn file_of(&mut self, ns: &Namespace) -> io::Result<&mut BufWriter<File>> {
        if !self.puts.contains_key(ns) {
            let path = self.folder.join(UNACKNOWLEDGED).join(format!("{ns}.ndjson"));
            self.puts.insert(ns.clone(), BufWriter::new(File::create(path)?));
        }
        self.puts.get_mut(ns).ok_or_else(|| io::Error::other("a file that was just opened is gone"))
    }

    fn finish(self) -> Result<ExportCounts, ExportError> {
        for mut file in self.puts.into_values().chain([self.others]) {
            file.flush()?;
            file.get_ref().sync_all()?;
        }
        sync_directory(&self.folder.join(UNACKNOWLEDGED))?;
        sync_directory(&self.folder)?;
        Ok(self.count)
    }
}

/// Returns the namespace and key in the line format of `isochrone import`.
fn key_of(entry: &Entry) -> Value {
    match std::str::from_utf8(entry.key.as_bytes()) {
        Ok(text) => json!({"ns": entry.ns.as_str(), "key": text}),
        Err(_) => json!({"ns": entry.ns.as_str(), "key_base64": BASE64.encode(entry.key.as_bytes())}),
    }
}

#[cfg(test)]
mod tests;
