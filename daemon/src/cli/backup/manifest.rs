//! What a backup consists of. The manifest is written last: a backup without one does not exist.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, NaiveDateTime, SecondsFormat, Utc};
use isochrone_config::Mode;
use isochrone_ident::{ClusterName, Namespace, WallMicros};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::args::ChosenBackup;
use super::location::BackupLocation;
use crate::cli::failure::{CommandFailure, ExitReason};

/// Of manifests and of the files that they name.
const FORMAT: u64 = 1;
/// How an id begins, so that ids sort by time.
const ID_TIME: &str = "%Y%m%dT%H%M%S%.3fZ";

/// One backup. Its checksum is of these fields in this order, as compact JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BackupManifest {
    pub(super) id: String,
    pub(super) at: WallMicros,
    pub(super) cluster: ClusterName,
    /// The members' stores.
    pub(super) stores: Vec<String>,
    pub(super) cluster_file: String,
    /// The namespaces that were asked for; empty for all.
    pub(super) only: BTreeSet<Namespace>,
    /// Eventual writes after this time may be missing.
    pub(super) lags_since: Option<WallMicros>,
    /// The highest revision or fencing token.
    pub(super) height: u64,
    pub(super) sagas_under_way: Vec<String>,
    pub(super) namespaces: BTreeMap<Namespace, SavedNamespace>,
}

/// A namespace in a backup.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedNamespace {
    pub(super) mode: Mode,
    pub(super) keys: u64,
    /// Oldest first. Each is one sorted run, and overrides those before it.
    pub(super) layers: Vec<Vec<LayerFile>>,
}

/// A piece of a layer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LayerFile {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) sha256: String,
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn date(at: WallMicros) -> DateTime<Utc> {
    DateTime::from_timestamp_micros(at.0.cast_signed()).unwrap_or_default()
}

pub(super) fn time_text(at: WallMicros) -> String {
    date(at).to_rfc3339_opts(SecondsFormat::Millis, true)
}

pub(super) fn new_id(at: WallMicros) -> String {
    format!("{}-{:04x}", date(at).format(ID_TIME), rand::random::<u16>())
}

/// `None` for what is no id.
pub(super) fn time_of(id: &str) -> Option<DateTime<Utc>> {
    let (time, _) = id.split_once('-').filter(|(_, drawn)| u16::from_str_radix(drawn, 16).is_ok())?;
    Some(NaiveDateTime::parse_from_str(time, ID_TIME).ok()?.and_utc())
}

pub(super) fn name_of(id: &str) -> String {
    format!("backups/{id}.json")
}

/// The backups of a location, oldest first.
pub(super) async fn ids(location: &BackupLocation) -> Result<Vec<String>, CommandFailure> {
    let names = location.list("backups").await?;
    let ids = names.iter().filter_map(|name| name.strip_prefix("backups/")?.strip_suffix(".json"));
    Ok(ids.filter(|id| time_of(id).is_some()).map(str::to_owned).collect())
}

/// The same where there has to be one.
pub(super) async fn some_ids(location: &BackupLocation) -> Result<Vec<String>, CommandFailure> {
    let none = || {
        CommandFailure::new(
            ExitReason::Absent,
            format!("there is no backup in {}", location.root.display()),
            "give what `backup --to` was given",
        )
    };
    Some(ids(location).await?).filter(|ids| !ids.is_empty()).ok_or_else(none)
}

impl ChosenBackup {
    pub(super) async fn open(&self) -> Result<(BackupLocation, BackupManifest), CommandFailure> {
        let location = BackupLocation::open(&self.location.from, &self.location.bucket)?;
        let ids = some_ids(&location).await?;
        let fits =
            |id: &&String| self.id.as_ref().is_none_or(|wanted| wanted.trim() == *id) && self.at.is_none_or(|at| time_of(id) <= Some(at));
        let none = || {
            CommandFailure::new(
                ExitReason::Absent,
                "there is no such backup",
                format!("the oldest is {}; `isochrone backup list` shows all", ids[0]),
            )
        };
        let manifest = BackupManifest::read(&location, ids.iter().rfind(fits).ok_or_else(none)?).await?;
        Ok((location, manifest))
    }
}

impl BackupManifest {
    pub(super) async fn read(location: &BackupLocation, id: &str) -> Result<Self, CommandFailure> {
        let name = name_of(id);
        let bytes = location.read(&name).await?;
        let damaged = |detail: &dyn ToString| location.damaged(&name, detail.to_string());
        let file: Value =
            serde_json::from_str(&isochrone_text::decode(&bytes).map_err(|error| damaged(&error))?).map_err(|error| damaged(&error))?;
        if let Some(format) = file["format"].as_u64().filter(|format| *format != FORMAT) {
            return Err(CommandFailure::failed(
                format!("backup {id} has format {format}"),
                format!("this version reads format {FORMAT}; use a newer one"),
            ));
        }
        let manifest = Self::deserialize(&file["backup"]).map_err(|error| damaged(&error))?;
        if file["sha256"] == manifest.checksum() { Ok(manifest) } else { Err(damaged(&"it fails its checksum")) }
    }

    pub(super) async fn write(&self, location: &BackupLocation) -> Result<(), CommandFailure> {
        let file = json!({"format": FORMAT, "sha256": self.checksum(), "backup": self});
        location.write(&name_of(&self.id), format!("{file:#}\n").into_bytes()).await
    }

    fn checksum(&self) -> String {
        sha256(&serde_json::to_vec(self).expect("plain values under names that are text"))
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &LayerFile> {
        self.namespaces.values().flat_map(|saved| saved.layers.iter().flatten())
    }

    /// What commands print of it.
    pub(super) fn summary(&self) -> Value {
        json!({
            "id": self.id, "time": time_text(self.at), "cluster": self.cluster,
            "keys": self.namespaces.values().map(|saved| saved.keys).sum::<u64>(),
            "bytes": self.files().map(|file| file.bytes).sum::<u64>(),
            "new_bytes": self.files().filter(|file| file.name.contains(&self.id)).map(|file| file.bytes).sum::<u64>(),
            "lags_since": self.lags_since.map(time_text), "sagas_under_way": self.sagas_under_way,
        })
    }

    /// What is not promised of it.
    pub(super) fn lag_text(&self) -> Option<String> {
        self.lags_since.map(|since| match since {
            WallMicros(0) => "eventual writes that a member had not passed on may be missing".to_owned(),
            _ => format!("eventual writes after {} that a member had not passed on may be missing", time_text(since)),
        })
    }
}
