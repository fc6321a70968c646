//! How one request on one connection can fail. The kind decides whether it may be retried.

use std::error::Error;

/// What went wrong after a connection was obtained.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ExchangeError {
    /// The upstream has not started on the request, and never will.
    #[error("{0}")]
    NotSent(String),
    /// The connection failed before any byte of a response arrived. The request may have run.
    #[error("{0}")]
    NoResponse(String),
    /// The connection or stream failed after the response had started.
    #[error("{0}")]
    Reset(String),
    /// The response is not HTTP, or exceeds the limits.
    #[error("{0}")]
    Invalid(String),
    /// `first_byte_timeout` has passed.
    #[error("timed out waiting for the response")]
    Timeout,
    /// The client's request body failed. This says nothing about the upstream.
    #[error("{0}")]
    Client(String),
}

/// An error and its causes on one line.
pub(super) fn describe(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.ends_with(&next) {
            text = format!("{text}: {next}");
        }
        cause = error.source();
    }
    text
}
