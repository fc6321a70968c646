//! The route for the steps of `isochrone backup` and `restore`. Their format is private to the command and the node.

use http::{Response, request};

use super::Admin;
use super::audit::PendingAudit;
use crate::api::whole;
use crate::body::ResponseBody;
use crate::problem::ApiProblem;
use crate::upload::{self, RequestBody, WholeUpload};

impl Admin {
    pub(super) async fn backup<B: RequestBody>(
        &self,
        parts: &request::Parts,
        body: B,
        audit: &mut PendingAudit,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let limits = &self.0.limits;
        let upload = upload::whole(&parts.headers, body, limits.bodies_bytes, limits, &self.0.bodies).await;
        let WholeUpload { bytes, held: _held } = upload.map_err(|problem| {
            problem.with_body_limit("the backup or restore request", limits.bodies_bytes, "raise `limits.body_bytes_in_flight`")
        })?;
        if let Some(line) = self.0.operator.describe_backup_step(&bytes) {
            audit.begin("restore", Some(line));
        }
        Ok(whole("application/octet-stream", self.0.operator.backup(bytes).await?))
    }
}
