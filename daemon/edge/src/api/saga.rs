//! Sagas: begun, looked at, listed, turned back (rule T5).

mod steps;

use std::sync::Arc;

use http::header::{LINK, LOCATION};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use isochrone_ident::WallMicros;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use self::steps::StepBody;
use super::batch::text_or_base64;
use super::fingerprint::RequestFingerprint;
use super::read::with_problem;
use super::typed::check_json;
use super::write::written_headers;
use super::{Api, RoutedRequest, forbidden, json_line, whole};
use crate::auth::{ClientIdentity, Right, SAGAS};
use crate::body::ResponseBody;
use crate::command::Refusal;
use crate::fields;
use crate::json;
use crate::problem::{ApiProblem, Kind};
use crate::route::RouteId;
use crate::saga::{HttpCall, SagaAct, SagaAsk, SagaBegin, SagaId, SagaList, SagaState, SagaTold, SagaView, StepResult, StepView};
use crate::upload::{self, RequestBody, WholeUpload};

const FORM: &str =
    r#"{"steps": [{"do": {"put": {"ns": "strong", "key": "a", "text": "..."}}, "undo": {"delete": {"ns": "strong", "key": "a"}}}]}"#;

/// Sagas on a page when the client names no limit, and at most: each is read by itself.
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
        asked: RoutedRequest,
        body: B,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let right = if asked.parts.method.is_safe() { Right::Read } else { Right::Write };
        if !asked.identity.may(right, Some(SAGAS)) {
            return Err(forbidden(&asked.identity, right, SAGAS));
        }
        match (route, &asked.parts.method) {
            (RouteId::Sagas, &Method::POST) => self.begin_saga(&asked, body).await,
            (RouteId::Sagas, _) => self.list_sagas(&asked).await,
            (_, &Method::DELETE) => self.cancel_saga(&asked).await,
            _ => self.read_saga(&asked).await,
        }
    }

    async fn begin_saga<B: RequestBody>(&self, asked: &RoutedRequest, body: B) -> Result<Response<ResponseBody>, ApiProblem> {
        let headers = &asked.parts.headers;
        check_json(headers, "a saga", FORM)?;
        let idempotency_key = asked.identity.own(fields::idempotency_key(headers)?);
        let upload =
            upload::whole(headers, body, self.0.limits.saga_body_bytes(), &self.0.limits, &self.0.bodies.of(&asked.identity)).await;
        let WholeUpload { bytes, held } = upload.map_err(|problem| match problem.kind {
            Kind::TooLarge => {
                Refusal::SagaTooLarge { what: "bytes".into(), max: self.0.limits.saga_bytes, setting: "sagas.bytes_max".into() }.into()
            }
            _ => problem,
        })?;
        let SagaBody { steps } =
            json::object(&bytes).map_err(|e| ApiProblem::malformed(format!("a saga looks like {FORM}; this body does not fit: {e}")))?;
        drop(bytes);
        let steps = self.saga_steps(&asked.identity, steps)?;
        let mut written = Ok(Vec::new());
        let fingerprint = RequestFingerprint::under(idempotency_key.as_ref(), |print| {
            written = serde_json::to_vec(&steps);
            written.iter().for_each(|steps| print.part(steps));
        });
        written.map_err(|e| Refusal::Internal { detail: e.to_string().into() })?;
        let deadline = self.deadline();
        let command = SagaBegin { steps, idempotency_key, fingerprint, deadline };
        let late = Refusal::OutcomeUnknown { detail: "the daemon did not answer in time".into() };
        let told = self.work(deadline, self.0.backend.begin_saga(command), late).await?;
        drop(held);
        self.present(&asked.identity, StatusCode::ACCEPTED, &told)
    }

    async fn read_saga(&self, asked: &RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let ask = self.saga_ask(asked)?;
        let told = self.work(ask.deadline, self.0.backend.read_saga(ask), Refusal::DeadlineBefore).await?;
        self.present(&asked.identity, StatusCode::OK, &told)
    }

    async fn cancel_saga(&self, asked: &RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let ask = self.saga_ask(asked)?;
        let late = Refusal::OutcomeUnknown { detail: "the daemon did not answer in time".into() };
        let told = self.work(ask.deadline, self.0.backend.cancel_saga(ask), late).await?;
        if told.saga.as_ref().is_some_and(|saga| saga.state == SagaState::Done) {
            return Err(
                Kind::SagaEnded.because("every step of this saga is done, so there is nothing left to turn back from; nothing was undone")
            );
        }
        self.present(&asked.identity, StatusCode::ACCEPTED, &told)
    }

    fn saga_ask(&self, asked: &RoutedRequest) -> Result<SagaAsk, ApiProblem> {
        let id = SagaId::parse(&asked.tail).ok_or_else(no_such_saga)?;
        let by = match &asked.identity {
            ClientIdentity::Bearer(token) => Arc::clone(&token.name),
            ClientIdentity::Anyone => "its client".into(),
        };
        Ok(SagaAsk { id, by, deadline: self.deadline() })
    }

    async fn list_sagas(&self, asked: &RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let (usual, most) = PAGE;
        let limit = asked.query.text("limit")?.map_or(Some(usual), |text| text.parse().ok().filter(|limit| (1..=most).contains(limit)));
        let limit = limit.ok_or_else(|| ApiProblem::malformed(format!("the limit is a number from 1 to {most}")))?;
        let after = asked.query.text("after")?.filter(|text| !text.is_empty());
        let after =
            after.map(|text| SagaId::parse(text).ok_or_else(|| ApiProblem::malformed("`after` is the `id` of a saga"))).transpose()?;
        let deadline = self.deadline();
        let page = self.work(deadline, self.0.backend.list_sagas(SagaList { after, limit, deadline }), Refusal::DeadlineBefore).await?;
        let mut text = String::with_capacity(page.sagas.len() * 128);
        for saga in &page.sagas {
            text.push_str(&Value::Object(head(saga, self.now())).to_string());
            text.push('\n');
        }
        let mut response = whole("application/x-ndjson", text.into());
        fields::put_receipt(response.headers_mut(), &page.receipt);
        if let Some(next) = page.next {
            let link = HeaderValue::try_from(format!("</v1/sagas?after={next}&limit={limit}>; rel=\"next\""));
            response.headers_mut().extend(link.ok().map(|link| (LINK, link)));
        }
        Ok(response)
    }

    fn present(&self, identity: &ClientIdentity, status: StatusCode, told: &SagaTold) -> Result<Response<ResponseBody>, ApiProblem> {
        let headers: HeaderMap = written_headers(&told.receipt, told.repeated);
        let Some(saga) = &told.saga else { return Ok(with_problem(&Method::GET, headers, no_such_saga())) };
        let mut object = head(saga, self.now());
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
    Kind::NoSuchSaga.because("there is no saga of that identity; one that has ended is forgotten after `sagas.keep`")
}

