//! Recognizes a request that is retried across an upgrade.
//!
//! Release 0.1.0 stored an `Idempotency-Key` as the client sent it. Later releases scope it to the client's token. While such records may
//! exist, the daemon first looks up the unscoped key, and uses it if it finds the request there.

use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use isochrone_command::{IdempotencyKey, LockAcquire, LockName, Refusal, SagaBegin, TransactionCommand, TypedWrite, WriteCommand};
use isochrone_config::Mode;
use isochrone_quorum::{KeyName, Outcome, Proposal, ProposalKind, Registers, TransactionId};

use super::FormatGate;
use crate::cluster::view::ClusterView;
use crate::eventual::write::request_key;
use crate::strong::request_names;

/// The kind of a request, which determines where an earlier attempt is recorded.
pub(crate) enum RequestKind<'a> {
    EventualWrite,
    StrongWrite(KeyName),
    Lock(&'a LockName),
    Transaction,
    Saga,
}

/// A command that may have an `Idempotency-Key`.
pub(crate) trait IdempotentRequest: Send + Sync {
    fn key(&mut self) -> &mut Option<IdempotencyKey>;
    fn kind(&self, view: &ClusterView) -> RequestKind<'_>;
}

impl IdempotentRequest for WriteCommand {
    fn key(&mut self) -> &mut Option<IdempotencyKey> {
        &mut self.idempotency_key
    }

    fn kind(&self, view: &ClusterView) -> RequestKind<'_> {
        match view.namespace(&self.ns).map(|spec| spec.mode) {
            Some(Mode::Strong) => RequestKind::StrongWrite(KeyName { namespace: self.ns.clone(), key: self.key.clone() }),
            _ => RequestKind::EventualWrite,
        }
    }
}

impl IdempotentRequest for TypedWrite {
    fn key(&mut self) -> &mut Option<IdempotencyKey> {
        &mut self.idempotency_key
    }

    fn kind(&self, _: &ClusterView) -> RequestKind<'_> {
        RequestKind::EventualWrite
    }
}

impl IdempotentRequest for LockAcquire {
    fn key(&mut self) -> &mut Option<IdempotencyKey> {
        &mut self.idempotency_key
    }

    fn kind(&self, _: &ClusterView) -> RequestKind<'_> {
        RequestKind::Lock(&self.name)
    }
}

impl IdempotentRequest for TransactionCommand {
    fn key(&mut self) -> &mut Option<IdempotencyKey> {
        &mut self.idempotency_key
    }

    fn kind(&self, _: &ClusterView) -> RequestKind<'_> {
        RequestKind::Transaction
    }
}

impl IdempotentRequest for SagaBegin {
    fn key(&mut self) -> &mut Option<IdempotencyKey> {
        &mut self.idempotency_key
    }

    fn kind(&self, _: &ClusterView) -> RequestKind<'_> {
        RequestKind::Saga
    }
}

impl FormatGate {
    /// Returns the unscoped form of an idempotency key, if a request may be recorded under it.
    fn unscoped_key(&self, key: Option<&IdempotencyKey>) -> Option<IdempotencyKey> {
        let unscoped = key?.as_sent()?;
        self.stage().may_have_unscoped_keys((self.wall)(), self.retry_window_ms).then_some(unscoped)
    }

    /// Executes a request, under its unscoped idempotency key if an earlier attempt used that.
    pub(crate) fn execute_idempotent<'a, R: IdempotentRequest + 'a, T: 'a>(
        &'a self,
        registers: &'a impl Registers,
        view: &'a ArcSwap<ClusterView>,
        mut request: R,
        execute: impl FnOnce(R) -> BoxFuture<'a, Result<T, Refusal>> + Send + 'a,
    ) -> BoxFuture<'a, Result<T, Refusal>> {
        let Some(unscoped) = self.unscoped_key(request.key().as_ref()) else { return execute(request) };
        Box::pin(async move {
            let kind = request.kind(&view.load());
            if self.is_known(registers, kind, &unscoped).await? {
                *request.key() = Some(unscoped);
            }
            execute(request).await
        })
    }

    async fn is_known(&self, registers: &impl Registers, kind: RequestKind<'_>, name: &IdempotencyKey) -> Result<bool, Refusal> {
        let (register, nonce) = match kind {
            RequestKind::EventualWrite => {
                let response = self.store.answer(&request_key(name)?);
                return response.map(|response| response.is_some()).map_err(|error| Refusal::Internal { detail: error.to_string().into() });
            }
            RequestKind::StrongWrite(key) => (key, Some(request_names::of_write(name))),
            RequestKind::Lock(lock) => (request_names::of_lock(lock, name).register(), None),
            RequestKind::Transaction => (TransactionId(request_names::of_transaction(name)).record(), None),
            RequestKind::Saga => (request_names::of_saga(name).record(), None),
        };
        let Ok(Outcome::Read(held)) = registers.operate(&register, Proposal::from(ProposalKind::Read)).await else {
            return Err(Refusal::NoQuorum { detail: "could not look up an earlier attempt of the request".into() });
        };
        Ok(held.is_some_and(|held| nonce.is_none_or(|nonce| held.ring.iter().any(|write| write.id.nonce == nonce))))
    }
}
