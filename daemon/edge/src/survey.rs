//! Cluster-wide state as one daemon reports it to clients that choose a region, to DNS services and to operators.

use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use http::header::CACHE_CONTROL;
use http::{HeaderValue, Response};
use isochrone_ident::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::api::json_line;
use crate::body::ResponseBody;
use crate::operator::ServingState;
use crate::path::QueryParameters;
use crate::problem::{ApiProblem, Kind};

/// A daemon as the public `/v1/regions` shows it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PublicDaemon {
    /// Its last reported `survey.public_url`.
    pub url: Option<String>,
    /// Its state.
    pub state: ServingState,
    /// Its rate of API and proxy requests, if known.
    pub requests_per_second: Option<f64>,
}

/// A region in `/v1/regions`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PublicRegion {
    /// Its name.
    pub name: String,
    /// The best state among its daemons.
    pub state: ServingState,
    /// The round-trip time from the reporting daemon, in milliseconds.
    pub round_trip_ms: Option<f64>,
    /// By state, then the least loaded first.
    pub daemons: Vec<PublicDaemon>,
}

/// The body of `/v1/regions`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RegionList {
    /// The reporting daemon's region.
    pub here: String,
    /// By state, then the nearest to `here` first.
    pub regions: Vec<PublicRegion>,
}

/// Provides the state of all daemons.
pub trait ClusterSurvey: Send + Sync + 'static {
    /// This daemon's state. It must be cheap, because unauthenticated clients request it.
    fn state(&self) -> ServingState;

    /// All regions, from memory.
    fn regions(&self) -> RegionList;

    /// The cluster's id, and the ids of the clusters whose data it has taken over. `None` while they are unknown.
    fn cluster_ids(&self) -> Option<(String, Vec<String>)> {
        None
    }

    /// Collects every daemon's report, with the data points newer than `since`, in seconds since 1970.
    fn reports(&self, since: u64) -> BoxFuture<'_, Value>;

    /// Makes every daemon measure its disk, its limits and its connectivity to the others.
    fn examine(&self) -> BoxFuture<'_, Value>;

    /// Serves `POST /v1/join/prepare`, whose body has the join token's secret. The default refuses.
    fn prepare_join<'a>(&'a self, _body: &'a [u8]) -> BoxFuture<'a, Result<Value, crate::EnrollError>> {
        Box::pin(std::future::ready(Err(crate::OperatorRefusal::NotBuilt("joining with a token".to_owned()).into())))
    }

    /// Serves `GET /v1/admin/machine-tokens`: the tokens in each member's node file. The default lists no machine.
    fn machine_tokens(&self) -> BoxFuture<'_, Value> {
        Box::pin(std::future::ready(json!({ "machines": [] })))
    }

    /// Makes a member stop accepting a token of its node file. The default refuses.
    fn revoke_machine_token<'a>(&'a self, _node: NodeId, _name: &'a str) -> BoxFuture<'a, Result<(), crate::OperatorRefusal>> {
        Box::pin(std::future::ready(Err(crate::OperatorRefusal::NotBuilt("revoking a machine's token".to_owned()))))
    }
}

/// The routes that both listeners serve from a survey, once one is set.
#[derive(Default)]
pub(crate) struct SurveyRoutes(pub(crate) OnceLock<Arc<dyn ClusterSurvey>>);

impl SurveyRoutes {
    pub(crate) fn survey(&self) -> Result<&Arc<dyn ClusterSurvey>, ApiProblem> {
        self.0.get().ok_or_else(|| Kind::NotReady.because("this daemon is still starting"))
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
        let (allows_cut_off, state) = (query.boolean("allow_cut_off")?, self.survey()?.state());
        match state {
            ServingState::CutOff if !allows_cut_off => {
                Err(Kind::NoQuorum.because("this daemon is partitioned from the majority of the cluster"))
            }
            ServingState::Serving | ServingState::CutOff => Ok(uncached(&json!({ "state": state }))),
            ServingState::Draining => Err(Kind::NotReady.because("this daemon is draining")),
            _ => Err(Kind::NotReady.because("this daemon is not ready; /readyz on its admin port says why")),
        }
    }

    pub(crate) async fn reports(&self, query: &QueryParameters) -> Result<Value, ApiProblem> {
        let since = query.seconds("since")?;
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
    let state = json!({ "type": "string", "enum": ["serving", "unknown", "unreachable", "cut_off", "draining", "not_ready"] });
    let (text, number) = (json!({ "type": "string" }), json!({ "type": ["number", "null"] }));
    let list = |properties: Value| json!({ "type": "array", "items": { "type": "object", "properties": properties } });
    let daemons = list(json!({ "url": { "type": ["string", "null"] }, "state": state, "requests_per_second": number }));
    let regions = list(json!({ "name": text, "state": state, "round_trip_ms": number, "daemons": daemons }));
    let properties = json!({ "here": text, "regions": regions, "cluster_id": text, "predecessor_ids": { "type": "array", "items": text } });
    json!({ "type": "object", "required": ["here", "regions"], "properties": properties })
}
