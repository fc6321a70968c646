//! Error responses: `application/problem+json` (RFC 9457) with stable types.
//!
//! A type is the relative URI `/problems/<name>`, at which every daemon serves the explanation below. `retryable` says whether the same
//! request may succeed later. A 503 guarantees that nothing was applied. After a 504 the outcome is unknown.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE, ETAG, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use isochrone_command::{Receipt, Refusal};
use serde_json::{Value, json};

use crate::body::ResponseBody;
use crate::headers::{self, ISOCHRONE_FENCE};
use crate::operator::OperatorRefusal;

macro_rules! kinds {
    ($($kind:ident, $name:literal, $status:literal, $retryable:literal, $title:literal, $explanation:literal;)*) => {
        /// Every type of problem. Names are stable.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub(crate) enum Kind { $($kind,)* }

        impl Kind {
            pub(crate) const ALL: &[Self] = &[$(Self::$kind,)*];

            /// The last part of the type's URI.
            pub(crate) const fn name(self) -> &'static str { match self { $(Self::$kind => $name,)* } }
            pub(crate) const fn status_code(self) -> u16 { match self { $(Self::$kind => $status,)* } }
            pub(crate) const fn is_retryable(self) -> bool { match self { $(Self::$kind => $retryable,)* } }
            pub(crate) const fn title(self) -> &'static str { match self { $(Self::$kind => $title,)* } }
            pub(crate) const fn explanation(self) -> &'static str { match self { $(Self::$kind => $explanation,)* } }
        }
    };
}

