//! Isochrone's HTTP layer. It parses requests into typed commands, and renders their results as responses.
//!
//! ```text
//!   client --> ClientListener --------> Api -- ReadCommand WriteCommand ListCommand --> Backend
//!              a thread and a runtime   |      TypedRead TypedWrite                       |
//!              per core; HTTP/1.1, h2c, |      (fast path for values in memory)           |
//!              TLS; EdgeLimits          |      WatchCommand                               |
//!                                       +<-- Served Written ListPage Watching ... --------+
//!                                            or a Refusal
//!   operator --> AdminListener --> Admin -- status, apply, repair, leave ... --> Operator
//! ```
//!
//! - Input: a watchdog holds each connection to its limits (`connection`). One route table (`route`) dispatches requests and
//!   also generates `/openapi.json` (`openapi`).
//! - Decisions: this crate authorizes a request ([`Auth`]), and checks that it is well formed and fits its namespace ([`Api`]). Everything
//!   else is up to the [`Backend`] and the [`Operator`], which the daemon's node or a test model implements.
//! - Output: a value with its receipt, or a problem (RFC 9457) with a stable type (`problem`). A 503 guarantees that nothing was applied.
//!   After a 504 the outcome is unknown.
//!
//! [`Backend`] and [`Operator`], with their commands and results, are defined in [`isochrone_command`]. Sockets, TLS and
//! tokens are in [`isochrone_listener`], and HTTP connections in [`isochrone_http`]. Their supported names are re-exported here.
//!
//! [`Api::handle`] and [`Admin::handle`] use no socket and only the clocks that are passed in, so the simulator can call them directly.
//!
//! The [`http3`] module serves HTTP/3 over QUIC. The daemon starts an [`http3::Http3Listener`] beside the TCP listener, which passes
//! requests to [`Api::handle`]. It uses the certificate of [`Tls::config`] and the limits of [`EdgeLimits`], and counts connections with
//! [`ConnectionMeter`]. [`ClientListener::advertise_http3`] announces it to clients in `Alt-Svc`.
//!
//! # The fast path
//!
//! In HTTP/1.1 (`http1_server`), a GET that [`Backend::glance`] can serve is parsed in the read buffer and its response written to the
//! output buffer, without a task, a boxed future, a header map or a string. Other requests go through the same parser (`http1`), which is
//! also the proxy's. `examples/hot_path.rs` measures a hit over sockets. Large values that are requested repeatedly are sent from files
//! (`sendfile`).
//!
//! A session token (E9) is opaque to this crate, which checks its syntax, passes it on with every command, and returns the token in the
//! receipt. The fast path borrows it from the request and copies the new one into the thread's buffer.
//!
//! # API semantics
//!
//! - Reusing an `Idempotency-Key` for a different request is a 422. Retrying while the first request is still in flight is a 409
//!   (draft-ietf-httpapi-idempotency-key-header section 2.7). A replayed response has `Idempotent-Replayed: true`.
//! - `Age` is how stale the response may be, not how long ago the value was written. `max-age` is already the *remaining* TTL, and a
//!   downstream cache subtracts `Age` from it (RFC 9111 section 4.2.3).
//! - A TTL above the namespace's `ttl_max` is rejected (400), never clamped, so that no client expects a value to live longer than it does.
//! - Keys that are not UTF-8 appear in JSON as `key_base64`, as such values appear as `base64`.
//! - In a batch, lines for the same key run in order, and all others concurrently. The request's `Isochrone-Session` applies to every line.
//!   Each result's `session` covers all results up to it, because most clients cannot read a trailer. A line for a counter, set, map or
//!   register names its `type`. Its op is `get`, or `update` with the `body` that the key's own route accepts.
//! - Typed keys: a body is one strict JSON object. A member that is listed twice in one list counts once, and one that is in both lists is
//!   rejected. A map's values keep their text apart from insignificant whitespace, which preserves numbers beyond 64 bits. They may be
//!   nested at most 64 levels deep. A register's `context` is base64.
//! - In strong namespaces, `quorum` means `strong`. A read at `local` may be stale, and a write is always strong. `If-Match` is evaluated
//!   before `If-None-Match`, and both must hold (RFC 9110 section 13.2.2). `*` is valid only on its own, and a write that has it in a list
//!   is rejected. Every 412 for a write carries the key's `ETag`, or, in `Isochrone-Fence`, the highest token that the key has seen. In
//!   that header the lock's name is percent-encoded, as in its path.
//! - Rights on locks are rights on the namespace `isochrone-locks`, which is reserved for the daemons: `read` to see a lock's holder,
//!   `write` for everything else. Only the holder sees its lease. An acquisition that is retried with the same `Idempotency-Key` returns
//!   the same lease, even if its `wait_ms` differs.
//! - A request that queues for a lock gets an extra `locks.wait_max` before its connection counts as stalled. When a client disconnects,
//!   the backend's future is dropped, and the client loses its place in the queue.
//! - A transaction's branch behaves as if its operations ran in order. A get before a write of the same key returns the old value, and a
//!   get after it returns the new one. A key may be compared once. In each branch it may be written once, and read once before and once
//!   after that write. A condition needs the `read` right. An `etag` without its quotes is rejected, because its condition would silently
//!   never hold.
//! - A saga gets a 202 as soon as it is durable, and continues in the background. Every step but the last needs an `undo`, which may be
//!   `null`. An undo has no precondition. A lock that a step acquires is released by a later step, or automatically on rollback. A client
//!   that may read sagas sees their steps and results, but not the values that they write.
//! - A context or token that the cluster never issued is a client error (400), not a conflict.
//! - A watch reports values, but not counters, sets, maps or registers. A watcher that is catching up gets each key's current value, not
//!   the intermediate ones. A watcher that reads too slowly gets a `gap` and continues with later events. When a watch ends, a comment line
//!   gives the reason.
//! - A value's `Content-Encoding` is returned regardless of `Accept-Encoding`, as object stores do. A body that the daemon must parse is
//!   rejected with 415 if it is encoded.
//! - A browser's `EventSource` gets an empty stream with `retry` instead of a 429 or 503, after which it would never reconnect.
//! - An `Idempotency-Key` is scoped to the token that sends it. A watch or batch checks its token's current rights at each event or line.
//! - An unknown query parameter is an error.

