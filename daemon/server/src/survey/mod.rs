//! The cluster survey: each daemon collects its own health and traffic figures, and polls those of the other members.
//!
//! ```text
//!   metrics, sampled keys, certificate files ──every 10 s──> hour, hot_keys, certificates ──> concerns ──> the node's health summary
//!
//!   every survey.interval    ──summary──> each member ──> regions, in memory   ──> /v1/regions
//!   /v1/admin/daemons        ──report───> each member                          ──> the status page
//!   /v1/admin/examine        ──examine──> each member ──> machine, port_probe  ──> isochrone doctor
//! ```
//!
//! This module is outside the node crate because it measures the real machine. No read or write of data depends on it.

mod backups;
mod certificates;
mod concerns;
mod hot_keys;
mod hour;
pub mod join;
mod machine;
mod machine_tokens;
pub mod messages;
pub mod port_probe;
mod regions;
pub mod renewal;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use isochrone_config::NodeSettings;
use isochrone_council::Member;
use isochrone_edge::{ClusterSurvey, EnrollError, HealthLevel, HealthSummary, OperatorRefusal, RegionList, RenderMetrics, ServingState};
use isochrone_ident::{NodeId, WallClock, lock};
use isochrone_node::{Node, SurveyError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use crate::certificates::{CertificateProblem, ManagedCertificates};
use crate::process::tokens::DaemonTokens;
use crate::sites::ProxiedSites;
use hour::{POINT_SECONDS, RequestTotals};
use messages::{DaemonReport, DaemonSummary, SurveyRequest};

/// How long the serving state is cached. Unauthenticated health checks can request it at any rate.
const STATE_AGE_MAX: Duration = Duration::from_millis(250);
/// A member that has not reported ready yet is polled this many times more often.
const STARTUP_POLL_FACTOR: u32 = 8;
/// A poll would keep an on-demand connection open, so serving members get one only for this long after a request for the list of regions.
const POLL_FOR: Duration = Duration::from_secs(60);

/// What the survey reads.
pub(crate) struct SurveySources {
    pub(crate) node: Node,
    pub(crate) settings: NodeSettings,
    pub(crate) metrics: RenderMetrics,
    pub(crate) tokens: Arc<DaemonTokens>,
    pub(crate) sites: Option<Arc<ProxiedSites>>,
    pub(crate) certificates: Arc<ManagedCertificates>,
    pub(crate) wall: WallClock,
}

/// One member in the responses of `/v1/admin/daemons` and `/v1/admin/examine`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SurveyedDaemon {
    /// Its node id.
    pub node: String,
    /// Its region.
    pub region: String,
    /// `None` if it did not respond.
    pub report: Option<DaemonReport>,
    /// Why there is no report.
    pub error: Option<String>,
    /// Always false, because every supported release sends a report.
    pub is_older: bool,
}

/// This daemon's part in the survey.
pub(crate) struct DaemonSurvey {
    sources: SurveySources,
    /// The runtime that runs the mesh.
    background: Handle,
    state: Mutex<Option<(Instant, ServingState)>>,
    summaries: Mutex<BTreeMap<NodeId, DaemonSummary>>,
    /// When the list of regions was last requested.
    regions_requested: Mutex<Option<Instant>>,
    hour: Mutex<hour::LastHour>,
    hot_keys: Mutex<hot_keys::RecentSamples>,
    certificates: Mutex<Vec<messages::CertificateDates>>,
    renewal: Mutex<renewal::RenewalCheck>,
    /// Held while the disk is measured.
    disk_benchmark_lock: Arc<tokio::sync::Mutex<()>>,
}

