//! Sagas: steps that run in order, and are undone in reverse if one fails (rule T5).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Uri;
use http::uri::Scheme;
use isochrone_ident::{Key, Namespace, WallMicros};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::command::{IdempotencyKey, Receipt};
use crate::lock::LockName;
use crate::transaction::KeyRequirement;

/// A saga's id. Clients see it as 32 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SagaId(pub u128);

impl SagaId {
    /// Parses an id. Returns `None` unless it is 32 lowercase hexadecimal digits.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let is_one = text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        u128::from_str_radix(text, 16).ok().filter(|_| is_one).map(Self)
    }
}

impl fmt::Display for SagaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The action of a step, or the compensating action that undoes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SagaAct {
    /// Sets a key's value.
    Put {
        /// The namespace, of either mode.
        ns: Namespace,
        /// The key.
        key: Key,
        /// The precondition. Always `None` in eventual namespaces and in an undo.
        demand: Option<KeyRequirement>,
        /// The bytes.
        value: Bytes,
        /// The value's `Content-Type`.
        content_type: Option<Arc<str>>,
        /// The TTL from when the step runs, with the namespace's default and maximum applied. With `None`, the value does not expire.
        ttl: Option<Duration>,
    },
    /// Removes a key. It is not an error if the key is absent.
    Delete {
        /// The namespace, of either mode.
        ns: Namespace,
        /// The key.
        key: Key,
        /// As for a put.
        demand: Option<KeyRequirement>,
    },
    /// Adds to a counter of an eventual namespace.
    Add {
        /// The namespace.
        ns: Namespace,
        /// The key.
        key: Key,
        /// The amount, which may be negative.
        by: i64,
        /// As for a put.
        ttl: Option<Duration>,
    },
    /// Acquires a lock, which the saga holds until its [`SagaAct::Unlock`] or a rollback. It cannot be used as an undo.
    Lock {
        /// The lock.
        name: LockName,
        /// How long to queue for it.
        wait: Duration,
    },
    /// Releases a lock that an earlier step acquired. It fails if the lock was lost in the meantime. It cannot be used as an undo.
    Unlock {
        /// The lock.
        name: LockName,
        /// The index of the step that acquired it.
        step: usize,
    },
    /// Calls an external service over HTTP.
    Call(HttpCall),
}

/// An HTTP call. Every attempt carries the same `Idempotency-Key`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpCall {
    /// The method, in upper case.
    pub method: Arc<str>,
    /// A valid absolute URL with the scheme `http` or `https`.
    pub url: Arc<str>,
    /// Valid headers to send in addition to those that the daemon sets.
    pub headers: Vec<(Arc<str>, Arc<str>)>,
    /// The body.
    pub body: Bytes,
}

impl HttpCall {
    /// The maximum number of headers. An `http::HeaderMap` panics when it has too many.
    pub const HEADERS_MAX: usize = 1000;

    /// The call's target as `host:port`, or `None` if the URL cannot be called.
    #[must_use]
    pub fn host(&self) -> Option<String> {
        let url: Uri = self.url.parse().ok()?;
        let port = match url.scheme()? {
            scheme if *scheme == Scheme::HTTP => 80,
            scheme if *scheme == Scheme::HTTPS => 443,
            _ => return None,
        };
        let authority = url.authority().filter(|authority| !authority.as_str().contains('@') && !authority.host().is_empty())?;
        Some(format!("{}:{}", authority.host().to_ascii_lowercase(), authority.port_u16().unwrap_or(port)))
    }

    /// Whether the target is among `hosts`, each a `host:port`.
    #[must_use]
    pub fn is_allowed(&self, hosts: &[String]) -> bool {
        self.host().is_some_and(|host| hosts.iter().any(|allowed| allowed.eq_ignore_ascii_case(&host)))
    }
}

/// One step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SagaStep {
    /// What it does.
    pub act: SagaAct,
    /// The compensating action. `None` if there is nothing to undo, or the action implies its own undo.
    pub undo: Option<SagaAct>,
}

/// Starts a saga. It continues in the background, even if its client or the daemon that accepted it fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SagaBegin {
    /// The steps, in order; at least one.
    pub steps: Vec<SagaStep>,
    /// The client's identifier for this saga. A retry starts nothing, and returns the progress of the first.
    pub idempotency_key: Option<IdempotencyKey>,
    /// As [`crate::WriteCommand::fingerprint`].
    pub fingerprint: u128,
    /// When the request times out. This limits starting the saga, not running it.
    pub deadline: Instant,
}