mod admin;
mod api;
mod auth;
mod body;
mod budget;
mod byte_class;
mod connection;
mod cors;
mod deprecated;
#[doc(hidden)]
pub mod fuzz;
mod headers;
mod host;
mod http1_server;
pub mod http3;
mod json;
mod listener;
mod meter;
mod namespaces;
mod openapi;
mod outgoing_budget;
mod path;
mod problem;
mod range;
mod route;
mod sites;
mod sse;
mod survey;
mod trace;
mod upload;

pub use admin::audit::{AuditLog, AuditRecord};
pub use admin::certificates::CertificateOperator;
pub use admin::{Admin, RenderMetrics};
pub use api::{Api, WallClock};
pub use auth::{LOCKS, SAGAS};
pub use body::ResponseBody;
#[allow(deprecated)]
pub use deprecated::{Demand, Glance, Happened, SagaAsk, SagaTold, Told, WatchNews};
use isochrone_command::admin as operator;
pub use isochrone_command::caches;
pub use isochrone_command::{
    Backend, ChangeKind, Condition, Datum, FastRead, Fence, FieldDatum, HttpCall, IdempotencyKey, InvalidIdempotencyKey, InvalidLevel,
    InvalidLockName, InvalidSessionToken, KeyRequirement, Level, ListCommand, ListPage, Listed, LockAcquire, LockHeld, LockName, LockRead,
    LockRelease, LockRenew, LockState, LockView, Matcher, Mode, NamespaceView, Object, Preconditions, QueueOutcome, ReadCommand, Receipt,
    Refusal, RegisterDatum, SagaAct, SagaBegin, SagaId, SagaList, SagaLookup, SagaPage, SagaResponse, SagaState, SagaStep, SagaView,
    Served, SessionToken, Source, StepResult, StepState, StepView, TransactionAct, TransactionCommand, TransactionDone, TransactionOp,
    TransactionResult, TypedOp, TypedRead, TypedServed, TypedWrite, TypedWritten, WatchBounds, WatchCommand, WatchEvent, WatchNotification,
    WatchReceiver, WatchSender, Watching, WriteCommand, WriteOp, Written, revision_version, watch_queue,
};
pub use isochrone_http::limits::EdgeLimits;
pub use isochrone_http::sendfile::FileOptions;
pub use isochrone_listener::accept::Drained;
pub use isochrone_listener::auth::{AuditActor, Auth, Credential, Grant, MONITOR, Right, Scope, Token, TokenRejection, TokenVerifier};
pub use isochrone_listener::meter::{ConnectionMeter, refused};
pub use isochrone_listener::sockets::ListenError;
pub use isochrone_listener::tls::{Tls, TlsError};
pub use json::object as json_object;
pub use listener::{AdminListener, ClientListener, ListenerOptions};
pub use meter::describe;
pub use operator::{
    Applied, ApplyRequest, Away, Check, CopiesView, CopyStream, CouncilView, DepartureOrder, DepartureProgress, Divergence, EnrollError,
    EnrollRequest, Enrollment, EnrollmentOperator, HealthLevel, HealthSummary, JoinTarget, KeyPlacement, LifecycleOperator, MemberRelease,
    MemberView, NamespaceUsage, NewJoinToken, Operator, OperatorRefusal, PeerReplication, PlacementSummary, Reloaded, RenewalOrder,
    RenewalReport, RepairFailure, RepairProgress, RepairRequest, ReplicaView, ReplicationReport, ReplicationView, RoundTripsView,
    ServingState, Status, StoreView, StrongMoves, StrongOperations, StrongPlacement, StrongReport, UpgradeReport, UpgradeState,
};
pub use sites::SiteOperator;
pub use survey::{ClusterSurvey, PublicDaemon, PublicRegion, RegionList};
pub use trace::{RequestSpan, RequestTracer, TRACEPARENT};
pub use upload::RequestBody;

