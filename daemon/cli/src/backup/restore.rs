//! Restores a backup. Runs all checks first, then writes the differences to the cluster.

use std::collections::BTreeMap;
use std::io::IsTerminal;

use http::Method;
use isochrone_config::Mode;
use isochrone_ident::{Kind, Namespace};
use isochrone_node::backup::{BackupEntry, BackupStep, ClusterSurvey, EntryPlace, PageSource, RestoreRecord, SavedContent};
use serde_json::json;

use super::args::RestoreArgs;
use super::cluster_file::{self, modes, select_namespaces};
use super::daemon::{BackupDaemon, LeasedSnapshot, eventual_source, join_step, lag_cause};
use super::identity::{ClusterIdentity, LiveCluster};
use super::location::BackupLocation;
use super::manifest::{BackupManifest, SavedNamespace, time_text};
use super::outcome::{NamespaceOutcome, RestoreOutcome};
use super::runs::EntryRun;
use super::salvage::LostKeys;
use super::throttle::Throttle;
use super::writes::RestoreWrites;
use super::{catalog, layers};
use crate::args::OutputFormat;
use crate::client::{ApiRequest, RequestPayload};
use crate::failure::{CommandFailure, ExitReason};
use crate::output::{print_notice, show};

/// The minimum allowance for revisions and fencing tokens that the old cluster issued after the backup. It applies even if the clocks say
/// that no time has passed.
const REVISION_MARGIN: u64 = 1 << 24;

/// How a key in the cluster compares with the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyStatus {
    Same,
    Missing,
    Different,
    Extra,
}

/// Compares a key, and returns the result with the write that would restore it. Returns `None` for an extra counter that is zero, because a
/// counter cannot be deleted any further.
fn compare(saved: Option<BackupEntry>, live: Option<BackupEntry>) -> Option<(KeyStatus, BackupEntry)> {
    match (saved, live) {
        (None, live) => live
            .filter(|live| live.content != Some(SavedContent::Counter(0)))
            .map(|live| (KeyStatus::Extra, BackupEntry::deleted(live.place))),
        (Some(saved), None) => Some((KeyStatus::Missing, saved)),
        (Some(saved), Some(live)) => {
            // E8: only a plain value's expiry can be brought forward.
            let outlives = saved.place.kind != Kind::Value && saved.expires.is_some_and(|end| live.is_live(end));
            let is_same = saved.content == live.content && (saved.expires == live.expires || outlives);
            Some((if is_same { KeyStatus::Same } else { KeyStatus::Different }, saved))
        }
    }
}

/// A restore in progress.
struct RestoreRun<'a> {
    args: &'a RestoreArgs,
    location: BackupLocation,
    /// Contains only the selected namespaces.
    manifest: BackupManifest,
    daemon: BackupDaemon,
    survey: ClusterSurvey,
    cluster: LiveCluster,
    /// The lost key ranges of each namespace that has any. Empty without `--skip-damaged`.
    lost: BTreeMap<Namespace, LostKeys>,
}

/// `isochrone restore`.
///
/// # Errors
/// Fails with [`ExitReason::Partly`] if something may already have been written, or if damaged blocks were skipped.
pub(crate) async fn restore(args: &RestoreArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let (location, mut manifest) = args.backup.open().await?;
    if args.backup.id.is_none() {
        reject_empty_successor(&location, &manifest).await?;
    }
    let namespaces = manifest.namespaces.len();
    manifest.namespaces = select_namespaces(manifest.namespaces, &args.namespaces, "the backup")?;
    let is_everything = manifest.namespaces.len() == namespaces && args.prefix.is_none();
    let (daemon, survey) = BackupDaemon::connect(&args.daemon).await?;
    let cluster = daemon.identify(&survey).await?;
    let mut run = RestoreRun { args, location, manifest, daemon, survey, cluster, lost: BTreeMap::new() };
    run.check_files().await?;
    run.check().await?;
    if args.dry_run {
        return run.report(&run.restore_all(true).await?, format);
    }
    if args.replace && !args.yes && std::io::stdin().is_terminal() {
        super::outcome::confirm(&run.heading(), &run.restore_all(true).await?)?;
        run.survey = run.catch_up().await?;
    }
    run.prepare().await?;
    let incomplete = |failure: CommandFailure| {
        CommandFailure { exit: ExitReason::Partly, ..failure }
            .advise("The restore is incomplete. Run it again: it writes only what is left.")
    };
    let restored = run.restore_all(false).await.map_err(incomplete)?;
    // The writes of an earlier, interrupted run may still be replicating.
    run.catch_up().await.map_err(incomplete)?;
    run.record(is_everything && run.lost.is_empty()).await.map_err(incomplete)?;
    run.report(&restored, format)
}

