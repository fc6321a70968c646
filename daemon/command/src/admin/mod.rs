//! Admin requests and their reports. The admin API calls an [`Operator`], and the node implements it.

mod enrollment;
mod lifecycle;
mod namespaces;
mod operator;
mod replication;
mod strong;
mod upgrade;

pub use enrollment::{EnrollError, EnrollRequest, Enrollment, EnrollmentOperator, JoinTarget, NewJoinToken};
pub use lifecycle::{DepartureOrder, DepartureProgress, LifecycleOperator, RenewalOrder, RenewalReport};
pub use namespaces::NamespaceUsage;
pub use operator::{
    Applied, ApplyRequest, Check, CouncilView, HealthLevel, HealthSummary, KeyPlacement, MemberView, Operator, OperatorRefusal,
    PlacementSummary, Reloaded, ReplicaView, ReplicationView, RoundTripsView, ServingState, Status, StoreView,
};
pub use replication::{
    Away, CopiesView, CopyStream, Divergence, PeerReplication, RepairFailure, RepairProgress, RepairRequest, ReplicationReport,
};
pub use strong::{StrongMoves, StrongOperations, StrongPlacement, StrongReport};
pub use upgrade::{MemberRelease, UpgradeReport, UpgradeState};
