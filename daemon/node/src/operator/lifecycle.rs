//! Ties departure and renewal to the node.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use isochrone_edge::{DepartureOrder, DepartureProgress, LifecycleOperator, OperatorRefusal, RenewalOrder, RenewalReport};
use isochrone_ident::NodeId;
use isochrone_quorum::Registers;

use crate::core::Core;
use crate::membership::renewal::RenewalContext;
use crate::start::{Hooks, Node};

pub(crate) fn renewal(core: &Core) -> RenewalContext<'_, impl Registers> {
    RenewalContext { registers: core, mesh: &core.mesh, council: &core.council, deadline: core.options.propose_deadline }
}

/// Starts the tasks of both.
pub(crate) fn spawn(core: &Arc<Core>, hooks: &Arc<Hooks>) {
    let (renewing, leaving, hooks) = (Arc::clone(core), Arc::clone(core), Arc::clone(hooks));
    core.spawn(async move { renewal(&renewing).keep_renewed().await });
    core.spawn(async move {
        leaving.departure.run(&leaving.parting, &leaving.delivery).await;
        (hooks.leave)();
    });
}

impl LifecycleOperator for Node {
    fn departure(&self, node: NodeId, order: DepartureOrder) -> BoxFuture<'_, Result<DepartureProgress, OperatorRefusal>> {
        Box::pin(Arc::clone(&self.core.departure).order(node, order))
    }

    fn renewal(&self, order: RenewalOrder) -> BoxFuture<'_, Result<RenewalReport, OperatorRefusal>> {
        Box::pin(renewal(&self.core).obey(order))
    }
}
