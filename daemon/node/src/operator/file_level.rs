//! The check that every member can read a cluster file. A daemon that cannot loses its namespaces, tokens and origins.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_command::admin::OperatorRefusal;
use isochrone_config::ClusterSpec;
use isochrone_council::Member;
use isochrone_gossip::{Call, Liveness};
use isochrone_ident::NodeId;
use tokio::time::{Instant, sleep};

use super::AdminService;
use super::apply::name;
use crate::cluster::local::LocalNode;
use crate::wire;

/// The level of 0.5.0, the oldest release that may run beside this one.
const LEVEL_MIN: u32 = 9;
/// The longest wait for a member to report its level.
const PROBE_WAIT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Serves [`wire::FILE_LEVEL`].
pub(crate) fn serve() -> Bytes {
    wire::encode(&ClusterSpec::FILE_LEVEL)
}

impl AdminService {
    /// Fails if a member cannot read `feature`, which has the level `needed`. An unreachable member counts as able to read
    /// the level of the active file, so that an outage does not block ordinary changes.
    pub(super) async fn require_file_level(&self, needed: u32, feature: &str, active_level: u32) -> Result<(), OperatorRefusal> {
        if needed <= LEVEL_MIN {
            return Ok(());
        }
        let state = self.local.council.state();
        let obstacle = async |member: &Member| {
            let (local, node) = (Arc::clone(&self.local), member.node);
            // A connection that the call opens must live on the mesh's runtime.
            match self.local.runtime.spawn(async move { level_at(&local, node).await }).await.ok().flatten() {
                Some(level) => (level < needed).then(|| format!("{} runs an older release", name(member))),
                None => (active_level < needed).then(|| format!("{} is unreachable", name(member))),
            }
        };
        let obstacles: Vec<String> = join_all(state.members.values().map(obstacle)).await.into_iter().flatten().collect();
        if obstacles.is_empty() {
            return Ok(());
        }
        Err(OperatorRefusal::Conflict(format!(
            "older releases cannot read {feature}, and {}: upgrade, restart or remove these daemons first",
            obstacles.join(", ")
        )))
    }
}

/// A member's file level, or `None` if it is unreachable.
async fn level_at(local: &LocalNode, node: NodeId) -> Option<u32> {
    if node == local.id() {
        return Some(ClusterSpec::FILE_LEVEL);
    }
    let end = Instant::now() + PROBE_WAIT;
    let is_down = || local.mesh.peers().get(node).is_some_and(|peer| matches!(peer.liveness, Liveness::Down | Liveness::Left));
    while Instant::now() < end && !is_down() {
        if let Some(level) = probe(local, node, end).await {
            return Some(level);
        }
        sleep(RETRY_PAUSE).await;
    }
    None
}

async fn probe(local: &LocalNode, node: NodeId, end: Instant) -> Option<u32> {
    let call = Call::new(wire::FILE_LEVEL, Bytes::new(), end.saturating_duration_since(Instant::now()));
    wire::decode(&local.mesh.call(node, call).await.ok()?).ok()
}
