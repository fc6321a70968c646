//! Answers that say no: `application/problem+json` (RFC 9457) with stable types.
//!
//! A type is the relative URI `/problems/<name>`, which every daemon serves with the explanation below. `retryable` says whether the
//! very same request may succeed later. 503 promises that nothing happened; 504 promises nothing (the contract's conventions).

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE, ETAG, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use serde_json::{Value, json};

use crate::body::ResponseBody;
use crate::command::{Receipt, Refusal};
use crate::fields::{self, ISOCHRONE_FENCE};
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
    Malformed, "malformed", 400, false, "The request is malformed", "The path, a query parameter, a header field or the body breaks its format. The detail says which and what is allowed.";
    SessionTokenInvalid, "session-token-invalid", 400, false, "The session token cannot be used", "It is damaged, longer than 1 KiB, of another cluster, or names something that has not happened yet. Send the newest `Isochrone-Session` that this cluster answered with, or none, which begins a new session.";
    CursorInvalid, "cursor-invalid", 400, false, "The watch's cursor cannot be used", "It is damaged, or belongs to another cluster or namespace. Send the `id` of the last event as it was given, or watch without one and read the keys anew.";
    ContextUnknown, "context-unknown", 400, false, "The register's context is unknown", "A put may carry the `context` of an answer for the same key, which says what it replaces. This one is of another key, of another cluster, or damaged. Read the register again, or leave the context out: the value then stands beside the others.";
    Unauthenticated, "unauthenticated", 401, false, "A token is needed", "Send `Authorization: Bearer <token>` with a token that the cluster file lists.";
    Forbidden, "forbidden", 403, false, "The token does not allow this", "The token is known, but lacks the right (read, write, admin or monitor) for this request. Rights are listed in the cluster file.";
    HostBarred, "host-barred", 403, false, "Sagas may not call this host", "The daemon's operator lists the hosts that steps of sagas may call, each with its port, in `sagas.http_hosts`. Nothing was begun.";
    CrossOrigin, "cross-origin", 403, false, "Web pages of other origins may not do this", "The request carries an `Origin` that is not this daemon's own, and no token is asked for here, so that a page on the web could have sent it in somebody's name.";
    NotFound, "not-found", 404, false, "There is no such key", "The key was never written, was deleted, or has expired.";
    LockFree, "lock-free", 404, false, "Nobody holds this lock", "It was never acquired, was given back, or its lease has expired. Whoever acquires it has it at once.";
    NoSuchSaga, "no-such-saga", 404, false, "There is no such saga", "It was never begun, or has ended so long ago that it is forgotten (`sagas.keep`).";
    NoSuchNamespace, "no-such-namespace", 404, false, "There is no such namespace", "Namespaces are declared in the cluster file and applied with `isochrone apply`.";
    NoSuchRoute, "no-such-route", 404, false, "There is nothing at this path", "`/openapi.json` lists what there is.";
    NoSuchThing, "no-such-thing", 404, false, "There is no such thing", "What the operator's request names does not exist, or is switched off in this daemon.";
    MethodNotAllowed, "method-not-allowed", 405, false, "This path does not take this method", "The `Allow` field lists the methods that it takes.";
    TooSlow, "too-slow", 408, true, "The request came too slowly", "The header or body did not arrive at the rate that the daemon's limits ask for. Nothing was applied.";
    WrongMode, "wrong-mode", 409, false, "The namespace's mode does not allow this", "A namespace is eventual or strong for good; the detail names the setting that would allow the request.";
    InProgress, "request-in-progress", 409, true, "The first request is still being worked on", "A request with this Idempotency-Key has not been answered yet. Repeat it a little later for its answer.";
    Held, "held", 409, true, "The lock is held", "Somebody else holds the lock: `holder` says who, with which token, and when its lease ends unless it is renewed. Try again as late as `Retry-After` says, or wait in line with `wait_ms`.";
    CounterOverflow, "counter-overflow", 409, false, "The counter would pass 64 bits", "A counter goes from -9223372036854775808 to 9223372036854775807. Nothing was added.";
    FieldType, "field-type", 409, false, "The field is of the other type", "A map's field is a value, which is set, or a counter, which is added to. To change which, remove the field first. Nothing was applied.";
    SagaEnded, "saga-ended", 409, false, "The saga has ended", "All of its steps are done, so that it cannot turn back any more.";
    Conflict, "conflict", 409, false, "Not possible as things are", "The operator's request contradicts the cluster's state.";
    PreconditionFailed, "precondition-failed", 412, false, "A precondition does not hold", "If-Match or If-None-Match failed: somebody else has written. Read again and decide anew.";
    FenceStale, "fence-stale", 412, false, "The fencing token is no longer the holder's", "A write with `Isochrone-Fence` holds only while the token is that of the lock's holder. `Isochrone-Fence` in the answer names the token that is; it is missing when nobody holds the lock. Nothing was applied. Acquire the lock again.";
    FenceBelowFloor, "fence-below-floor", 412, false, "The fencing token cannot be judged", "The key has no token recorded for that lock, and may have forgotten one as high as `Isochrone-Fence` names. Nothing was applied. Raise the lock's token above that, by renewing it (`PUT /v1/locks/{name}`) with that number as `above`; then repeat the write with the token that this answers.";
    LeaseLost, "lease-lost", 412, false, "The lease is no longer the holder's", "It has expired, was released, or is of another lock. Somebody else may hold the lock by now. Stop what it guards, and acquire it again.";
    RevisionMismatch, "revision-mismatch", 412, false, "Another revision of the cluster file is in force", "Somebody else has applied a file since this one was read. Look at what changed, then apply again.";
    TooLarge, "too-large", 413, false, "The content is too large", "It is larger than `limits.value_bytes`, the namespace's `value_bytes`, or a bound on batches: `limits.batch_bytes_max`, `limits.batch_lines_max`, or a line that could hold no allowed value. The admin listener has fixed limits, which the detail names. Nothing was stored of what is refused so.";
    TooManyMembers, "too-many-members", 413, false, "The key would hold too much", "Sets, maps and registers are capped, since they are merged as a whole. The detail says at how many. Spread over more keys. Nothing was applied.";
    MemberTooLong, "member-too-long", 413, false, "A member or field is too long", "The detail says how long it may be. Nothing was applied.";
    TransactionTooLarge, "transaction-too-large", 413, false, "The transaction is too large", "It touches more keys, or holds more bytes, than `transactions.keys_max` and `transactions.bytes_max` allow. Nothing was applied.";
    SagaTooLarge, "saga-too-large", 413, false, "The saga is too large", "It has more steps, or holds more bytes, than `sagas.steps_max` and `sagas.bytes_max` allow. Nothing was begun.";
    UnsupportedMedia, "unsupported-media-type", 415, false, "The content's type or coding is not taken here", "The detail says what is taken.";
    RangeNotSatisfiable, "range-not-satisfiable", 416, false, "The range lies outside the value", "`Content-Range` tells the value's length.";
    KeyReused, "idempotency-key-reused", 422, false, "The Idempotency-Key was used for another request", "Each new write needs a new key; only an identical repeat may carry an old one.";
    InvalidDocument, "invalid-document", 422, false, "The document says something that cannot be", "The detail says where and what is allowed.";
    Overloaded, "overloaded", 429, true, "Too much work is queued", "Wait as long as `Retry-After` says. Nothing was applied.";
    Saturated, "saturated", 503, true, "This daemon works on as many requests as it takes", "More would only wait longer, and take memory from those that are worked on (`http.max_requests`). Reads that are answered from memory go on. Wait as long as `Retry-After` says, or ask another daemon. Nothing was applied.";
    KeyFull, "key-full", 429, true, "The key remembers as much as it may", "A key of a strong namespace, and a counter, remembers which requests it has answered, so that a repeat is applied once; a strong key also the highest token of each lock that guards it. None of it is forgotten early. The detail says which is full. Wait as long as `Retry-After` says. Nothing was applied.";
    LockQueueFull, "lock-queue-full", 429, true, "Too many wait for this lock", "The line of those who wait for a lock is bounded (`locks.queue_max`). Wait as long as `Retry-After` says. Nothing was applied.";
    Misdirected, "misdirected", 421, false, "The request names another host", "No token is asked for here, so that only names which lead to machines of one's own are answered: addresses, `localhost`, names without a dot, `.internal`, `.local`, and those in `http.hosts`.";
    HeadersTooLarge, "headers-too-large", 431, false, "The header is too large", "The request line and all fields together are longer than `http.header_bytes`, or there are too many fields. The detail says what is allowed.";
    Internal, "internal", 500, false, "Something went wrong that should not", "A bug or a damaged record; the daemon's log has more.";
    NotBuilt, "not-built", 501, false, "Not built into this version yet", "The API describes it; this version does not have it. The detail says what can be had instead.";
    TransferCoding, "unknown-transfer-coding", 501, false, "The transfer coding is not known here", "Only `chunked` is. Nothing was applied.";
    NoReplica, "no-replica", 503, true, "No replica could be reached", "Nothing was applied; safe to retry.";
    NoQuorum, "no-quorum", 503, true, "No majority could be reached", "Nothing was applied; safe to retry.";
    Deadline, "deadline", 503, true, "The time ran out", "Nothing was applied; safe to retry.";
    ClockSkew, "clock-skew", 503, true, "This daemon's clock is wrong", "It takes no writes until its clock is right again (500 ms from the cluster's at most). Ask another daemon. Nothing was applied.";
    NotReady, "not-ready", 503, true, "This daemon is not ready", "It is joining, leaving or full of connections. Ask another one, or try again a little later. Nothing was applied.";
    StillMoving, "still-moving", 503, true, "Data is moving first", "A member is removed once the others have what it holds. Repeat the request; `isochrone placement` shows how far the move is. Nothing was applied.";
    TooBusy, "too-busy", 503, true, "This daemon is reading as many bodies as it can hold", "The bodies of all requests together take the memory set aside for them (`limits.body_bytes_in_flight`). Wait as long as `Retry-After` says. Nothing was applied.";
    SessionNotCaughtUp, "session-not-caught-up", 503, true, "What this session has seen is not here yet", "The `Isochrone-Session` token stands for writes that neither this daemon nor a replica that it could reach has (`limits.session_wait`). Try again, or ask the region that was asked before. Nothing was applied.";
    NothingToObserve, "nothing-to-observe", 503, true, "No state could be had for the remove", "A remove takes away what it has seen, so it needs a state of the key: a replica, or a copy. Adds need none. Nothing was applied; safe to retry.";
    TooStale, "too-stale", 503, true, "The copy here is too old", "This daemon is no replica of the key and could reach none, and its copy is older than the namespace's `max_staleness`. Nothing was applied; safe to retry.";
    TransactionConflict, "transaction-conflict", 503, true, "Others were in the transaction's way", "Transactions and writes that began earlier held its keys until its time ran out (`transactions.deadline`). Nothing was applied; safe to retry.";
    OutcomeUnknown, "outcome-unknown", 504, true, "It is not known whether it was applied", "It may yet be applied. Repeat it with the same Idempotency-Key: it is then applied once.";
    StoreFull, "store-full", 507, false, "The store is full", "The durable budget is spent. Reads go on; writes to durable namespaces wait for deletes or a larger budget.";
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
    /// One header field that belongs to this kind.
    pub(crate) field: Option<Box<(HeaderName, HeaderValue)>>,
    /// One member of the body that belongs to this kind (RFC 9457 section 3.2).
    pub(crate) member: Option<Box<(&'static str, Value)>>,
    /// What it rests on, where a key was read for it.
    pub(crate) receipt: Option<Box<Receipt>>,
}

