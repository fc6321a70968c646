//! Connects the admin API to departure, certificate renewal and enrollment.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use isochrone_command::admin::{
    DepartureOrder, DepartureProgress, EnrollError, EnrollRequest, Enrollment, EnrollmentOperator, JoinTarget, LifecycleOperator,
    NewJoinToken, OperatorRefusal, RenewalOrder, RenewalReport,
};
use isochrone_ident::NodeId;
use isochrone_quorum::Registers;

use crate::cluster::format::CACHE_DATABASES;
use crate::components::Node;
use crate::membership::ClusterMembership;
use crate::membership::hooks::Hooks;
use crate::membership::renewal::{RenewalContext, SigningState};

pub(crate) fn renewal(context: &ClusterMembership) -> RenewalContext<'_, impl Registers> {
    RenewalContext {
        registers: &*context.strong_path,
        mesh: &context.local.mesh,
        council: &context.local.council,
        deadline: context.local.options.propose_deadline,
    }
}

/// Spawns the certificate renewal task and the departure task.
pub(crate) fn spawn(context: &Arc<ClusterMembership>, hooks: &Arc<Hooks>) {
    let (renewing, leaving, hooks) = (Arc::clone(context), Arc::clone(context), Arc::clone(hooks));
    context.local.spawn(async move { renewal(&renewing).keep_renewed().await });
    context.local.spawn(async move {
        leaving.departure.run(&leaving.local.leaving, &leaving.operations.delivery, &leaving.redis).await;
        leaving.local.set_out_of_cluster();
        (hooks.leave)();
    });
}

impl Node {
    /// Whether this daemon can sign renewed certificates. It costs one strong read.
    pub fn signing_state(&self) -> BoxFuture<'_, SigningState> {
        Box::pin(async move { renewal(&self.components.membership).signing_state().await })
    }
}

impl LifecycleOperator for Node {
    fn departure(&self, node: NodeId, order: DepartureOrder) -> BoxFuture<'_, Result<DepartureProgress, OperatorRefusal>> {
        Box::pin(Arc::clone(&self.components.membership.departure).send_command(node, order))
    }

    fn renewal(&self, order: RenewalOrder) -> BoxFuture<'_, Result<RenewalReport, OperatorRefusal>> {
        Box::pin(renewal(&self.components.membership).execute(order))
    }

    fn enrollment(&self) -> Option<&dyn EnrollmentOperator> {
        Some(self)
    }
}

impl Node {
    /// Checks a join token's secret, and returns an HTTPS certificate chain for the machine if the cluster has a CA for that (M15).
    ///
    /// # Errors
    /// [`EnrollError`].
    #[doc(hidden)]
    pub fn certify_https<'a>(
        &'a self,
        secret: &'a str,
        names: &'a [String],
        public_key: &'a [u8],
    ) -> BoxFuture<'a, Result<Option<String>, EnrollError>> {
        let is_renewable = self.components.local.has_format(CACHE_DATABASES);
        Box::pin(async move { Box::pin(renewal(&self.components.membership).certify_https(secret, names, public_key, is_renewable)).await })
    }

    /// Returns this member's next HTTPS certificate chain, as PEM (M15).
    ///
    /// # Errors
    /// If no member can sign.
    #[doc(hidden)]
    pub fn renew_https<'a>(&'a self, names: &'a [String], public_key: &'a [u8]) -> BoxFuture<'a, Result<bytes::Bytes, OperatorRefusal>> {
        Box::pin(async move { Box::pin(renewal(&self.components.membership).renew_https(names, public_key)).await })
    }
}

impl EnrollmentOperator for Node {
    fn set_join_token(&self, token: NewJoinToken) -> BoxFuture<'_, Result<JoinTarget, OperatorRefusal>> {
        Box::pin(renewal(&self.components.membership).set_join_token(token))
    }

    fn revoke_join_token(&self) -> BoxFuture<'_, Result<(), OperatorRefusal>> {
        Box::pin(renewal(&self.components.membership).revoke_join_token())
    }

    fn enroll(&self, request: EnrollRequest) -> BoxFuture<'_, Result<Enrollment, EnrollError>> {
        Box::pin(renewal(&self.components.membership).enroll(request))
    }
}
