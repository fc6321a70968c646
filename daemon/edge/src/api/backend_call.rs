//! Fast-path requests that need the backend. They go from HTTP/1.1 bytes to a command, and from its result back to bytes, without a header
//! map. Errors are rendered as on the slow path.

use bytes::{BufMut, Bytes};
use http::header::{CONNECTION, ETAG};
use http::{HeaderValue, Method, StatusCode};
use isochrone_command::{NamespaceView, Preconditions, ReadCommand, Refusal, Served, SessionToken, WriteCommand, WriteOp, Written};
use isochrone_http::http1::{begin, end_with_length, put_field};
use isochrone_ident::{Key, Namespace};
use isochrone_listener::auth::{ClientIdentity, Right};
use tokio::time::Instant;

use super::hit::{put_served, split_target, status_of};
use super::read::{KV, session_text};
use super::write::content_type_of;
use super::{Api, cached_namespace};
use crate::budget::HeldBytes;
use crate::headers::{self, HeaderSink};
use crate::http1_server::{SimpleCommand, SimpleRead, SimpleWrite};
use crate::meter::RequestInFlight;
use crate::problem::ApiProblem;

/// A backend call for a fast-path request.
pub(crate) struct BackendCall {
    started: Instant,
    method: Method,
    task: CallCommand,
}

enum CallCommand {
    Read { command: ReadCommand, reader: ClientIdentity, if_none_match: Option<Bytes> },
    Write { command: WriteCommand, held: HeldBytes },
}

/// The result of a backend call.
pub(crate) struct FinishedCall {
    started: Instant,
    method: Method,
    outcome: Result<CallResult, ApiProblem>,
}

impl FinishedCall {
    /// Whether the request was HEAD, whose response has no body.
    pub(crate) fn is_head(&self) -> bool {
        self.method == Method::HEAD
    }
}

enum CallResult {
    Served(Served, Option<Bytes>),
    Written(Written),
}

/// The key and session of a fast-path request.
struct ResolvedKey {
    ns: Namespace,
    view: NamespaceView,
    key: Key,
    session: Option<SessionToken>,
}

impl Api {
    /// Prepares the backend call for a request that cannot be served from memory. `None` if it needs the slow path.
    pub(crate) fn prepare_call(&self, identity: ClientIdentity, simple: &SimpleCommand<'_>, body: &[u8]) -> Option<BackendCall> {
        // A tracer samples these requests, and needs their headers.
        if self.0.tracer.is_some() {
            return None;
        }
        let started = Instant::now();
        let (method, task) = match simple {
            SimpleCommand::Read(read_request) => {
                (if read_request.is_head { Method::HEAD } else { Method::GET }, self.to_read(identity, read_request)?)
            }
            SimpleCommand::Write(change) => {
                (if change.is_delete { Method::DELETE } else { Method::PUT }, self.to_write(&identity, change, body)?)
            }
        };
        Some(BackendCall { started, method, task })
    }

    /// Resolves a target that needs no decoding, in a namespace that this thread has cached and in which the client has `right`.
    fn resolve_simple(&self, identity: &ClientIdentity, right: Right, target: &str, session: Option<&[u8]>) -> Option<ResolvedKey> {
        let (ns, key) = split_target(target)?;
        if !identity.may(right, Some(ns)) {
            return None;
        }
        let ns = cached_namespace(ns)?;
        let view = self.0.backend.namespace(&ns)?;
        let session = match session {
            Some(token) => Some(SessionToken::new(session_text(token)?).ok()?),
            None => None,
        };
        Some(ResolvedKey { ns, view, key: Key::from_slice(key.as_bytes()).ok()?, session })
    }

    fn to_read(&self, reader: ClientIdentity, read_request: &SimpleRead<'_>) -> Option<CallCommand> {
        let ResolvedKey { ns, view, key, session } =
            self.resolve_simple(&reader, Right::Read, read_request.target, read_request.session)?;
        let (level, deadline) = (view.mode.default_level(), self.deadline());
        let command = ReadCommand { ns, key, level, for_update: false, session, deadline };
        Some(CallCommand::Read { command, reader, if_none_match: read_request.if_none_match.map(Bytes::copy_from_slice) })
    }

