//! The admin API client for backup and restore. One daemon executes each step on behalf of the whole cluster.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::Either;
use futures_util::stream;
use http::Method;
use isochrone_ident::Namespace;
use isochrone_node::backup::{BackupStep, ClusterSurvey, EntryPage, IMAGE_LEASE, PageCursor, PageSource, StrongCut};
use serde::de::DeserializeOwned;
use tokio::task::JoinHandle;

use super::args::StepArgs;
use super::identity::LiveCluster;
use super::runs::EntryRun;
use crate::args::DaemonAccess;
use crate::client::{ApiRequest, DaemonClient, RequestPayload, RetryPatience};
use crate::failure::{CommandFailure, ExitReason};

/// The maximum number of write steps in flight.
pub(super) const STEPS_IN_FLIGHT_MAX: usize = 4;

/// The daemon at `--admin-url`.
pub(super) struct BackupDaemon {
    pub(super) client: DaemonClient,
    /// A client that never retries.
    no_retry: DaemonClient,
    pause_max: Duration,
    catch_up: Duration,
    /// The highest revision, fencing token or floor read so far.
    pub(super) height: Cell<u64>,
}

/// A snapshot (cut) of the strong stores. Its lease is renewed until this value is dropped.
pub(super) struct LeasedSnapshot {
    cut: StrongCut,
    renewal: JoinHandle<()>,
}

impl LeasedSnapshot {
    pub(super) fn source(&self) -> PageSource {
        PageSource { cut: Some(self.cut.id), nodes: self.cut.nodes.clone(), is_lagging: false, at: self.cut.at }
    }
}

impl Drop for LeasedSnapshot {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

pub(super) fn eventual_source(survey: &ClusterSurvey) -> PageSource {
    PageSource { cut: None, nodes: survey.nodes.clone(), is_lagging: survey.lags_since.is_some(), at: survey.at }
}

/// Describes why replicas are lagging.
pub(super) fn lag_cause(survey: &ClusterSurvey) -> String {
    match survey.silent.as_slice() {
        [] => "replication did not catch up within --catch-up".to_owned(),
        silent => format!("no response from {}", silent.join(", ")),
    }
}

async fn send_step<T: DeserializeOwned>(client: DaemonClient, step: BackupStep) -> Result<T, CommandFailure> {
    let body = postcard::to_vec(&step).expect("plain values always encode");
    let request = ApiRequest::new(Method::POST, "/v1/admin/backup")
        .header("content-type", "application/octet-stream")?
        .payload(RequestPayload::Bytes(body.into()));
    let (_, response) = client.fetch_body(&request).await.map_err(|failure| match failure.exit {
        ExitReason::OutcomeUnknown => CommandFailure::failed("the cluster could not complete the request", failure.detail)
            .advise("It is safe to run the command again."),
        ExitReason::Absent => failure.advise("--admin-url must be the admin listener of a daemon whose release supports backups."),
        _ => failure,
    })?;
    postcard::from_bytes(&response)
        .map_err(|error| CommandFailure::failed("invalid response; the daemon may run a different version", error.to_string()))
}

/// Waits for a spawned step, and returns its result.
pub(super) async fn join_step<T>(step: JoinHandle<Result<T, CommandFailure>>) -> Result<T, CommandFailure> {
    step.await.map_err(|error| CommandFailure::failed("a request task failed", error.to_string()))?
}

impl BackupDaemon {
    /// Creates the client and surveys the cluster. The survey is not retried, so a wrong address fails immediately.
    pub(super) async fn connect(args: &StepArgs) -> Result<(Self, ClusterSurvey), CommandFailure> {
        let access = DaemonAccess { timeout: args.admin.access.timeout.saturating_add(args.catch_up), ..args.admin.access.clone() };
        let client = |retry| DaemonClient::new(&args.admin.admin_url, &access, retry, STEPS_IN_FLIGHT_MAX + 1);
        let (client, no_retry) = (client(RetryPatience::of(args.attempts))?, client(RetryPatience::NONE)?);
        let survey = send_step(no_retry.clone(), BackupStep::Survey(Duration::ZERO)).await?;
        Ok((Self { client, no_retry, pause_max: args.pause_max, catch_up: args.catch_up, height: Cell::new(0) }, survey))
    }

    pub(super) fn spawn_step<T: DeserializeOwned + Send + 'static>(&self, step: BackupStep) -> JoinHandle<Result<T, CommandFailure>> {
        tokio::spawn(send_step(self.client.clone(), step))
    }

    /// Fetches the cluster's identity and history.
    pub(super) async fn identify(&self, survey: &ClusterSurvey) -> Result<LiveCluster, CommandFailure> {
        Ok(LiveCluster::new(survey, send_step(self.client.clone(), BackupStep::History).await?))
    }

    /// Waits up to `--catch-up` for all eventual writes acknowledged so far to be replicated.
    pub(super) async fn survey(&self) -> Result<ClusterSurvey, CommandFailure> {
        join_step(self.spawn_step(BackupStep::Survey(self.catch_up))).await
    }

    pub(super) async fn take_snapshot(&self) -> Result<LeasedSnapshot, CommandFailure> {
        let cut: StrongCut = join_step(self.spawn_step(BackupStep::Cut(self.pause_max))).await?;
        self.height.update(|height| height.max(cut.floor));
        let (client, keep) = (self.no_retry.clone(), BackupStep::Keep(cut.clone()));
        let renewal = tokio::spawn(async move {
            loop {
                tokio::time::sleep(IMAGE_LEASE / 6).await;
                // If the snapshot is lost, the next read reports it.
                let _ = send_step::<()>(client.clone(), keep.clone()).await;
            }
        });
        Ok(LeasedSnapshot { cut, renewal })
    }

    /// Releases the snapshot. If the request fails, the lease expires anyway.
    pub(super) async fn release(&self, snapshot: Option<LeasedSnapshot>) {
        if let Some(snapshot) = snapshot {
            let _ = send_step::<()>(self.no_retry.clone(), BackupStep::Release(snapshot.cut.clone())).await;
        }
    }

    /// Streams a namespace's keys. Without a rate limit, the next page is prefetched. With one, the command and the daemon work in turns,
    /// so on a shared machine they leave the other CPUs to clients.
    pub(super) fn read(&self, ns: &Namespace, source: PageSource, rate: u64) -> EntryRun<'_> {
        let ns = ns.clone();
        let request = move |cursor| {
            let step = BackupStep::Read(ns.clone(), source.clone(), cursor);
            if rate == 0 {
                Either::Left(join_step(self.spawn_step(step)))
            } else {
                Either::Right(send_step::<EntryPage>(self.client.clone(), step))
            }
        };
        EntryRun::of(stream::try_unfold((Some(request(PageCursor::default())), request), move |(pending, request)| async move {
            let Some(pending) = pending else { return Ok(None) };
            let page = pending.await?;
            self.height.update(|height| height.max(page.height));
            Ok(Some((page.entries, (page.next.map(&request), request))))
        }))
    }
}
