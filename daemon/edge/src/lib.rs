//! Isochrone's HTTP side: it turns bytes into typed commands, and their answers into bytes again.
//!
//! ```text
//!   client --> ClientListener --------> Api -- ReadCommand WriteCommand ListCommand --> Backend
//!              a thread and a runtime   |      TypedRead TypedWrite                       |
//!              a core; HTTP/1.1, h2c,   |      (values at a glance where in memory)       |
//!              TLS; EdgeLimits          |      WatchCommand                               |
//!                                       +<-- Served Written ListPage Watching ... --------+
//!                                            or a Refusal
//!   operator --> AdminListener --> Admin -- status, apply, repair, leave ... --> Operator
//! ```
//!
//! - What comes in: a connection is held to its limits by a watchdog of its own (`connection`, `activity`); a request is dispatched by the
//!   one table of routes (`route`), which `/openapi.json` is made from too (`openapi`).
//! - What is decided: who may do it ([`Auth`]), whether it is well formed and fits its namespace ([`Api`]). Nothing else: the
//!   [`Backend`] and the [`Operator`] are the daemon's node, or a model of it.
//! - What goes out: a value with its receipt, or a problem (RFC 9457) with a stable type (`problem`). A 503 promises that nothing was
//!   applied;
//!   a 504 promises nothing.
//!
//! [`Api::handle`] and [`Admin::handle`] have no socket and read no clock but those that they are given, so that the simulator calls them
//! directly.
//!
//! The hot path (`plain`): a plain GET that [`Backend::glance`] can answer is read from the socket's bytes and answered into them, without a task, a boxed future, a
//! header map or a string; those that come together leave in one write, and a connection that waits holds no buffer. Other plain requests go the same way through
//! the API. What is not plain is hyper's, from its first byte on, so that there is one reading of whatever is doubtful. `examples/hot_path.rs` measures a hit
//! over sockets: two thirds of what it takes is the kernel's. Large values that are asked for again are sent out of files (`sendfile`).
//!
//! A session token (E9) is text that only the backend understands: the edge holds it to its form, hands it on with every command, and sends
//! what
//! the receipt says. On the hot path it is borrowed from the request, and its answer copied into the thread's buffer: a token of
//! 160 bytes, both ways, takes 0.26 us more a call (the same example).
//!
//! Decisions where the contract is silent:
//! - A repeated `Idempotency-Key` with another request is 422, one whose first request is still being worked on 409
//!   (draft-ietf-httpapi-idempotency-key-header section 2.7). A repeated answer says `Idempotent-Replayed: true`.
//! - `Age` is how old the answer may be, not how long ago the value was written: `max-age` already is what is *left* of the
//!   TTL, and a downstream cache subtracts `Age` from it (RFC 9111 section 4.2.3).
//! - A TTL above the namespace's `ttl_max` is refused (400), never cut: nobody should think that a value lives longer than it does.
//! - Keys that are not UTF-8 stand in JSON as `key_base64`, as values do.
//! - In a batch, lines for one key are carried out one after the other; all others side by side. Its `Isochrone-Session` holds for every
//!   line; each
//!   answer's `session` stands for all answers up to it, since a trailer would come too late for most clients to see. A line about a
//!   counter, set,
//!   map or register names its `type`; its op is `get`, or `update` with the `body` that the key's own path takes.
//! - Typed keys: a body is one strict JSON object. A member named twice in one list stands there once; in both lists it is refused. A map's
//!   values keep their text but for the white space around their parts, so that numbers beyond 64 bits stay what they are; they are nested
//!   64
//!   deep at most. A register's `context` is base64.
//! - In strong namespaces `quorum` is `strong`. A read at `local` may be old, a write is always strong. `If-Match` is looked at before
//!   `If-None-Match`, and both
//!   count (RFC 9110 section 13.2.2). `*` counts alone: inside a list it is no validator, and the write is refused. Every 412 of a write
//!   names the key's
//!   `ETag`, or the highest token that the key has seen in `Isochrone-Fence`. In that field a lock's name is percent-encoded, as in its
//!   path.
//! - Rights on locks are those on the namespace `isochrone-locks`, which only the daemons may have: `read` to see who holds one, `write`
//!   for all else. A
//!   lease is seen by its holder alone. An acquisition repeated under its `Idempotency-Key` gives the same lease, however long it is still
//!   willing to wait.
//! - A request that waits in line for a lock has `locks.wait_max` more than others before its connection counts as stalled. A client that
//!   goes away drops
//!   the backend's future, and with it its place.
//! - A transaction's branch reads as if its operations were done one after the other: a get before a write of the same key gives what was
//!   there before, one after
//!   it what was written. Each key is compared once, written once a branch, and read once before and once after that. A condition needs the
//!   right to read.
//!   An `etag` without its quotes is refused, since its condition would never hold and nobody would be told.
//! - A saga is answered with 202 as soon as it is durable, and goes on by itself. A step without an `undo` is refused unless it is the last
//!   one, or says `null`. An undo has
//!   no precondition. A lock that a step acquires is given back by a later one, and by itself when the saga turns back. Whoever may see
//!   sagas sees what
//!   their steps do and what came of it, but no values that they write.
//! - A context or a token that was never given is the client's fault (400), not a conflict.
//! - A watch is told of values, not of counters, sets, maps and registers. Who is behind is told what a key holds now, not each value that it had in between. One
//!   who reads too slowly gets a `gap` and goes on with what comes next; the end of a watch says why in a comment line.
//! - A value's `Content-Encoding` is given back whatever `Accept-Encoding` says, as object stores do. Where a body has to be understood, a coded one is 415.
//! - A browser's `EventSource` gets an empty stream with `retry` in the place of a 429 or 503, at which it would give up for good.
//! - An `Idempotency-Key` belongs to the token that sends it. A watch or a batch has the rights that its token has at each event or line.
//! - A misspelt query parameter is an error.
//! - HTTP/3 is served by the daemon's own crate, since this one knows no QUIC: over [`Api::handle`], with the certificate of [`Tls::config`] and the limits
//!   of [`EdgeLimits`]. Its connections are counted with [`ConnectionMeter`], and [`ClientListener::advertise_http3`] tells clients of it.