async fn reject_empty_successor(location: &BackupLocation, selected: &BackupManifest) -> Result<(), CommandFailure> {
    match catalog::shadowed_backup(location, selected).await? {
        None => Ok(()),
        Some(hidden) => Err(CommandFailure::failed(
            "nothing was restored",
            format!("backup {} is empty, and from a different cluster than backup {} with {} keys", selected.id, hidden.id, hidden.keys()),
        )
        .advise(format!("Choose one with --id, such as --id {}.", hidden.id))),
    }
}

impl RestoreRun<'_> {
    fn has_mode(&self, mode: Mode) -> bool {
        self.manifest.namespaces.values().any(|saved| saved.mode == mode)
    }

    /// Waits for replication, and fails unless every member has caught up. Otherwise a counter delta that an unreachable member has already
    /// applied would be added twice.
    async fn catch_up(&self) -> Result<ClusterSurvey, CommandFailure> {
        if !self.has_mode(Mode::Eventual) {
            return Ok(self.survey.clone());
        }
        let survey = self.daemon.survey().await?;
        if survey.lags_since.is_some() && !self.args.dry_run {
            let failure = CommandFailure::new(ExitReason::NothingApplied, "restoring eventual keys needs every member", lag_cause(&survey));
            return Err(failure.advise("Run it again when `isochrone members` shows all alive, or remove those that are lost."));
        }
        Ok(survey)
    }

    async fn check_files(&mut self) -> Result<(), CommandFailure> {
        if self.args.skip_damaged {
            for (ns, saved) in &mut self.manifest.namespaces {
                self.lost.insert(ns.clone(), LostKeys::find(&self.location, saved).await?);
            }
            self.lost.retain(|_, lost| !lost.is_empty());
        } else if !self.args.dry_run {
            for file in self.manifest.files() {
                layers::read_verified(&self.location, file).await?;
            }
        }
        Ok(())
    }

    /// Whether a lost block makes the backup's state of this key uncertain.
    fn is_uncertain(&self, ns: &Namespace, status: KeyStatus, place: &EntryPlace) -> bool {
        self.lost
            .get(ns)
            .is_some_and(|lost| if status == KeyStatus::Extra { lost.may_include(place) } else { lost.may_have_changed(place) })
    }

    async fn check(&mut self) -> Result<(), CommandFailure> {
        self.survey = self.catch_up().await?;
        let active = modes(&self.survey.cluster_file)?;
        for (ns, saved) in &self.manifest.namespaces {
            if let Some(mode) = active.get(ns).filter(|mode| **mode != saved.mode) {
                return Err(CommandFailure::failed(
                    "nothing was restored",
                    format!("{ns} is {} here, and {} in the backup", mode.as_str(), saved.mode.as_str()),
                ));
            }
            if !(self.args.replace || self.args.missing_only || self.args.dry_run) {
                let snapshot = self.snapshot_for(saved).await?;
                let result = self.reject_conflicts(ns, saved, snapshot.as_ref()).await;
                self.daemon.release(snapshot).await;
                result?;
            }
        }
        Ok(())
    }

    async fn reject_conflicts(
        &self,
        ns: &Namespace,
        saved: &SavedNamespace,
        snapshot: Option<&LeasedSnapshot>,
    ) -> Result<(), CommandFailure> {
        let ((mut wanted, mut live), mut throttle) =
            (self.runs(ns, saved, snapshot), Throttle::new(format!("comparing {ns}"), self.args.rate));
        while live.peek().await?.is_some() {
            let Some((status, entry)) = wanted.next_pair(&mut live).await?.and_then(|(wanted, live)| compare(wanted, live)) else {
                continue;
            };
            throttle.admit(&entry).await;
            let how = match status {
                KeyStatus::Same | KeyStatus::Missing => continue,
                _ if self.is_uncertain(ns, status, &entry.place) => continue,
                KeyStatus::Different => "differs from the backup",
                KeyStatus::Extra => "is not in the backup",
            };
            return Err(CommandFailure::failed(
                "nothing was restored",
                format!("the cluster's {} {ns}/{} {how}", entry.place.kind, entry.place.key),
            )
            .advise("--replace overwrites and deletes such keys, --missing-only leaves them, --dry-run counts them."));
        }
        Ok(())
    }

    /// Raises the floors of another cluster (B4), and applies the cluster file.
    async fn prepare(&self) -> Result<(), CommandFailure> {
        let (saved, active) = (&self.manifest.cluster_file, &self.survey.cluster_file);
        let is_other_cluster = !self.cluster.is_source_of(&self.manifest);
        if is_other_cluster && self.has_mode(Mode::Strong) {
            // Fencing tokens grow by less than one per microsecond. The current time exceeds the tokens of any cluster restored earlier.
            let since = self.survey.at.0.saturating_sub(self.manifest.at.0).max(REVISION_MARGIN);
            let floor = self.manifest.height.saturating_add(since).max(self.survey.at.0);
            join_step::<()>(self.daemon.spawn_step(BackupStep::Raise(floor))).await?;
        }
        let is_whole = self.args.namespaces.is_empty();
        let text = if is_other_cluster && is_whole && cluster_file::is_pristine(active)? {
            cluster_file::adapt_to_new_cluster(saved, active, &self.survey.cluster)?
        } else {
            if is_whole && !active.starts_with(saved) {
                print_notice(
                    "note: the cluster keeps its own tokens, origins and settings; `isochrone backup cluster-file` prints the backup's",
                );
            }
            let declared = modes(active)?;
            let lacking: Vec<_> = self.manifest.namespaces.keys().filter(|ns| !declared.contains_key(*ns)).map(Namespace::as_str).collect();
            cluster_file::with_namespaces(active, saved, &lacking)?
        };
        if text != *active {
            let request = ApiRequest::new(Method::POST, "/v1/admin/apply").header("if-match", &format!("\"{}\"", self.survey.revision))?;
            self.daemon
                .client
                .json(&request.header("content-type", "application/toml")?.payload(RequestPayload::Bytes(text.into())))
                .await?;
        }
        Ok(())
    }

    async fn snapshot_for(&self, saved: &SavedNamespace) -> Result<Option<LeasedSnapshot>, CommandFailure> {
        Ok(if saved.mode == Mode::Strong { Some(self.daemon.take_snapshot().await?) } else { None })
    }

    /// Returns the selected keys of the backup and of the cluster, in that order.
    fn runs<'a>(&'a self, ns: &Namespace, saved: &'a SavedNamespace, snapshot: Option<&LeasedSnapshot>) -> (EntryRun<'a>, EntryRun<'a>) {
        let source: PageSource = snapshot.map_or_else(|| eventual_source(&self.survey), LeasedSnapshot::source);
        let (at, prefix) = (source.at, self.args.prefix.as_deref().unwrap_or_default().as_bytes());
        let is_chosen = move |entry: &BackupEntry| entry.is_live(at) && entry.place.key.as_bytes().starts_with(prefix);
        (layers::read(&self.location, &saved.layers).only(is_chosen), self.daemon.read(ns, source, self.args.rate).only(is_chosen))
    }

    async fn restore_all(&self, is_dry_run: bool) -> Result<RestoreOutcome, CommandFailure> {
        let mut all = RestoreOutcome::new();
        for (ns, saved) in &self.manifest.namespaces {
            all.insert(ns.clone(), self.restore_namespace(ns, saved, is_dry_run).await?);
        }
        Ok(all)
    }

    async fn restore_namespace(
        &self,
        ns: &Namespace,
        saved: &SavedNamespace,
        is_dry_run: bool,
    ) -> Result<NamespaceOutcome, CommandFailure> {
        let mut snapshot = self.snapshot_for(saved).await?;
        let title = format!("{} {ns}", if is_dry_run { "comparing" } else { "restoring" });
        let ((mut wanted, mut live), mut throttle) = (self.runs(ns, saved, snapshot.as_ref()), Throttle::new(title, self.args.rate));
        let mut writes = RestoreWrites::new(&self.daemon, ns, self.args.sort_memory);
        let mut found = NamespaceOutcome::default();
        while let Some((saved, there)) = wanted.next_pair(&mut live).await? {
            if snapshot.is_some() && live.peek().await?.is_none() {
                self.daemon.release(snapshot.take()).await;
            }
            let Some((status, entry)) = compare(saved, there) else { continue };
            if self.count_and_should_write(ns, status, &entry.place, &mut found) && !is_dry_run {
                found.counts.written += 1;
                writes.push(&entry, &mut throttle).await?;
            } else {
                throttle.admit(&entry).await;
            }
        }
        self.daemon.release(snapshot).await;
        writes.finish(&mut throttle).await.map(|()| found)
    }

    /// Counts a key, and returns whether to write it. Damage never causes a key of the cluster to be deleted or overwritten.
    fn count_and_should_write(&self, ns: &Namespace, status: KeyStatus, place: &EntryPlace, found: &mut NamespaceOutcome) -> bool {
        let is_uncertain = self.is_uncertain(ns, status, place);
        if is_uncertain {
            found.uncertain.add(ns, place);
        }
        let replaces = self.args.replace && !is_uncertain;
        let (count, is_written, destroyed) = match status {
            KeyStatus::Same => (&mut found.counts.same, false, None),
            KeyStatus::Missing => (&mut found.counts.missing, true, None),
            KeyStatus::Different => (&mut found.counts.different, replaces, Some(&mut found.overwritten)),
            KeyStatus::Extra => (&mut found.counts.extra, replaces && place.kind != Kind::Register, Some(&mut found.deleted)),
        };
        *count += 1;
        if let Some(destroyed) = destroyed.filter(|_| is_written) {
            destroyed.add(ns, place);
        }
        is_written
    }

    /// After a complete restore, the cluster may continue the other cluster's backups, and `sync` follows it.
    async fn record(&self, is_complete: bool) -> Result<(), CommandFailure> {
        if self.cluster.continues(&self.manifest) {
            return Ok(());
        }
        if !is_complete {
            let id = self.cluster.identity.id_text();
            print_notice(&format!(
                "note: `backup` to this location, and `sync`, treat this as another cluster until given --accept-cluster {id}"
            ));
            return Ok(());
        }
        let ClusterIdentity { id, stores } = ClusterIdentity::of_backup(&self.manifest);
        let record = RestoreRecord { at: self.survey.at, cluster_id: id, stores, only: self.manifest.only.clone() };
        join_step(self.daemon.spawn_step(BackupStep::RecordRestore(record))).await
    }

    fn heading(&self) -> String {
        let (backup, target) = (&self.manifest, format!("{} with id {}", self.survey.cluster, self.cluster.identity.id_text()));
        let source = if self.cluster.is_source_of(backup) {
            "the same cluster".to_owned()
        } else {
            format!("ANOTHER cluster: {} with id {}", backup.cluster, ClusterIdentity::of_backup(backup).id_text())
        };
        format!("Restoring into {target}.\nBackup {} was made at {}, of {source}.", backup.id, time_text(backup.at))
    }

    fn report(&self, found: &RestoreOutcome, format: OutputFormat) -> Result<(), CommandFailure> {
        self.manifest.lag_text().iter().for_each(|lag| print_notice(&format!("warning: {lag}")));
        if !self.manifest.sagas_under_way.is_empty() {
            print_notice(&format!(
                "warning: these sagas were in progress, and are not resumed: {}",
                self.manifest.sagas_under_way.join(", ")
            ));
        }
        let namespaces: BTreeMap<_, _> = found.iter().map(|(ns, one)| (ns, &one.counts)).collect();
        let damaged: Vec<_> = self.lost.keys().map(Namespace::as_str).collect();
        let document = json!({
            "backup": self.manifest.summary(), "dry_run": self.args.dry_run, "namespaces": namespaces, "changes": found, "damaged": damaged,
        });
        let verb = if self.args.dry_run { "compared with" } else { "restored" };
        show(format, &document, |_| format!("{verb} backup {}\n{}", self.manifest.id, super::outcome::text(found, self.args.dry_run)))?;
        if damaged.is_empty() {
            return Ok(());
        }
        Err(CommandFailure::new(ExitReason::Partly, "damaged blocks were skipped", format!("keys of {} are lost", damaged.join(", ")))
            .advise("`restore --missing-only --id OLDER` adds them from an older backup that does not need those files."))
    }
}