impl DaemonSurvey {
    /// Starts measuring, polling and responding. The tasks run until the node stops.
    pub(crate) fn start(sources: SurveySources) -> Arc<Self> {
        let survey = Arc::new(Self {
            sources,
            background: Handle::current(),
            state: Mutex::default(),
            summaries: Mutex::default(),
            regions_requested: Mutex::default(),
            hour: Mutex::default(),
            hot_keys: Mutex::default(),
            certificates: Mutex::default(),
            renewal: Mutex::default(),
            disk_benchmark_lock: Arc::default(),
        });
        let responder = Arc::downgrade(&survey);
        survey.sources.node.answer_surveys(Box::new(move |request| {
            let survey = responder.upgrade();
            Box::pin(async move { survey?.respond(serde_json::from_slice(&request).ok()?).await })
        }));
        survey.sources.node.spawn(Arc::clone(&survey).record_figures_periodically());
        survey.sources.node.spawn(Arc::clone(&survey).poll_summaries());
        survey.sources.node.spawn(Arc::clone(&survey).monitor_renewal());
        survey.sources.node.spawn(Arc::clone(&survey).gossip_history());
        survey
    }

    /// Makes the health checks fail. If `can_serve`, keeps serving for `survey.drain_notice` or until another signal.
    pub(crate) async fn announce_drain(&self, can_serve: bool) {
        self.sources.node.begin_draining();
        *lock(&self.state) = None;
        let notice = self.sources.settings.survey.drain_notice;
        let (Ok(mut terminate), Ok(mut interrupt)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) else { return };
        if !can_serve || notice.duration().is_zero() {
            return;
        }
        tracing::info!(%notice, "draining: health checks now fail; still serving for survey.drain_notice, or until a second signal");
        tokio::select! {
            biased;
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            () = sleep(notice.duration()) => {}
        }
    }

    /// Records a traffic point at fixed wall-clock times, so that the points of all daemons can be summed.
    async fn record_figures_periodically(self: Arc<Self>) {
        const POINT_MS: u64 = POINT_SECONDS * 1000;
        loop {
            let survey = Arc::clone(&self);
            let _ = tokio::task::spawn_blocking(move || survey.record_figures()).await;
            let left_ms = POINT_MS - (self.sources.wall)().millis() % POINT_MS;
            sleep(Duration::from_millis(if left_ms < POINT_MS / 10 { left_ms + POINT_MS } else { left_ms })).await;
        }
    }

    /// Records the traffic point, hot keys, certificate dates and health. Blocks on file reads.
    fn record_figures(&self) {
        let SurveySources { node, settings, metrics, sites, wall, .. } = &self.sources;
        let certificates = certificates::in_files(settings, sites.as_ref().and_then(|sites| sites.certificates.get()));
        let sites = sites.as_ref().map_or(Value::Null, |sites| sites.health_summary());
        let (totals, now) = (RequestTotals::read(&metrics(), &sites), wall());
        let (point, took) = lock(&self.hour).add(totals, now, Instant::now());
        lock(&self.hot_keys).add(node.take_key_sample(), took);
        let failing = self.certificate_problems().1.first().map(CertificateProblem::concern);
        let renewal = self.renewal_fault().map(|fault| HealthSummary { level: HealthLevel::Warn, sentence: fault.to_owned() });
        let found = concerns::worst(&point, &sites, &certificates, now).into_iter().chain(failing);
        node.set_concern(
            found.min_by_key(|concern| concern.level != HealthLevel::Bad).or(renewal).or_else(|| backups::last(node)?.concern(now)),
        );
        self.record_renewal_metrics();
        *lock(&self.certificates) = certificates;
    }

    /// The number of names with ACME, and the problems of their certificates and of the proxy's files.
    fn certificate_problems(&self) -> (usize, Vec<CertificateProblem>) {
        let (names, mut problems) = self.sources.certificates.problems();
        let files = self.sources.sites.iter().filter_map(|sites| sites.certificates.get()).flat_map(|store| store.problems());
        let unusable =
            |why: String| CertificateProblem { is_outage: false, description: format!("a file in `proxy.tls` is not used: {why}") };
        problems.extend(files.take(certificates::REPORTED_MAX).map(unusable));
        (names, problems)
    }

    /// Gossips the cluster's history, for members that were down when it changed.
    async fn gossip_history(self: Arc<Self>) {
        for round in 0..usize::MAX {
            self.sources.node.gossip_cluster_history(round).await;
            sleep(self.sources.settings.survey.interval.duration()).await;
        }
    }

