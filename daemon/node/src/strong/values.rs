//! The API for reading and writing values in strong namespaces.

use std::borrow::Cow;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::{
    Level, Matcher, Object, Preconditions, ReadCommand, Receipt, Refusal, Served, Source, WriteCommand, WriteOp, Written, revision_version,
};
use isochrone_config::NamespaceSpec;
use isochrone_ident::{Hlc, Key, Kind, Namespace, Version, WallMicros, lock};
use isochrone_quorum::internal::LeasedValue;
use isochrone_quorum::{
    Act, Began, Change, Content, Effect, Envelope, Expect, Failure, FailureReason, Fence, Intent, KeyName, Outcome, Proposal, ProposalKind,
    RequestId, Revision, Value, Verdict, view,
};
use isochrone_replica::Session;
use rand::RngExt;
use tokio::time::Instant;

use super::fences::CheckedFence;
use super::journal::{print_of_steps, revision_of_step};
use super::operate::FinishedOperation;
use super::read_copies::{CopyLookup, ReadStart};
use crate::cluster::clock::millis;
use crate::strong::path::StrongPath;

/// The retry window of a request without an idempotency key is its deadline plus this. It also applies where the request is forwarded.
pub(super) const ANONYMOUS_MARGIN: Duration = Duration::from_secs(6);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The `Isochrone-Path` of a read that a lease served.
static LEASED_PATH: LazyLock<Arc<str>> = LazyLock::new(|| "way=lease; began=nothing; trips=0; estimate-ms=0.0; took-ms=0.0".into());

/// What a write can ask for beyond its [`WriteCommand`].
#[derive(Clone, Copy, Default)]
pub(crate) struct StrongWriteOptions<'a> {
    /// The TTL counts from here instead of from now.
    pub(crate) ttl_origin: Option<WallMicros>,
    /// Watchers get these values before the write's.
    pub(crate) steps: &'a [Option<Bytes>],
    /// Whether an unknown outcome is retried until the command's deadline, for a client that has no idempotency key to do that with.
    pub(crate) retries_unknown: bool,
}

/// The `ETag` of a revision.
pub(super) const fn version_of(revision: Revision) -> Version {
    revision_version(revision.0)
}

/// The revision that an `ETag` encodes, or `None` if it cannot be the `ETag` of a strong key.
pub(super) fn revision_of(version: &Version) -> Option<Revision> {
    (revision_version(version.hlc.0) == *version).then_some(Revision(version.hlc.0))
}

/// The error for counters, sets, maps and registers, which need an eventual namespace.
pub(super) fn only_values(ns: &Namespace, kind: Kind) -> Refusal {
    Refusal::WrongMode { ns: ns.clone(), asked: format!("a {kind}").into(), allowed_by: "mode = \"eventual\"".into() }
}

/// Converts HTTP preconditions to a condition on the register.
fn expected(preconditions: &Preconditions) -> Expect {
    let revisions = |versions: &[Version]| versions.iter().filter_map(revision_of).collect();
    // Both must hold (RFC 9110 section 13.2.2).
    match (&preconditions.if_match, &preconditions.if_none_match) {
        (None, None) => Expect::Anything,
        (None, Some(Matcher::Any)) => Expect::Absent,
        (None, Some(Matcher::Versions(none))) => Expect::NoneOf(revisions(none)),
        (Some(Matcher::Any), None) => Expect::Present,
        (Some(Matcher::Versions(any)), None) => Expect::AnyOf(revisions(any)),
        (Some(_), Some(Matcher::Any)) => Expect::AnyOf(Vec::new()),
        (Some(Matcher::Any), Some(Matcher::Versions(none))) => Expect::Another(revisions(none)),
        (Some(Matcher::Versions(any)), Some(none)) => {
            Expect::AnyOf(any.iter().filter(|version| !none.matches(Some(version))).filter_map(revision_of).collect())
        }
    }
}

/// Copies the value of a put. The client's bytes are a slice of the connection's read buffer, and would keep all of it alive.
fn value_of(act: &Act) -> Option<Value> {
    let Act::Put(value) = act else { return None };
    Some(Value { bytes: Bytes::copy_from_slice(&value.bytes), ..value.clone() })
}

