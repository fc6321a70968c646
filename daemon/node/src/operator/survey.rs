//! What the node does for the survey of all daemons, which the process around it makes: it names the members, carries questions over the
//! mesh without reading them, and says how it is.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_council::Member;
use isochrone_edge::{HealthSummary, ServingState};
use isochrone_gossip::{Call, CallError, Mesh, Refused, ServiceId};
use isochrone_ident::{NodeId, lock};

use crate::cluster::key_sample::KeySample;
use crate::rooms::Node;
use crate::wire::NO_SERVICE;

/// How a daemon is. Releases before it refuse it.
pub(crate) const SURVEY: ServiceId = ServiceId(20);

/// Answers a question of the survey; `None`: it is not understood.
pub type SurveyAnswerer = Box<dyn Fn(Bytes) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

/// Why a member did not tell how it is.
#[derive(Debug, thiserror::Error)]
pub enum SurveyError {
    /// Nothing was sent.
    #[error("there is no working link to it")]
    NoLink,
    /// It has no such service.
    #[error("it runs an older release, which makes no reports")]
    OlderRelease,
    /// It answered something else.
    #[error("its answer cannot be read")]
    Unreadable,
    /// The call failed.
    #[error(transparent)]
    Call(CallError),
}

/// What the process has told the node.
#[derive(Default)]
pub(crate) struct SurveyDesk {
    answerer: OnceLock<SurveyAnswerer>,
    pub(super) is_draining: AtomicBool,
    pub(super) concern: Mutex<Option<HealthSummary>>,
}

impl SurveyDesk {
    pub(crate) async fn answer(&self, question: Bytes) -> Result<Bytes, Refused> {
        let answer = async { self.answerer.get()?(question).await };
        answer.await.ok_or_else(|| Refused("it is starting, or does not know this question".to_owned()))
    }
}

impl Node {
    /// Has questions answered from now on. Only the first call counts.
    pub fn answer_surveys(&self, answerer: SurveyAnswerer) {
        let _ = self.rooms.operator.survey.answerer.set(answerer);
    }

    /// Asks a member, or this node itself. One whose link is down is not waited for.
    ///
    /// # Errors
    /// [`SurveyError`].
    pub async fn ask_survey(&self, member: NodeId, question: Bytes, within: Duration) -> Result<Bytes, SurveyError> {
        if !self.reaches(member) {
            return Err(SurveyError::NoLink);
        }
        self.rooms.local.mesh.call(member, Call::new(SURVEY, question, within)).await.map_err(|error| match error {
            CallError::Refused(reason) if reason.starts_with(NO_SERVICE) => SurveyError::OlderRelease,
            other => SurveyError::Call(other),
        })
    }

    /// The members by region and id, with this node even before it has joined.
    #[must_use]
    pub fn surveyed_members(&self) -> Vec<Member> {
        let (view, me) = (self.rooms.local.view.load(), &self.rooms.local.me);
        let mut members: Vec<Member> = view.members.values().filter(|member| member.node != me.node).chain([me]).cloned().collect();
        members.sort_by(|a, b| (&a.region, a.node).cmp(&(&b.region, b.node)));
        members
    }

    /// Whether the link to a member works in both directions. A node reaches itself.
    #[must_use]
    pub fn reaches(&self, member: NodeId) -> bool {
        self.rooms.strong_path.strong.micros_to(member).is_some()
    }

    /// Its mesh, for what that has measured.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        &self.rooms.local.mesh
    }

    /// Whether clients should be sent here.
    #[must_use]
    pub fn serving_state(&self) -> ServingState {
        self.rooms.operator.serving_state()
    }

    /// Its health checks fail from now on. It serves as before.
    pub fn begin_draining(&self) {
        self.rooms.operator.survey.is_draining.store(true, Ordering::Relaxed);
    }

    /// The worst that the process knows of. It becomes the node's sentence where the node knows nothing as bad.
    pub fn set_concern(&self, concern: Option<HealthSummary>) {
        *lock(&self.rooms.operator.survey.concern) = concern;
    }

    /// A sample of the requests since the last call. None are sampled before the first.
    #[must_use]
    pub fn take_key_sample(&self) -> KeySample {
        self.rooms.local.traffic.take_sample()
    }
}
