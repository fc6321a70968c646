//! The saga API (T5).
//!
//! ```text
//!   begin ──> durable record ──> response; this daemon drives the saga in a background task
//!   the expiry sweep (`gc`) ──────> a record whose driver's lease has expired ──> this daemon takes over
//!                               └─> a record that ended long ago ──> deleted
//! ```
//!
//! The saga procedure in `isochrone_quorum` writes strong keys itself. The `steps` module runs all other steps, and uses `call` for HTTP.

#[cfg(feature = "saga-calls")]
mod call;
mod convert;
mod steps;
mod stored;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use isochrone_command::{Level, Refusal, SagaBegin, SagaId as ApiSagaId, SagaList, SagaLookup, SagaPage, SagaResponse};
use isochrone_ident::{Key, lock};
use isochrone_quorum::{
    Act, Change, DriveOutcome, Envelope, Expect, Failure, FailureReason, KeyName, Proposal, ProposalKind, Registers, RequestId, Saga,
    SagaId, SagaOptions, SagaStanding, begin_saga, cancel_saga, drive_saga, look_at_saga, sagas_namespace,
};
use metrics::{counter, describe_counter, describe_gauge, gauge};
use tokio::time::Instant;

use self::steps::StepRunner;
use super::micros;
use crate::cluster::clock::millis;
use crate::cluster::local::LocalNode;
use crate::eventual::write::WritePath;
use crate::strong::path::StrongPath;

/// Another daemon takes over a saga whose driver has been inactive for this long.
const LEASE: Duration = Duration::from_secs(15);
/// How many sagas a listing reads concurrently.
const READ_CONCURRENCY: usize = 32;

/// Drives sagas, whose steps write strong and eventual keys.
pub(crate) struct SagaDriver {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) strong_path: Arc<StrongPath>,
    pub(crate) sagas: DrivenSagas,
}

/// The sagas that this daemon is driving, and their HTTP client.
#[derive(Debug, Default)]
pub(crate) struct DrivenSagas {
    driven: Mutex<BTreeSet<SagaId>>,
    #[cfg(feature = "saga-calls")]
    caller: call::HttpCaller,
}

/// Marks a saga as driven by this daemon until it is dropped.
struct DrivenSaga {
    context: Arc<SagaDriver>,
    id: SagaId,
}

impl DrivenSaga {
    /// Returns `None` if the saga is already driven here, or `sagas.driven_max` is reached.
    fn begin(context: &Arc<SagaDriver>, id: SagaId) -> Option<Self> {
        let mut driven = lock(&context.sagas.driven);
        if driven.len() >= context.local.options.sagas.driven_max || !driven.insert(id) {
            return None;
        }
        gauge!("isochrone_sagas_driven").set(driven.len() as f64);
        Some(Self { context: Arc::clone(context), id })
    }
}

impl Drop for DrivenSaga {
    fn drop(&mut self) {
        let mut driven = lock(&self.context.sagas.driven);
        driven.remove(&self.id);
        gauge!("isochrone_sagas_driven").set(driven.len() as f64);
    }
}

impl SagaDriver {
    fn saga_options(&self) -> SagaOptions {
        let sagas = &self.local.options.sagas;
        SagaOptions {
            lease_micros: micros(LEASE),
            step_micros: micros(sagas.step_time.min(self.local.options.idempotency_ttl)),
            window_micros: micros(self.local.options.idempotency_ttl),
            keep_micros: micros(sagas.keep),
            transactions: self.strong_path.transaction_options(),
            ..SagaOptions::default()
        }
    }

    /// Creates a saga and starts to drive it.
    pub(crate) async fn begin_saga(self: &Arc<Self>, command: SagaBegin) -> Result<SagaResponse, Refusal> {
        self.strong_path.check_strong_write()?;
        let options = self.saga_options();
        let print = command.fingerprint as u64;
        let id = match &command.idempotency_key {
            Some(key) => {
                let id = super::request_names::of_saga(key);
                if let Some(saga) = look_at_saga(&*self.strong_path, &options, id).await.map_err(refusal_of_read)? {
                    return if saga.print == print {
                        Ok(self.saga_response(id, Some(&saga), true))
                    } else {
                        Err(Refusal::IdempotencyKeyReused)
                    };
                }
                id
            }
            None => SagaId(self.strong_path.draw_near(|id| SagaId(id).record())),
        };
        let driving = DrivenSaga::begin(self, id)
            .ok_or_else(|| Refusal::Overloaded { queue: "sagas.driven_max".into(), retry_after: Duration::from_secs(1) })?;
        let saga = Saga::new(self.steps_of(command.steps)?, print, self.local.now());
        let driver = self.strong_path.draw();
        let context = Arc::clone(self);
        // Spawn, so that the saga is driven even if the client disconnects.
        let begun = tokio::spawn(async move {
            let begun = begin_saga(&*context.strong_path, &options, id, saga, driver).await;
            if matches!(begun, Ok(Some(_)) | Err(Failure::OutcomeUnknown)) {
                context.drive(driving, driver);
            }
            begun
        });
        let begun = begun.await.map_err(|_| Refusal::OutcomeUnknown { detail: "the daemon is stopping".into() })?;
        match begun.map_err(refusal_of_write)? {
            Some(saga) => Ok(self.saga_response(id, Some(&saga), saga.driver != driver)),
            None => Err(Refusal::IdempotencyKeyReused),
        }
    }

    /// Reports a saga's progress.
    pub(crate) async fn read_saga(&self, ask: SagaLookup) -> Result<SagaResponse, Refusal> {
        let id = SagaId(ask.id.0);
        let saga = look_at_saga(&*self.strong_path, &self.saga_options(), id).await.map_err(refusal_of_read)?;
        Ok(self.saga_response(id, saga.as_deref(), false))
    }