/// A register's value, even if it has expired.
pub(super) fn value_in(envelope: &Envelope) -> Option<(Revision, Value)> {
    match &envelope.content {
        Content::Live(value) => Some((envelope.revision, value.clone())),
        _ => None,
    }
}

impl StrongPath {
    /// The request's id (Q11). It is derived from the idempotency key, or random if there is none.
    fn request_id(&self, command: &WriteCommand, deadline: Instant) -> RequestId {
        let now = self.local.now();
        match &command.idempotency_key {
            Some(key) => {
                let nonce = super::request_names::of_write(key);
                let until = now.plus_millis(millis(self.local.options.idempotency_ttl));
                RequestId { nonce, print: command.fingerprint as u64, until }
            }
            None => {
                let nonce = lock(&self.strong.random).random();
                let timeout = deadline.saturating_duration_since(Instant::now()) + ANONYMOUS_MARGIN;
                RequestId { nonce, print: 0, until: now.plus_millis(millis(timeout)) }
            }
        }
    }

    fn change(&self, command: &WriteCommand, fence: Option<Fence>, ttl_origin: Option<WallMicros>, deadline: Instant) -> Change {
        let now = self.local.now();
        let act = match &command.op {
            WriteOp::Delete => Act::Delete,
            WriteOp::Put { value, content_type, ttl } => Act::Put(Value {
                bytes: value.clone(),
                content_type: content_type.clone(),
                expires: ttl.map(|ttl| ttl_origin.unwrap_or(now).plus_millis(millis(ttl))),
                written: now,
            }),
        };
        Change { id: self.request_id(command, deadline), expect: expected(&command.preconditions), fence, act }
    }

    /// Writes a key in a strong namespace.
    pub(crate) async fn write_strong(&self, command: WriteCommand) -> Result<Written, Refusal> {
        self.write_strong_with(command, StrongWriteOptions::default()).await
    }

    pub(crate) async fn write_strong_with(&self, command: WriteCommand, options: StrongWriteOptions<'_>) -> Result<Written, Refusal> {
        self.check_strong_write()?;
        if matches!(command.op, WriteOp::Put { .. }) {
            self.check_strong_room()?;
        }
        let mut shown = self.check_fence(command.preconditions.fence.clone(), command.idempotency_key.is_some(), command.deadline).await?;
        loop {
            match (self.write_register(&command, shown.as_ref(), options).await, shown) {
                (Err(refusal), Some(fence)) => shown = Some(Box::pin(self.lift_fence(fence, refusal, command.deadline)).await?),
                (result, _) => return result,
            }
        }
    }

    async fn write_register(
        &self,
        command: &WriteCommand,
        shown: Option<&CheckedFence>,
        options: StrongWriteOptions<'_>,
    ) -> Result<Written, Refusal> {
        let StrongWriteOptions { ttl_origin, steps, retries_unknown } = options;
        let mut session = self.sessions.session_of(command.session.as_ref().map(isochrone_command::SessionToken::as_str))?;
        let (began, since) = (Instant::now(), self.local.now());
        let key = KeyName { namespace: command.ns.clone(), key: command.key.clone() };
        let bytes = if let WriteOp::Put { value, .. } = &command.op { value.len() } else { 0 };
        let deadline = command.deadline.min(began + self.strong.deadline_for(&key, bytes));
        let mut change = self.change(command, shown.map(CheckedFence::fence), ttl_origin, deadline);
        if !steps.is_empty() {
            change.id.print = print_of_steps(steps.len());
        }
        let (written, is_repeat, until) = (value_of(&change.act), command.idempotency_key.is_some(), change.id.until);
        let proposal = Proposal { is_repeat, ..Proposal::from(ProposalKind::Change(change)) };
        let mut finished = self.operate_clearing_intents(key.clone(), &proposal, deadline).await;
        if retries_unknown && finished.result == Err(Failure::OutcomeUnknown) {
            let window_end = command.deadline.min(deadline + ANONYMOUS_MARGIN);
            finished = Box::pin(self.retry_unknown(&key, proposal, finished, window_end)).await;
        }
        self.strong.meters.ended(&finished, began.elapsed());
        let path = self.path(&finished, began);
        let ruling = match finished.result.map_err(|failure| refusal_of_failure(failure, &path))? {
            Outcome::Written(Verdict::Applied { revision, effect }) => Ok((revision, Some(effect))),
            Outcome::Written(Verdict::NothingThere) => Ok((Revision::default(), None)),
            Outcome::Written(Verdict::Refused(isochrone_quorum::Refusal::RingFull)) => Err(Refusal::RingFull {
                max: self.local.options.strong.ring as u64,
                retry_after: self.strong.ring_retry_after(&key, until),
            }),
            Outcome::Written(Verdict::Refused(refusal)) => Err(self.refusal_of_register(&refusal, shown)),
            Outcome::Read(_) => return Err(Refusal::Internal { detail: "a write returned the result of a read".into() }),
        };
        session.note_strong(Hlc::at(self.local.now()));
        let receipt = self.strong_receipt(Level::Strong, None, session, Some(path));
        let (revision, effect) = ruling.map_err(|refusal| refusal.resting_on(&receipt))?;
        if effect.is_some() {
            for (step, value) in (1..).zip(steps) {
                self.journal.record(&key, revision_of_step(revision, step), value.clone(), since);
            }
            self.journal.record(&key, revision, written.as_ref().map(|value| value.bytes.clone()), since);
        }
        self.strong.chosen.insert(key, revision, written, (!is_repeat).then_some(ReadStart { at: began, wall: since }));
        Ok(Written { version: version_of(revision), created: Some(effect == Some(Effect::Created)), receipt, repeated: false })
    }

