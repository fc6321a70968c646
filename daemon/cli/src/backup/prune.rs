//! `backup prune`: applies a retention policy, and deletes the files that no remaining backup needs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::json;
use time::UtcDateTime;

use super::args::{PruneArgs, RetentionArgs};
use super::location::{BackupLocation, FileListing};
use super::manifest::{self, BackupManifest};
use super::run_lock::{self, RunLock};
use super::{catalog, verify};
use crate::args::OutputFormat;
use crate::failure::{CommandFailure, ExitReason};
use crate::output::show;
use crate::units;

/// A backup that may be pruned.
struct PruneCandidate {
    id: String,
    /// `None` if it cannot be parsed.
    manifest: Option<BackupManifest>,
    /// Why it cannot be restored, if a problem is known.
    fault: Option<String>,
}

impl PruneCandidate {
    async fn read(location: &BackupLocation, id: String, files: &FileListing) -> Result<Self, CommandFailure> {
        Ok(match BackupManifest::fetch(location, &id).await? {
            Err(failure) => Self { id, manifest: None, fault: Some(failure.title) },
            Ok(manifest) => {
                let fault = manifest.files().find_map(|file| match files.get(&file.name) {
                    None => Some(format!("{} is missing", file.name)),
                    Some(found) => {
                        (found.bytes != file.bytes).then(|| format!("{} has {} of {} bytes", file.name, found.bytes, file.bytes))
                    }
                });
                Self { id, manifest: Some(manifest), fault }
            }
        })
    }

    fn id_and_time(&self) -> (&str, UtcDateTime) {
        let time = self.manifest.as_ref().map(|manifest| manifest::date(manifest.at));
        (&self.id, time.or_else(|| catalog::time_of(&self.id)).unwrap_or(UtcDateTime::UNIX_EPOCH))
    }
}

/// What a prune deletes and keeps. Backups are listed oldest first.
struct PrunePlan {
    deleted: Vec<String>,
    kept: Vec<String>,
    /// The kept backups that cannot be restored, and why.
    damaged: BTreeMap<String, String>,
    /// The files to delete.
    files: FileListing,
    /// The ids of backups that may still be running. They have no manifest yet, and their files are kept.
    running: BTreeSet<String>,
}

/// The id of the run that wrote a data file. `None` for files that no run has written.
fn run_id_of(name: &str) -> Option<&str> {
    name.strip_prefix("data/")?.split_once('/').map(|(id, _)| id).filter(|id| catalog::time_of(id).is_some())
}

pub(super) async fn prune(args: &PruneArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let location = BackupLocation::open(&args.location.from, &args.location.bucket)?;
    let plan = plan(&location, args).await?;
    if !args.dry_run {
        // Manifests go first, so that an interruption leaves no backup without its files.
        for name in plan.deleted.iter().map(|id| manifest::name_of(id)).chain(plan.files.keys().cloned()) {
            location.delete(&name).await?;
        }
    }
    plan.report(args.dry_run, format)
}

async fn plan(location: &BackupLocation, args: &PruneArgs) -> Result<PrunePlan, CommandFailure> {
    // Read files, then locks, then manifests. A run writes its manifest before it releases its lock, so this order misses no backup.
    let mut files = location.list("data").await?;
    files.retain(|name, _| run_id_of(name).is_some());
    let runs: BTreeSet<_> = files.keys().filter_map(|name| run_id_of(name)).collect();
    let locks: Vec<_> = runs.into_iter().map(|id| (id.to_owned(), RunLock::is_held(location, id))).collect();
    let ids = catalog::ids(location).await?;
    // Without any manifest, the manifests may have been moved or not copied yet. Only lock files prove that the runs were unfinished.
    if ids.is_empty() && (locks.is_empty() || locks.iter().any(|(id, _)| !files.contains_key(&run_lock::name_of(id)))) {
        return Err(catalog::no_backup(location));
    }
    let may_run = |id: &String| Some(id) > ids.last() && !is_abandoned(&files, id, args.abandoned_after);
    let running: BTreeSet<_> = locks.into_iter().filter(|(id, is_held)| is_held.unwrap_or_else(|| may_run(id))).map(|(id, _)| id).collect();

    let (now_there, mut backups) = (location.list("data").await?, Vec::new());
    for id in ids.into_iter().rev() {
        backups.push(PruneCandidate::read(location, id, &now_there).await?);
    }
    let keep = select(location, &args.retention, &mut backups).await?;
    let (kept, deleted): (Vec<_>, Vec<_>) = backups.into_iter().rev().partition(|backup| keep.contains(&backup.id));

    let needed: BTreeSet<_> =
        kept.iter().flat_map(|backup| &backup.manifest).flat_map(BackupManifest::files).map(|file| &file.name).collect();
    // A manifest that cannot be parsed may need the files of any run up to its own.
    let unparsed = kept.iter().rfind(|backup| backup.manifest.is_none()).map(|backup| backup.id.as_str());
    files.retain(|name, _| !needed.contains(name) && run_id_of(name).is_some_and(|run| Some(run) > unparsed && !running.contains(run)));
    if running.is_empty() {
        files.extend(location.list("backups").await?.into_iter().filter(|(name, _)| name.starts_with("backups/.tmp")));
    }
    Ok(PrunePlan {
        damaged: kept.iter().filter_map(|backup| Some((backup.id.clone(), backup.fault.clone()?))).collect(),
        deleted: deleted.into_iter().map(|backup| backup.id).collect(),
        kept: kept.into_iter().map(|backup| backup.id).collect(),
        files,
        running,
    })
}

