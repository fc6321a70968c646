//! Sagas: steps that are done one after the other, and undone in reverse where one fails (rule T5).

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
use crate::transaction::Demand;

/// A saga's identity: 32 hexadecimal digits for clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SagaId(pub u128);

impl SagaId {
    /// The saga that a client names so; `None`: no saga is called that.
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

/// What a step does, or what undoes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SagaAct {
    /// Sets a key's value.
    Put {
        /// The namespace, of either mode.
        ns: Namespace,
        /// The key.
        key: Key,
        /// What must hold for it. `None` in eventual namespaces, and where it undoes something.
        demand: Option<Demand>,
        /// The bytes.
        value: Bytes,
        /// What the client calls them.
        content_type: Option<Arc<str>>,
        /// How long it lives from when the step is done, the namespace's default and maximum already applied; `None`: it persists.
        ttl: Option<Duration>,
    },
    /// Removes a key; not an error when it is absent.
    Delete {
        /// The namespace, of either mode.
        ns: Namespace,
        /// The key.
        key: Key,
        /// As for a put.
        demand: Option<Demand>,
    },
    /// Adds to a counter of an eventual namespace.
    Add {
        /// The namespace.
        ns: Namespace,
        /// The key.
        key: Key,
        /// How much; negative: takes away.
        by: i64,
        /// As for a put.
        ttl: Option<Duration>,
    },
    /// Acquires a lock, which the saga holds until its [`SagaAct::Unlock`]; undone, it is given back. Never an undo itself.
    Lock {
        /// The lock.
        name: LockName,
        /// How long to wait in line.
        wait: Duration,
    },
    /// Gives back the lock that an earlier step has acquired. It is refused where that was lost meanwhile. Never an undo itself.
    Unlock {
        /// The lock.
        name: LockName,
        /// The step that has acquired it, from 0.
        step: usize,
    },
    /// Calls somebody else over HTTP.
    Call(HttpCall),
}

/// A call over HTTP. It carries an `Idempotency-Key` that is the same in every try.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpCall {
    /// The method, in capitals.
    pub method: Arc<str>,
    /// The whole URL, valid, `http` or `https`.
    pub url: Arc<str>,
    /// Header fields beside those that the call needs by itself; valid.
    pub headers: Vec<(Arc<str>, Arc<str>)>,
    /// The body.
    pub body: Bytes,
}

impl HttpCall {
    /// The most headers of a call. An `http::HeaderMap` panics when it has too many.
    pub const HEADERS_MAX: usize = 1000;

    /// Whom the call goes to, as `host:port`; `None`: it is no URL that can be called.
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

    /// Whether one of these hosts is called, each a `host:port`.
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
    /// What undoes it; `None`: nothing has to be undone, or that follows from the step itself.
    pub undo: Option<SagaAct>,
}

/// Begins a saga. It goes on by itself, whatever becomes of its client or of the daemon that it asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SagaBegin {
    /// The steps, in order; at least one.
    pub steps: Vec<SagaStep>,
    /// The client's name for this saga: a repeat begins nothing, and is told how far the first has come.
    pub idempotency_key: Option<IdempotencyKey>,
    /// As [`crate::WriteCommand::fingerprint`].
    pub fingerprint: u128,
    /// When the client's patience ends: for the beginning, not for the saga.
    pub deadline: Instant,
}

/// Names a saga: to be looked at, or to turn back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SagaAsk {
    /// Which.
    pub id: SagaId,
    /// Who asks, for people who want to know why it has turned back.
    pub by: Arc<str>,
    /// When the client's patience ends.
    pub deadline: Instant,
}

/// A page of sagas, in the order of their identities, which says nothing about their age.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SagaList {
    /// Only sagas after this one.
    pub after: Option<SagaId>,
    /// At most so many, at least 1.
    pub limit: usize,
    /// When the client's patience ends.
    pub deadline: Instant,
}

/// How a saga stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SagaState {
    /// Its steps are being done.
    Doing,
    /// It has turned back: what was done is being undone.
    Undoing,
    /// It has ended: every step is done.
    Done,
    /// It has ended: what was done is undone, where that was asked for.
    Undone,
    /// It has ended, and of some steps nobody knows whether they are done, or they could not be undone.
    Failed,
}

/// How a step stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepState {
    /// It was not done; the one that the saga is at may be under way.
    Waiting,
    /// It is done.
    Done,
    /// It was refused, and is not done.
    Refused,
    /// Nobody knows whether it is done.
    Unsure,
    /// It is undone.
    Undone,
    /// It could not be undone, or nobody knows whether it is.
    Stuck,
}

/// What came of a step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepResult {
    /// Nothing to be told.
    Nothing,
    /// The counter's value, as far as the daemon that added to it knew.
    Counter(i64),
    /// The fencing token of the lock that the saga has acquired.
    Token(u64),
    /// What was answered to a call.
    Answer {
        /// Its status.
        status: u16,
        /// Its body; `None`: it was longer than is kept.
        body: Option<Bytes>,
    },
}

/// A step, as clients see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepView {
    /// As it was asked for.
    pub step: SagaStep,
    /// How it stands.
    pub state: StepState,
    /// What came of it.
    pub result: StepResult,
    /// Why it was refused, or why nobody knows.
    pub why: Option<Arc<str>>,
}

/// A saga, as clients see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SagaView {
    /// Its identity.
    pub id: SagaId,
    /// How it stands.
    pub state: SagaState,
    /// The step that is being done or undone, from 0; `None`: it has ended.
    pub at: Option<usize>,
    /// Why it has turned back, or will.
    pub why: Option<Arc<str>>,
    /// When it began.
    pub began: WallMicros,
    /// Its steps.
    pub steps: Vec<StepView>,
}

/// The answer to a [`SagaBegin`] or a [`SagaAsk`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SagaTold {
    /// The saga; `None`: there is none of that identity, or it ended too long ago.
    pub saga: Option<SagaView>,
    /// What the answer rests on.
    pub receipt: Receipt,
    /// Whether an earlier request of the same name has begun it.
    pub repeated: bool,
}

/// The answer to a [`SagaList`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SagaPage {
    /// The sagas.
    pub sagas: Vec<SagaView>,
    /// Where the next page begins; `None`: there are no more.
    pub next: Option<SagaId>,
    /// What the answer rests on.
    pub receipt: Receipt,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(url: &str) -> HttpCall {
        HttpCall { method: "POST".into(), url: url.into(), headers: Vec::new(), body: Bytes::new() }
    }

    #[test]
    fn a_call_goes_to_listed_hosts_and_ports_alone() {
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
    fn an_identity_has_one_text() {
        let id = SagaId(7 << 64);
        assert_eq!(SagaId::parse(&id.to_string()), Some(id));
        for bad in ["", "7", &id.to_string().replace('7', "+"), &format!("{:032X}", u128::MAX), &format!("{id}0")] {
            assert_eq!(SagaId::parse(bad), None, "{bad}");
        }
    }
}
