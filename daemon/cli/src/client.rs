//! The HTTP client of all commands that talk to a daemon, with keep-alive connections, response size limits and retries. A retried write
//! keeps its `Idempotency-Key`, so it is applied only once.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, HeaderMap, HeaderValue, RETRY_AFTER};
use http::{Method, StatusCode};
use isochrone_ident::Backoff;
use rand::RngExt;
use serde_json::Value;
use tokio::io::AsyncReadExt;

use super::args::DaemonAccess;
use super::failure::{CommandFailure, ExitReason};
use super::handshake::protocol_mismatch;

/// The size limit of responses other than values: problem documents, listings and admin documents.
const DOCUMENT_BYTES_MAX: usize = 64 << 20;
/// How much of an error response's body is read.
const PROBLEM_BYTES_MAX: usize = 64 << 10;
/// Files are sent in chunks of this size.
const CHUNK_BYTES: usize = 64 << 10;

/// How a request is retried when the daemon is overloaded or unreachable.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetryPatience {
    /// The maximum number of attempts, at least 1.
    pub(crate) attempts: u8,
    /// The first backoff delay. It doubles with each attempt, and up to half of it is random jitter.
    pub(crate) pause_first: Duration,
    /// The longest delay. It also caps `Retry-After`.
    pub(crate) pause_max: Duration,
}

impl RetryPatience {
    /// No retries.
    pub(crate) const NONE: Self = Self::of(1);

    /// Up to `attempts` attempts, with delays from 50 ms to 2 s.
    #[must_use]
    pub(crate) const fn of(attempts: u8) -> Self {
        Self { attempts, pause_first: Duration::from_millis(50), pause_max: Duration::from_secs(2) }
    }

    fn pause(&self, attempt: u8, retry_after: Option<Duration>) -> Duration {
        let doubled = Backoff::new(self.pause_first, self.pause_max).after(attempt.into());
        let whole = doubled.max(retry_after.unwrap_or_default()).min(self.pause_max);
        whole.mul_f64(rand::rng().random_range(0.5..=1.0))
    }
}

/// A request's body.
#[derive(Debug, Clone)]
pub(crate) enum RequestPayload {
    /// No body.
    Empty,
    /// A body in memory.
    Bytes(Bytes),
    /// A file that is streamed, and reopened for each attempt.
    File(PathBuf),
}

/// One request.
#[derive(Debug, Clone)]
pub(crate) struct ApiRequest {
    /// The method.
    pub(crate) method: Method,
    /// The percent-encoded path and query, with the leading slash.
    pub(crate) path: String,
    /// The headers, except `Authorization`.
    pub(crate) headers: HeaderMap,
    /// The body.
    pub(crate) payload: RequestPayload,
}

impl ApiRequest {
    /// A request without headers or body.
    pub(crate) fn new(method: Method, path: impl Into<String>) -> Self {
        Self { method, path: path.into(), headers: HeaderMap::new(), payload: RequestPayload::Empty }
    }

    /// Adds a header.
    ///
    /// # Errors
    /// If the text is not a valid header value.
    pub(crate) fn header(mut self, name: &'static str, text: &str) -> Result<Self, CommandFailure> {
        let value = HeaderValue::from_bytes(text.as_bytes()).map_err(|_| {
            CommandFailure::new(ExitReason::Usage, format!("invalid value {text:?} for the header {name}"), "it has control characters")
        })?;
        self.headers.insert(name, value);
        Ok(self)
    }

    /// Sets the body.
    #[must_use]
    pub(crate) fn payload(mut self, payload: RequestPayload) -> Self {
        self.payload = payload;
        self
    }

    fn is_write(&self) -> bool {
        !self.method.is_safe()
    }
}

/// Why one attempt failed.
enum AttemptError {
    /// Retrying would not help.
    Permanent(CommandFailure),
    /// A retry may succeed. The duration is the response's `Retry-After`.
    Retryable(CommandFailure, Option<Duration>),
}

/// A daemon's HTTP API.
#[derive(Debug, Clone)]
pub(crate) struct DaemonClient {
    http: reqwest::Client,
    base: String,
    token: Option<HeaderValue>,
    retry: RetryPatience,
}

impl DaemonClient {
    /// A client of the API at `url`. Nothing is sent yet.
    ///
    /// # Errors
    /// If the URL, the token or the CA file is invalid.
    pub(crate) fn new(url: &str, access: &DaemonAccess, retry: RetryPatience, connections: usize) -> Result<Self, CommandFailure> {
        Self::with_builder(url, access, retry, connections, |builder| builder.timeout(access.timeout))
    }