/// What a listing tells of a saga, too.
fn head(saga: &SagaView, now: WallMicros) -> Map<String, Value> {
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
    object.extend(result_json(&view.result).filter(|_| may_know(identity, &view.step.act)).map(|result| ("result".into(), result)));
    object.extend(view.why.as_ref().map(|why| ("why".into(), why.as_ref().into())));
    Value::Object(object)
}

/// Whether somebody may know what came of a step: a counter's value who may read it, and what a called host answered who may have it called.
fn may_know(identity: &ClientIdentity, act: &SagaAct) -> bool {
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

/// What is done, without values, header fields and bodies: who may look at sagas need not be allowed to read those.
fn act_json(act: &SagaAct) -> Value {
    let place = |ns: &isochrone_ident::Namespace, key: &isochrone_ident::Key| match text_or_base64(key.as_bytes()) {
        (Some(text), _) => json!({ "ns": ns.as_str(), "key": text }),
        (None, encoded) => json!({ "ns": ns.as_str(), "key_base64": encoded }),
    };
    match act {
        SagaAct::Put { ns, key, .. } => json!({ "put": place(ns, key) }),
        SagaAct::Delete { ns, key, .. } => json!({ "delete": place(ns, key) }),
        SagaAct::Add { ns, key, by, .. } => {
            let mut add = place(ns, key);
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
