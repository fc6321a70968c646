//! Simple requests that the backend has to work on: from the bytes of HTTP/1.1 to a command, and from what came of it to the answer's bytes, with no header map on
//! the way. What is refused is told as on the long way.

use bytes::{BufMut, Bytes};
use http::header::{CONNECTION, ETAG};
use http::{HeaderValue, Method, StatusCode};
use isochrone_ident::{Key, Namespace};
use tokio::time::Instant;

use super::hit::{name_in, put_served, status_of};
use super::read::{KV, session_text};
use super::write::content_type_of;
use super::{Api, remembered};
use crate::budget::HeldBytes;
use crate::command::{NamespaceView, Preconditions, ReadCommand, Refusal, Served, WriteCommand, WriteOp, Written};
use crate::fields::{self, FieldSink};
use crate::meter::RequestInFlight;
use crate::plain::{SimpleCommand, SimpleRead, SimpleWrite, begin, end_with_length, put_field};
use crate::problem::ApiProblem;
use crate::session::SessionToken;

/// What the backend is to do for a simple request.
pub(crate) struct SimpleErrand {
    started: Instant,
    method: Method,
    task: ErrandTask,
}

enum ErrandTask {
    Read { command: ReadCommand, if_none_match: Option<Bytes> },
    Write { command: WriteCommand, held: HeldBytes },
}

/// What came of it.
pub(crate) struct ErrandDone {
    started: Instant,
    method: Method,
    outcome: Result<ErrandOutcome, ApiProblem>,
}

impl ErrandDone {
    /// Whether the answer has no body, whatever it says.
    pub(crate) fn is_head(&self) -> bool {
        self.method == Method::HEAD
    }
}

enum ErrandOutcome {
    Served(Served, Option<Bytes>),
    Written(Written),
}

/// What a simple request names.
struct ErrandKey {
    ns: Namespace,
    view: NamespaceView,
    key: Key,
    session: Option<SessionToken>,
}

impl Api {
    /// What is to be done for a request that is not answered from memory. `None`: the long way has to look at it.
    pub(crate) fn errand(&self, simple: &SimpleCommand<'_>, body: &[u8]) -> Option<SimpleErrand> {
        let started = Instant::now();
        let (method, task) = match simple {
            SimpleCommand::Look(look) => (if look.is_head { Method::HEAD } else { Method::GET }, self.to_read(look)?),
            SimpleCommand::Change(change) => (if change.is_delete { Method::DELETE } else { Method::PUT }, self.to_write(change, body)?),
        };
        Some(SimpleErrand { started, method, task })
    }

    /// A place that can be taken from its target as it stands there, in a namespace that was asked for before, where neither tokens nor traces are on.
    fn simple_place(&self, target: &str, session: Option<&[u8]>) -> Option<ErrandKey> {
        let (ns, key) = name_in(target).filter(|_| self.0.takes_simple)?;
        let ns = remembered(ns)?;
        let view = self.0.backend.namespace(&ns)?;
        let session = match session {
            Some(token) => Some(SessionToken::new(session_text(token)?).ok()?),
            None => None,
        };
        Some(ErrandKey { ns, view, key: Key::new(Bytes::copy_from_slice(key.as_bytes())).ok()?, session })
    }

    fn to_read(&self, look: &SimpleRead<'_>) -> Option<ErrandTask> {
        let ErrandKey { ns, view, key, session } = self.simple_place(look.target, look.session)?;
        let (level, deadline) = (view.mode.default_level(), self.deadline());
        let command = ReadCommand { ns, key, level, for_update: false, session, deadline };
        Some(ErrandTask::Read { command, if_none_match: look.if_none_match.map(Bytes::copy_from_slice) })
    }

    fn to_write(&self, change: &SimpleWrite<'_>, body: &[u8]) -> Option<ErrandTask> {
        let ErrandKey { ns, view, key, session } = self.simple_place(change.target, change.session)?;
        if body.len() as u64 > view.value_bytes {
            return None;
        }
        let held = self.0.bodies.hold(body.len() as u64).ok()?;
        let op = if change.is_delete {
            WriteOp::Delete
        } else {
            let content_type = change.content_type.map(std::str::from_utf8).transpose().ok()?;
            let (content_type, ttl) = (content_type_of(content_type).ok()?, fields::effective_ttl(None, &view).ok()?);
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
        Some(ErrandTask::Write { command, held })
    }

    /// Has the backend do it.
    pub(crate) async fn run(&self, SimpleErrand { started, method, task }: SimpleErrand) -> ErrandDone {
        let _flight = RequestInFlight::begin(&self.0.meter.in_flight);
        let outcome = match task {
            ErrandTask::Read { command, if_none_match } => {
                let read = self.work(command.deadline, self.0.backend.read(command), Refusal::DeadlineBefore).await;
                let read = read.and_then(|mut served| {
                    self.count_plainly(&mut served, method == Method::HEAD, if_none_match.as_deref()).map(|()| served)
                });
                read.map(|served| ErrandOutcome::Served(served, if_none_match))
            }
            ErrandTask::Write { command, held } => {
                let written = self.work(command.deadline, self.0.backend.write(command), super::write::late()).await;
                drop(held);
                written.map(ErrandOutcome::Written)
            }
        };
        ErrandDone { started, method, outcome }
    }

    /// Writes the header of the answer, and gives its body. `is_last`: the connection ends after it.
    ///
    /// # Errors
    /// The problem to be told instead; nothing is written.
    pub(crate) fn put_done(
        &self,
        done: ErrandDone,
        alternative: Option<&HeaderValue>,
        is_last: bool,
        out: &mut Vec<u8>,
    ) -> Result<Bytes, ApiProblem> {
        let ErrandDone { started, method, outcome } = done;
        let now = self.now();
        let count = |status| self.0.meter.count(self.0.meter.index(Some(KV)), &method, status, started.elapsed());
        let outcome = outcome.inspect_err(|problem| count(problem.kind.status()))?;
        let status = match &outcome {
            ErrandOutcome::Served(served, if_none_match) => status_of(served, if_none_match.as_deref()),
            ErrandOutcome::Written(written) if written.created == Some(true) && method == Method::PUT => StatusCode::CREATED,
            ErrandOutcome::Written(_) => StatusCode::NO_CONTENT,
        };
        begin(out, status, now, alternative);
        self.put_shared(out);
        if is_last {
            put_field(out, CONNECTION.as_str(), b"close");
        }
        let body = match &outcome {
            ErrandOutcome::Served(served, _) => put_served(out, status, served, now),
            ErrandOutcome::Written(written) => {
                put_written(out, status, written, &method);
                Bytes::new()
            }
        };
        count(status);
        Ok(if method == Method::HEAD { Bytes::new() } else { body })
    }
}

/// Writes the fields that follow on the beginning of a write's answer, and the end of its header.
fn put_written(out: &mut Vec<u8>, status: StatusCode, written: &Written, method: &Method) {
    fields::put_receipt(out, &written.receipt);
    if *method == Method::PUT {
        out.add(ETAG, |out| fields::put_etag(out, &written.version));
    }
    if status == StatusCode::NO_CONTENT { out.put_slice(b"\r\n") } else { end_with_length(out, 0) }
}
