//! Requests with a token and an `Idempotency-Key`.

use std::net::SocketAddr;

use serde_json::Value;

use crate::clients::calls::ApiResponse;
use crate::clients::request_queue::Attempt;
use crate::process::{SOON, try_request};

const TOKEN: &str = "the-token-of-upgrade-tests";

/// The node file sections that require and accept this client's token.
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
    headers: Vec<(&'static str, String)>,
    body: String,
}

impl TokenRequest {
    /// Builds a request without an idempotency key.
    pub fn new(line: impl Into<String>, body: impl std::fmt::Display) -> Self {
        Self { line: line.into(), headers: vec![("authorization", format!("Bearer {TOKEN}"))], body: body.to_string() }
    }

    /// Adds a header.
    #[must_use]
    pub fn with(mut self, header: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((header, value.into()));
        self
    }

    /// Sends it once. `None` if there is no response.
    #[must_use]
    pub fn send(&self, to: SocketAddr) -> Option<ApiResponse> {
        let (method, target) = self.line.split_once(' ').expect("a method and a target");
        match try_request(to, method, target, &self.headers, self.body.as_bytes(), SOON) {
            Attempt::Answered(response) => Some(response),
            Attempt::NotListening | Attempt::Lost => None,
        }
    }

    /// Sends it once, and panics unless it succeeds.
    pub fn succeed(&self, to: SocketAddr) -> ApiResponse {
        match self.send(to) {
            Some(response) if response.status.is_success() => response,
            other => panic!("{}: {other:?}", self.line),
        }
    }
}

/// Parses a response body as JSON, or else returns it as a string.
#[must_use]
pub fn content(response: &ApiResponse) -> Value {
    serde_json::from_slice(&response.body).unwrap_or_else(|_| String::from_utf8_lossy(&response.body).into())
}

/// Gets `target` and returns the parsed body, or null if there is no response.
#[must_use]
pub fn look(at: SocketAddr, target: &str) -> Value {
    TokenRequest::new(format!("GET {target}"), "").send(at).as_ref().map_or(Value::Null, content)
}
