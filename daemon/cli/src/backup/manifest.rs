//! The manifest, which lists a backup's contents. It is written last, and a backup exists only once it has one.

use std::collections::{BTreeMap, BTreeSet};

use isochrone_config::Mode;
use isochrone_ident::{ClusterName, Namespace, WallMicros};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use time::UtcDateTime;
use time::macros::format_description;

use super::location::BackupLocation;
use crate::failure::CommandFailure;

/// The format version of manifests and layer files.
const FORMAT: u64 = 1;

/// The description of one backup. Its checksum covers these fields in this order, as compact JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BackupManifest {
    pub(super) id: String,
    pub(super) at: WallMicros,
    pub(super) cluster: ClusterName,
    /// The members' store ids.
    pub(super) stores: Vec<String>,
    pub(super) cluster_file: String,
    /// The namespaces selected with `--namespace`; empty for all.
    pub(super) only: BTreeSet<Namespace>,
    /// Eventual writes after this time may be missing.
    pub(super) lags_since: Option<WallMicros>,
    /// The highest revision or fencing token.
    pub(super) height: u64,
    pub(super) sagas_under_way: Vec<String>,
    pub(super) namespaces: BTreeMap<Namespace, SavedNamespace>,
    #[serde(skip)]
    pub(super) extension: ManifestExtension,
}

/// Fields added after the first release. They are stored next to the manifest with their own checksum, so that older releases can still
/// check and read the manifest.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ManifestExtension {
    /// `None` if the command or the daemon was too old to know it.
    pub(super) cluster_id: Option<String>,
}

/// A namespace in a backup.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedNamespace {
    pub(super) mode: Mode,
    pub(super) keys: u64,
    /// Oldest first. Each is one sorted run, and overrides those before it.
    pub(super) layers: Vec<Vec<LayerFile>>,
}

/// One file of a layer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LayerFile {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) sha256: String,
    /// Set by `restore --skip-damaged`: only intact blocks are read, and `sha256` is that of the damaged bytes.
    #[serde(skip)]
    pub(super) is_damaged: bool,
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(super) fn date(at: WallMicros) -> UtcDateTime {
    UtcDateTime::from_unix_timestamp_nanos(i128::from(at.0) * 1000).unwrap_or(UtcDateTime::UNIX_EPOCH)
}

pub(super) fn time_text(at: WallMicros) -> String {
    let format = format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
    date(at).format(format).expect("the format has only a date and a time")
}

pub(super) fn name_of(id: &str) -> String {
    format!("backups/{id}.json")
}

fn checksum(part: &impl Serialize) -> String {
    sha256(&serde_json::to_vec(part).expect("a manifest has only string keys"))
}

impl BackupManifest {
    pub(super) async fn read(location: &BackupLocation, id: &str) -> Result<Self, CommandFailure> {
        Self::fetch(location, id).await?
    }

    /// Reads a manifest. The outer error is an I/O error, and may be transient. The inner one means that the content is damaged or too new.
    pub(super) async fn fetch(location: &BackupLocation, id: &str) -> Result<Result<Self, CommandFailure>, CommandFailure> {
        Ok(Self::parse(location, id, &location.read(&name_of(id)).await?))
    }

    fn parse(location: &BackupLocation, id: &str, bytes: &[u8]) -> Result<Self, CommandFailure> {
        let damaged = |detail: &dyn ToString| location.damaged(&name_of(id), detail.to_string());
        let file: Value =
            serde_json::from_str(&isochrone_text::decode(bytes).map_err(|error| damaged(&error))?).map_err(|error| damaged(&error))?;
        if let Some(format) = file["format"].as_u64().filter(|format| *format != FORMAT) {
            return Err(CommandFailure::failed(
                format!("backup {id} has format {format}"),
                format!("this version reads format {FORMAT}; use a newer one"),
            ));
        }
        let mut manifest = Self::deserialize(&file["backup"]).map_err(|error| damaged(&error))?;
        let is_extended = !(file["extension"].is_null() && file["extension_sha256"].is_null());
        if file["sha256"] != checksum(&manifest) || is_extended && file["extension_sha256"] != checksum(&file["extension"]) {
            return Err(damaged(&"it fails its checksum"));
        }
        if is_extended {
            manifest.extension = ManifestExtension::deserialize(&file["extension"]).map_err(|error| damaged(&error))?;
        }
        Ok(manifest)
    }

    pub(super) async fn write(&self, location: &BackupLocation) -> Result<(), CommandFailure> {
        let extension = json!(self.extension);
        let file = json!({
            "format": FORMAT, "sha256": checksum(self), "backup": self, "extension_sha256": checksum(&extension), "extension": extension,
        });
        location.write(&name_of(&self.id), format!("{file:#}\n").into_bytes()).await
    }

    pub(super) fn keys(&self) -> u64 {
        self.namespaces.values().map(|saved| saved.keys).sum()
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &LayerFile> {
        self.namespaces.values().flat_map(|saved| saved.layers.iter().flatten())
    }

    /// The JSON summary that commands print.
    pub(super) fn summary(&self) -> Value {
        json!({
            "id": self.id, "time": time_text(self.at), "cluster": self.cluster, "cluster_id": self.extension.cluster_id,
            "keys": self.keys(),
            "bytes": self.files().map(|file| file.bytes).sum::<u64>(),
            "new_bytes": self.files().filter(|file| file.name.contains(&self.id)).map(|file| file.bytes).sum::<u64>(),
            "lags_since": self.lags_since.map(time_text), "sagas_under_way": self.sagas_under_way,
        })
    }

    /// Describes which writes may be missing, if replicas were lagging.
    pub(super) fn lag_text(&self) -> Option<String> {
        self.lags_since.map(|since| match since {
            WallMicros(0) => "eventual writes that a member had not replicated may be missing".to_owned(),
            _ => format!("eventual writes after {} that a member had not replicated may be missing", time_text(since)),
        })
    }
}
