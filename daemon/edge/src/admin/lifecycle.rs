//! Members that leave, and certificates that the cluster renews, on the admin listener.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Method, Response, request};
use isochrone_ident::{InvalidId, NodeId};
use serde::{Deserialize, Serialize};

use super::{Admin, json};
use crate::body::ResponseBody;
use crate::operator::OperatorRefusal;
use crate::problem::ApiProblem;
use crate::upload::RequestBody;

/// The methods of both routes.
pub(super) const METHODS: &[Method] = &[Method::GET, Method::HEAD, Method::POST, Method::DELETE];

/// What an operator wants of a member's departure. Each may be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DepartureOrder {
    /// `GET`: only to see how far it is.
    Look,
    /// `POST`: that it begins.
    Begin,
    /// `DELETE`: that the member stays, and its data moves back.
    Cancel,
}

/// How far a member's departure is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "stage", rename_all = "kebab-case")]
pub enum DepartureProgress {
    /// It is not leaving.
    Staying,
    /// Its data moves to the others. It serves as usual.
    Moving {
        /// Slots that are left; 0 while the council has yet to begin the move.
        slots: u64,
    },
    /// It takes no more writes, and delivers its last ones.
    Delivering {
        /// Writes that some member has not acknowledged.
        writes: u64,
    },
    /// It waits for the council.
    Removing,
    /// It is no member any more.
    Left,
}

impl std::fmt::Display for DepartureProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Staying => f.write_str("stays in the cluster"),
            Self::Moving { slots: 0 } => f.write_str("waits for the council to move its data"),
            Self::Moving { slots } => write!(f, "hands over its data: {slots} slots to go"),
            Self::Delivering { writes } => write!(f, "delivers its last writes: {writes} to go"),
            Self::Removing => f.write_str("waits for the council to remove it"),
            Self::Left => f.write_str("has left the cluster"),
        }
    }
}

/// What an operator wants of the renewal of certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RenewalOrder {
    /// `GET`: only to see how it stands.
    Look,
    /// `POST` with a sealed issuer as JSON: that the cluster renews with it.
    Delegate(Bytes),
    /// `POST` without a body: that this daemon's certificate is renewed now.
    RenewNow,
    /// `DELETE`: that the cluster renews no more.
    Withdraw,
}

/// How renewal stands at one daemon. It holds no key, sealed or not. Times are seconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RenewalReport {
    /// When this daemon's certificate ends.
    pub expires_at: i64,
    /// When the cluster's issuer ends; `None`: there is none.
    pub issuer_expires_at: Option<i64>,
    /// Whether this daemon can read a seal key.
    pub has_seal_key: bool,
}

/// Who lets members leave and renews certificates.
pub trait LifecycleOperator: Send + Sync {
    /// Passes an order to a member, which may be this daemon. [`OperatorRefusal::NotBuilt`] says that its release cannot leave by itself.
    fn departure(&self, node: NodeId, order: DepartureOrder) -> BoxFuture<'_, Result<DepartureProgress, OperatorRefusal>>;

    /// Carries out an order, and tells how things stand afterwards.
    fn renewal(&self, order: RenewalOrder) -> BoxFuture<'_, Result<RenewalReport, OperatorRefusal>>;

    /// The part that enrolls new daemons, if there is one.
    fn enrollment(&self) -> Option<&dyn crate::EnrollmentOperator> {
        None
    }
}

impl Admin {
    /// `/v1/admin/departures/{node}`, or with no node `/v1/admin/renewal`.
    pub(super) async fn lifecycle<B: RequestBody>(
        &self,
        node: &str,
        parts: &request::Parts,
        body: B,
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