    /// Repeats a write under its request id until its outcome is known (Q10). Contenders in several regions can make an attempt time out
    /// before they have all met at the owner (Q13).
    async fn retry_unknown(&self, key: &KeyName, proposal: Proposal, mut finished: FinishedOperation, until: Instant) -> FinishedOperation {
        let retry = Proposal { handed_over: false, ..proposal.lost() };
        while finished.result == Err(Failure::OutcomeUnknown) && !finished.may_run_elsewhere {
            let has_time = self.strong.quorum_timeout_of(key).is_some_and(|needed| Instant::now() + needed <= until);
            if !has_time || self.check_strong_write().is_err() {
                break;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            let deadline = until.min(Instant::now() + self.strong.deadline_for(key, retry.bytes()));
            finished = self.operate_clearing_intents(key.clone(), &retry, deadline).await;
        }
        finished
    }

    /// Tries once to delete a key if it still has that revision. Resolves a transaction's intent on the key first.
    pub(crate) async fn delete_revision(&self, key: KeyName, revision: Revision) {
        // The intent of a key without a value would not block the delete, whose precondition fails either way.
        let slot = isochrone_placement::slot_of(&key.namespace, key.key.as_bytes());
        let held = self.strong.own(slot, &key).and_then(|state| state.accepted);
        if let Some(intent) = held.as_ref().and_then(|accepted| accepted.envelope.intent.as_ref()) {
            // The next pass tries again.
            let _ = self.clear_intents(&key, intent.attempts(), self.age(), Instant::now() + self.strong.deadline()).await;
        }
        let change = Change { id: self.strong.internal_request_id(), expect: Expect::Revision(revision), fence: None, act: Act::Delete };
        self.operate_clearing_intents(key, &Proposal::from(ProposalKind::Change(change)), Instant::now() + self.strong.deadline()).await;
    }

    /// Runs a write, and clears any transaction intents that block it (T2b).
    ///
    /// If intents remain at the deadline, nothing has happened: every attempt was rejected, and the rejection superseded any accept left by
    /// an earlier attempt.
    async fn operate_clearing_intents(&self, key: KeyName, proposal: &Proposal, deadline: Instant) -> FinishedOperation {
        let age = self.age();
        loop {
            let finished = self.operate(key.clone(), proposal.clone(), deadline).await;
            let Ok(Outcome::Written(Verdict::Refused(isochrone_quorum::Refusal::Blocked(by)))) = &finished.result else { return finished };
            if let Err(failure) = Box::pin(self.clear_intents(&key, by, age, deadline)).await {
                let because =
                    if failure == Failure::NothingHappened(FailureReason::Busy) { FailureReason::Busy } else { FailureReason::NoQuorum };
                return FinishedOperation { result: Err(Failure::NothingHappened(because)), ..finished };
            }
        }
    }

    /// Fails while the store is full and accepts only writes that free space.
    pub(crate) fn check_strong_room(&self) -> Result<(), Refusal> {
        if self.strong.is_store_full() {
            metrics::counter!("isochrone_node_refused_total", "reason" => "strong_store").increment(1);
            return Err(Refusal::StoreFull {
                detail: "the disk is full, or strong keys use all of `store.disk_bytes`; delete some, or add space".into(),
            });
        }
        Ok(())
    }

    pub(crate) fn check_strong_write(&self) -> Result<(), Refusal> {
        if *self.local.stop.borrow() {
            return Err(Refusal::NotReady { detail: "it is stopping".into() });
        }
        if !self.local.is_member() {
            return Err(Refusal::NotReady { detail: "it has not joined its cluster yet".into() });
        }
        if self.local.is_leaving() {
            return Err(Refusal::NotReady { detail: crate::cluster::local::LEAVING_REASON.into() });
        }
        self.local.check_clock().inspect_err(crate::cluster::clock::count_refusal)
    }

    /// Reads a key in a strong namespace.
    pub(crate) async fn read_strong(self: &Arc<Self>, spec: &NamespaceSpec, command: ReadCommand) -> Result<Served, Refusal> {
        self.read_with_revision(spec, command, false).await.map(|(served, _)| served)
    }

    /// The fast path for reads at level `strong`: serves a key that has a read lease.
    pub(crate) fn try_read_leased(&self, ns: &Namespace, key: &[u8], session: Option<&str>) -> Option<Served> {
        if !self.strong.has_read_leases(ns) {
            return None;
        }
        let leased = self.strong.read_leased(&KeyName { namespace: ns.clone(), key: Key::from_slice(key).ok()? })?;
        Some(self.serve_leased(leased, self.sessions.session_of(session).ok()?))
    }

    fn serve_leased(&self, leased: LeasedValue, mut session: Session) -> Served {
        self.strong.count_leased_reads(1);
        session.note_strong(Hlc::at(self.local.now()));
        let receipt = self.strong_receipt(Level::Strong, Some(0), session, Some(Arc::clone(&LEASED_PATH)));
        Served { object: self.leased_object(leased), receipt, source: Source::Hit }
    }

    pub(crate) fn leased_object(&self, leased: LeasedValue) -> Option<Object> {
        self.strong_object(leased.value.map(|value| (leased.revision, value)))
    }

    /// Also returns the revision of the key's last write, which may be a delete, if a quorum or a lease served it. With `needs_revision`, a
    /// read at level `strong` always has it for a missing key.
    pub(crate) async fn read_with_revision(
        self: &Arc<Self>,
        spec: &NamespaceSpec,
        command: ReadCommand,
        needs_revision: bool,
    ) -> Result<(Served, Option<Revision>), Refusal> {
        let mut session = self.sessions.session_of(command.session.as_ref().map(isochrone_command::SessionToken::as_str))?;
        let key = KeyName { namespace: command.ns, key: command.key };
        let (began, since) = (Instant::now(), self.local.now());
        let mut deadline = command.deadline.min(began + self.strong.deadline_for(&key, 0));
        if command.level == Level::Local {
            match self.lookup_copy(spec, &key, &session) {
                CopyLookup::Copy(served) => return Ok((served, None)),
                CopyLookup::Older(timeout) => deadline = deadline.min(began + timeout),
                CopyLookup::Nothing => {}
            }
        }
        if !self.local.is_member() {
            return Err(Refusal::NotReady { detail: "it has not joined its cluster yet".into() });
        }
        let may_lease = command.level != Level::Local && !command.for_update && self.strong.has_read_leases(&key.namespace);
        if may_lease && let Some(leased) = self.strong.read_leased(&key) {
            let revision = leased.revision;
            return Ok((self.serve_leased(leased, session), Some(revision)));
        }
        if command.level != Level::Local && self.strong.contended_keys.has(&key) {
            if let Some(object) = self.read_contended(&key, deadline).await.map(|value| self.strong_object(value))
                && (object.is_some() || !needs_revision)
            {
                session.note_strong(Hlc::at(since));
                let path =
                    format!("way=arbiter; began=read; trips=1; estimate-ms=unknown; took-ms={:.1}", began.elapsed().as_secs_f64() * 1e3);
                let receipt = self.strong_receipt(Level::Strong, Some(0), session, Some(path.into()));
                return Ok((Served { object, receipt, source: Source::ForwardedRequest }, None));
            }
            deadline = command.deadline.min(deadline + began.elapsed());
        }
        let want = if command.for_update { ProposalKind::ReadForUpdate } else { ProposalKind::Read };
        let finished = self.operate(key.clone(), Proposal::from(want), deadline).await;
        self.strong.meters.ended(&finished, began.elapsed());
        let path = self.path(&finished, began);
        let (revision, value) = match finished.result {
            Ok(Outcome::Read(envelope)) => self.extract_and_cache(&key, envelope, &path, ReadStart { at: began, wall: since }).await?,
            Ok(Outcome::Written(_)) => return Err(Refusal::Internal { detail: "a read returned the result of a write".into() }),
            Err(failure) => {
                let served = self.without_quorum(spec, command.level, &key, &session, refusal_of_read(failure, &path))?;
                return Ok((served, None));
            }
        };
        if may_lease {
            self.strong.record_lease_miss(&key, value.as_ref().map_or(0, |value| value.bytes.len()));
        }
        session.note_strong(Hlc::at(since));
        let receipt = self.strong_receipt(Level::Strong, Some(0), session, Some(path));
        let object = self.strong_object(value.map(|value| (revision, value)));
        Ok((Served { object, receipt, source: Source::ForwardedRequest }, Some(revision)))
    }

    /// Reads a key that no transaction writes from a quorum, whether or not the cluster file has its namespace.
    pub(crate) async fn read_uncached(&self, key: KeyName) -> Result<Option<Object>, Refusal> {
        if !self.local.is_member() {
            return Err(Refusal::NotReady { detail: "it has not joined its cluster yet".into() });
        }
        let began = Instant::now();
        let deadline = began + self.strong.deadline_for(&key, 0);
        let finished = self.operate(key, Proposal::from(ProposalKind::Read), deadline).await;
        let path = self.path(&finished, began);
        match finished.result.map_err(|failure| refusal_of_read(failure, &path))? {
            Outcome::Read(envelope) => Ok(self.strong_object(envelope.as_deref().and_then(value_in))),
            Outcome::Written(_) => Err(Refusal::Internal { detail: "a read returned the result of a write".into() }),
        }
    }

    /// Extracts the revision and value from the result of a quorum read, and caches them for reads at level `local`.
    pub(super) async fn extract_and_cache(
        &self,
        key: &KeyName,
        envelope: Option<Arc<Envelope>>,
        path: &str,
        begun: ReadStart,
    ) -> Result<(Revision, Option<Value>), Refusal> {
        let envelope = self.resolve_intent(key, envelope, path).await?;
        let value = envelope.as_deref().and_then(value_in).map(|(_, value)| value);
        let revision = envelope.map_or(Revision(0), |envelope| envelope.revision);
        self.strong.chosen.insert(key.clone(), revision, value.clone(), Some(begun));
        Ok((revision, value))
    }

    /// The state that a reader sees of a register that may hold a transaction's write intent (T2a).
    pub(super) async fn resolve_intent(
        &self,
        key: &KeyName,
        envelope: Option<Arc<Envelope>>,
        path: &str,
    ) -> Result<Option<Arc<Envelope>>, Refusal> {
        if !matches!(envelope.as_ref().and_then(|envelope| envelope.intent.as_ref()), Some(Intent::Write { .. })) {
            return Ok(envelope);
        }
        metrics::counter!("isochrone_transactions_met_total", "by" => "read").increment(1);
        view(self, &self.transaction_options(), key, envelope).await.map_err(|failure| refusal_of_read(failure, path))
    }

    /// Converts a value for the API. Returns `None` if it has expired.
    pub(crate) fn strong_object(&self, held: Option<(Revision, Value)>) -> Option<Object> {
        let (revision, value) = held?;
        let is_there =
            value.expires.is_none() || value.is_live(self.local.now(), self.local.options.clock.ahead_ms_max.saturating_mul(1000));
        is_there.then(|| Object {
            value: value.bytes,
            content_type: value.content_type,
            version: version_of(revision),
            expires_at: value.expires,
        })
    }

    pub(crate) fn strong_receipt(&self, consistency: Level, age_ms: Option<u64>, session: Session, path: Option<Arc<str>>) -> Receipt {
        Receipt { consistency, region: self.local.me.region.clone(), age_ms, session: Some(self.sessions.token(session)), path }
    }

    /// Formats the `Isochrone-Path` header: the route taken, and the estimated and actual latency.
    fn path(&self, finished: &FinishedOperation, began: Instant) -> Arc<str> {
        let tenths = |micros: u64| (micros.saturating_add(50) / 1000, micros.saturating_add(50) % 1000 / 100);
        let (took, took_tenths) = tenths(u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX));
        let way = if finished.by.is_some() { "owner" } else { "here" };
        let (how, trips) = (first_phase_text(finished.course.began), finished.course.trips);
        match finished.estimate_micros.map(tenths) {
            Some((ms, tenths)) => {
                format!("way={way}; began={how}; trips={trips}; estimate-ms={ms}.{tenths}; took-ms={took}.{took_tenths}").into()
            }
            None => format!("way={way}; began={how}; trips={trips}; estimate-ms=unknown; took-ms={took}.{took_tenths}").into(),
        }
    }

