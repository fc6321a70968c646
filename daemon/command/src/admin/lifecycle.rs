//! Decommissioning members, and automatic certificate renewal.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_ident::NodeId;
use serde::{Deserialize, Serialize};

use super::OperatorRefusal;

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
    fn enrollment(&self) -> Option<&dyn super::EnrollmentOperator> {
        None
    }
}
