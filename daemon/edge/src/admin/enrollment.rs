//! The routes behind `isochrone join-token`, `join` and `machine-token` (rule M15).

use http::{Method, Response, request};
use isochrone_listener::meter::refused;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::audit::PendingAudit;
use super::{Admin, DOCUMENT, DocumentLimit, json, no_content};
use crate::body::ResponseBody;
use crate::operator::{EnrollError, EnrollRequest, EnrollmentOperator, OperatorRefusal};
use crate::problem::{ApiProblem, Kind};
use crate::upload::RequestBody;

/// Small, because `/v1/join` reads its body before the client is authenticated.
const REQUEST: DocumentLimit = DocumentLimit { bytes_max: 4 << 10, ..DOCUMENT };

fn enroll_problem(error: EnrollError) -> ApiProblem {
    if let EnrollError::Refused(refusal) = error {
        return refusal.into();
    }
    refused("forbidden");
    Kind::Forbidden.because(error.to_string())
}

impl Admin {
    /// `/v1/admin/join-token`.
    pub(super) async fn join_token<B: RequestBody>(&self, parts: &request::Parts, body: B) -> Result<Response<ResponseBody>, ApiProblem> {
        let operator = self.enrollment()?;
        if parts.method == Method::DELETE {
            operator.revoke_join_token().await?;
            return Ok(no_content());
        }
        let token = self.small_json(parts, body).await?;
        json(&operator.set_join_token(token).await?)
    }

    /// `/v1/join`.
    pub(super) async fn enroll<B: RequestBody>(
        &self,
        parts: &request::Parts,
        body: B,
        audit: &mut PendingAudit,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let request: EnrollRequest = self.small_json(parts, body).await?;
        let detail = format!("a certificate for a daemon in {}", request.region);
        let enrollment = self.enrollment()?.enroll(request).await.map_err(enroll_problem)?;
        // Not earlier, or anyone could fill the log. A client that has disconnected gets no certificate.
        audit.begin("member.enroll", Some(detail));
        json(&enrollment)
    }

    /// `/v1/join/prepare`.
    pub(super) async fn prepare_join<B: RequestBody>(
        &self,
        parts: &request::Parts,
        body: B,
        audit: &mut PendingAudit,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let document = self.document_within(&REQUEST, parts, body).await?;
        let plan = self.0.survey.survey()?.prepare_join(&document.bytes).await.map_err(enroll_problem)?;
        if plan["https_chain"].is_string() {
            let request: Value = serde_json::from_slice(&document.bytes).unwrap_or_default();
            let names: Vec<&str> = request["names"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
            audit.begin("member.enroll", Some(format!("an HTTPS certificate for {}", names.join(", "))));
        }
        json(&plan)
    }

    /// `DELETE /v1/admin/machine-tokens/NODE/NAME`.
    pub(super) async fn revoke_machine_token(&self, tail: &str) -> Result<Response<ResponseBody>, ApiProblem> {
        let (node, name) =
            tail.split_once('/').ok_or_else(|| ApiProblem::malformed("the path must end with a node id and a token's name"))?;
        let node = node.parse().map_err(|error: isochrone_ident::InvalidId| ApiProblem::malformed(error.to_string()))?;
        self.0.survey.survey()?.revoke_machine_token(node, name).await?;
        Ok(no_content())
    }

    fn enrollment(&self) -> Result<&dyn EnrollmentOperator, OperatorRefusal> {
        let operator = self.0.operator.lifecycle().and_then(crate::LifecycleOperator::enrollment);
        operator.ok_or_else(|| OperatorRefusal::NotBuilt("joining with a token".to_owned()))
    }

    async fn small_json<T: DeserializeOwned, B: RequestBody>(&self, parts: &request::Parts, body: B) -> Result<T, ApiProblem> {
        let document = self.document_within(&REQUEST, parts, body).await?;
        serde_json::from_slice(&document.bytes).map_err(|error| ApiProblem::malformed(format!("invalid request body: {error}")))
    }
}
