//! The node's part of the survey, in which the enclosing process collects a report from every daemon. The node lists the members, carries
//! opaque requests over the mesh, and reports its own health.

use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, OnceLock};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_command::admin::HealthSummary;
use isochrone_gossip::{CallError, Refused, ServiceId};

/// The peer service that returns a daemon's report.
pub(crate) const SURVEY: ServiceId = ServiceId(20);

/// Handles a survey request. Returns `None` if it does not understand the request.
pub type SurveyHandler = Box<dyn Fn(Bytes) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

/// Why a member did not return a report.
#[derive(Debug, thiserror::Error)]
pub enum SurveyError {
    /// The member is unreachable, so no request was sent.
    #[error("there is no working connection to it")]
    NoLink,
    /// Never returned, because every supported release has the survey service.
    #[error("it runs an older release, which does not support reports")]
    OlderRelease,
    /// The response could not be decoded.
    #[error("its response cannot be decoded")]
    Unreadable,
    /// The call failed.
    #[error(transparent)]
    Call(CallError),
}

/// The survey handler and the health state that the process has set.
#[derive(Default)]
pub(crate) struct SurveyState {
    pub(crate) handler: OnceLock<SurveyHandler>,
    pub(crate) is_draining: AtomicBool,
    pub(crate) concern: Mutex<Option<HealthSummary>>,
}

impl SurveyState {
    pub(crate) async fn serve(&self, question: Bytes) -> Result<Bytes, Refused> {
        let response = async { self.handler.get()?(question).await };
        response.await.ok_or_else(|| Refused("it is starting, or does not support this request".to_owned()))
    }
}
