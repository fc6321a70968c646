//! What one daemon tells of all: to clients that choose a region, to DNS services, and to operators.

use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use http::header::CACHE_CONTROL;
use http::{HeaderValue, Response};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::api::json_line;
use crate::body::ResponseBody;
use crate::path::QueryParameters;
use crate::problem::{ApiProblem, Kind};

/// Whether clients should be sent to a daemon. The better states come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServingState {
    /// They should.
    Serving,
    /// It is connected, and has not told: it runs an older release, or has just started.
    Unknown,
    /// The daemon that answers cannot reach it. A client may.
    Unreachable,
    /// It serves pages and eventual keys, and reaches no quorum of most replica sets.
    CutOff,
    /// It is about to stop, or to leave the cluster.
    Draining,
    /// A check of `/readyz` fails.
    NotReady,
}

/// A daemon as `/v1/regions` shows it to everybody.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PublicDaemon {
    /// Its `survey.public_url`, as it was last heard.
    pub url: Option<String>,
    /// How it is.
    pub state: ServingState,
    /// Requests of clients and visitors, where that is known.
    pub requests_per_second: Option<f64>,
}

/// A region in `/v1/regions`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PublicRegion {
    /// Its name.
    pub name: String,
    /// The best state among its daemons.
    pub state: ServingState,
    /// From the daemon that answers, in milliseconds.
    pub round_trip_ms: Option<f64>,
    /// By state, then the least loaded first.
    pub daemons: Vec<PublicDaemon>,
}

/// What `/v1/regions` answers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RegionList {
    /// The region of the daemon that answers.
    pub here: String,
    /// By state, then the nearest to `here` first.
    pub regions: Vec<PublicRegion>,
}

/// Who knows how all daemons are.
pub trait ClusterSurvey: Send + Sync + 'static {
    /// How this daemon is. Anybody may ask, so it is cheap.
    fn state(&self) -> ServingState;

    /// All regions, from memory.
    fn regions(&self) -> RegionList;

    /// The cluster's id, and the ids of the clusters whose data it has taken over. `None` while they are unknown.
    fn cluster_ids(&self) -> Option<(String, Vec<String>)> {
        None
    }

    /// Asks every daemon for its report, with the figures that are newer than `since`, in seconds since 1970.
    fn reports(&self, since: u64) -> BoxFuture<'_, Value>;

    /// Has every daemon measure its disk, its limits and its ways to the others.
    fn examine(&self) -> BoxFuture<'_, Value>;
}

/// The routes that both listeners answer from a survey, once they were given one.
#[derive(Default)]
pub(crate) struct SurveyRoutes(pub(crate) OnceLock<Arc<dyn ClusterSurvey>>);

impl SurveyRoutes {
    fn survey(&self) -> Result<&Arc<dyn ClusterSurvey>, ApiProblem> {
        self.0.get().ok_or_else(|| Kind::NotReady.because("this daemon does not know yet how it is"))
    }

    pub(crate) fn regions(&self) -> Result<Response<ResponseBody>, ApiProblem> {
        let survey = self.survey()?;
        let mut document = json!(survey.regions());
        if let Some((id, predecessors)) = survey.cluster_ids() {
            document["cluster_id"] = id.into();
            document["predecessor_ids"] = predecessors.into();
        }
        Ok(uncached(&document))
    }

    pub(crate) fn health(&self, query: &QueryParameters) -> Result<Response<ResponseBody>, ApiProblem> {
        let (allows_cut_off, state) = (query.switch("allow_cut_off")?, self.survey()?.state());
        match state {
            ServingState::CutOff if !allows_cut_off => Err(Kind::NoQuorum.because("this daemon is cut off from the majority")),
            ServingState::Serving | ServingState::CutOff => Ok(uncached(&json!({ "state": state }))),
            ServingState::Draining => Err(Kind::NotReady.because("this daemon is draining")),
            _ => Err(Kind::NotReady.because("this daemon is not ready; /readyz on its admin port says why")),
        }
    }

    pub(crate) async fn reports(&self, query: &QueryParameters) -> Result<Value, ApiProblem> {
        let since =
            query.text("since")?.map_or(Ok(0), str::parse).map_err(|_| ApiProblem::malformed("`since` is in seconds since 1970"))?;
        Ok(self.survey()?.reports(since).await)
    }

    pub(crate) async fn examine(&self) -> Result<Response<ResponseBody>, ApiProblem> {
        Ok(uncached(&self.survey()?.examine().await))
    }
}

fn uncached(document: &Value) -> Response<ResponseBody> {
    let mut response = json_line(document.to_string());
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// The JSON schema of a [`RegionList`].
pub(crate) fn regions_schema() -> Value {
    let state = json!({ "enum": ["serving", "unknown", "unreachable", "cut_off", "draining", "not_ready"] });
    let (text, number) = (json!({ "type": "string" }), json!({ "type": ["number", "null"] }));
    let list = |properties: Value| json!({ "type": "array", "items": { "type": "object", "properties": properties } });
    let daemons = list(json!({ "url": { "type": ["string", "null"] }, "state": state, "requests_per_second": number }));
    let regions = list(json!({ "name": text, "state": state, "round_trip_ms": number, "daemons": daemons }));
    let properties = json!({ "here": text, "regions": regions, "cluster_id": text, "predecessor_ids": { "type": "array", "items": text } });
    json!({ "type": "object", "required": ["here", "regions"], "properties": properties })
}