/// Whether all files of a run are at least `after` old. A wrong clock can at worst make a running backup fail, because a backup checks that
/// its files exist before it writes its manifest.
fn is_abandoned(files: &FileListing, id: &str, after: Duration) -> bool {
    let mut own = files.iter().filter(|(name, _)| run_id_of(name) == Some(id));
    own.all(|(_, file)| file.modified.elapsed().is_ok_and(|age| age >= after))
}

/// Returns the ids to keep. `backups` is sorted newest first. A damaged backup never displaces an intact one.
async fn select(
    location: &BackupLocation,
    policy: &RetentionArgs,
    backups: &mut [PruneCandidate],
) -> Result<BTreeSet<String>, CommandFailure> {
    let mut keep = BTreeSet::new();
    for backup in backups.iter_mut().filter(|backup| backup.fault.is_none()) {
        let Some(manifest) = &backup.manifest else { continue };
        backup.fault = verify::check(location, manifest).await.err().map(|failure| format!("{}: {}", failure.title, failure.detail));
        if backup.fault.is_none() {
            keep.extend(catalog::shadowed_backup(location, manifest).await?.map(|hidden| hidden.id));
            break;
        }
    }
    let all: Vec<_> = backups.iter().map(PruneCandidate::id_and_time).collect();
    let sound: Vec<_> = backups.iter().filter(|backup| backup.fault.is_none()).map(PruneCandidate::id_and_time).collect();
    if let Some(fault) = backups.first().and_then(|newest| newest.fault.as_ref()).filter(|_| sound.is_empty()) {
        return Err(CommandFailure::failed("nothing was deleted", format!("no backup passes verification; in the newest, {fault}"))
            .advise("Make one with `backup --full`, then prune again."));
    }
    keep.extend(policy.select(&all).into_iter().chain(policy.select(&sound)).map(str::to_owned));
    Ok(keep)
}

impl PrunePlan {
    fn report(&self, is_dry_run: bool, format: OutputFormat) -> Result<(), CommandFailure> {
        let bytes: u64 = self.files.values().map(|file| file.bytes).sum();
        let (deleted, kept) = if is_dry_run { ("would delete", "would keep") } else { ("deleted", "kept") };
        let mut lines = Vec::new();
        if is_dry_run {
            lines.extend(self.deleted.iter().map(|id| format!("delete {id}")));
            lines.extend(self.kept.iter().map(|id| format!("keep   {id}")));
        }
        lines.extend(self.running.iter().map(|id| format!("keeping the files of {id}: that backup may still be running")));
        let (backups, files, size) = (self.deleted.len(), self.files.len(), units::bytes(bytes));
        lines.push(format!("{deleted} {backups} backups and {files} files ({size}); {kept} {}", self.kept.len()));
        let document = json!({
            "deleted": self.deleted, "kept": self.kept, "deleted_files": files, "deleted_bytes": bytes,
            "damaged": self.damaged, "running": self.running, "dry_run": is_dry_run,
        });
        show(format, &document, |_| lines.join("\n"))?;
        if self.damaged.is_empty() {
            return Ok(());
        }
        let faults: Vec<_> = self.damaged.iter().map(|(id, fault)| format!("{id}: {fault}")).collect();
        Err(CommandFailure::new(ExitReason::Partly, "some of the kept backups are damaged", faults.join("; "))
            .advise("Older backups are kept as well. `backup --full` makes one that needs no existing file."))
    }
}
