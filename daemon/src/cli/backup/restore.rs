//! Restores a backup: checks all that can be checked, then writes what the cluster lacks.

use std::collections::BTreeMap;

use http::Method;
use isochrone_config::Mode;
use isochrone_ident::{Kind, Namespace};
use isochrone_node::backup::{BackupEntry, BackupStep, ClusterSurvey, PageSource, SavedContent};
use serde_json::json;

use super::args::RestoreArgs;
use super::cluster_file::{self, chosen, modes};
use super::daemon::{BackupDaemon, KeptCut, eventual_source, lag_cause, outcome};
use super::layers;
use super::location::BackupLocation;
use super::manifest::{BackupManifest, SavedNamespace};
use super::pace::KeyPace;
use super::runs::EntryRun;
use super::writes::RestoreWrites;
use crate::cli::args::OutputFormat;
use crate::cli::client::{ApiRequest, RequestPayload};
use crate::cli::failure::{CommandFailure, ExitReason};
use crate::cli::output::{show, table, tell};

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

/// Keys by their [`KeyStanding`], and how many were written.
#[derive(Default)]
struct RestoreCounts {
    found: [u64; 4],
    written: u64,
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
}

/// `isochrone restore`.
///
/// # Errors
/// With [`ExitReason::Partly`] once something may have been written.
pub(crate) async fn restore(args: &RestoreArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let (location, mut manifest) = args.backup.open().await?;
    manifest.namespaces = chosen(manifest.namespaces, &args.namespaces, "the backup")?;
    let (daemon, survey) = BackupDaemon::connect(&args.daemon).await?;
    let mut run = RestoreRun { args, location, manifest, daemon, survey };
    run.check().await?;
    if !args.dry_run {
        run.prepare().await?;
    }
    let broke_off = |failure: CommandFailure| match args.dry_run {
        true => failure,
        false => CommandFailure { exit: ExitReason::Partly, ..failure }
            .advise("The restore is incomplete. Run it again: it writes only what is left."),
    };
    let mut counts = BTreeMap::new();
    for (ns, saved) in &run.manifest.namespaces {
        counts.insert(ns, run.restore_namespace(ns, saved).await.map_err(broke_off)?);
    }
    if !args.dry_run {
        // What an interrupted run wrote may still be on its way.
        run.catch_up().await.map_err(broke_off)?;
    }
    run.report(&counts, format)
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

    async fn check(&mut self) -> Result<(), CommandFailure> {
        for file in self.manifest.files().filter(|_| !self.args.dry_run) {
            layers::checked(&self.location, file).await?;
        }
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
        let is_another = !self.survey.stores.iter().any(|store| self.manifest.stores.contains(&store.to_string()));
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

    async fn restore_namespace(&self, ns: &Namespace, saved: &SavedNamespace) -> Result<RestoreCounts, CommandFailure> {
        let mut cut = self.cut_for(saved).await?;
        let ((mut wanted, mut held), mut pace) =
            (self.runs(ns, saved, cut.as_ref()), KeyPace::new(format!("restoring {ns}"), self.args.rate));
        let mut writes = RestoreWrites::new(&self.daemon, ns, self.args.sort_memory);
        let mut counts = RestoreCounts::default();
        while let Some((saved, there)) = wanted.beside(&mut held).await? {
            if cut.is_some() && held.peek().await?.is_none() {
                self.daemon.release(cut.take()).await;
            }
            let Some((standing, entry)) = compare(saved, there) else { continue };
            counts.found[standing as usize] += 1;
            let is_written = match standing {
                KeyStanding::Same => false,
                KeyStanding::Missing => true,
                KeyStanding::Different => self.args.replace,
                KeyStanding::Extra => self.args.replace && entry.place.kind != Kind::Register,
            };
            if is_written && !self.args.dry_run {
                counts.written += 1;
                writes.push(&entry, &mut pace).await?;
            } else {
                pace.pass(&entry).await;
            }
        }
        self.daemon.release(cut).await;
        writes.finish(&mut pace).await.map(|()| counts)
    }

    fn report(&self, counts: &BTreeMap<&Namespace, RestoreCounts>, format: OutputFormat) -> Result<(), CommandFailure> {
        const COLUMNS: [&str; 6] = ["namespace", "same", "missing", "different", "extra", "written"];
        self.manifest.lag_text().iter().for_each(|lag| tell(&format!("warning: {lag}")));
        if !self.manifest.sagas_under_way.is_empty() {
            tell(&format!("warning: these sagas were under way, and are not resumed: {}", self.manifest.sagas_under_way.join(", ")));
        }
        let (mut rows, mut namespaces) = (Vec::new(), BTreeMap::new());
        for (ns, counts) in counts {
            let numbers = counts.found.into_iter().chain([counts.written]);
            rows.push(std::iter::once(ns.to_string()).chain(numbers.clone().map(|number| number.to_string())).collect());
            namespaces.insert(ns, COLUMNS[1..].iter().zip(numbers).collect::<BTreeMap<_, _>>());
        }
        let told = json!({"backup": self.manifest.summary(), "dry_run": self.args.dry_run, "namespaces": namespaces});
        let verb = if self.args.dry_run { "compared with" } else { "restored" };
        Ok(show(format, &told, |_| format!("{verb} backup {}\n{}", self.manifest.id, table(&COLUMNS, &rows)))?)
    }
}