kinds! {
    Malformed, "malformed", 400, false, "The request is malformed", "The path, a query parameter, a header or the body is invalid. The detail says which, and what is allowed.";
    SessionTokenInvalid, "session-token-invalid", 400, false, "Invalid session token", "The token is corrupt, longer than 1 KiB, from another cluster, or refers to writes in the future. Send the latest `Isochrone-Session` that this cluster returned, or omit it to start a new session.";
    CursorInvalid, "cursor-invalid", 400, false, "Invalid watch cursor", "The cursor is corrupt, or belongs to another cluster or namespace. Send the last event's `id` unchanged, or watch without a cursor and read the keys again.";
    ContextUnknown, "context-unknown", 400, false, "Unknown register context", "A put may carry the `context` from a response for the same key, which identifies the values to replace. This one is corrupt, or belongs to another key or cluster. Read the register again, or omit the context to store the value alongside the existing ones.";
    Unauthenticated, "unauthenticated", 401, false, "Authentication required", "Send `Authorization: Bearer <token>` with a token that the cluster file lists.";
    Forbidden, "forbidden", 403, false, "Permission denied", "The token is valid, but lacks the right (read, write, admin or monitor) that this request needs. Rights are granted in the cluster file.";
    HostBarred, "host-barred", 403, false, "Sagas may not call this host", "Saga steps may call only the hosts and ports listed in `sagas.http_hosts`. The saga was not started.";
    CrossOrigin, "cross-origin", 403, false, "Cross-origin request denied", "The request's `Origin` is not this daemon's, and this listener requires no token. Any web page could have sent it from a user's browser.";
    NotFound, "not-found", 404, false, "There is no such key", "The key was never written, was deleted, or has expired.";
    LockFree, "lock-free", 404, false, "The lock is not held", "The lock was never acquired, was released, or its lease has expired. It can be acquired immediately.";
    NoSuchSaga, "no-such-saga", 404, false, "There is no such saga", "The saga was never started, or it ended more than `sagas.keep` ago and its record was removed.";
    NoSuchNamespace, "no-such-namespace", 404, false, "There is no such namespace", "Namespaces are declared in the cluster file and applied with `isochrone apply`.";
    NoSuchRoute, "no-such-route", 404, false, "There is no such route", "`/openapi.json` lists the routes.";
    NoSuchThing, "no-such-thing", 404, false, "Resource not found", "The resource that the admin request names does not exist, or the feature is disabled on this daemon.";
    MethodNotAllowed, "method-not-allowed", 405, false, "Method not allowed", "The `Allow` header lists the methods that this path supports.";
    TooSlow, "too-slow", 408, true, "The request arrived too slowly", "The headers or the body did not arrive at the minimum rate that the daemon requires. Nothing was applied.";
    WrongMode, "wrong-mode", 409, false, "The namespace's mode does not allow this", "A namespace is either eventual or strong, and its mode cannot change. The detail names the setting that would allow the request.";
    InProgress, "request-in-progress", 409, true, "The original request is still in progress", "A request with this Idempotency-Key is still in flight. Retry shortly to get its response.";
    Held, "held", 409, true, "The lock is held", "Another client holds the lock. `holder` has its owner, its token, and the time left on its lease unless it is renewed. Retry after the delay in `Retry-After`, or queue for the lock with `wait_ms`.";
    CounterOverflow, "counter-overflow", 409, false, "The counter would overflow", "A counter ranges from -9223372036854775808 to 9223372036854775807. Nothing was added.";
    FieldType, "field-type", 409, false, "Wrong field type", "A map field is either a value (`set`) or a counter (`add`). To change its type, remove the field first. Nothing was applied.";
    SagaEnded, "saga-ended", 409, false, "The saga has ended", "All of the saga's steps have completed, so it can no longer be rolled back.";
    Conflict, "conflict", 409, false, "Conflict with the cluster's state", "The admin request conflicts with the current state of the cluster.";
    PreconditionFailed, "precondition-failed", 412, false, "Precondition failed", "If-Match or If-None-Match failed, usually because another client wrote the key. Read it again before you retry.";
    FenceStale, "fence-stale", 412, false, "Stale fencing token", "A write with `Isochrone-Fence` succeeds only with the token of the lock's current holder. The response's `Isochrone-Fence` has that token, and is absent if the lock is not held. Nothing was applied. Acquire the lock again.";
    FenceBelowFloor, "fence-below-floor", 412, false, "The fencing token cannot be verified", "The key has no token on record for this lock, and may have discarded one as high as the number in `Isochrone-Fence`. Nothing was applied. Renew the lock (`PUT /v1/locks/{name}`) with that number as `above`, then retry the write with the new token.";
    FillLost, "fill-lost", 412, false, "The fill was not stored", "The key was written, deleted or invalidated after the miss, or the fill token has expired or was used already. The client may still use the value that it has read, and need not retry. If its fills take longer than the `fill` time of its `GET`, raise that.";
    LeaseLost, "lease-lost", 412, false, "The lease was lost", "The lease has expired, was released, or belongs to another lock. Another client may hold the lock. Stop the work that it protects, and acquire it again.";
    RevisionMismatch, "revision-mismatch", 412, false, "The cluster file has changed", "Another revision was applied after you read this one. Review the changes, then apply again.";
    TooLarge, "too-large", 413, false, "The content is too large", "The content exceeds `limits.value_bytes`, the namespace's `value_bytes`, or a batch limit: `limits.batch_bytes_max`, `limits.batch_lines_max`, or the line length that the largest value needs. The admin listener has fixed limits, which the detail names. The rejected content was not stored.";
    TooManyMembers, "too-many-members", 413, false, "The key would have too many entries", "Sets, maps and registers are limited in size, because they are merged as a whole. The detail gives the limit. Spread the data over more keys. Nothing was applied.";
    MemberTooLong, "member-too-long", 413, false, "A member or field is too long", "The detail gives the maximum length. Nothing was applied.";
    TransactionTooLarge, "transaction-too-large", 413, false, "The transaction is too large", "The transaction exceeds `transactions.keys_max` or `transactions.bytes_max`. Nothing was applied.";
    SagaTooLarge, "saga-too-large", 413, false, "The saga is too large", "The saga exceeds `sagas.steps_max` or `sagas.bytes_max`. It was not started.";
    UnsupportedMedia, "unsupported-media-type", 415, false, "Unsupported content type or encoding", "The detail says what is accepted.";
    RangeNotSatisfiable, "range-not-satisfiable", 416, false, "Range not satisfiable", "The range is outside the value. `Content-Range` gives the value's length.";
    KeyReused, "idempotency-key-reused", 422, false, "The Idempotency-Key was used for another request", "Each new write needs a new key. Only an identical retry may reuse one.";
    InvalidDocument, "invalid-document", 422, false, "Invalid document", "The detail says where the error is and what is allowed.";
    Overloaded, "overloaded", 429, true, "Too much work is queued", "Retry after the delay in `Retry-After`. Nothing was applied.";
    Saturated, "saturated", 503, true, "Too many requests in flight", "The daemon has reached `http.max_requests`. Further requests would only queue and use up memory. Reads from memory are still served. Retry after the delay in `Retry-After`, or try another daemon. Nothing was applied.";
    KeyFull, "key-full", 429, true, "The key's request history is full", "Strong keys and counters record recent requests, so that a retry is applied only once. A strong key also records the highest token of each lock that guards it. These records are never dropped early. The detail says which limit was reached. Retry after the delay in `Retry-After`. Nothing was applied.";
    LockQueueFull, "lock-queue-full", 429, true, "The lock's queue is full", "`locks.queue_max` clients are already waiting for this lock. Retry after the delay in `Retry-After`. Nothing was applied.";
    Misdirected, "misdirected", 421, false, "Unknown host name", "This listener requires no token, so to prevent DNS rebinding it accepts only private host names: IP addresses, `localhost`, names without a dot, `.internal`, `.local`, and those in `http.hosts`.";
    HeadersTooLarge, "headers-too-large", 431, false, "The request headers are too large", "The request line and headers together exceed `http.header_bytes`, or there are too many headers. The detail gives the limits.";
    Internal, "internal", 500, false, "Internal error", "The cause is a bug or a corrupt record. See the daemon's log.";
    NotBuilt, "not-built", 501, false, "Not implemented", "The API defines this feature, but this version does not implement it. The detail suggests an alternative.";
    TransferCoding, "unknown-transfer-coding", 501, false, "Unsupported transfer coding", "Only `chunked` is supported. Nothing was applied.";
    NoReplica, "no-replica", 503, true, "No replica could be reached", "Nothing was applied; safe to retry.";
    NoQuorum, "no-quorum", 503, true, "No majority could be reached", "Nothing was applied; safe to retry.";
    Deadline, "deadline", 503, true, "The request timed out", "Nothing was applied; safe to retry.";
    ClockSkew, "clock-skew", 503, true, "This daemon's clock is wrong", "The daemon rejects writes until its clock is within 500 ms of the cluster's. Try another daemon. Nothing was applied.";
    NotReady, "not-ready", 503, true, "This daemon is not ready", "The daemon is joining, leaving, or at its connection limit. Try another daemon, or retry shortly. Nothing was applied.";
    StillMoving, "still-moving", 503, true, "Data is still being moved", "A member is removed only after its data has been copied to the others. Retry the request. `isochrone placement` shows the progress. Nothing was applied.";
    TooBusy, "too-busy", 503, true, "Out of memory for request bodies", "The request bodies in flight have reached `limits.body_bytes_in_flight`. Retry after the delay in `Retry-After`. Nothing was applied.";
    SessionNotCaughtUp, "session-not-caught-up", 503, true, "This daemon has not caught up with the session", "The `Isochrone-Session` token covers writes that did not reach this daemon, or any reachable replica, within `limits.session_wait`. Retry, or use the region that served the previous request. Nothing was applied.";
    NothingToObserve, "nothing-to-observe", 503, true, "The key's state is unavailable for a remove", "A remove deletes only the entries that it has observed, so it needs the key's state from a replica or a read copy. Adds do not. Nothing was applied; safe to retry.";
    TooStale, "too-stale", 503, true, "The local copy is too stale", "This daemon is not a replica of the key and could not reach one, and its read copy is older than the namespace's `max_staleness`. Nothing was applied; safe to retry.";
    TransactionConflict, "transaction-conflict", 503, true, "Transaction conflict", "Earlier transactions or writes held the same keys until this transaction timed out (`transactions.deadline`). Nothing was applied; safe to retry.";
    OutcomeUnknown, "outcome-unknown", 504, true, "The outcome is unknown", "The write may have been applied, or may yet be applied. Retry with the same Idempotency-Key, so that it is applied only once.";
    StoreFull, "store-full", 507, false, "The store is full", "The storage for durable data is used up. Reads continue. Writes to durable namespaces fail until keys are deleted or the limit is raised.";
}