mod accept;
mod activity;
mod admin;
mod api;
mod auth;
mod body;
mod budget;
pub mod caches;
mod command;
mod connection;
mod cors;
mod descriptors;
mod fields;
mod fragment;
#[doc(hidden)]
pub mod fuzz;
mod guard;
mod host;
pub mod http3;
mod json;
mod limits;
mod listener;
mod lock;
mod meter;
mod mute;
mod openapi;
mod operator;
mod outgoing;
mod path;
mod plain;
mod problem;
mod protocol;
mod range;
mod refusal;
mod replication;
mod route;
mod saga;
mod seats;
mod sendfile;
mod session;
mod sites;
mod sockets;
mod strong;
mod survey;
mod system_clock;
mod tls;
mod trace;
mod transaction;
mod transport;
mod typed;
mod unread;
mod upgrade;
mod upload;
mod watch;

pub use accept::Drained;
pub use admin::enrollment::{EnrollError, EnrollRequest, Enrollment, EnrollmentOperator, JoinTarget, NewJoinToken};
pub use admin::lifecycle::{DepartureOrder, DepartureProgress, LifecycleOperator, RenewalOrder, RenewalReport};
pub use admin::{Admin, RenderMetrics};
pub use api::{Api, WallClock};
pub use auth::{Auth, Grant, LOCKS, MONITOR, Right, SAGAS, Scope, Token};
pub use body::ResponseBody;
pub use command::{
    Backend, Fence, Glance, IdempotencyKey, InvalidIdempotencyKey, InvalidLevel, Level, ListCommand, ListPage, Listed, Matcher, Mode,
    NamespaceView, Object, Preconditions, ReadCommand, Receipt, Refusal, Served, Source, WriteCommand, WriteOp, Written, revision_version,
};
pub use json::object as json_object;
pub use limits::EdgeLimits;
pub use listener::{AdminListener, ClientListener, ListenerOptions};
pub use lock::{InvalidLockName, LockAcquire, LockHeld, LockName, LockRead, LockRelease, LockRenew, LockState, LockView};
pub use meter::{ConnectionMeter, describe, refused};
pub use operator::{
    Applied, ApplyRequest, Check, CouncilView, HealthLevel, HealthSummary, KeyPlacement, MemberView, Operator, OperatorRefusal,
    PlacementSummary, Reloaded, ReplicaView, ReplicationView, RoundTripsView, Status, StoreView,
};
pub use replication::{
    Away, CopiesView, CopyStream, Divergence, PeerReplication, RepairFailure, RepairProgress, RepairRequest, ReplicationReport,
};
pub use saga::{
    HttpCall, SagaAct, SagaAsk, SagaBegin, SagaId, SagaList, SagaPage, SagaState, SagaStep, SagaTold, SagaView, StepResult, StepState,
    StepView,
};
pub use sendfile::FileOptions;
pub use session::{InvalidSessionToken, SessionToken};
pub use sites::SiteOperator;
pub use sockets::ListenError;
pub use strong::{StrongMoves, StrongOperations, StrongPlacement, StrongReport};
pub use survey::{ClusterSurvey, PublicDaemon, PublicRegion, RegionList, ServingState};
pub use tls::{Tls, TlsError};
pub use trace::{RequestSpan, RequestTracer, TRACEPARENT};
pub use transaction::{Condition, Demand, TransactionAct, TransactionCommand, TransactionDone, TransactionOp, TransactionResult};
pub use typed::{Datum, FieldDatum, RegisterDatum, TypedOp, TypedRead, TypedServed, TypedWrite, TypedWritten};
pub use upgrade::{MemberRelease, UpgradeReport, UpgradeState};
pub use upload::RequestBody;
pub use watch::{Happened, Told, WatchBounds, WatchCommand, WatchEvent, WatchNews, WatchReceiver, WatchSender, Watching, watch_queue};

/// What listeners are made of, for rooms that serve something else than the API: connections are accepted, shared out among threads, held to limits and drained here, whatever
/// they are served by.
pub mod serving {
    pub use crate::accept::{ConnectionServer, Listener, Phase};
    pub use crate::activity::{Activity, Verdict, Watched, Working};
    pub use crate::fields::put_decimal;
    pub use crate::fragment::{MarkFragments, is_marked as has_fragment, mark_of_http3};
    pub use crate::guard::{Conduct, End, Guard, drained, last_word};
    pub use crate::limits::ConnectionLimits;
    pub use crate::plain::{Content, Left, Outbox, Wire, begin, put_date, put_field};
    pub use crate::protocol::{Protocol, tell};
    pub use crate::sendfile::{FILE_BYTES_MIN, Files};
    pub use crate::sockets::Sockets;
    pub use crate::tls::{Written, greet, read_pair, written_at};
    pub use crate::transport::Transport;
    pub use crate::unread::{Lent, Unread, discard, lend};
}
