//! Requests with a token and an `Idempotency-Key`.

use std::net::SocketAddr;

use serde_json::Value;

use crate::clients::calls::Answer;
use crate::clients::desks::Visit;
use crate::process::{SOON, ask};

const TOKEN: &str = "the-token-of-upgrade-tests";

/// The sections of a node file that ask for the token of these requests.
#[must_use]
pub fn token_settings() -> String {
    let sha256 = isochrone_edge::Token::hash(TOKEN).map(|byte| format!("{byte:02x}")).concat();
    let rights = r#"[{ namespace = "*", allow = ["read", "write", "admin"] }]"#;
    format!("[auth]\nmode = \"tokens\"\n[[auth.token]]\nname = \"tests\"\nsha256 = \"{sha256}\"\nrights = {rights}\n")
}

/// A request that can be sent to any daemon, any number of times.
#[derive(Debug, Clone)]
pub struct TokenRequest {
    /// Method and target: `GET /v1/sagas`.
    pub line: String,
    fields: Vec<(&'static str, String)>,
    body: String,
}

impl TokenRequest {
    /// A request without a name.
    pub fn new(line: impl Into<String>, body: impl std::fmt::Display) -> Self {
        Self { line: line.into(), fields: vec![("authorization", format!("Bearer {TOKEN}"))], body: body.to_string() }
    }

    /// With one more header field.
    #[must_use]
    pub fn with(mut self, field: &'static str, value: impl Into<String>) -> Self {
        self.fields.push((field, value.into()));
        self
    }

    /// Sends it once. `None`: no answer came.
    #[must_use]
    pub fn send(&self, to: SocketAddr) -> Option<Answer> {
        let (method, target) = self.line.split_once(' ').expect("a method and a target");
        match ask(to, method, target, &self.fields, self.body.as_bytes(), SOON) {
            Visit::Answered(answer) => Some(answer),
            Visit::Nobody | Visit::Lost => None,
        }
    }

    /// Sends it once, and panics unless it succeeds.
    pub fn succeed(&self, to: SocketAddr) -> Answer {
        match self.send(to) {
            Some(answer) if answer.status.is_success() => answer,
            other => panic!("{}: {other:?}", self.line),
        }
    }
}

/// An answer's JSON, or else its text.
#[must_use]
pub fn content(answer: &Answer) -> Value {
    serde_json::from_slice(&answer.body).unwrap_or_else(|_| String::from_utf8_lossy(&answer.body).into())
}

/// The content at a target; null where no answer comes.
#[must_use]
pub fn look(at: SocketAddr, target: &str) -> Value {
    TokenRequest::new(format!("GET {target}"), "").send(at).as_ref().map_or(Value::Null, content)
}