/// Building blocks of listeners, for crates that serve something other than the API. They accept connections, spread them over threads,
/// enforce limits and drain them, whatever the handler is.
pub mod serving {
    #[allow(deprecated)]
    pub use crate::deprecated::{Conduct, Lent};
    pub use isochrone_http::activity::{Activity, Verdict, Watched, Working};
    pub use isochrone_http::fragment::{MarkFragments, has_fragment, mark_of_http3};
    pub use isochrone_http::guard::{ConnectionDriver, End, Guard, drained, last_word};
    pub use isochrone_http::http1::{Content, Left, Outbox, Wire, begin, put_date, put_decimal, put_field};
    pub use isochrone_http::limits::ConnectionLimits;
    pub use isochrone_http::protocol::{Protocol, tell};
    pub use isochrone_http::sendfile::{FILE_BYTES_MIN, Files};
    pub use isochrone_http::transport::Transport;
    pub use isochrone_http::unread_body::{BorrowedBody, Unread, discard, lend};
    pub use isochrone_listener::accept::{ConnectionServer, Listener, Phase};
    pub use isochrone_listener::sockets::Sockets;
    pub use isochrone_listener::tls::{Written, greet, read_pair, written_at};
}

/// Plumbing for the proxy. It is not a supported API.
#[doc(hidden)]
pub mod internal {
    /// The HTTP/1 codec, and the parts of a connection loop.
    pub use isochrone_http::http1;
}
