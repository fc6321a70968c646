//! Restores a backup: checks all that can be checked, then writes what the cluster lacks.

use std::collections::BTreeMap;
use std::io::IsTerminal;

use http::Method;
use isochrone_config::Mode;
use isochrone_ident::{Kind, Namespace};
use isochrone_node::backup::{BackupEntry, BackupStep, ClusterSurvey, EntryPlace, PageSource, RestoreRecord, SavedContent};
use serde_json::json;

use super::args::RestoreArgs;
use super::cluster_file::{self, chosen, modes};
use super::daemon::{BackupDaemon, KeptCut, eventual_source, lag_cause, outcome};
use super::identity::{ClusterIdentity, LiveCluster};
use super::location::BackupLocation;
use super::manifest::{BackupManifest, SavedNamespace, time_text};
use super::outcome::{NamespaceOutcome, RestoreOutcome};
use super::pace::KeyPace;
use super::runs::EntryRun;
use super::salvage::LostKeys;
use super::writes::RestoreWrites;
use super::{catalog, layers};
use crate::cli::args::OutputFormat;
use crate::cli::client::{ApiRequest, RequestPayload};
use crate::cli::failure::{CommandFailure, ExitReason};
use crate::cli::output::{show, tell};

/// Revisions and tokens that the old cluster may have given out after the backup, even if the clocks say that no time has passed.
const HEIGHT_MARGIN: u64 = 1 << 24;

/// How a key in the cluster stands to the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyStanding {
    Same,
    Missing,
    Different,
    Extra,
}

/// How a key stands, and the write that makes it what the backup says. `None` for a counter that is as deleted as it can be.
fn compare(saved: Option<BackupEntry>, held: Option<BackupEntry>) -> Option<(KeyStanding, BackupEntry)> {
    match (saved, held) {
        (None, held) => held
            .filter(|held| held.content != Some(SavedContent::Counter(0)))
            .map(|held| (KeyStanding::Extra, BackupEntry::deleted(held.place))),
        (Some(saved), None) => Some((KeyStanding::Missing, saved)),
        (Some(saved), Some(held)) => {
            // E8: only a value's life can be shortened.
            let outlives = saved.place.kind != Kind::Value && saved.expires.is_some_and(|end| held.is_live(end));
            let is_same = saved.content == held.content && (saved.expires == held.expires || outlives);
            Some((if is_same { KeyStanding::Same } else { KeyStanding::Different }, saved))
        }
    }
}

/// A restore under way.
struct RestoreRun<'a> {
    args: &'a RestoreArgs,
    location: BackupLocation,
    /// With the chosen namespaces only.
    manifest: BackupManifest,
    daemon: BackupDaemon,
    survey: ClusterSurvey,
    cluster: LiveCluster,
    /// By namespace. Filled only with `--skip-damaged`, and only for those that have lost keys.
    lost: BTreeMap<Namespace, LostKeys>,
}

/// `isochrone restore`.
///
/// # Errors
/// With [`ExitReason::Partly`] once something may have been written, and when damaged blocks were skipped.
pub(crate) async fn restore(args: &RestoreArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let (location, mut manifest) = args.backup.open().await?;
    if args.backup.id.is_none() {
        refuse_empty_successor(&location, &manifest).await?;
    }
    let namespaces = manifest.namespaces.len();
    manifest.namespaces = chosen(manifest.namespaces, &args.namespaces, "the backup")?;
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
    // What an interrupted run wrote may still be on its way.
    run.catch_up().await.map_err(incomplete)?;
    run.record(is_everything && run.lost.is_empty()).await.map_err(incomplete)?;
    run.report(&restored, format)
}

async fn refuse_empty_successor(location: &BackupLocation, chosen: &BackupManifest) -> Result<(), CommandFailure> {
    match catalog::hidden_by(location, chosen).await? {
        None => Ok(()),
        Some(hidden) => Err(CommandFailure::failed(
            "nothing was restored",
            format!("backup {} is empty, and of another cluster than backup {} with {} keys", chosen.id, hidden.id, hidden.keys()),
        )
        .advise(format!("Choose one with --id, such as --id {}.", hidden.id))),
    }
}