/// Identifies a saga to read or cancel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SagaLookup {
    /// The saga.
    pub id: SagaId,
    /// The client's name, which is recorded in the reason for a cancellation.
    pub by: Arc<str>,
    /// When the request times out.
    pub deadline: Instant,
}

/// A request for a page of sagas. They are ordered by id, which is unrelated to their age.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SagaList {
    /// Only sagas after this one.
    pub after: Option<SagaId>,
    /// The maximum number of entries. It is at least 1.
    pub limit: usize,
    /// When the request times out.
    pub deadline: Instant,
}

/// The saga's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SagaState {
    /// Its steps are running.
    Doing,
    /// It is rolling back the completed steps.
    Undoing,
    /// It has finished, and every step succeeded.
    Done,
    /// It has finished rolling back: every completed step that has an undo was undone.
    Undone,
    /// It has finished, but some steps have an unknown outcome or could not be undone.
    Failed,
}

/// The step's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepState {
    /// It has not completed. If it is the saga's current step, it may be in flight.
    Waiting,
    /// It is done.
    Done,
    /// It was rejected, and had no effect.
    Refused,
    /// Its outcome is unknown.
    Unsure,
    /// It is undone.
    Undone,
    /// Its undo failed, or has an unknown outcome.
    Stuck,
}

/// The step's result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepResult {
    /// The step has no result.
    Nothing,
    /// The counter's value, as far as the daemon that added to it knew.
    Counter(i64),
    /// The fencing token of the lock that the saga has acquired.
    Token(u64),
    /// The response to an HTTP call.
    Answer {
        /// Its status.
        status: u16,
        /// Its body, or `None` if it was too long to store.
        body: Option<Bytes>,
    },
}

/// A step, as clients see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepView {
    /// The step as submitted.
    pub step: SagaStep,
    /// The step's state.
    pub state: StepState,
    /// The step's result.
    pub result: StepResult,
    /// Why it was rejected, or why its outcome is unknown.
    pub why: Option<Arc<str>>,
}

/// A saga, as clients see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SagaView {
    /// Its id.
    pub id: SagaId,
    /// The saga's state.
    pub state: SagaState,
    /// The index of the step that is being executed or undone, or `None` if the saga has finished.
    pub at: Option<usize>,
    /// Why it was or will be rolled back.
    pub why: Option<Arc<str>>,
    /// When it began.
    pub began: WallMicros,
    /// Its steps.
    pub steps: Vec<StepView>,
}

/// The result of a [`SagaBegin`] or a [`SagaLookup`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SagaResponse {
    /// The saga, or `None` if there is none with this id or it finished too long ago.
    pub saga: Option<SagaView>,
    /// The response's guarantees.
    pub receipt: Receipt,
    /// Whether an earlier request with the same `Idempotency-Key` started it.
    pub repeated: bool,
}

/// The result of a [`SagaList`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SagaPage {
    /// The sagas.
    pub sagas: Vec<SagaView>,
    /// The next page starts after this id. `None` on the last page.
    pub next: Option<SagaId>,
    /// The response's guarantees.
    pub receipt: Receipt,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(url: &str) -> HttpCall {
        HttpCall { method: "POST".into(), url: url.into(), headers: Vec::new(), body: Bytes::new() }
    }

    #[test]
    fn only_listed_hosts_and_ports_may_be_called() {
        let hosts = ["pay.example:443".to_owned(), "127.0.0.1:8080".to_owned(), "[::1]:80".to_owned()];
        for allowed in ["https://pay.example/a?b", "https://PAY.example:443", "http://127.0.0.1:8080/x", "http://[::1]/"] {
            assert!(call(allowed).is_allowed(&hosts), "{allowed}");
        }
        for barred in [
            "http://pay.example/a",
            "https://pay.example:444/",
            "https://pay.example@evil.example/",
            "https://evil.example/pay.example:443",
            "https://pay.example.evil.example",
            "ftp://127.0.0.1:8080/",
            "127.0.0.1:8080",
            "/x",
            "",
        ] {
            assert!(!call(barred).is_allowed(&hosts), "{barred}");
        }
    }

    #[test]
    fn an_id_has_one_spelling() {
        let id = SagaId(7 << 64);
        assert_eq!(SagaId::parse(&id.to_string()), Some(id));
        for bad in ["", "7", &id.to_string().replace('7', "+"), &format!("{:032X}", u128::MAX), &format!("{id}0")] {
            assert_eq!(SagaId::parse(bad), None, "{bad}");
        }
    }
}
