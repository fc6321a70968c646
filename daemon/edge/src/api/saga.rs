//! The saga routes: start, read, list and cancel (rule T5).

mod steps;

use std::sync::Arc;

use http::header::{LINK, LOCATION};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use isochrone_command::{
    HttpCall, Refusal, SagaAct, SagaBegin, SagaId, SagaList, SagaLookup, SagaResponse, SagaState, SagaView, StepResult, StepView,
};
use isochrone_ident::WallMicros;
use isochrone_listener::auth::{ClientIdentity, Right};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use self::steps::StepBody;
use super::batch::text_or_base64;
use super::fingerprint::RequestFingerprint;
use super::read::with_problem;
use super::typed::check_json;
use super::write::written_headers;
use super::{Api, RoutedRequest, forbidden, json_line, whole};
use crate::auth::SAGAS;
use crate::body::ResponseBody;
use crate::headers;
use crate::json;
use crate::problem::{ApiProblem, Kind};
use crate::route::RouteId;
use crate::upload::{self, RequestBody, WholeUpload};

const EXPECTED_BODY: &str =
    r#"{"steps": [{"do": {"put": {"ns": "strong", "key": "a", "text": "..."}}, "undo": {"delete": {"ns": "strong", "key": "a"}}}]}"#;

/// The default and maximum page size of a listing. Each saga on a page needs a separate read.
pub(crate) const PAGE: (usize, usize) = (100, 1000);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SagaBody {
    steps: Vec<StepBody>,
}

impl Api {
    pub(super) async fn saga<B: RequestBody>(
        &self,
        route: RouteId,
        request: RoutedRequest,
        body: B,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let right = if request.parts.method.is_safe() { Right::Read } else { Right::Write };
        if !request.identity.may(right, Some(SAGAS)) {
            return Err(forbidden(&request.identity, right, SAGAS));
        }
        match (route, &request.parts.method) {
            (RouteId::Sagas, &Method::POST) => self.begin_saga(&request, body).await,
            (RouteId::Sagas, _) => self.list_sagas(&request).await,
            (_, &Method::DELETE) => self.cancel_saga(&request).await,
            _ => self.read_saga(&request).await,
        }
    }

    async fn begin_saga<B: RequestBody>(&self, request: &RoutedRequest, body: B) -> Result<Response<ResponseBody>, ApiProblem> {
        let headers = &request.parts.headers;
        check_json(headers, "a saga", EXPECTED_BODY)?;
        let idempotency_key = request.identity.scope_key(headers::idempotency_key(headers)?);
        let upload =
            upload::whole(headers, body, self.0.limits.saga_body_bytes(), &self.0.limits, &self.0.bodies.of(&request.identity)).await;
        let WholeUpload { bytes, held } = upload.map_err(|problem| match problem.kind {
            Kind::TooLarge => {
                Refusal::SagaTooLarge { what: "bytes".into(), max: self.0.limits.saga_bytes, setting: "sagas.bytes_max".into() }.into()
            }
            _ => problem,
        })?;
        let SagaBody { steps } =
            json::object(&bytes).map_err(|e| ApiProblem::malformed(format!("invalid body for a saga: {e}; expected {EXPECTED_BODY}")))?;
        drop(bytes);
        let steps = self.saga_steps(&request.identity, steps)?;
        let mut written = Ok(Vec::new());
        let fingerprint = RequestFingerprint::compute(idempotency_key.as_ref(), |hasher| {
            written = serde_json::to_vec(&steps);
            written.iter().for_each(|steps| hasher.part(steps));
        });
        written.map_err(|e| Refusal::Internal { detail: e.to_string().into() })?;
        let deadline = self.deadline();
        let command = SagaBegin { steps, idempotency_key, fingerprint, deadline };
        let timed_out = Refusal::OutcomeUnknown { detail: "the daemon did not respond in time".into() };
        let result = self.run_limited(deadline, self.0.backend.begin_saga(command), timed_out).await?;
        drop(held);
        self.saga_response(&request.identity, StatusCode::ACCEPTED, &result)
    }

    async fn read_saga(&self, request: &RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let command = self.saga_request(request)?;
        let result = self.run_limited(command.deadline, self.0.backend.read_saga(command), Refusal::DeadlineBefore).await?;
        self.saga_response(&request.identity, StatusCode::OK, &result)
    }

    async fn cancel_saga(&self, request: &RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let command = self.saga_request(request)?;
        let timed_out = Refusal::OutcomeUnknown { detail: "the daemon did not respond in time".into() };
        let result = self.run_limited(command.deadline, self.0.backend.cancel_saga(command), timed_out).await?;
        if result.saga.as_ref().is_some_and(|saga| saga.state == SagaState::Done) {
            return Err(Kind::SagaEnded.because("every step of this saga has completed, so it cannot be rolled back; nothing was undone"));
        }
        self.saga_response(&request.identity, StatusCode::ACCEPTED, &result)
    }

    fn saga_request(&self, request: &RoutedRequest) -> Result<SagaLookup, ApiProblem> {
        let id = SagaId::parse(&request.tail).ok_or_else(no_such_saga)?;
        let by = match &request.identity {
            ClientIdentity::Bearer(token, _) => Arc::clone(&token.name),
            ClientIdentity::Anyone => "its client".into(),
        };
        Ok(SagaLookup { id, by, deadline: self.deadline() })
    }