impl RestoreRun<'_> {
    fn has(&self, mode: Mode) -> bool {
        self.manifest.namespaces.values().any(|saved| saved.mode == mode)
    }

    /// A difference that an absent member has already added to a counter would be added twice.
    async fn catch_up(&self) -> Result<ClusterSurvey, CommandFailure> {
        if !self.has(Mode::Eventual) {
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
                layers::checked(&self.location, file).await?;
            }
        }
        Ok(())
    }

    /// Whether damage leaves it open what the backup said about a key.
    fn is_uncertain(&self, ns: &Namespace, standing: KeyStanding, place: &EntryPlace) -> bool {
        self.lost
            .get(ns)
            .is_some_and(|lost| if standing == KeyStanding::Extra { lost.may_include(place) } else { lost.may_have_changed(place) })
    }

    async fn check(&mut self) -> Result<(), CommandFailure> {
        self.survey = self.catch_up().await?;
        let in_force = modes(&self.survey.cluster_file)?;
        for (ns, saved) in &self.manifest.namespaces {
            if let Some(mode) = in_force.get(ns).filter(|mode| **mode != saved.mode) {
                return Err(CommandFailure::failed(
                    "nothing was restored",
                    format!("{ns} is {} here, and {} in the backup", mode.as_str(), saved.mode.as_str()),
                ));
            }
            if !(self.args.replace || self.args.missing_only || self.args.dry_run) {
                let cut = self.cut_for(saved).await?;
                let checked = self.refuse_conflicts(ns, saved, cut.as_ref()).await;
                self.daemon.release(cut).await;
                checked?;
            }
        }
        Ok(())
    }

    async fn refuse_conflicts(&self, ns: &Namespace, saved: &SavedNamespace, cut: Option<&KeptCut>) -> Result<(), CommandFailure> {
        let ((mut wanted, mut held), mut pace) = (self.runs(ns, saved, cut), KeyPace::new(format!("comparing {ns}"), self.args.rate));
        while held.peek().await?.is_some() {
            let Some((standing, entry)) = wanted.beside(&mut held).await?.and_then(|(wanted, held)| compare(wanted, held)) else {
                continue;
            };
            pace.pass(&entry).await;
            let how = match standing {
                KeyStanding::Same | KeyStanding::Missing => continue,
                _ if self.is_uncertain(ns, standing, &entry.place) => continue,
                KeyStanding::Different => "differs from the backup",
                KeyStanding::Extra => "is not in the backup",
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
        let (saved, in_force) = (&self.manifest.cluster_file, &self.survey.cluster_file);
        let is_another = !self.cluster.made(&self.manifest);
        if is_another && self.has(Mode::Strong) {
            // Tokens grow by less than one a microsecond. The time itself is above those of clusters that were restored before.
            let since = self.survey.at.0.saturating_sub(self.manifest.at.0).max(HEIGHT_MARGIN);
            let floor = self.manifest.height.saturating_add(since).max(self.survey.at.0);
            outcome::<()>(self.daemon.begin(BackupStep::Raise(floor))).await?;
        }
        let is_whole = self.args.namespaces.is_empty();
        let text = if is_another && is_whole && cluster_file::is_untouched(in_force)? {
            cluster_file::taken_over(saved, in_force, &self.survey.cluster)?
        } else {
            if is_whole && !in_force.starts_with(saved) {
                tell("note: the cluster keeps its own tokens, origins and settings; `isochrone backup cluster-file` prints the backup's");
            }
            let declared = modes(in_force)?;
            let lacking: Vec<_> = self.manifest.namespaces.keys().filter(|ns| !declared.contains_key(*ns)).map(Namespace::as_str).collect();
            cluster_file::with_namespaces(in_force, saved, &lacking)?
        };
        if text != *in_force {
            let ask = ApiRequest::new(Method::POST, "/v1/admin/apply").header("if-match", &format!("\"{}\"", self.survey.revision))?;
            self.daemon.client.json(&ask.header("content-type", "application/toml")?.payload(RequestPayload::Bytes(text.into()))).await?;
        }
        Ok(())
    }

    async fn cut_for(&self, saved: &SavedNamespace) -> Result<Option<KeptCut>, CommandFailure> {
        Ok(if saved.mode == Mode::Strong { Some(self.daemon.cut().await?) } else { None })
    }

    /// The chosen keys of the backup, and of the cluster.
    fn runs<'a>(&'a self, ns: &Namespace, saved: &'a SavedNamespace, cut: Option<&KeptCut>) -> (EntryRun<'a>, EntryRun<'a>) {
        let source: PageSource = cut.map_or_else(|| eventual_source(&self.survey), KeptCut::source);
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
        let mut cut = self.cut_for(saved).await?;
        let title = format!("{} {ns}", if is_dry_run { "comparing" } else { "restoring" });
        let ((mut wanted, mut held), mut pace) = (self.runs(ns, saved, cut.as_ref()), KeyPace::new(title, self.args.rate));
        let mut writes = RestoreWrites::new(&self.daemon, ns, self.args.sort_memory);
        let mut found = NamespaceOutcome::default();
        while let Some((saved, there)) = wanted.beside(&mut held).await? {
            if cut.is_some() && held.peek().await?.is_none() {
                self.daemon.release(cut.take()).await;
            }
            let Some((standing, entry)) = compare(saved, there) else { continue };
            if self.decide(ns, standing, &entry.place, &mut found) && !is_dry_run {
                found.counts.written += 1;
                writes.push(&entry, &mut pace).await?;
            } else {
                pace.pass(&entry).await;
            }
        }
        self.daemon.release(cut).await;
        writes.finish(&mut pace).await.map(|()| found)
    }

    /// Counts a key, and returns whether to write it. Damage never causes a key of the cluster to be deleted or overwritten.
    fn decide(&self, ns: &Namespace, standing: KeyStanding, place: &EntryPlace, found: &mut NamespaceOutcome) -> bool {
        let is_uncertain = self.is_uncertain(ns, standing, place);
        if is_uncertain {
            found.uncertain.add(ns, place);
        }
        let replaces = self.args.replace && !is_uncertain;
        let (count, is_written, destroyed) = match standing {
            KeyStanding::Same => (&mut found.counts.same, false, None),
            KeyStanding::Missing => (&mut found.counts.missing, true, None),
            KeyStanding::Different => (&mut found.counts.different, replaces, Some(&mut found.overwritten)),
            KeyStanding::Extra => (&mut found.counts.extra, replaces && place.kind != Kind::Register, Some(&mut found.deleted)),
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
        if !is_complete || self.cluster.history.is_none() {
            let id = self.cluster.identity.id_text();
            tell(&format!("note: `backup` to this location, and `sync`, treat this as another cluster until given --accept-cluster {id}"));
            return Ok(());
        }
        let ClusterIdentity { id, stores } = ClusterIdentity::of_backup(&self.manifest);
        let record = RestoreRecord { at: self.survey.at, cluster_id: id, stores, only: self.manifest.only.clone() };
        outcome(self.daemon.begin(BackupStep::RecordRestore(record))).await
    }

    fn heading(&self) -> String {
        let (backup, target) = (&self.manifest, format!("{} with id {}", self.survey.cluster, self.cluster.identity.id_text()));
        let source = if self.cluster.made(backup) {
            "the same cluster".to_owned()
        } else {
            format!("ANOTHER cluster: {} with id {}", backup.cluster, ClusterIdentity::of_backup(backup).id_text())
        };
        format!("Restoring into {target}.\nBackup {} was made at {}, of {source}.", backup.id, time_text(backup.at))
    }

    fn report(&self, found: &RestoreOutcome, format: OutputFormat) -> Result<(), CommandFailure> {
        self.manifest.lag_text().iter().for_each(|lag| tell(&format!("warning: {lag}")));
        if !self.manifest.sagas_under_way.is_empty() {
            tell(&format!("warning: these sagas were under way, and are not resumed: {}", self.manifest.sagas_under_way.join(", ")));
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