    fn to_write(&self, writer: &ClientIdentity, change: &SimpleWrite<'_>, body: &[u8]) -> Option<CallCommand> {
        let ResolvedKey { ns, view, key, session } = self.resolve_simple(writer, Right::Write, change.target, change.session)?;
        if body.len() as u64 > view.value_bytes {
            return None;
        }
        let held = self.0.bodies.of(writer).hold(body.len() as u64).ok()?;
        let op = if change.is_delete {
            WriteOp::Delete
        } else {
            let content_type = change.content_type.map(std::str::from_utf8).transpose().ok()?;
            let (content_type, ttl) = (content_type_of(content_type).ok()?, headers::effective_ttl(None, &view).ok()?);
            WriteOp::Put { value: Bytes::copy_from_slice(body), content_type, ttl }
        };
        let command = WriteCommand {
            ns,
            key,
            op,
            preconditions: Preconditions::default(),
            idempotency_key: None,
            fingerprint: 0,
            level: view.mode.default_level(),
            session,
            deadline: self.deadline(),
        };
        Some(CallCommand::Write { command, held })
    }

    /// Runs the backend call.
    pub(crate) async fn run(&self, BackendCall { started, method, task }: BackendCall) -> FinishedCall {
        let _flight = RequestInFlight::begin(&self.0.meter.in_flight);
        let outcome = match task {
            CallCommand::Read { command, reader, if_none_match } => {
                let read = self.run_limited(command.deadline, self.0.backend.read(command), Refusal::DeadlineBefore).await;
                let read = read.and_then(|mut served| {
                    self.charge_outgoing(&reader, &mut served, method == Method::HEAD, if_none_match.as_deref()).map(|()| served)
                });
                read.map(|served| CallResult::Served(served, if_none_match))
            }
            CallCommand::Write { command, held } => {
                let written = self.run_limited(command.deadline, self.0.backend.write(command), super::write::timed_out()).await;
                drop(held);
                written.map(CallResult::Written)
            }
        };
        FinishedCall { started, method, outcome }
    }

    /// Writes the response headers and returns the body. `is_last` means that the connection closes after this response.
    ///
    /// # Errors
    /// The problem to send instead. Nothing has been written.
    pub(crate) fn put_call_response(
        &self,
        done: FinishedCall,
        alt_svc: Option<&HeaderValue>,
        is_last: bool,
        out: &mut Vec<u8>,
    ) -> Result<Bytes, ApiProblem> {
        let FinishedCall { started, method, outcome } = done;
        let now = self.now();
        let count = |status| self.0.meter.count(self.0.meter.index(Some(KV)), &method, status, started.elapsed());
        let outcome = outcome.inspect_err(|problem| count(problem.kind.status()))?;
        let status = match &outcome {
            CallResult::Served(served, if_none_match) => status_of(served, if_none_match.as_deref()),
            CallResult::Written(written) if written.created == Some(true) && method == Method::PUT => StatusCode::CREATED,
            CallResult::Written(_) => StatusCode::NO_CONTENT,
        };
        begin(out, status, now, alt_svc);
        self.put_cors(out);
        if is_last {
            put_field(out, CONNECTION.as_str(), b"close");
        }
        let body = match &outcome {
            CallResult::Served(served, _) => put_served(out, status, served, now),
            CallResult::Written(written) => {
                put_written(out, status, written, &method);
                Bytes::new()
            }
        };
        count(status);
        Ok(if method == Method::HEAD { Bytes::new() } else { body })
    }
}

/// Writes the remaining headers of a write's response, and the blank line that ends them.
fn put_written(out: &mut Vec<u8>, status: StatusCode, written: &Written, method: &Method) {
    headers::put_receipt(out, &written.receipt);
    if *method == Method::PUT {
        out.add(ETAG, |out| headers::put_etag(out, &written.version));
    }
    if status == StatusCode::NO_CONTENT { out.put_slice(b"\r\n") } else { end_with_length(out, 0) }
}
