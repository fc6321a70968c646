//! Makes a backup.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use isochrone_config::Mode;
use isochrone_ident::{Namespace, cache_databases, is_cache_database};
use isochrone_node::backup::{BackupEntry, BackupRecord, BackupStep, ClusterSurvey, PageSource};
use isochrone_quorum::{SagaId, locks_namespace, sagas_namespace};

use super::args::BackupArgs;
use super::catalog;
use super::cluster_file::{modes, secret_settings, select_namespaces};
use super::daemon::{BackupDaemon, LeasedSnapshot, eventual_source, join_step, lag_cause};
use super::identity::{ClusterIdentity, LiveCluster};
use super::layers::{self, LayerWriter};
use super::list::summary_text;
use super::location::BackupLocation;
use super::manifest::{BackupManifest, ManifestExtension, SavedNamespace};
use super::run_lock::RunLock;
use super::throttle::Throttle;
use crate::args::OutputFormat;
use crate::failure::{CommandFailure, ExitReason};
use crate::output::{print_notice, show};

/// A backup in progress.
struct BackupRun<'a> {
    args: &'a BackupArgs,
    daemon: &'a BackupDaemon,
    location: &'a BackupLocation,
    wanted: BTreeMap<Namespace, Mode>,
    /// The namespaces of the previous backup, to which this one adds increments.
    base: BTreeMap<Namespace, SavedNamespace>,
    writer: LayerWriter<'a>,
    saved: BTreeMap<Namespace, SavedNamespace>,
}

pub(super) async fn create(args: &BackupArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let location = &BackupLocation::open(args.to.as_deref().expect("required without a subcommand"), &args.bucket)?;
    let (daemon, first) = BackupDaemon::connect(&args.daemon).await?;
    let cluster = daemon.identify(&first).await?;
    let mut existing = modes(&first.cluster_file)?;
    existing.extend(cache_databases().map(|(_, ns)| (ns, Mode::Eventual)));
    let wanted = select_namespaces(existing, &args.namespaces, "the cluster")?;
    let ids = catalog::ids(location).await?;
    let base = base(location, &ids, &cluster, args).await?;
    let snapshot = if wanted.values().any(|mode| *mode == Mode::Strong) { Some(daemon.take_snapshot().await?) } else { None };
    let at = snapshot.as_ref().map_or(first.at, |snapshot| snapshot.source().at);
    let id = catalog::new_id(at, ids.last().map(String::as_str));
    let lock = match RunLock::acquire(location, &id) {
        Ok(lock) => lock,
        Err(failure) => {
            daemon.release(snapshot).await;
            return Err(failure);
        }
    };
    let mut run =
        BackupRun { args, daemon: &daemon, location, wanted, base, writer: LayerWriter::new(location, &id), saved: BTreeMap::new() };
    let (sagas_under_way, survey) = match run.save_keys(snapshot).await {
        Ok(saved) => saved,
        Err(failure) => {
            run.writer.discard().await;
            lock.release().await;
            return Err(failure);
        }
    };
    let manifest = BackupManifest {
        id: id.clone(),
        at,
        cluster: first.cluster,
        stores: cluster.identity.stores,
        cluster_file: first.cluster_file,
        only: args.namespaces.iter().cloned().collect(),
        lags_since: survey.as_ref().and_then(|survey| survey.lags_since),
        height: daemon.height.get(),
        sagas_under_way,
        namespaces: run.saved,
        extension: ManifestExtension { cluster_id: cluster.identity.id },
    };
    // The files stay if this fails: a write that reports an error may still have stored the manifest.
    manifest.write(location).await?;
    lock.release().await;
    show(format, &manifest.summary(), |summary| summary_text("made", summary))?;
    let secrets = secret_settings(&manifest.cluster_file);
    if !secrets.is_empty() {
        print_notice(&format!("warning: the backup holds the secrets of {} in clear; restrict who can read it", secrets.join(", ")));
    }
    let record = BackupRecord { at, stale_after: args.stale_after, is_partial: !manifest.only.is_empty() };
    if let Err(failure) = join_step::<()>(daemon.spawn_step(BackupStep::RecordBackup(record))).await {
        print_notice(&format!("warning: the backup is complete, but monitoring will not show it: {failure}"));
    }
    manifest.lag_text().zip(survey).map_or(Ok(()), |(lag, survey)| {
        Err(CommandFailure::new(ExitReason::Partly, format!("the backup can be restored, but {lag}"), lag_cause(&survey)))
    })
}

