//! Activation of the cluster file in this daemon, and confirmation that the other daemons have activated it.
//!
//! ```text
//!   council ──> view ──> hooks, on a blocking thread ──> active revision <──ACTIVATION── the daemon that runs `apply`
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_council::Member;
use isochrone_gossip::{Call, Liveness, PeerBytes};
use isochrone_ident::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::hooks::{Hooks, OriginHook};
use crate::cluster::local::LocalNode;
use crate::wire;
use crate::wire::error::ExchangeError;

/// How long a daemon holds a request for a revision that is not active yet.
const POLL_WAIT: Duration = Duration::from_secs(1);
/// The timeout of such a request, including the round trip.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Characters of an activation error that are reported. The daemon's log has all of it.
const ERROR_CHARS_MAX: usize = 1000;

/// The last revision of the cluster file that a daemon has processed. Also the response to [`wire::ACTIVATION`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ActiveFile {
    revision: u64,
    /// Why the daemon kept its previous origins.
    error: Option<String>,
    /// Whether it has processed a file as a member. A joining daemon first replays older revisions.
    has_caught_up: bool,
}

/// Why a member did not confirm a revision.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unconfirmed {
    #[error("it is unreachable, and activates the file when it is back")]
    Unreachable,
    #[error("it has not activated the file within {} s, and keeps trying", .0.as_secs())]
    TimedOut(Duration),
    #[error("it keeps its previous origins: {0}")]
    Rejected(String),
}

/// Passes each revision of the cluster file to the process, and tracks which one is active.
pub(crate) struct FileActivation {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) origins: Option<Arc<dyn OriginHook>>,
    /// `None` until the first activation.
    pub(crate) active: watch::Sender<Option<ActiveFile>>,
}

impl FileActivation {
    /// Activates the file of each new view. Revisions that are replaced during an activation are skipped.
    pub(crate) async fn follow(self: Arc<Self>, hooks: Arc<Hooks>) {
        let mut changed = self.local.view_changed.subscribe();
        let (mut active, mut file) = (ActiveFile::default(), None);
        loop {
            let view = self.local.view.load_full();
            if file.as_ref() != Some(&view.file) {
                let (spec, hooks, origins) = (Arc::clone(&view.spec), Arc::clone(&hooks), self.origins.clone());
                let activate = move || {
                    if origins.as_ref().is_none_or(|hook| hook.needs_origins_callback()) {
                        #[allow(deprecated)]
                        (hooks.origins)(spec.origins());
                    }
                    origins?.activate_sites(&spec).err()
                };
                active.error = self.local.run_blocking(activate).await.map(|error| {
                    tracing::error!(error, "the cluster file's origins cannot be used; the previous ones stay active");
                    error.chars().take(ERROR_CHARS_MAX).collect()
                });
                (active.revision, file) = (view.file.revision, Some(view.file.clone()));
            }
            active.has_caught_up |= view.members.contains_key(&self.local.id());
            self.active.send_replace(Some(active.clone()));
            if changed.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until the file that the node started with is active.
    pub(crate) async fn wait_for_first(&self) {
        drop(self.active.subscribe().wait_for(Option::is_some).await);
    }

    /// Whether the file that was current when this daemon joined, or a later one, has been processed.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.active.borrow().as_ref().is_some_and(|active| active.has_caught_up)
    }

    /// Waits until [`Self::has_caught_up`].
    pub(crate) async fn wait_until_caught_up(&self) {
        drop(self.active.subscribe().wait_for(|active| active.as_ref().is_some_and(|active| active.has_caught_up)).await);
    }

    /// Serves [`wire::ACTIVATION`]. The request is a revision.
    pub(crate) async fn serve(&self, request: &PeerBytes) -> Result<Bytes, ExchangeError> {
        Ok(wire::encode(&self.poll_here(wire::read(request)?).await))
    }

    /// Waits up to `wait` for all members to activate `revision` or a later one. Returns the members that have not confirmed it.
    /// Members that are known to be down are not waited for.
    pub(crate) async fn confirm(self: &Arc<Self>, revision: u64, wait: Duration) -> Vec<(Member, Unconfirmed)> {
        let view = self.local.view.load_full();
        let confirm = |member: &Member| {
            let (activation, node, member) = (Arc::clone(self), member.node, member.clone());
            // A connection that the call opens must live on the mesh's runtime.
            let task = self.local.runtime.spawn(async move { activation.confirm_member(node, revision, wait).await });
            async { Some((member, task.await.unwrap_or(Err(Unconfirmed::Unreachable)).err()?)) }
        };
        join_all(view.members.values().map(confirm)).await.into_iter().flatten().collect()
    }

    async fn confirm_member(&self, node: NodeId, revision: u64, wait: Duration) -> Result<(), Unconfirmed> {
        let (end, mut failure) = (Instant::now() + wait, Unconfirmed::Unreachable);
        while Instant::now() < end {
            if self.local.mesh.peers().get(node).is_some_and(|peer| matches!(peer.liveness, Liveness::Down | Liveness::Left)) {
                return Err(Unconfirmed::Unreachable);
            }
            match tokio::time::timeout_at(end, self.poll(node, revision)).await {
                Ok(Ok(active)) if active.revision >= revision => return active.error.map(Unconfirmed::Rejected).map_or(Ok(()), Err),
                Ok(Ok(_)) => failure = Unconfirmed::TimedOut(wait),
                Ok(Err(other)) => failure = other,
                Err(_) => break,
            }
            sleep(RETRY_PAUSE).await;
        }
        Err(failure)
    }

    async fn poll(&self, node: NodeId, revision: u64) -> Result<ActiveFile, Unconfirmed> {
        if node == self.local.id() {
            return Ok(self.poll_here(revision).await);
        }
        match self.local.mesh.call(node, Call::new(wire::ACTIVATION, wire::encode(&revision), POLL_TIMEOUT)).await {
            Ok(response) => wire::decode(&response).map_err(|_| Unconfirmed::Unreachable),
            Err(_) => Err(Unconfirmed::Unreachable),
        }
    }

    /// Returns the active file as soon as it has that revision, or after [`POLL_WAIT`].
    pub(crate) async fn poll_here(&self, revision: u64) -> ActiveFile {
        let mut active = self.active.subscribe();
        drop(timeout(POLL_WAIT, active.wait_for(|active| active.as_ref().is_some_and(|active| active.revision >= revision))).await);
        active.borrow().clone().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_the_response_are_pinned() {
        let active = ActiveFile { revision: 7, error: Some("x".to_owned()), has_caught_up: true };
        assert_eq!(wire::encode(&active)[..], [7, 1, 1, b'x', 1]);
    }
}