    /// Cancels a saga, which rolls it back.
    pub(crate) async fn cancel_saga(&self, ask: SagaLookup) -> Result<SagaResponse, Refusal> {
        self.strong_path.check_strong_write()?;
        let (id, why) = (SagaId(ask.id.0), format!("cancelled by {}", ask.by));
        let saga = cancel_saga(&*self.strong_path, &self.saga_options(), id, why.into()).await.map_err(refusal_of_write)?;
        Ok(self.saga_response(id, saga.as_deref(), false))
    }

    /// Lists sagas.
    pub(crate) async fn list_sagas(&self, list: SagaList) -> Result<SagaPage, Refusal> {
        let after = list.after.map(|id| SagaId(id.0).record().key);
        let deadline = list.deadline.min(Instant::now() + self.strong_path.strong.deadline());
        let (keys, next) = self.strong_path.list_key_names(sagas_namespace(), after, list.limit, deadline).await?;
        let (id_of, options) = (|key: &Key| SagaId::of(key), self.saga_options());
        let reads = keys.iter().filter_map(id_of).map(async |id| (id, look_at_saga(&*self.strong_path, &options, id).await));
        let read: Vec<_> = futures_util::stream::iter(reads).buffered(READ_CONCURRENCY).collect().await;
        let mut sagas = Vec::with_capacity(read.len());
        for (id, saga) in read {
            sagas.extend(saga.map_err(refusal_of_read)?.map(|saga| convert::view_of(id, &saga)));
        }
        let receipt = self.strong_path.strong_receipt(Level::Strong, Some(0), isochrone_replica::Session::default(), None);
        Ok(SagaPage { sagas, next: next.as_ref().and_then(id_of).map(|id| ApiSagaId(id.0)), receipt })
    }

    fn saga_response(&self, id: SagaId, saga: Option<&Saga>, repeated: bool) -> SagaResponse {
        let receipt = self.strong_path.strong_receipt(Level::Strong, Some(0), isochrone_replica::Session::default(), None);
        SagaResponse { saga: saga.map(|saga| convert::view_of(id, saga)), receipt, repeated }
    }

    /// Drives a saga in a background task, until it ends or another daemon takes over.
    fn drive(self: &Arc<Self>, driving: DrivenSaga, driver: u128) {
        let context = Arc::clone(self);
        self.local.spawn(async move {
            let id = driving.id;
            let (runner, options) = (StepRunner::new(&context), context.saga_options());
            match Box::pin(drive_saga(&*context.strong_path, &runner, &options, id, driver)).await {
                Ok(DriveOutcome::Ended(standing)) => {
                    let how = match standing {
                        SagaStanding::Undone => "undone",
                        SagaStanding::Failed => "failed",
                        _ => "done",
                    };
                    counter!("isochrone_sagas_total", "how" => how).increment(1);
                    if standing == SagaStanding::Failed {
                        tracing::warn!(%id, "a saga failed and could not be fully rolled back; see `GET /v1/sagas/{id}`");
                    }
                }
                Ok(DriveOutcome::Elsewhere | DriveOutcome::Gone) => {}
                Err(failure) => tracing::debug!(%id, %failure, "stopped driving a saga; the expiry sweep will resume it"),
            }
            drop(driving);
        });
    }

    /// Handles a saga that is due: takes it over if its driver's lease has expired, or deletes it if its retention time is over.
    pub(in crate::strong) async fn handle_due_saga(self: &Arc<Self>, name: KeyName, held: &Envelope) {
        let (Some(saga), Some(id)) = (held.saga(), SagaId::of(&name.key)) else { return };
        // The store's expiry index lags behind its records.
        if saga.due >= self.local.now() {
            return;
        }
        if saga.standing.has_ended() {
            let until = self.local.now().plus_millis(millis(LEASE));
            let id = RequestId { nonce: self.strong_path.draw(), print: 0, until };
            let change = Change { id, expect: Expect::Revision(held.revision), fence: None, act: Act::Delete };
            let deadline = Instant::now() + self.strong_path.strong.deadline();
            self.strong_path.operate(name, Proposal::from(ProposalKind::Change(change)), deadline).await;
        } else if let Some(driving) = DrivenSaga::begin(self, id) {
            counter!("isochrone_sagas_found_total").increment(1);
            tracing::info!(%id, "taking over a saga whose driver is inactive");
            self.drive(driving, self.strong_path.draw());
        }
    }
}

fn refusal_of_read(_: Failure) -> Refusal {
    Refusal::NoQuorum { detail: "too few replicas of the saga's record responded in time".into() }
}

fn refusal_of_write(failure: Failure) -> Refusal {
    let detail = Cow::Borrowed("too few replicas of the saga's record responded in time");
    match failure {
        Failure::NothingHappened(FailureReason::NoQuorum) => Refusal::NoQuorum { detail },
        Failure::NothingHappened(FailureReason::Busy) => {
            Refusal::Overloaded { queue: "requests for this saga".into(), retry_after: Duration::from_millis(100) }
        }
        Failure::OutcomeUnknown => Refusal::OutcomeUnknown { detail },
    }
}

/// Describes the saga metrics to the installed recorder.
pub(crate) fn describe() {
    describe_counter!("isochrone_sagas_total", "Sagas that this daemon finished, by outcome: done, undone or failed");
    describe_counter!("isochrone_sagas_found_total", "Sagas that this daemon took over from an inactive driver");
    describe_counter!("isochrone_sagas_steps_total", "Attempts of saga steps other than strong writes, by outcome");
    describe_gauge!("isochrone_sagas_driven", "Sagas that this daemon drives");
}