/// Returns the namespaces of the previous backup as the base for an incremental one. The result is empty for a full backup.
async fn base(
    location: &BackupLocation,
    ids: &[String],
    cluster: &LiveCluster,
    args: &BackupArgs,
) -> Result<BTreeMap<Namespace, SavedNamespace>, CommandFailure> {
    let Some(id) = ids.last() else { return Ok(BTreeMap::new()) };
    if let Some(last) = catalog::newest_where(location, ids, |_| true).await? {
        check_series(location, &last, cluster, args)?;
    }
    if args.full {
        return Ok(BTreeMap::new());
    }
    let last = BackupManifest::read(location, id).await;
    last.map(|last| last.namespaces).map_err(|failure| failure.advise("`backup --full` does not need it."))
}

/// Checks that this backup continues the location's series: the same cluster and namespaces. A location holds only one series, so comparing
/// with its newest backup is enough.
fn check_series(location: &BackupLocation, last: &BackupManifest, cluster: &LiveCluster, args: &BackupArgs) -> Result<(), CommandFailure> {
    let (root, own) = (location.root.display(), cluster.identity.id_text());
    if last.only != args.namespaces.iter().cloned().collect() {
        let names: Vec<_> = last.only.iter().map(Namespace::as_str).collect();
        let scope = if names.is_empty() { "all namespaces".to_owned() } else { names.join(", ") };
        return Err(CommandFailure::failed(
            format!("{root} holds other backups"),
            format!("they cover {scope} in cluster {}", last.cluster),
        )
        .advise("Use another directory or prefix."));
    }
    if cluster.continues(last) || args.accept_cluster.as_deref().map(str::trim) == Some(own) {
        return Ok(());
    }
    let detail = format!(
        "they are from {} with id {}, this cluster's id is {own}, and the two share no member",
        last.cluster,
        ClusterIdentity::of_backup(last).id_text()
    );
    Err(CommandFailure::failed(format!("{root} holds the backups of another cluster"), detail).advise(format!(
        "If this cluster replaces that one, run `isochrone restore` first. Otherwise use another location, or --accept-cluster {own}."
    )))
}

impl BackupRun<'_> {
    /// Writes all data files. Returns the sagas that were in flight, and the survey if eventual keys were read.
    async fn save_keys(&mut self, snapshot: Option<LeasedSnapshot>) -> Result<(Vec<String>, Option<ClusterSurvey>), CommandFailure> {
        // Strong keys go first, because the store files grow for as long as the snapshot is held.
        let sagas = if let Some(snapshot) = &snapshot { self.save_snapshot(snapshot.source()).await } else { Ok(Vec::new()) };
        self.daemon.release(snapshot).await;
        let sagas = sagas?;
        let survey = if self.wanted.values().any(|mode| *mode == Mode::Eventual) { Some(self.daemon.survey().await?) } else { None };
        if let Some(survey) = &survey {
            self.skip_unused_databases(&eventual_source(survey)).await?;
            self.save_all(Mode::Eventual, eventual_source(survey)).await?;
        }
        let there = self.location.list("data").await?;
        if let Some(gone) = self.saved.values().flat_map(|saved| saved.layers.iter().flatten()).find(|file| !there.contains_key(&file.name))
        {
            return Err(CommandFailure::failed("no backup was made", format!("{} was deleted during the backup", gone.name)));
        }
        Ok((sagas, survey))
    }

    /// Saves the strong namespaces from the snapshot. Returns the ids of the sagas that were in flight.
    async fn save_snapshot(&mut self, source: PageSource) -> Result<Vec<String>, CommandFailure> {
        self.save_all(Mode::Strong, source.clone()).await?;
        // Locks are not backed up. They are read only to find the highest fencing token.
        self.daemon.read(locks_namespace(), source.clone(), self.args.rate).next().await?;
        let (mut sagas, mut ids) = (self.daemon.read(sagas_namespace(), source, self.args.rate), Vec::new());
        while let Some(saga) = sagas.next().await? {
            ids.extend(SagaId::of(&saga.place.key).map(|id| id.to_string()));
        }
        Ok(ids)
    }

    /// Leaves out the default Redis databases that have no keys, unless the command line names them.
    async fn skip_unused_databases(&mut self, source: &PageSource) -> Result<(), CommandFailure> {
        let is_optional = |ns: &&Namespace| is_cache_database(ns.as_str()) && !self.args.namespaces.contains(ns);
        let optional: Vec<Namespace> = self.wanted.keys().filter(is_optional).cloned().collect();
        let has_keys = async |ns| self.daemon.read(ns, source.clone(), self.args.rate).next().await.map(|first| first.is_some());
        let used = try_join_all(optional.iter().map(has_keys)).await?;
        for (ns, is_used) in optional.iter().zip(used) {
            if !is_used {
                self.wanted.remove(ns);
            }
        }
        Ok(())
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
        let (mut throttle, mut keys) = (Throttle::new(format!("backing up {ns}"), self.args.rate), 0);
        while let Some((old, new)) = before.next_pair(&mut now).await? {
            if let Some(new) = &new {
                keys += 1;
                throttle.admit(new).await;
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