impl ApiProblem {
    pub(crate) fn malformed(detail: impl Into<Cow<'static, str>>) -> Self {
        Kind::Malformed.because(detail)
    }

    /// Replaces the detail of a 413, which names `limits.value_bytes`, for a body that has another limit.
    pub(crate) fn naming_limit(self, body: &str, bytes_max: u64, advice: &str) -> Self {
        if self.kind != Kind::TooLarge {
            return self;
        }
        Self { detail: format!("{body} is larger than the limit of {bytes_max} bytes; {advice}").into(), ..self }
    }

    /// Of a write that may have been tried before: that nothing was applied can be promised of this try alone.
    pub(crate) fn of_one_try(mut self) -> Self {
        if matches!(self.kind, Kind::NoQuorum | Kind::Deadline) {
            self.detail = format!("{}; of an earlier try under the same Idempotency-Key this says nothing", self.detail).into();
        }
        self
    }

    pub(crate) fn with_field(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.field = Some(Box::new((name, value)));
        self
    }

    /// 405 with the `Allow` that RFC 9110 section 15.5.6 asks for.
    pub(crate) fn method_not_allowed(allow: &str) -> Self {
        let value = HeaderValue::from_str(allow).unwrap_or(HeaderValue::from_static(""));
        Kind::MethodNotAllowed.because(format!("this path takes {allow}")).with_field(ALLOW, value)
    }

