//! `backup list` and `backup cluster-file`, which read only manifests.

use serde_json::{Value, json};

use super::args::{BackupSelector, LocationArgs};
use super::catalog;
use super::location::BackupLocation;
use super::manifest::BackupManifest;
use crate::args::OutputFormat;
use crate::failure::{CommandFailure, ExitReason};
use crate::output::{cell, show, table};
use crate::units;

fn size(bytes: &Value) -> String {
    units::bytes(bytes.as_u64().unwrap_or(0))
}

pub(super) fn summary_text(verb: &str, summary: &Value) -> String {
    let (all, new) = (size(&summary["bytes"]), size(&summary["new_bytes"]));
    format!("{verb} backup {}: {} keys in {all}, of which {new} are new\n", cell(&summary["id"]), summary["keys"])
}

pub(super) async fn list(args: &LocationArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let location = BackupLocation::open(&args.from, &args.bucket)?;
    let (mut backups, mut unread) = (Vec::new(), Vec::new());
    for id in catalog::non_empty_ids(&location).await? {
        match BackupManifest::read(&location, &id).await {
            Ok(manifest) => backups.push(manifest.summary()),
            Err(failure) => unread.push(failure.to_string()),
        }
    }
    let row = |backup: &Value| {
        vec![
            cell(&backup["id"]),
            cell(&backup["time"]),
            cell(&backup["keys"]),
            size(&backup["bytes"]),
            size(&backup["new_bytes"]),
            cell(&backup["lags_since"]),
            cell(&backup["cluster_id"]),
        ]
    };
    let rows: Vec<_> = backups.iter().map(row).collect();
    show(format, &json!({"backups": backups}), |_| table(&["id", "time", "keys", "size", "new", "lags since", "cluster id"], &rows))?;
    if unread.is_empty() { Ok(()) } else { Err(CommandFailure::new(ExitReason::Partly, "some backups cannot be read", unread.join("; "))) }
}

pub(super) async fn show_cluster_file(args: &BackupSelector, format: OutputFormat) -> Result<(), CommandFailure> {
    let text = args.open().await?.1.cluster_file;
    Ok(show(format, &json!({"text": text}), |_| text)?)
}
