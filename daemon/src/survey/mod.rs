//! Every daemon knows how all are.
//!
//! ```text
//!   metrics, sampled keys, certificate files ──every 10 s──> hour, hot_keys, certificates ──> concerns ──> the node's sentence
//!
//!   every survey.interval    ──brief────> each member ──> regions, in memory   ──> /v1/regions
//!   /v1/admin/daemons        ──report───> each member                          ──> the status page
//!   /v1/admin/examine        ──examine──> each member ──> machine, knock       ──> isochrone doctor
//! ```
//!
//! It lies beside the node because it measures the real machine. No read or write of data depends on it.

mod backups;
mod certificates;
mod concerns;
mod hot_keys;
mod hour;
mod knock;
mod machine;
pub(crate) mod messages;
mod regions;
pub(crate) mod renewal;
mod report;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use isochrone_config::NodeSettings;
use isochrone_council::Member;
use isochrone_edge::{ClusterSurvey, HealthLevel, HealthSummary, RegionList, RenderMetrics, ServingState};
use isochrone_ident::{NodeId, WallClock, lock};
use isochrone_node::{Node, SurveyError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use crate::sites::ProxiedSites;
use hour::{POINT_SECONDS, RequestTotals};
use messages::{DaemonBrief, DaemonReport, SurveyQuestion};

/// This daemon's state is worked out at most so often, since anybody may ask for it.
const STATE_AGE_MAX: Duration = Duration::from_millis(250);
/// A member that has not told yet that it is ready is asked so many times as often.
const HASTE: u32 = 8;

/// What the survey reads.
pub(crate) struct SurveySources {
    pub(crate) node: Node,
    pub(crate) settings: NodeSettings,
    pub(crate) metrics: RenderMetrics,
    pub(crate) sites: Option<Arc<ProxiedSites>>,
    pub(crate) wall: WallClock,
}

/// One member in the answers of `/v1/admin/daemons` and `/v1/admin/examine`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct SurveyedDaemon {
    pub(crate) node: String,
    pub(crate) region: String,
    pub(crate) report: Option<DaemonReport>,
    /// Why there is no report.
    pub(crate) error: Option<String>,
    /// Whether the reason is that its release makes none.
    pub(crate) is_older: bool,
}

/// This daemon's part in the survey.
pub(crate) struct DaemonSurvey {
    sources: SurveySources,
    /// Where the mesh runs.
    background: Handle,
    state: Mutex<Option<(Instant, ServingState)>>,
    briefs: Mutex<BTreeMap<NodeId, DaemonBrief>>,
    hour: Mutex<hour::LastHour>,
    hot_keys: Mutex<hot_keys::RecentSamples>,
    certificates: Mutex<Vec<messages::CertificateDates>>,
    renewal: Mutex<renewal::RenewalCheck>,
    /// Held while the disk is measured.
    measuring: Arc<tokio::sync::Mutex<()>>,
}

impl DaemonSurvey {
    /// Begins to measure, to ask and to answer, for as long as the runtime lives.
    pub(crate) fn start(sources: SurveySources) -> Arc<Self> {
        let survey = Arc::new(Self {
            sources,
            background: Handle::current(),
            state: Mutex::default(),
            briefs: Mutex::default(),
            hour: Mutex::default(),
            hot_keys: Mutex::default(),
            certificates: Mutex::default(),
            renewal: Mutex::default(),
            measuring: Arc::default(),
        });
        let answering = Arc::downgrade(&survey);
        survey.sources.node.answer_surveys(Box::new(move |question| {
            let survey = answering.upgrade();
            Box::pin(async move { survey?.answer(serde_json::from_slice(&question).ok()?).await })
        }));
        tokio::spawn(Arc::clone(&survey).keep_figures());
        tokio::spawn(Arc::clone(&survey).keep_briefs());
        tokio::spawn(Arc::clone(&survey).monitor_renewal());
        tokio::spawn(Arc::clone(&survey).keep_history());
        survey
    }

    /// Has the health checks fail. A daemon that can serve goes on for `survey.drain_notice` or until another signal.
    pub(crate) async fn give_notice(&self, can_serve: bool) {
        self.sources.node.begin_draining();
        *lock(&self.state) = None;
        let notice = self.sources.settings.survey.drain_notice;
        let (Ok(mut terminate), Ok(mut interrupt)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) else { return };
        if !can_serve || notice.duration().is_zero() {
            return;
        }
        tracing::info!(%notice, "health checks fail from now on; serving goes on for survey.drain_notice, or until a second signal");
        tokio::select! {
            biased;
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            () = sleep(notice.duration()) => {}
        }
    }