    /// A client for streamed progress responses: `--timeout` limits each read, not the whole response.
    ///
    /// # Errors
    /// As [`DaemonClient::new`].
    pub(crate) fn streaming(url: &str, access: &DaemonAccess) -> Result<Self, CommandFailure> {
        Self::with_builder(url, access, RetryPatience::NONE, 1, |builder| builder.read_timeout(access.timeout))
    }

    /// A client whose builder is adjusted by `bound`, which must set a timeout.
    pub(super) fn with_builder(
        url: &str,
        access: &DaemonAccess,
        retry: RetryPatience,
        connections: usize,
        bound: impl FnOnce(reqwest::ClientBuilder) -> reqwest::ClientBuilder,
    ) -> Result<Self, CommandFailure> {
        if !(url.starts_with("http://") || url.starts_with("https://")) {
            return Err(CommandFailure::new(
                ExitReason::Usage,
                format!("invalid daemon URL {url:?}"),
                "it must start with http:// or https://",
            ));
        }
        let mut builder = bound(reqwest::Client::builder())
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .tcp_nodelay(true)
            .connect_timeout(access.timeout.min(Duration::from_secs(5)))
            .pool_max_idle_per_host(connections);
        if let Some(path) = &access.ca_file {
            builder = builder.tls_certs_only(certificates(path)?);
        } else if url.starts_with("http://") {
            // Plain HTTP needs no root certificates, so do not fail on a machine that has none.
            builder = builder.tls_certs_only([]);
        }
        let http = builder.build().map_err(|error| CommandFailure::failed("cannot set up the HTTP client", chain(&error)))?;
        let base = url.trim_end_matches('/').to_owned();
        Ok(Self { http, base, token: access.bearer.header()?, retry })
    }

    /// Sends a request, with retries. Returns the successful response with its body unread.
    ///
    /// # Errors
    /// The last attempt's error. Any status of 400 or above is an error.
    pub(crate) async fn send(&self, request: &ApiRequest) -> Result<reqwest::Response, CommandFailure> {
        let mut attempt = 0;
        loop {
            let (failure, retry_after) = match self.send_once(request).await {
                Ok(response) => return Ok(response),
                Err(AttemptError::Permanent(failure)) => return Err(failure),
                Err(AttemptError::Retryable(failure, retry_after)) => (failure, retry_after),
            };
            attempt += 1;
            if attempt >= self.retry.attempts {
                return Err(failure);
            }
            tokio::time::sleep(self.retry.pause(attempt - 1, retry_after)).await;
        }
    }

    /// Sends a request and reads the whole response, at most 64 MiB.
    ///
    /// # Errors
    /// As [`DaemonClient::send`], and if the response is truncated or too large.
    pub(crate) async fn fetch_body(&self, request: &ApiRequest) -> Result<(HeaderMap, Vec<u8>), CommandFailure> {
        let response = self.send(request).await?;
        let headers = response.headers().clone();
        let (body, is_complete) = read_bounded(response, DOCUMENT_BYTES_MAX).await.map_err(|error| self.broke_off(&error))?;
        if is_complete { Ok((headers, body)) } else { Err(CommandFailure::failed("the response is too large", "more than 64 MiB")) }
    }

    /// Sends a request and parses the response as JSON. An empty body is null.
    ///
    /// # Errors
    /// As [`DaemonClient::fetch_body`], and if the body is not JSON.
    pub(crate) async fn json(&self, request: &ApiRequest) -> Result<Value, CommandFailure> {
        let (_, body) = self.fetch_body(request).await?;
        if body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&body)
            .map_err(|error| CommandFailure::failed(format!("{}{} did not respond with JSON", self.base, request.path), error.to_string()))
    }

    /// The error for a response whose body could not be read to the end.
    pub(crate) fn broke_off(&self, error: &reqwest::Error) -> CommandFailure {
        CommandFailure::new(ExitReason::Unreachable, format!("the response from {} was interrupted", self.base), chain(error))
    }

    #[expect(clippy::result_large_err, reason = "one per HTTP request")]
    async fn send_once(&self, request: &ApiRequest) -> Result<reqwest::Response, AttemptError> {
        let mut builder =
            self.http.request(request.method.clone(), format!("{}{}", self.base, request.path)).headers(request.headers.clone());
        if let Some(token) = &self.token {
            builder = builder.header(AUTHORIZATION, token.clone());
        }
        builder = match &request.payload {
            RequestPayload::Empty => builder,
            RequestPayload::Bytes(bytes) => builder.body(bytes.clone()),
            RequestPayload::File(path) => with_file(builder, path).await.map_err(AttemptError::Permanent)?,
        };
        match builder.send().await {
            Ok(response) if response.status().is_client_error() || response.status().is_server_error() => {
                Err(classify_error_response(response).await)
            }
            Ok(response) => Ok(response),
            Err(error) => Err(self.classify_send_error(request, &error)),
        }
    }

    fn classify_send_error(&self, request: &ApiRequest, error: &reqwest::Error) -> AttemptError {
        if error.is_builder() {
            return AttemptError::Permanent(CommandFailure::new(
                ExitReason::Usage,
                format!("cannot send a request to {}", self.base),
                chain(error),
            ));
        }
        if let Some(failure) = protocol_mismatch(&self.base, error) {
            return AttemptError::Permanent(failure);
        }
        let failure = if error.is_connect() || !request.is_write() {
            CommandFailure::new(ExitReason::Unreachable, format!("cannot reach a daemon at {}", self.base), chain(error))
                .advise("Check that it is running, or set its address with --url or --admin-url (ISOCHRONE_URL, ISOCHRONE_ADMIN_URL).")
        } else {
            CommandFailure::new(ExitReason::OutcomeUnknown, format!("{} accepted the request but did not respond", self.base), chain(error))
                .advise("It may have been applied. Retry with the same --idempotency-key, or check the result.")
        };
        AttemptError::Retryable(failure, None)
    }
}

