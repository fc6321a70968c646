//! The admin routes for decommissioning members and for automatic certificate renewal.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Method, Response, request};
use isochrone_ident::{InvalidId, NodeId};
use serde::{Deserialize, Serialize};

use super::audit::PendingAudit;
use super::{Admin, json};
use crate::body::ResponseBody;
use crate::operator::OperatorRefusal;
use crate::problem::ApiProblem;
use crate::upload::RequestBody;

/// The methods of both routes.
pub(super) const METHODS: &[Method] = &[Method::GET, Method::HEAD, Method::POST, Method::DELETE];

/// An operator's request about a member's departure. Each one is idempotent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DepartureOrder {
    /// `GET`: report the progress.
    Look,
    /// `POST`: start the departure.
    Begin,
    /// `DELETE`: cancel the departure. The member stays, and its data moves back.
    Cancel,
}

/// The progress of a member's departure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "stage", rename_all = "kebab-case")]
pub enum DepartureProgress {
    /// It is not leaving.
    Staying,
    /// Its data is moving to the other members. It serves as usual.
    Moving {
        /// The slots that remain to be moved, or 0 until the council has started the move.
        slots: u64,
    },
    /// It accepts no more writes, and is replicating its last ones.
    Delivering {
        /// Writes that some member has not acknowledged.
        writes: u64,
    },
    /// It is waiting for the council to remove it.
    Removing,
    /// It has left the cluster.
    Left,
}

impl std::fmt::Display for DepartureProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Staying => f.write_str("stays in the cluster"),
            Self::Moving { slots: 0 } => f.write_str("is waiting for the council to move its data"),
            Self::Moving { slots } => write!(f, "is handing over its data: {slots} slots to go"),
            Self::Delivering { writes } => write!(f, "is replicating its last writes: {writes} to go"),
            Self::Removing => f.write_str("is waiting for the council to remove it"),
            Self::Left => f.write_str("has left the cluster"),
        }
    }
}

/// An operator's request about certificate renewal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RenewalOrder {
    /// `GET`: report the state.
    Look,
    /// `POST` with a sealed issuer as JSON: let the cluster renew certificates with it.
    Delegate(Bytes),
    /// `POST` without a body: renew this daemon's certificate now.
    RenewNow,
    /// `DELETE`: stop automatic renewal.
    Withdraw,
}

/// The state of renewal on one daemon. It contains no key, sealed or not. Times are seconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RenewalReport {
    /// When this daemon's certificate expires.
    pub expires_at: i64,
    /// When the cluster's issuer expires, or `None` if there is no issuer.
    pub issuer_expires_at: Option<i64>,
    /// Whether this daemon can read a seal key.
    pub has_seal_key: bool,
}

/// Decommissions members and renews certificates.
pub trait LifecycleOperator: Send + Sync {
    /// Forwards an order to a member, which may be this daemon. [`OperatorRefusal::NotBuilt`] means that the member's release does not
    /// support leaving by itself.
    fn departure(&self, node: NodeId, order: DepartureOrder) -> BoxFuture<'_, Result<DepartureProgress, OperatorRefusal>>;

    /// Executes an order, and returns the resulting state.
    fn renewal(&self, order: RenewalOrder) -> BoxFuture<'_, Result<RenewalReport, OperatorRefusal>>;

    /// The part that enrolls new daemons, if there is one.
    fn enrollment(&self) -> Option<&dyn crate::EnrollmentOperator> {
        None
    }
}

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