    /// Points end at the same wall times in all daemons, so that they can be added up.
    async fn keep_figures(self: Arc<Self>) {
        const POINT_MS: u64 = POINT_SECONDS * 1000;
        loop {
            let survey = Arc::clone(&self);
            let _ = tokio::task::spawn_blocking(move || survey.note_figures()).await;
            let left_ms = POINT_MS - (self.sources.wall)().millis() % POINT_MS;
            sleep(Duration::from_millis(if left_ms < POINT_MS / 10 { left_ms + POINT_MS } else { left_ms })).await;
        }
    }

    /// Reads files.
    fn note_figures(&self) {
        let SurveySources { node, settings, metrics, sites, wall } = &self.sources;
        let sites = sites.as_ref().map_or(Value::Null, |sites| sites.health_summary());
        let (totals, now) = (RequestTotals::read(&metrics(), &sites), wall());
        let (point, took) = lock(&self.hour).add(totals, now, Instant::now());
        lock(&self.hot_keys).add(node.take_key_sample(), took);
        let certificates = certificates::in_files(settings);
        let renewal = self.renewal_fault().map(|fault| HealthSummary { level: HealthLevel::Warn, sentence: fault.to_owned() });
        node.set_concern(concerns::worst(&point, &sites, &certificates, now).or(renewal).or_else(|| backups::last(node)?.concern(now)));
        self.record_renewal_metrics();
        *lock(&self.certificates) = certificates;
    }

    /// Brings the cluster's history to members that were absent when it changed.
    async fn keep_history(self: Arc<Self>) {
        for round in 0..usize::MAX {
            self.sources.node.gossip_cluster_history(round).await;
            sleep(self.sources.settings.survey.interval.duration()).await;
        }
    }

    async fn keep_briefs(self: Arc<Self>) {
        let node = &self.sources.node;
        for round in (0..HASTE).cycle() {
            let members = node.surveyed_members();
            lock(&self.briefs).retain(|known, _| members.iter().any(|member| member.node == *known));
            let is_new = |member| lock(&self.briefs).get(&member).is_none_or(|brief| brief.serving_state() == ServingState::NotReady);
            let due = members.iter().map(|member| member.node).filter(|&member| round == 0 || is_new(member));
            join_all(due.map(|member| self.ask_for_brief(member))).await;
            sleep(self.sources.settings.survey.interval.duration() / HASTE).await;
        }
    }

    async fn ask_for_brief(&self, member: NodeId) {
        let answer = self.ask(member, SurveyQuestion::Brief).await;
        let mut briefs = lock(&self.briefs);
        match answer {
            Ok(brief) => drop(briefs.insert(member, brief)),
            Err(SurveyError::OlderRelease) => briefs.entry(member).or_default().outdate(),
            Err(_) => briefs.get_mut(&member).into_iter().for_each(DaemonBrief::outdate),
        }
    }

    async fn ask<T: DeserializeOwned>(&self, member: NodeId, question: SurveyQuestion) -> Result<T, SurveyError> {
        let (node, within) = (self.sources.node.clone(), self.sources.settings.survey.timeout.duration());
        let asked = self.background.spawn(async move { node.ask_survey(member, messages::encode(&question), within).await });
        serde_json::from_slice(&asked.await.map_err(|_| SurveyError::NoLink)??).map_err(|_| SurveyError::Unreadable)
    }

    async fn ask_all(&self, question: SurveyQuestion) -> Value {
        let ask = |member: Member| async move {
            let answer = self.ask(member.node, question).await;
            SurveyedDaemon {
                node: member.node.to_string(),
                region: member.region.to_string(),
                error: answer.as_ref().err().map(ToString::to_string),
                is_older: matches!(answer, Err(SurveyError::OlderRelease)),
                report: answer.ok(),
            }
        };
        let daemons = join_all(self.sources.node.surveyed_members().into_iter().map(ask)).await;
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
        let own = self.brief();
        regions::list(&self.sources.node, &own, &lock(&self.briefs))
    }

    fn cluster_ids(&self) -> Option<(String, Vec<String>)> {
        self.sources.node.cluster_history().map(|history| (history.id.to_string(), history.predecessor_ids().into_iter().collect()))
    }

    fn reports(&self, since: u64) -> BoxFuture<'_, Value> {
        Box::pin(self.ask_all(SurveyQuestion::Report { since }))
    }

    fn examine(&self) -> BoxFuture<'_, Value> {
        Box::pin(self.ask_all(SurveyQuestion::Examine))
    }
}