    async fn poll_summaries(self: Arc<Self>) {
        let node = &self.sources.node;
        for round in (0..STARTUP_POLL_FACTOR).cycle() {
            let members = node.surveyed_members();
            let ids: BTreeSet<NodeId> = members.iter().map(|member| member.node).collect();
            lock(&self.summaries).retain(|known, _| ids.contains(known));
            let is_new =
                |member| lock(&self.summaries).get(&member).is_none_or(|summary| summary.serving_state() == ServingState::NotReady);
            let is_wanted =
                node.mesh().tuning().keeps_idle_streams || lock(&self.regions_requested).is_some_and(|at| at.elapsed() < POLL_FOR);
            let is_serving =
                |member| lock(&self.summaries).get(&member).is_some_and(|summary| summary.serving_state() == ServingState::Serving);
            let is_due = |member| is_wanted || !is_serving(member);
            let due = members.iter().map(|member| member.node).filter(|&member| round == 0 && is_due(member) || is_new(member));
            join_all(due.map(|member| self.fetch_summary(member))).await;
            sleep(self.sources.settings.survey.interval.duration() / STARTUP_POLL_FACTOR).await;
        }
    }

    async fn fetch_summary(&self, member: NodeId) {
        let response = self.request_from(member, SurveyRequest::Brief).await;
        let mut summaries = lock(&self.summaries);
        match response {
            Ok(summary) => drop(summaries.insert(member, summary)),
            Err(_) => summaries.get_mut(&member).into_iter().for_each(DaemonSummary::mark_unknown),
        }
    }

    async fn request_from<T: DeserializeOwned>(&self, member: NodeId, request: SurveyRequest) -> Result<T, SurveyError> {
        let (node, within) = (self.sources.node.clone(), self.sources.settings.survey.timeout.duration());
        let task = self.background.spawn(async move { node.ask_survey(member, messages::encode(&request), within).await });
        serde_json::from_slice(&task.await.map_err(|_| SurveyError::NoLink)??).map_err(|_| SurveyError::Unreadable)
    }

    async fn request_all(&self, request: SurveyRequest) -> Value {
        let request = &request;
        let survey_one = |member: Member| async move {
            let response = self.request_from(member.node, request.clone()).await;
            SurveyedDaemon {
                node: member.node.to_string(),
                region: member.region.to_string(),
                error: response.as_ref().err().map(ToString::to_string),
                is_older: false,
                report: response.ok(),
            }
        };
        let daemons = join_all(self.sources.node.surveyed_members().into_iter().map(survey_one)).await;
        json!({ "now": (self.sources.wall)().millis() / 1000, "point_seconds": POINT_SECONDS, "daemons": daemons })
    }
}

impl ClusterSurvey for DaemonSurvey {
    fn state(&self) -> ServingState {
        let mut known = lock(&self.state);
        known.take_if(|(at, _)| at.elapsed() > STATE_AGE_MAX);
        known.get_or_insert_with(|| (Instant::now(), self.sources.node.serving_state())).1
    }

    fn regions(&self) -> RegionList {
        let own = self.summary();
        *lock(&self.regions_requested) = Some(Instant::now());
        regions::list(&self.sources.node, &own, &lock(&self.summaries))
    }

    fn cluster_ids(&self) -> Option<(String, Vec<String>)> {
        self.sources.node.cluster_history().map(|history| (history.id.to_string(), history.predecessor_ids().into_iter().collect()))
    }

    fn reports(&self, since: u64) -> BoxFuture<'_, Value> {
        Box::pin(self.request_all(SurveyRequest::Report { since }))
    }

    fn examine(&self) -> BoxFuture<'_, Value> {
        Box::pin(self.request_all(SurveyRequest::Examine))
    }

    fn prepare_join<'a>(&'a self, body: &'a [u8]) -> BoxFuture<'a, Result<Value, EnrollError>> {
        Box::pin(async { Ok(json!(self.plan_join(body).await?)) })
    }

    fn machine_tokens(&self) -> BoxFuture<'_, Value> {
        Box::pin(self.list_machine_tokens())
    }

    fn revoke_machine_token<'a>(&'a self, node: NodeId, name: &'a str) -> BoxFuture<'a, Result<(), OperatorRefusal>> {
        Box::pin(self.revoke_token_at(node, name))
    }
}
