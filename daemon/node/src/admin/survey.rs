//! The node methods that the process uses to collect reports from all daemons.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_command::admin::{HealthSummary, ServingState};
use isochrone_council::Member;
use isochrone_gossip::{Call, Mesh};
use isochrone_ident::{NodeId, lock};

use crate::cluster::key_sample::KeySample;
use crate::components::Node;
use crate::operator::survey::{SURVEY, SurveyError, SurveyHandler};

impl Node {
    /// Installs the handler for survey requests. Later calls have no effect.
    pub fn answer_surveys(&self, handler: SurveyHandler) {
        let _ = self.components.operator.survey.handler.set(handler);
    }

    /// Sends a survey request to a member, which may be this node. Fails at once if the link to the member is down.
    ///
    /// # Errors
    /// [`SurveyError`].
    pub fn ask_survey(&self, member: NodeId, question: Bytes, within: Duration) -> BoxFuture<'_, Result<Bytes, SurveyError>> {
        Box::pin(async move {
            if !self.reaches(member) {
                return Err(SurveyError::NoLink);
            }
            self.components.local.mesh.call(member, Call::new(SURVEY, question, within)).await.map_err(SurveyError::Call)
        })
    }

    /// Returns the members, sorted by region and id. Includes this node even before it has joined.
    #[must_use]
    pub fn surveyed_members(&self) -> Vec<Member> {
        let (view, me) = (self.components.local.view.load(), &self.components.local.me);
        let mut members: Vec<Member> = view.members.values().filter(|member| member.node != me.node).chain([me]).cloned().collect();
        members.sort_by(|a, b| (&a.region, a.node).cmp(&(&b.region, b.node)));
        members
    }

    /// Whether the link to a member works in both directions. A node reaches itself.
    #[must_use]
    pub fn reaches(&self, member: NodeId) -> bool {
        self.components.strong_path.strong.round_trip_micros(member).is_some()
    }

    /// The node's mesh, for reading its measurements.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        &self.components.local.mesh
    }

    /// Whether clients should be sent here.
    #[must_use]
    pub fn serving_state(&self) -> ServingState {
        self.components.operator.serving_state()
    }

    /// Makes the readiness checks fail from now on. The node keeps serving requests.
    pub fn begin_draining(&self) {
        self.components.operator.survey.is_draining.store(true, Ordering::Relaxed);
    }

    /// Sets the most severe problem that the process knows of. It becomes the health summary unless the node has an equally severe one.
    pub fn set_concern(&self, concern: Option<HealthSummary>) {
        *lock(&self.components.operator.survey.concern) = concern;
    }

    /// Returns a sample of the requests since the last call. Sampling starts with the first call.
    #[must_use]
    pub fn take_key_sample(&self) -> KeySample {
        self.components.local.traffic.take_sample()
    }
}
