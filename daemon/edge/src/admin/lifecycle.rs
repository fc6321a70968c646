//! The admin routes for decommissioning members and for automatic certificate renewal.

use http::{Method, Response, request};
use isochrone_ident::InvalidId;

use super::audit::PendingAudit;
use super::{Admin, json};
use crate::body::ResponseBody;
use crate::operator::{DepartureOrder, OperatorRefusal, RenewalOrder};
use crate::problem::ApiProblem;
use crate::upload::RequestBody;

/// The methods of both routes.
pub(super) const METHODS: &[Method] = &[Method::GET, Method::HEAD, Method::POST, Method::DELETE];

impl Admin {
    /// `/v1/admin/departures/{node}`, or `/v1/admin/renewal` if `node` is empty.
    pub(super) async fn lifecycle<B: RequestBody>(
        &self,
        node: &str,
        parts: &request::Parts,
        body: B,
        audit: &mut PendingAudit,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let operator = self.0.operator.lifecycle().ok_or_else(|| OperatorRefusal::NotBuilt("leaving or renewing".to_owned()))?;
        if node.is_empty() {
            let document = self.document(parts, body).await?;
            let order = match parts.method {
                Method::POST if document.bytes.trim_ascii().is_empty() => RenewalOrder::RenewNow,
                Method::POST => RenewalOrder::Delegate(document.bytes.clone()),
                Method::DELETE => RenewalOrder::Withdraw,
                _ => RenewalOrder::Look,
            };
            if matches!(order, RenewalOrder::Delegate(_)) {
                audit.begin("renewal.delegate", None);
            }
            return json(&operator.renewal(order).await?);
        }
        let node = node.parse().map_err(|error: InvalidId| ApiProblem::malformed(error.to_string()))?;
        let order = match parts.method {
            Method::POST => DepartureOrder::Begin,
            Method::DELETE => DepartureOrder::Cancel,
            _ => DepartureOrder::Look,
        };
        json(&operator.departure(node, order).await?)
    }
}
