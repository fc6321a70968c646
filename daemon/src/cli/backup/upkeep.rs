//! `backup list`, `verify`, `cluster-file` and `prune`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::args::{ChosenBackup, LocationArgs};
use super::layers;
use super::location::BackupLocation;
use super::manifest::{self, BackupManifest};
use super::pace::KeyPace;
use crate::cli::args::OutputFormat;
use crate::cli::failure::{CommandFailure, ExitReason};
use crate::cli::output::{cell, show, table, tell};
use crate::cli::units;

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
    for id in manifest::some_ids(&location).await? {
        match BackupManifest::read(&location, &id).await {
            Ok(manifest) => backups.push(manifest.summary()),
            Err(failure) => unread.push(failure.to_string()),
        }
    }
    let row = |one: &Value| {
        vec![
            cell(&one["id"]),
            cell(&one["time"]),
            cell(&one["keys"]),
            size(&one["bytes"]),
            size(&one["new_bytes"]),
            cell(&one["lags_since"]),
        ]
    };
    let rows: Vec<_> = backups.iter().map(row).collect();
    show(format, &json!({"backups": backups}), |_| table(&["id", "time", "keys", "size", "new", "lags since"], &rows))?;
    if unread.is_empty() { Ok(()) } else { Err(CommandFailure::new(ExitReason::Partly, "some backups cannot be read", unread.join("; "))) }
}

pub(super) async fn verify(args: &ChosenBackup, format: OutputFormat) -> Result<(), CommandFailure> {
    let (location, manifest) = args.open().await?;
    let damaged = |detail| location.damaged(&manifest::name_of(&manifest.id), detail);
    super::cluster_file::modes(&manifest.cluster_file)?;
    for (ns, saved) in &manifest.namespaces {
        let (mut run, mut pace) = (layers::read(&location, &saved.layers), KeyPace::new(format!("verifying {ns}"), 0));
        let (mut keys, mut last) = (0, None);
        while let Some(entry) = run.next().await? {
            pace.pass(&entry).await;
            if last.is_some_and(|last| last >= entry.place) {
                return Err(damaged(format!("{ns}/{} is out of order", entry.place.key)));
            }
            (keys, last) = (keys + 1, Some(entry.place));
        }
        if keys != saved.keys {
            return Err(damaged(format!("{ns} has {keys} of {} keys", saved.keys)));
        }
    }
    manifest.lag_text().iter().for_each(|lag| tell(&format!("warning: {lag}")));
    Ok(show(format, &manifest.summary(), |summary| summary_text("verified", summary))?)
}

pub(super) async fn show_cluster_file(args: &ChosenBackup, format: OutputFormat) -> Result<(), CommandFailure> {
    let text = args.open().await?.1.cluster_file;
    Ok(show(format, &json!({"text": text}), |_| text)?)
}

/// Manifests go first, so that an interruption leaves no backup without its files.
pub(super) async fn prune(args: &LocationArgs, keep: usize, format: OutputFormat) -> Result<(), CommandFailure> {
    let location = BackupLocation::open(&args.from, &args.bucket)?;
    let ids = manifest::some_ids(&location).await?;
    let (old, kept) = ids.split_at(ids.len().saturating_sub(keep));
    let mut needed = BTreeSet::new();
    for id in kept {
        needed.extend(BackupManifest::read(&location, id).await?.files().map(|file| file.name.clone()));
    }
    let there = location.list("data").await?;
    if let Some(gone) = needed.difference(&there).next() {
        return Err(CommandFailure::failed("nothing was deleted", format!("a backup that would stay lacks {gone}")));
    }
    for id in old {
        location.delete(&manifest::name_of(id)).await?;
    }
    // What is newer than every backup may belong to one that is under way.
    let newest = kept.last().and_then(|id| manifest::time_of(id));
    let is_old = |name: &&String| name.split('/').nth(1).and_then(manifest::time_of).is_some_and(|time| Some(time) < newest);
    let unneeded: Vec<_> = there.difference(&needed).filter(is_old).collect();
    for name in &unneeded {
        location.delete(name).await?;
    }
    let text = format!("deleted {} backups and {} files; kept {}\n", old.len(), unneeded.len(), kept.len());
    Ok(show(format, &json!({"deleted": old, "kept": kept, "deleted_files": unneeded.len()}), |_| text)?)
}
