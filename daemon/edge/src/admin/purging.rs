//! Purges on the admin listener: the native API, and the Fastly- and Cloudflare-compatible ones.

use futures_util::StreamExt;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Response, request};
use isochrone_listener::auth::AuditActor;
use serde_json::Value;

use super::audit::{PendingAudit, actor_of};
use super::invalidation::names_namespace;
use super::{Admin, AdminTarget, PURGE, json, progress_line};
use crate::Refusal;
use crate::body::ResponseBody;
use crate::problem::ApiProblem;
use crate::upload::RequestBody;

const LINES: HeaderValue = HeaderValue::from_static("application/x-ndjson");

impl Admin {
    /// Responds with the purge's receipt. A client that accepts NDJSON first gets a line per region, as each one confirms.
    pub(super) async fn purge<B: RequestBody>(
        &self,
        parts: &request::Parts,
        body: B,
        audit: &mut PendingAudit,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let purge = self.document_within(&PURGE, parts, body).await?;
        if names_namespace(&purge.bytes) {
            return self.purge_namespace(&purge.bytes, audit).await;
        }
        let sites = self.sites()?;
        if !sites.accepts_purges() {
            return Err(Refusal::NotReady {
                detail: "it is starting, stopping, or not a cluster member; send the purge to another daemon".into(),
            }
            .into());
        }
        let result = sites.purge_as(audit.actor(), &purge.bytes)?;
        if parts.headers.get(ACCEPT) != Some(&LINES) {
            return json(&result.fold(Value::Null, |_, last| std::future::ready(last)).await);
        }
        let mut response = Response::new(ResponseBody::stream_with_end(result.map(|line| progress_line(&line))));
        response.headers_mut().insert(CONTENT_TYPE, LINES);
        Ok(response)
    }

    /// Handles a vendor-compatible purge. It accepts an origin's purge key, or an admin token in any header that plugins use for one.
    pub(super) async fn compat<B: RequestBody>(&self, mut parts: request::Parts, body: B) -> Result<Response<ResponseBody>, ApiProblem> {
        let is_operator = !self.sites().is_ok_and(|sites| sites.has_purge_key(&parts.headers));
        if is_operator {
            let key = ["fastly-key", "x-auth-key"].iter().find_map(|name| parts.headers.get(*name));
            let bearer = key.and_then(|key| HeaderValue::from_bytes(&[b"Bearer ", key.as_bytes()].concat()).ok());
            parts.headers.extend(bearer.map(|bearer| (AUTHORIZATION, bearer)));
            match self.check(AdminTarget::Compat, &parts).await {
                Ok((identity, _)) => drop(parts.extensions.insert(AuditActor(actor_of(&identity)))),
                Err(problem) => return Ok(vendor_refusal(problem)),
            }
        }
        let (head, result) =
            self.sites()?.compat(&parts, &self.document_within(&PURGE, &parts, body).await?.bytes, is_operator).await.into_parts();
        let mut response = json(&result)?;
        *response.status_mut() = head.status;
        response.headers_mut().extend(head.headers);
        Ok(response)
    }
}

/// A problem document that also has the members in which the clients of Fastly and Cloudflare look for an error.
fn vendor_refusal(problem: ApiProblem) -> Response<ResponseBody> {
    let mut body = problem.to_json();
    body["msg"] = body["title"].clone();
    body["success"] = false.into();
    body["errors"] = serde_json::json!([{ "code": body["status"], "message": body["detail"] }]);
    problem.into_response().map(|_| ResponseBody::whole(progress_line(&body)))
}