    /// 401 with the challenge of RFC 6750 section 3.
    pub(crate) fn unauthenticated(was_shown: bool) -> Self {
        let (detail, challenge) = if was_shown {
            ("the token is not one that is in force", r#"Bearer realm="isochrone", error="invalid_token""#)
        } else {
            ("send `Authorization: Bearer <token>`", r#"Bearer realm="isochrone""#)
        };
        Kind::Unauthenticated.because(detail).with_field(WWW_AUTHENTICATE, HeaderValue::from_static(challenge))
    }

    /// The JSON object.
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

    /// The same as a line of text.
    pub(crate) fn line(&self) -> String {
        format!("{}\n", self.to_json())
    }

    /// The whole answer.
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
            fields::put_receipt(headers, &receipt);
        }
        response
    }
}

impl From<Refusal> for ApiProblem {
    fn from(refusal: Refusal) -> Self {
        let detail = refusal.to_string();
        let field = field_of(&refusal).map(Box::new);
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

/// What a client that goes on after a 412 needs to know: the version, or the token, that is in its way.
fn field_of(refusal: &Refusal) -> Option<(HeaderName, HeaderValue)> {
    match refusal {
        Refusal::PreconditionFailed { current: Some(version), .. } => Some((ETAG, fields::value(|out| fields::put_etag(out, version)))),
        Refusal::FenceStale { lock, newer: Some(newer), .. } => Some((ISOCHRONE_FENCE, fields::fence_value(lock, *newer))),
        Refusal::FenceBelowFloor { lock, floor, .. } => Some((ISOCHRONE_FENCE, fields::fence_value(lock, *floor))),
        _ => None,
    }
}

/// What a client needs to know as more than text: who holds the lock that it wants.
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

/// The explanation at `/problems/<name>`, or the list of all at `/problems`.
pub(crate) fn explain(name: &str) -> Option<String> {
    let kind = Kind::ALL.iter().find(|kind| kind.name() == name)?;
    let retry =
        if kind.is_retryable() { "The same request may succeed later." } else { "The same request will not succeed later by itself." };
    Some(format!("{} ({})\n\n{}\n\n{retry}\n", kind.title(), kind.status_code(), kind.explanation()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_statuses_real() {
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