async fn classify_error_response(response: reqwest::Response) -> AttemptError {
    let status = response.status();
    let retry_after =
        response.headers().get(RETRY_AFTER).and_then(|v| v.to_str().ok()).and_then(|v| v.parse().ok()).map(Duration::from_secs);
    let body = read_bounded(response, PROBLEM_BYTES_MAX).await.map(|(body, _)| body).unwrap_or_default();
    let failure = CommandFailure::from_response(status.as_u16(), &body);
    let declared = failure.problem.as_ref().and_then(|problem| problem["retryable"].as_bool());
    let is_retryable = declared.unwrap_or(matches!(
        status,
        StatusCode::TOO_MANY_REQUESTS | StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT
    ));
    if is_retryable { AttemptError::Retryable(failure, retry_after) } else { AttemptError::Permanent(failure) }
}

/// Reads up to `bytes_max` of a body. The flag is true if that was the whole body.
async fn read_bounded(mut response: reqwest::Response, bytes_max: usize) -> Result<(Vec<u8>, bool), reqwest::Error> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        let remaining = bytes_max - body.len();
        body.extend_from_slice(&chunk[..chunk.len().min(remaining)]);
        if chunk.len() > remaining {
            return Ok((body, false));
        }
    }
    Ok((body, true))
}

/// Streams a file as the body, up to its current length. If the file shrinks meanwhile, the attempt fails and nothing is stored.
async fn with_file(request: reqwest::RequestBuilder, path: &Path) -> Result<reqwest::RequestBuilder, CommandFailure> {
    let unreadable = |error| CommandFailure::file("read", path, &error);
    let file = tokio::fs::File::open(path).await.map_err(unreadable)?;
    let metadata = file.metadata().await.map_err(unreadable)?;
    if metadata.is_dir() {
        return Err(unreadable(std::io::ErrorKind::IsADirectory.into()));
    }
    let length = metadata.len();
    let chunks = stream::try_unfold((file, length), |(mut file, left)| async move {
        let mut chunk = vec![0; CHUNK_BYTES.min(usize::try_from(left).unwrap_or(CHUNK_BYTES))];
        if chunk.is_empty() {
            return Ok::<_, std::io::Error>(None);
        }
        let count = file.read(&mut chunk).await?;
        if count == 0 {
            return Err(std::io::Error::other("the file shrank while it was read"));
        }
        chunk.truncate(count);
        Ok(Some((Bytes::from(chunk), (file, left - count as u64))))
    });
    Ok(request.header(CONTENT_LENGTH, length).body(reqwest::Body::wrap_stream(chunks)))
}

fn certificates(path: &Path) -> Result<Vec<reqwest::Certificate>, CommandFailure> {
    let pem = std::fs::read(path).map_err(|error| CommandFailure::file("read the CA certificates in", path, &error))?;
    let wrong = |why: String| CommandFailure::new(ExitReason::Usage, format!("{} has no CA certificate", path.display()), why);
    let found = isochrone_pem::certificates(&pem).map_err(|fault| wrong(fault.to_string()))?;
    found.iter().map(|der| reqwest::Certificate::from_der(der).map_err(|error| wrong(chain(&error)))).collect()
}

/// Formats an error with all its causes, because reqwest's own message usually omits the useful part.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.contains(&next) {
            text = format!("{text}: {next}");
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_and_are_bounded() {
        let retry = RetryPatience::of(8);
        for attempt in 0..100 {
            let pause = retry.pause(attempt, None);
            assert!(pause <= retry.pause_max);
            assert!(pause >= retry.pause_first / 2);
        }
        assert!(retry.pause(0, Some(Duration::from_secs(3600))) <= retry.pause_max);
        assert!(retry.pause(0, Some(Duration::from_secs(1))) >= Duration::from_millis(500));
    }
}
