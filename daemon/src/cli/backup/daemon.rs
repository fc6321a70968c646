//! The cluster, through the steps that one of its daemons takes.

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
use crate::cli::args::DaemonAccess;
use crate::cli::client::{ApiRequest, DaemonClient, RequestPayload, RetryPatience};
use crate::cli::failure::{CommandFailure, ExitReason};

/// Steps that write are under way side by side.
pub(super) const STEPS_AT_A_TIME: usize = 4;

/// How a daemon refuses a step that its release does not have.
const UNKNOWN_STEP: &str = "not a message of this version";

/// The daemon at `--admin-url`.
pub(super) struct BackupDaemon {
    pub(super) client: DaemonClient,
    /// For what is not worth a second try.
    hasty: DaemonClient,
    pause_max: Duration,
    catch_up: Duration,
    /// The highest revision, token or floor that was read.
    pub(super) height: Cell<u64>,
}

/// A cut whose lease is renewed for as long as this lives.
pub(super) struct KeptCut {
    cut: StrongCut,
    keeper: JoinHandle<()>,
}

impl KeptCut {
    pub(super) fn source(&self) -> PageSource {
        PageSource { cut: Some(self.cut.id), nodes: self.cut.nodes.clone(), is_lagging: false, at: self.cut.at }
    }
}

impl Drop for KeptCut {
    fn drop(&mut self) {
        self.keeper.abort();
    }
}

pub(super) fn eventual_source(survey: &ClusterSurvey) -> PageSource {
    PageSource { cut: None, nodes: survey.nodes.clone(), is_lagging: survey.lags_since.is_some(), at: survey.at }
}

/// Why replicas lag.
pub(super) fn lag_cause(survey: &ClusterSurvey) -> String {
    match survey.silent.as_slice() {
        [] => "replication did not catch up within --catch-up".to_owned(),
        silent => format!("no answer from {}", silent.join(", ")),
    }
}

async fn take<T: DeserializeOwned>(client: DaemonClient, step: BackupStep) -> Result<T, CommandFailure> {
    let body = postcard::to_allocvec(&step).expect("plain values always encode");
    let ask = ApiRequest::new(Method::POST, "/v1/admin/backup")
        .header("content-type", "application/octet-stream")?
        .payload(RequestPayload::Bytes(body.into()));
    let (_, answer) = client.document(&ask).await.map_err(|failure| match failure.exit {
        ExitReason::OutcomeUnknown => {
            CommandFailure::failed("the cluster could not go on", failure.detail).advise("It is safe to run the command again.")
        }
        ExitReason::Absent => failure.advise("--admin-url has to name the admin listener of a daemon that is new enough to make backups."),
        _ => failure,
    })?;
    postcard::from_bytes(&answer)
        .map_err(|error| CommandFailure::failed("the answer is not one of a daemon of this version", error.to_string()))
}

/// The outcome of a step that was begun.
pub(super) async fn outcome<T>(step: JoinHandle<Result<T, CommandFailure>>) -> Result<T, CommandFailure> {
    step.await.map_err(|error| CommandFailure::failed("a step broke off", error.to_string()))?
}

impl BackupDaemon {
    /// Also tells how the cluster is. A wrong address fails at once.
    pub(super) async fn connect(args: &StepArgs) -> Result<(Self, ClusterSurvey), CommandFailure> {
        let access = DaemonAccess { timeout: args.admin.access.timeout.saturating_add(args.catch_up), ..args.admin.access.clone() };
        let client = |patience| DaemonClient::new(&args.admin.admin_url, &access, patience, STEPS_AT_A_TIME + 1);
        let (client, hasty) = (client(RetryPatience::of(args.attempts))?, client(RetryPatience::NONE)?);
        let survey = take(hasty.clone(), BackupStep::Survey(Duration::ZERO)).await?;
        Ok((Self { client, hasty, pause_max: args.pause_max, catch_up: args.catch_up, height: Cell::new(0) }, survey))
    }

    pub(super) fn begin<T: DeserializeOwned + Send + 'static>(&self, step: BackupStep) -> JoinHandle<Result<T, CommandFailure>> {
        tokio::spawn(take(self.client.clone(), step))
    }

    /// Asks which cluster this is.
    pub(super) async fn identify(&self, survey: &ClusterSurvey) -> Result<LiveCluster, CommandFailure> {
        match take(self.client.clone(), BackupStep::History).await {
            Err(failure) if failure.detail.contains(UNKNOWN_STEP) => Ok(LiveCluster::new(survey, None)),
            history => Ok(LiveCluster::new(survey, Some(history?))),
        }
    }

    /// Waits for the eventual writes so far.
    pub(super) async fn survey(&self) -> Result<ClusterSurvey, CommandFailure> {
        outcome(self.begin(BackupStep::Survey(self.catch_up))).await
    }

    pub(super) async fn cut(&self) -> Result<KeptCut, CommandFailure> {
        let cut: StrongCut = outcome(self.begin(BackupStep::Cut(self.pause_max))).await?;
        self.height.update(|height| height.max(cut.floor));
        let (client, keep) = (self.hasty.clone(), BackupStep::Keep(cut.clone()));
        let keeper = tokio::spawn(async move {
            loop {
                tokio::time::sleep(IMAGE_LEASE / 6).await;
                // The next read tells of an image that is lost.
                let _ = take::<()>(client.clone(), keep.clone()).await;
            }
        });
        Ok(KeptCut { cut, keeper })
    }

    /// Where that fails, the lease ends by itself.
    pub(super) async fn release(&self, kept: Option<KeptCut>) {
        if let Some(kept) = kept {
            let _ = take::<()>(self.hasty.clone(), BackupStep::Release(kept.cut.clone())).await;
        }
    }

    /// A namespace's keys. Without a rate they are read one page ahead. With one, command and daemon take turns: on one machine they then leave the
    /// other processors to clients.
    pub(super) fn read(&self, ns: &Namespace, source: PageSource, rate: u64) -> EntryRun<'_> {
        let ns = ns.clone();
        let ask = move |cursor| {
            let step = BackupStep::Read(ns.clone(), source.clone(), cursor);
            if rate == 0 { Either::Left(outcome(self.begin(step))) } else { Either::Right(take::<EntryPage>(self.client.clone(), step)) }
        };
        EntryRun::of(stream::try_unfold((Some(ask(PageCursor::default())), ask), move |(asked, ask)| async move {
            let Some(asked) = asked else { return Ok(None) };
            let page = asked.await?;
            self.height.update(|height| height.max(page.height));
            Ok(Some((page.entries, (page.next.map(&ask), ask))))
        }))
    }
}
