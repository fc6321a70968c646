//! Makes a backup.

use std::collections::{BTreeMap, BTreeSet};

use isochrone_config::Mode;
use isochrone_ident::Namespace;
use isochrone_node::backup::{BackupEntry, ClusterSurvey, PageSource};
use isochrone_quorum::{SagaId, locks_namespace, sagas_namespace};

use super::args::BackupArgs;
use super::cluster_file::{chosen, modes};
use super::daemon::{BackupDaemon, eventual_source, lag_cause};
use super::layers::{self, LayerWriter};
use super::location::BackupLocation;
use super::manifest::{self, BackupManifest, SavedNamespace};
use super::pace::KeyPace;
use super::upkeep::summary_text;
use crate::cli::args::OutputFormat;
use crate::cli::failure::{CommandFailure, ExitReason};
use crate::cli::output::show;

/// A backup under way.
struct BackupRun<'a> {
    args: &'a BackupArgs,
    daemon: &'a BackupDaemon,
    location: &'a BackupLocation,
    wanted: BTreeMap<Namespace, Mode>,
    /// What the last backup has.
    base: BTreeMap<Namespace, SavedNamespace>,
    writer: LayerWriter<'a>,
    saved: BTreeMap<Namespace, SavedNamespace>,
}

pub(super) async fn create(args: &BackupArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let location = &BackupLocation::open(args.to.as_deref().expect("required without a subcommand"), &args.bucket)?;
    let (daemon, first) = BackupDaemon::connect(&args.daemon).await?;
    let wanted = chosen(modes(&first.cluster_file)?, &args.namespaces, "the cluster")?;
    let only = args.namespaces.iter().cloned().collect();
    let base = base(location, &first, &only, args.full).await?;
    let cut = if wanted.values().any(|mode| *mode == Mode::Strong) { Some(daemon.cut().await?) } else { None };
    let at = cut.as_ref().map_or(first.at, |cut| cut.source().at);
    let id = manifest::new_id(at);
    let mut run =
        BackupRun { args, daemon: &daemon, location, wanted, base, writer: LayerWriter::new(location, &id), saved: BTreeMap::new() };
    // Strong keys first: their files grow for as long as the images are kept.
    let sagas = if let Some(cut) = &cut { run.save_cut(cut.source()).await } else { Ok(Vec::new()) };
    daemon.release(cut).await;
    let sagas_under_way = sagas?;
    let survey = if run.wanted.values().any(|mode| *mode == Mode::Eventual) { Some(daemon.survey().await?) } else { None };
    if let Some(survey) = &survey {
        run.save_all(Mode::Eventual, eventual_source(survey)).await?;
    }
    let manifest = BackupManifest {
        id: id.clone(),
        at,
        cluster: first.cluster,
        stores: first.stores.iter().map(ToString::to_string).collect(),
        cluster_file: first.cluster_file,
        only,
        lags_since: survey.as_ref().and_then(|survey| survey.lags_since),
        height: daemon.height.get(),
        sagas_under_way,
        namespaces: run.saved,
    };
    let there = location.list("data").await?;
    if let Some(gone) = manifest.files().find(|file| !there.contains(&file.name)) {
        return Err(CommandFailure::failed("no backup was made", format!("{} was deleted meanwhile", gone.name)));
    }
    manifest.write(location).await?;
    show(format, &manifest.summary(), |summary| summary_text("made", summary))?;
    manifest.lag_text().zip(survey).map_or(Ok(()), |(lag, survey)| {
        Err(CommandFailure::new(ExitReason::Partly, format!("the backup can be restored, but {lag}"), lag_cause(&survey)))
    })
}

/// What to build on. A location holds one series, so that its newest backup can stand for the others.
async fn base(
    location: &BackupLocation,
    survey: &ClusterSurvey,
    only: &BTreeSet<Namespace>,
    is_full: bool,
) -> Result<BTreeMap<Namespace, SavedNamespace>, CommandFailure> {
    let Some(id) = manifest::ids(location).await?.pop() else { return Ok(BTreeMap::new()) };
    match BackupManifest::read(location, &id).await {
        Ok(last) if last.cluster != survey.cluster || last.only != *only => {
            let names: Vec<_> = last.only.iter().map(Namespace::as_str).collect();
            let what = if names.is_empty() { "all namespaces".to_owned() } else { names.join(", ") };
            let title = format!("{} holds other backups", location.root.display());
            Err(CommandFailure::failed(title, format!("they are of {what} in cluster {}", last.cluster))
                .advise("Give another directory or prefix."))
        }
        _ if is_full => Ok(BTreeMap::new()),
        last => last.map(|last| last.namespaces).map_err(|failure| failure.advise("`backup --full` does not need it.")),
    }
}

impl BackupRun<'_> {
    /// Gives the sagas that were under way.
    async fn save_cut(&mut self, source: PageSource) -> Result<Vec<String>, CommandFailure> {
        self.save_all(Mode::Strong, source.clone()).await?;
        // Locks are no entries. They are read for the height of their tokens.
        self.daemon.read(locks_namespace(), source.clone(), self.args.rate).next().await?;
        let (mut sagas, mut ids) = (self.daemon.read(sagas_namespace(), source, self.args.rate), Vec::new());
        while let Some(saga) = sagas.next().await? {
            ids.extend(SagaId::of(&saga.place.key).map(|id| id.to_string()));
        }
        Ok(ids)
    }

    async fn save_all(&mut self, mode: Mode, source: PageSource) -> Result<(), CommandFailure> {
        for (ns, _) in self.wanted.clone().into_iter().filter(|(_, own)| *own == mode) {
            let saved = self.save(&ns, mode, source.clone()).await?;
            self.saved.insert(ns, saved);
        }
        Ok(())
    }

    async fn save(&mut self, ns: &Namespace, mode: Mode, source: PageSource) -> Result<SavedNamespace, CommandFailure> {
        let base =
            self.base.remove(ns).map(|saved| saved.layers).filter(|layers| layers.len() < self.args.chain_max.get()).unwrap_or_default();
        let (mut before, mut now) = (layers::read(self.location, &base), self.daemon.read(ns, source, self.args.rate));
        let (mut pace, mut keys) = (KeyPace::new(format!("backing up {ns}"), self.args.rate), 0);
        while let Some((old, new)) = before.beside(&mut now).await? {
            if let Some(new) = &new {
                keys += 1;
                pace.pass(new).await;
            }
            if old != new
                && let Some(entry) = new.or(old.map(|old| BackupEntry::deleted(old.place)))
            {
                self.writer.push(&entry).await?;
            }
        }
        Ok(SavedNamespace { mode, keys, layers: base.iter().cloned().chain(self.writer.end_layer().await?).collect() })
    }
}
