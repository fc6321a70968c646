//! A request is recognised when it is repeated across an upgrade.
//!
//! The first release remembers an `Idempotency-Key` as it was sent, later ones as its token's own. While both may be about, the name that is
//! not preferred is looked up, and a request that is known under it keeps it.

use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use isochrone_config::Mode;
use isochrone_edge::{IdempotencyKey, LockAcquire, LockName, Refusal, SagaBegin, TransactionCommand, TypedWrite, WriteCommand};
use isochrone_quorum::{KeyName, Outcome, Registers, TransactionId, Want, Wish};

use super::FormatGate;
use super::stage::KeyNaming;
use crate::cluster::view::ClusterView;
use crate::eventual::take::request_key;
use crate::strong::request_names;

/// Tells where an earlier try of a request has left its trace.
pub(crate) enum RequestKind<'a> {
    EventualWrite,
    StrongWrite(KeyName),
    Lock(&'a LockName),
    Transaction,
    Saga,
}

/// A command that may have an `Idempotency-Key`.
pub(crate) trait NamedRequest: Send + Sync {
    fn key(&mut self) -> &mut Option<IdempotencyKey>;
    fn kind(&self, view: &ClusterView) -> RequestKind<'_>;
}

impl NamedRequest for WriteCommand {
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

impl NamedRequest for TypedWrite {
    fn key(&mut self) -> &mut Option<IdempotencyKey> {
        &mut self.idempotency_key
    }

    fn kind(&self, _: &ClusterView) -> RequestKind<'_> {
        RequestKind::EventualWrite
    }
}

impl NamedRequest for LockAcquire {
    fn key(&mut self) -> &mut Option<IdempotencyKey> {
        &mut self.idempotency_key
    }

    fn kind(&self, _: &ClusterView) -> RequestKind<'_> {
        RequestKind::Lock(&self.name)
    }
}

impl NamedRequest for TransactionCommand {
    fn key(&mut self) -> &mut Option<IdempotencyKey> {
        &mut self.idempotency_key
    }

    fn kind(&self, _: &ClusterView) -> RequestKind<'_> {
        RequestKind::Transaction
    }
}

impl NamedRequest for SagaBegin {
    fn key(&mut self) -> &mut Option<IdempotencyKey> {
        &mut self.idempotency_key
    }

    fn kind(&self, _: &ClusterView) -> RequestKind<'_> {
        RequestKind::Saga
    }
}

impl FormatGate {
    /// The preferred name of a request and its other one, where it may have two.
    fn two_names(&self, key: Option<&IdempotencyKey>) -> Option<[IdempotencyKey; 2]> {
        let (own, sent) = (key?, key?.as_sent()?);
        match self.stage().naming(self.started, (self.wall)(), self.repeat_window_ms) {
            KeyNaming::PreferSent => Some([sent, own.clone()]),
            KeyNaming::PreferOwn => Some([own.clone(), sent]),
            KeyNaming::Own => None,
        }
    }

    /// Carries out a request under the name that an earlier try of it may have had.
    pub(crate) fn named<'a, R: NamedRequest + 'a, T: 'a>(
        &'a self,
        registers: &'a impl Registers,
        view: &'a ArcSwap<ClusterView>,
        mut request: R,
        carry_out: impl FnOnce(R) -> BoxFuture<'a, Result<T, Refusal>> + Send + 'a,
    ) -> BoxFuture<'a, Result<T, Refusal>> {
        let Some([preferred, other]) = self.two_names(request.key().as_ref()) else { return carry_out(request) };
        Box::pin(async move {
            let kind = request.kind(&view.load());
            let is_known = self.is_known(registers, kind, &other).await?;
            *request.key() = Some(if is_known { other } else { preferred });
            carry_out(request).await
        })
    }

    async fn is_known(&self, registers: &impl Registers, kind: RequestKind<'_>, name: &IdempotencyKey) -> Result<bool, Refusal> {
        let (register, nonce) = match kind {
            RequestKind::EventualWrite => {
                let answer = self.store.answer(&request_key(name)?);
                return answer.map(|answer| answer.is_some()).map_err(|error| Refusal::Internal { detail: error.to_string().into() });
            }
            RequestKind::StrongWrite(key) => (key, Some(request_names::of_write(name))),
            RequestKind::Lock(lock) => (request_names::of_lock(lock, name).register(), None),
            RequestKind::Transaction => (TransactionId(request_names::of_transaction(name)).record(), None),
            RequestKind::Saga => (request_names::of_saga(name).record(), None),
        };
        let Ok(Outcome::Read(held)) = registers.operate(&register, Wish::from(Want::Read)).await else {
            return Err(Refusal::NoQuorum { detail: "an earlier try of the request could not be looked up".into() });
        };
        Ok(held.is_some_and(|held| nonce.is_none_or(|nonce| held.ring.iter().any(|answered| answered.id.nonce == nonce))))
    }
}