    pub(super) fn refusal_of_register(&self, refusal: &isochrone_quorum::Refusal, shown: Option<&CheckedFence>) -> Refusal {
        use isochrone_quorum::Refusal as Of;
        let stale = shown.and_then(CheckedFence::stale);
        let (lock, token) = shown.map_or_else(|| (Arc::from(""), 0), CheckedFence::lock_and_token);
        let retry_after = Duration::from_secs(1);
        match refusal {
            &Of::Precondition { found } => Refusal::PreconditionFailed { current: found.map(version_of), receipt: None },
            &Of::Fenced(highest) => stale.unwrap_or(Refusal::FenceStale { lock, token, newer: Some(highest.0) }),
            &Of::BelowFloor(floor) => stale.unwrap_or(Refusal::FenceBelowFloor { lock, token, floor }),
            Of::Reused => Refusal::IdempotencyKeyReused,
            Of::RingFull => Refusal::RingFull { max: self.local.options.strong.ring as u64, retry_after },
            Of::FencesFull => Refusal::FencesFull { max: self.local.options.strong.fences as u64, retry_after },
            // These are not expected. This daemon has just computed a valid retry window, blocking intents were cleared, and a client's
            // write is never a lock operation.
            Of::TooOld | Of::TooLong | Of::Blocked(_) | Of::Held(_) | Of::LineFull => Refusal::DeadlineBefore,
        }
    }
}

const fn first_phase_text(began: Option<Began>) -> &'static str {
    match began {
        Some(Began::Read) => "read",
        Some(Began::Prepared) => "prepare",
        Some(Began::Warm) => "warm",
        Some(Began::Granted) => "granted",
        None => "nothing",
    }
}

/// The client's error for a failed write (Q10).
fn refusal_of_failure(failure: Failure, path: &str) -> Refusal {
    match failure {
        Failure::NothingHappened(FailureReason::NoQuorum) => Refusal::NoQuorum { detail: Cow::Owned(path.to_owned()) },
        Failure::NothingHappened(FailureReason::Busy) => {
            Refusal::Overloaded { queue: "strong.queue".into(), retry_after: Duration::from_millis(100) }
        }
        Failure::OutcomeUnknown => Refusal::OutcomeUnknown { detail: Cow::Owned(format!("too few replicas responded in time ({path})")) },
    }
}

/// The client's error for a failed read. A read changes nothing, so its outcome is never reported as unknown.
fn refusal_of_read(failure: Failure, path: &str) -> Refusal {
    match failure {
        Failure::OutcomeUnknown => refusal_of_failure(Failure::NothingHappened(FailureReason::NoQuorum), path),
        other => refusal_of_failure(other, path),
    }
}