/// The media type of problems.
pub(crate) const PROBLEM_JSON: HeaderValue = HeaderValue::from_static("application/problem+json");

impl Kind {
    pub(crate) fn status(self) -> StatusCode {
        StatusCode::from_u16(self.status_code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// A problem of this kind.
    pub(crate) fn because(self, detail: impl Into<Cow<'static, str>>) -> ApiProblem {
        ApiProblem { kind: self, detail: detail.into(), retry_after: None, field: None, member: None, receipt: None }
    }
}

/// One problem, ready to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiProblem {
    pub(crate) kind: Kind,
    pub(crate) detail: Cow<'static, str>,
    pub(crate) retry_after: Option<Duration>,
    /// An extra response header that this kind of problem carries.
    pub(crate) field: Option<Box<(HeaderName, HeaderValue)>>,
    /// An extension member of the JSON body (RFC 9457 section 3.2).
    pub(crate) member: Option<Box<(&'static str, Value)>>,
    /// The receipt of the read that led to this problem, if there was one.
    pub(crate) receipt: Option<Box<Receipt>>,
}

impl ApiProblem {
    pub(crate) fn malformed(detail: impl Into<Cow<'static, str>>) -> Self {
        Kind::Malformed.because(detail)
    }

    /// Replaces the detail of a 413, which names `limits.value_bytes`, for a body that has another limit.
    pub(crate) fn with_body_limit(self, body: &str, bytes_max: u64, advice: &str) -> Self {
        if self.kind != Kind::TooLarge {
            return self;
        }
        Self { detail: format!("{body} is larger than the limit of {bytes_max} bytes; {advice}").into(), ..self }
    }

    /// Adds a caveat for a write that may be a retry: "nothing was applied" holds only for this attempt.
    pub(crate) fn with_retry_caveat(mut self) -> Self {
        if matches!(self.kind, Kind::NoQuorum | Kind::Deadline) {
            self.detail = format!("{}; an earlier attempt with the same Idempotency-Key may have been applied", self.detail).into();
        }
        self
    }

    pub(crate) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.field = Some(Box::new((name, value)));
        self
    }

    /// A 405 with the `Allow` header that RFC 9110 section 15.5.6 requires.
    pub(crate) fn method_not_allowed(allow: &str) -> Self {
        let value = HeaderValue::from_str(allow).unwrap_or(HeaderValue::from_static(""));
        Kind::MethodNotAllowed.because(format!("method not allowed; this path supports {allow}")).with_header(ALLOW, value)
    }

    /// 401 with the challenge of RFC 6750 section 3.
    pub(crate) fn unauthenticated(has_token: bool) -> Self {
        let (detail, challenge) = if has_token {
            ("the token is unknown or has been revoked", r#"Bearer realm="isochrone", error="invalid_token""#)
        } else {
            ("send `Authorization: Bearer <token>`", r#"Bearer realm="isochrone""#)
        };
        Kind::Unauthenticated.because(detail).with_header(WWW_AUTHENTICATE, HeaderValue::from_static(challenge))
    }

    /// The problem as a JSON object.
    pub(crate) fn to_json(&self) -> Value {
        let mut body = json!({
            "type": format!("/problems/{}", self.kind.name()),
            "title": self.kind.title(),
            "status": self.kind.status_code(),
            "detail": self.detail,
            "retryable": self.kind.is_retryable(),
        });
        if let Some((name, value)) = self.member.as_deref() {
            body[*name] = value.clone();
        }
        body
    }

    /// The JSON text, followed by a newline.
    pub(crate) fn line(&self) -> String {
        format!("{}\n", self.to_json())
    }

    /// Builds the complete response.
    pub(crate) fn into_response(self) -> Response<ResponseBody> {
        let mut response = Response::new(ResponseBody::whole(Bytes::from(self.line())));
        *response.status_mut() = self.kind.status();
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, PROBLEM_JSON);
        if let Some(wait) = self.retry_after {
            headers.insert(RETRY_AFTER, HeaderValue::from(wait.as_millis().div_ceil(1000).max(1) as u64));
        }
        if let Some((name, value)) = self.field.map(|field| *field) {
            headers.insert(name, value);
        }
        if let Some(receipt) = self.receipt {
            headers::put_receipt(headers, &receipt);
        }
        response
    }
}

impl From<Refusal> for ApiProblem {
    fn from(refusal: Refusal) -> Self {
        let detail = refusal.to_string();
        let field = recovery_header(&refusal).map(Box::new);
        let member = member_of(&refusal);
        let mut receipt = None;
        let (kind, wait) = match refusal {
            Refusal::NoSuchNamespace(_) => (Kind::NoSuchNamespace, None),
            Refusal::WrongMode { .. } => (Kind::WrongMode, None),
            Refusal::PreconditionFailed { receipt: of, .. } => {
                receipt = of;
                (Kind::PreconditionFailed, None)
            }
            Refusal::FenceStale { .. } => (Kind::FenceStale, None),
            Refusal::FenceBelowFloor { .. } => (Kind::FenceBelowFloor, None),
            Refusal::RingFull { retry_after, .. } | Refusal::CounterFull { retry_after, .. } | Refusal::FencesFull { retry_after, .. } => {
                (Kind::KeyFull, Some(retry_after))
            }
            Refusal::ValueTooLarge { .. } => (Kind::TooLarge, None),
            Refusal::IdempotencyKeyReused => (Kind::KeyReused, None),
            Refusal::IdempotencyKeyInUse { retry_after } => (Kind::InProgress, Some(retry_after)),
            Refusal::StoreFull { .. } => (Kind::StoreFull, None),
            Refusal::NoReplica { .. } => (Kind::NoReplica, None),
            Refusal::NoQuorum { .. } => (Kind::NoQuorum, None),
            Refusal::OutcomeUnknown { .. } => (Kind::OutcomeUnknown, None),
            Refusal::DeadlineBefore => (Kind::Deadline, None),
            Refusal::ClockSkew { .. } => (Kind::ClockSkew, None),
            Refusal::Overloaded { retry_after, .. } => (Kind::Overloaded, Some(retry_after)),
            Refusal::NotReady { .. } => (Kind::NotReady, Some(Duration::from_secs(1))),
            Refusal::NotBuilt { .. } => (Kind::NotBuilt, None),
            Refusal::Internal { .. } => (Kind::Internal, None),
            Refusal::SessionTokenInvalid { .. } => (Kind::SessionTokenInvalid, None),
            Refusal::CursorInvalid { .. } => (Kind::CursorInvalid, None),
            Refusal::SessionNotCaughtUp { retry_after, .. } => (Kind::SessionNotCaughtUp, Some(retry_after)),
            Refusal::TooMany { .. } => (Kind::TooManyMembers, None),
            Refusal::MemberTooLong { .. } => (Kind::MemberTooLong, None),
            Refusal::CounterOverflow => (Kind::CounterOverflow, None),
            Refusal::FieldType { .. } => (Kind::FieldType, None),
            Refusal::ContextUnknown => (Kind::ContextUnknown, None),
            Refusal::NothingToObserve { .. } => (Kind::NothingToObserve, None),
            Refusal::TooStale { .. } => (Kind::TooStale, None),
            Refusal::LockHeld { retry_after, .. } => (Kind::Held, Some(retry_after)),
            Refusal::LeaseLost { .. } => (Kind::LeaseLost, None),
            Refusal::LockQueueFull { retry_after, .. } => (Kind::LockQueueFull, Some(retry_after)),
            Refusal::TransactionConflict { retry_after, .. } => (Kind::TransactionConflict, Some(retry_after)),
            Refusal::TransactionTooLarge { .. } => (Kind::TransactionTooLarge, None),
            Refusal::SagaTooLarge { .. } => (Kind::SagaTooLarge, None),
        };
        Self { retry_after: wait, field, member, receipt, ..kind.because(detail) }
    }
}

/// The header that a client needs to recover from a 412: the conflicting version or fencing token.
fn recovery_header(refusal: &Refusal) -> Option<(HeaderName, HeaderValue)> {
    match refusal {
        Refusal::PreconditionFailed { current: Some(version), .. } => Some((ETAG, headers::value(|out| headers::put_etag(out, version)))),
        Refusal::FenceStale { lock, newer: Some(newer), .. } => Some((ISOCHRONE_FENCE, headers::fence_value(lock, *newer))),
        Refusal::FenceBelowFloor { lock, floor, .. } => Some((ISOCHRONE_FENCE, headers::fence_value(lock, *floor))),
        _ => None,
    }
}

/// The machine-readable extension of a problem: the holder of a contended lock.
fn member_of(refusal: &Refusal) -> Option<Box<(&'static str, Value)>> {
    let Refusal::LockHeld { owner, token, retry_after, .. } = refusal else { return None };
    let holder = json!({ "owner": owner, "token": token, "expires_in_ms": retry_after.as_millis() as u64 });
    Some(Box::new(("holder", holder)))
}

impl From<OperatorRefusal> for ApiProblem {
    fn from(refusal: OperatorRefusal) -> Self {
        let kind = match refusal {
            OperatorRefusal::NotFound(_) => Kind::NoSuchThing,
            OperatorRefusal::Invalid(_) => Kind::InvalidDocument,
            OperatorRefusal::Conflict(_) => Kind::Conflict,
            OperatorRefusal::Revision { .. } => Kind::RevisionMismatch,
            OperatorRefusal::StillMoving(_) => Kind::StillMoving,
            OperatorRefusal::NoQuorum(_) => Kind::NoQuorum,
            OperatorRefusal::OutcomeUnknown(_) | OperatorRefusal::Unfinished(_) => Kind::OutcomeUnknown,
            OperatorRefusal::Internal(_) => Kind::Internal,
            OperatorRefusal::NotBuilt(_) => Kind::NotBuilt,
        };
        kind.because(refusal.to_string())
    }
}

/// The text served at `/problems/<name>`, or `None` for an unknown type.
pub(crate) fn explain(name: &str) -> Option<String> {
    let kind = Kind::ALL.iter().find(|kind| kind.name() == name)?;
    let retry = if kind.is_retryable() { "The same request may succeed later." } else { "Retrying the same request will not help." };
    Some(format!("{} ({})\n\n{}\n\n{retry}\n", kind.title(), kind.status_code(), kind.explanation()))
}

/// The response to a request whose target has a `#`.
pub(crate) fn fragment_in_target() -> ApiProblem {
    isochrone_listener::meter::refused("malformed");
    ApiProblem::malformed(
        "the request target must not contain `#` (RFC 9112 section 3.2): write a literal one as `%23`; nothing was applied",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_statuses_are_valid() {
        let mut names: Vec<_> = Kind::ALL.iter().map(|kind| kind.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Kind::ALL.len());
        for kind in Kind::ALL {
            assert_eq!(kind.status().as_u16(), kind.status_code());
            assert!(explain(kind.name()).is_some());
        }
    }

    #[test]
    fn a_503_promises_that_nothing_happened_and_a_504_does_not() {
        for kind in Kind::ALL {
            match kind.status_code() {
                503 => assert!(kind.explanation().contains("Nothing was applied") && kind.is_retryable(), "{}", kind.name()),
                504 => assert!(kind.explanation().contains("may yet be applied")),
                _ => {}
            }
        }
    }

    #[test]
    fn retry_after_is_in_whole_seconds_and_never_zero() {
        let after = |millis| {
            let refusal = Refusal::Overloaded { queue: "q".into(), retry_after: Duration::from_millis(millis) };
            ApiProblem::from(refusal).into_response().headers()[RETRY_AFTER].clone()
        };
        assert_eq!(after(1), "1");
        assert_eq!(after(1500), "2");
    }
}
