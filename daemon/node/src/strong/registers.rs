//! Implements [`Registers`] for the strong path. The lock, transaction and saga procedures of `isochrone_quorum` run on it.

use std::time::Duration;

use isochrone_config::RESERVED;
use isochrone_ident::{WallMicros, lock};
use isochrone_placement::slot_of;
use isochrone_quorum::{
    Act, Age, Attempt, Change, Content, Envelope, Failure, FailureReason, KeyName, LockOptions, Outcome, Proposal, ProposalKind, Registers,
    Revision, SessionId, TransactionOptions, TransactionRequest, clear, id_in_namespace,
};
use rand::RngExt;
use tokio::time::Instant;

use super::micros;
use crate::options::Mutation;
use crate::strong::path::StrongPath;

/// The maximum number of random ids to try in search of one whose slot promise this daemon holds. With a third of the slots owned, all of
/// them miss once in a thousand times.
const ID_ATTEMPTS_MAX: usize = 17;
/// A transaction record without a heartbeat counts as abandoned after this many round trips to a quorum, if that exceeds the default
/// timeout.
const ABANDON_TIMEOUT_TRIPS: u32 = 3;

impl Registers for StrongPath {
    async fn operate(&self, key: &KeyName, proposal: Proposal) -> Result<Outcome, Failure> {
        // A saga can outlive a namespace, and must leave no key in it (N1).
        let is_intent = matches!(&proposal.want, ProposalKind::Change(Change { act: Act::Lay(_), .. }));
        if is_intent && !key.namespace.as_str().starts_with(RESERVED) && !self.local.view.load().is_strong(&key.namespace) {
            return Err(Failure::NothingHappened(FailureReason::NoQuorum));
        }
        let deadline = Instant::now() + self.strong.deadline_for(key, proposal.bytes());
        Self::operate(self, key.clone(), proposal, deadline).await.result
    }

    fn now(&self) -> WallMicros {
        self.local.now()
    }

    fn elapsed_micros(&self) -> u64 {
        micros(self.strong.began.elapsed())
    }

    async fn pause(&self, micros: u64) {
        tokio::time::sleep(Duration::from_micros(micros)).await;
    }

    fn changed(&self, key: &KeyName) -> impl Future<Output = ()> + Send {
        self.strong.changed(key)
    }

    fn note_renewal(&self, session: SessionId, revision: Revision, known_micros: u64) {
        self.strong.watched.record(session, revision, known_micros);
    }

    fn last_renewal(&self, session: SessionId) -> Option<(Revision, u64)> {
        self.strong.watched.renewal(session)
    }

    fn accepted_micros(&self, key: &KeyName, held: &Envelope) -> Option<u64> {
        self.strong.recent_states.renewed_micros(key, held)
    }

    fn note_state(&self, key: &KeyName, revision: Revision, content: &Content) {
        self.strong.recent_states.record(key, revision, content);
    }

    fn note_commit(&self, key: &KeyName, revision: Revision, content: &Content, began: WallMicros) {
        self.note_state(key, revision, content);
        match content {
            Content::Live(value) => self.journal.record(key, revision, Some(value.bytes.clone()), began),
            Content::Tombstone => self.journal.record(key, revision, None, began),
            _ => {}
        }
    }

    fn recall(&self, key: &KeyName) -> Option<(Revision, Content)> {
        self.strong.recall(key)
    }

    fn note_contest(&self, key: &KeyName) {
        self.strong.contended_keys.mark_contended(key);
    }

    fn draw(&self) -> u128 {
        lock(&self.strong.random).random()
    }

    fn draw_near(&self, name: impl Fn(u128) -> KeyName + Send) -> u128 {
        let mut drawn = self.draw();
        for _ in 1..ID_ATTEMPTS_MAX {
            let key = name(drawn);
            if self.strong.is_warm(slot_of(&key.namespace, key.key.as_bytes()), &key) {
                break;
            }
            drawn = self.draw();
        }
        drawn
    }

    fn record_id(&self, id: u128, request: &TransactionRequest) -> u128 {
        let keys = request.keys();
        let Some(ns) = self.home_namespace(&keys) else { return id };
        // A retry must find the same record. A namespace can get a table at any time, but `stay_in_regions` never changes.
        let is_with_keys = match request.name {
            Some(_) => self.local.view.load().stays_in_regions(ns),
            None => self.strong.configurations.load().namespaces().contains(ns),
        };
        if is_with_keys { id_in_namespace(id, ns) } else { id }
    }
}

impl StrongPath {
    /// Converts `at` to the monotonic clock that the procedures use.
    pub(super) fn elapsed_at(&self, at: Instant) -> u64 {
        micros(at.saturating_duration_since(self.strong.began))
    }

    /// The timing options for transactions.
    pub(crate) fn transaction_options(&self) -> TransactionOptions {
        let usual = TransactionOptions::default();
        let trips = self.strong.quorum_micros().saturating_mul(u64::from(ABANDON_TIMEOUT_TRIPS));
        TransactionOptions {
            patience_micros: usual.patience_micros.max(trips),
            skew_micros: self.strong.bounds.skew_micros,
            mutation: self.local.options.has_planted_bug(Mutation::SplitSnapshots).then_some(isochrone_quorum::Mutation::CollectOnce),
            ..usual
        }
    }

    /// The timing options for locks.
    pub(super) fn lock_options(&self) -> LockOptions {
        LockOptions { window_micros: self.strong.bounds.window_micros, ..LockOptions::default() }
    }

    /// The age, or conflict priority, of a write that arrives now (T3).
    pub(super) fn age(&self) -> Age {
        Age { since: self.local.now(), tie: lock(&self.strong.random).random() }
    }

    /// Resolves the transactions whose intents block a write, and clears those intents (T2b).
    ///
    /// # Errors
    /// The intents remained until the deadline, or no quorum responded.
    pub(super) async fn clear_intents(&self, key: &KeyName, by: &[Attempt], age: Age, deadline: Instant) -> Result<(), Failure> {
        metrics::counter!("isochrone_transactions_met_total", "by" => "write").increment(1);
        clear(self, &self.transaction_options(), key, by, age, self.elapsed_at(deadline)).await
    }
}
