//! What the node does for the survey of all daemons, which the process around it makes: it names the members, carries questions over the
//! mesh without reading them, and says how it is.

use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, OnceLock};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_edge::HealthSummary;
use isochrone_gossip::{CallError, Refused, ServiceId};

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
    pub(crate) answerer: OnceLock<SurveyAnswerer>,
    pub(crate) is_draining: AtomicBool,
    pub(crate) concern: Mutex<Option<HealthSummary>>,
}

impl SurveyDesk {
    pub(crate) async fn answer(&self, question: Bytes) -> Result<Bytes, Refused> {
        let answer = async { self.answerer.get()?(question).await };
        answer.await.ok_or_else(|| Refused("it is starting, or does not know this question".to_owned()))
    }
}