    async fn list_sagas(&self, request: &RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let (usual, most) = PAGE;
        let limit = request.query.text("limit")?.map_or(Some(usual), |text| text.parse().ok().filter(|limit| (1..=most).contains(limit)));
        let limit = limit.ok_or_else(|| ApiProblem::malformed(format!("`limit` must be a number from 1 to {most}")))?;
        let after = request.query.text("after")?.filter(|text| !text.is_empty());
        let after =
            after.map(|text| SagaId::parse(text).ok_or_else(|| ApiProblem::malformed("`after` must be the `id` of a saga"))).transpose()?;
        let deadline = self.deadline();
        let page =
            self.run_limited(deadline, self.0.backend.list_sagas(SagaList { after, limit, deadline }), Refusal::DeadlineBefore).await?;
        let mut text = String::with_capacity(page.sagas.len() * 128);
        for saga in &page.sagas {
            text.push_str(&Value::Object(summary_json(saga, self.now())).to_string());
            text.push('\n');
        }
        let mut response = whole("application/x-ndjson", text.into());
        headers::put_receipt(response.headers_mut(), &page.receipt);
        if let Some(next) = page.next {
            let link = HeaderValue::try_from(format!("</v1/sagas?after={next}&limit={limit}>; rel=\"next\""));
            response.headers_mut().extend(link.ok().map(|link| (LINK, link)));
        }
        Ok(response)
    }

    fn saga_response(
        &self,
        identity: &ClientIdentity,
        status: StatusCode,
        result: &SagaResponse,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let headers: HeaderMap = written_headers(&result.receipt, result.repeated);
        let Some(saga) = &result.saga else { return Ok(with_problem(&Method::GET, headers, no_such_saga())) };
        let mut object = summary_json(saga, self.now());
        let steps = saga.steps.iter().map(|step| step_json(step, identity)).collect::<Vec<_>>();
        object.insert("steps".into(), steps.into());
        let mut response = json_line(Value::Object(object).to_string());
        *response.status_mut() = status;
        response.headers_mut().extend(headers);
        if status == StatusCode::ACCEPTED {
            let location = HeaderValue::try_from(format!("/v1/sagas/{}", saga.id));
            response.headers_mut().extend(location.ok().map(|location| (LOCATION, location)));
        }
        Ok(response)
    }
}

fn no_such_saga() -> ApiProblem {
    Kind::NoSuchSaga.because("there is no saga with this id; finished sagas are removed after `sagas.keep`")
}

/// The saga's summary, which is also its entry in a listing.
fn summary_json(saga: &SagaView, now: WallMicros) -> Map<String, Value> {
    let mut object = Map::new();
    object.insert("id".into(), saga.id.to_string().into());
    object.insert("state".into(), json!(saga.state));
    object.insert("began_ms_ago".into(), (now.0.saturating_sub(saga.began.0) / 1000).into());
    object.extend(saga.at.map(|at| ("at".into(), at.into())));
    object.extend(saga.why.as_ref().map(|why| ("why".into(), why.as_ref().into())));
    object
}

fn step_json(view: &StepView, identity: &ClientIdentity) -> Value {
    let mut object = Map::new();
    object.insert("do".into(), act_json(&view.step.act));
    object.extend(view.step.undo.as_ref().map(|undo| ("undo".into(), act_json(undo))));
    object.insert("state".into(), json!(view.state));
    object.extend(result_json(&view.result).filter(|_| may_see_result(identity, &view.step.act)).map(|result| ("result".into(), result)));
    object.extend(view.why.as_ref().map(|why| ("why".into(), why.as_ref().into())));
    Value::Object(object)
}

/// Whether a client may see a step's result. A counter's value needs the right to read it, and an HTTP response the right to start sagas.
fn may_see_result(identity: &ClientIdentity, act: &SagaAct) -> bool {
    match act {
        SagaAct::Add { ns, .. } => identity.may(Right::Read, Some(ns.as_str())),
        SagaAct::Call(_) => identity.may(Right::Write, Some(SAGAS)),
        _ => true,
    }
}

fn result_json(result: &StepResult) -> Option<Value> {
    match result {
        StepResult::Nothing => None,
        StepResult::Counter(value) => Some(json!({ "value": value })),
        StepResult::Token(token) => Some(json!({ "token": token })),
        StepResult::Answer { status, body: None } => Some(json!({ "status": status })),
        StepResult::Answer { status, body: Some(body) } => Some(match text_or_base64(body) {
            (Some(text), _) => json!({ "status": status, "text": text }),
            (None, encoded) => json!({ "status": status, "base64": encoded }),
        }),
    }
}

/// An action without its values, headers and bodies. The right to read sagas does not include the right to read those.
fn act_json(act: &SagaAct) -> Value {
    let key_json = |ns: &isochrone_ident::Namespace, key: &isochrone_ident::Key| match text_or_base64(key.as_bytes()) {
        (Some(text), _) => json!({ "ns": ns.as_str(), "key": text }),
        (None, encoded) => json!({ "ns": ns.as_str(), "key_base64": encoded }),
    };
    match act {
        SagaAct::Put { ns, key, .. } => json!({ "put": key_json(ns, key) }),
        SagaAct::Delete { ns, key, .. } => json!({ "delete": key_json(ns, key) }),
        SagaAct::Add { ns, key, by, .. } => {
            let mut add = key_json(ns, key);
            add["by"] = (*by).into();
            json!({ "add": add })
        }
        SagaAct::Lock { name, .. } => json!({ "lock": { "name": name } }),
        SagaAct::Unlock { name, .. } => json!({ "unlock": { "name": name } }),
        SagaAct::Call(HttpCall { method, url, .. }) => {
            let url = url.split('?').next().unwrap_or_default();
            json!({ "http": { "method": method, "url": url } })
        }
    }
}
