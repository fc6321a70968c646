//! Saga steps that make HTTP calls.

use std::sync::OnceLock;

use bytes::Bytes;
use http::StatusCode;
use http::header::RETRY_AFTER;
use isochrone_command::{HttpCall, StepResult};
use isochrone_quorum::StepOutcome;
use reqwest::{Client, Method, Response, Url};

use super::stored;
use crate::options::SagaOptions;

/// The maximum size of a response body that is stored.
const RESPONSE_BYTES_MAX: usize = 4 << 10;

/// Makes the HTTP calls. Clients are built on first use, because building one loads the system's root certificates.
#[derive(Debug, Default)]
pub(super) struct HttpCaller {
    plain: OnceLock<Result<Client, String>>,
    tls: OnceLock<Result<Client, String>>,
}

impl HttpCaller {
    fn client(&self, is_tls: bool) -> Result<&Client, String> {
        let held = if is_tls { &self.tls } else { &self.plain };
        let made = held.get_or_init(|| {
            isochrone_crypto::install_provider();
            let builder = Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none()).pool_max_idle_per_host(4);
            // Plain HTTP needs no root certificates, and must work on a machine that has none.
            let builder = if is_tls { builder } else { builder.tls_certs_only([]) };
            builder.build().map_err(|error| format!("the HTTP client cannot be set up: {error}"))
        });
        made.as_ref().map_err(Clone::clone)
    }

    /// Makes one attempt. `key` is the same in every attempt, so that the server can detect retries.
    pub(super) async fn call(&self, call: &HttpCall, key: &str, options: &SagaOptions) -> StepOutcome {
        let refused = |why: String| StepOutcome::Refused(why.into());
        let (Ok(url), Ok(method)) = (Url::parse(&call.url), Method::from_bytes(call.method.as_bytes())) else {
            return refused("it is no call that can be made".to_owned());
        };
        // An earlier release without this limit may have stored the step.
        if call.headers.len() > HttpCall::HEADERS_MAX {
            return refused(format!("a call has at most {} headers", HttpCall::HEADERS_MAX));
        }
        // Both URL parsers must agree on the host and port.
        let place = url.host_str().zip(url.port_or_known_default()).map(|(host, port)| format!("{host}:{port}"));
        if !call.is_allowed(&options.http_hosts) || place != call.host() {
            return refused(format!(
                "`sagas.http_hosts` of the daemon that drives the saga does not list `{}`",
                call.host().unwrap_or_default()
            ));
        }
        let client = match self.client(url.scheme() == "https") {
            Ok(client) => client,
            Err(why) => return StepOutcome::Later(why.into()),
        };
        let key = if options.http_key_quoted { format!("\"{key}\"") } else { key.to_owned() };
        let mut request = client.request(method, url).timeout(options.http_timeout).header("idempotency-key", key).body(call.body.clone());
        for (name, value) in &call.headers {
            request = request.header(name.as_ref(), value.as_bytes());
        }
        match request.send().await {
            Ok(response) => classify_response(response).await,
            Err(error) if error.is_connect() => StepOutcome::Later(format!("no connection: {}", chain(&error)).into()),
            Err(error) => StepOutcome::Unknown(chain(&error).into()),
        }
    }
}

/// Classifies a response. A 2xx completes the step, transient errors are retried, and any other status rejects it.
///
/// The transient errors are 408, 425, 429, any 5xx, and a 409 with `Retry-After`, which a server may send while it still handles the first
/// attempt.
async fn classify_response(response: Response) -> StepOutcome {
    let status = response.status();
    let is_transient = match status {
        StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_EARLY | StatusCode::TOO_MANY_REQUESTS => true,
        StatusCode::CONFLICT => response.headers().contains_key(RETRY_AFTER),
        status => status.is_server_error(),
    };
    if status.is_success() {
        let result = StepResult::Answer { status: status.as_u16(), body: short_body(response).await };
        return StepOutcome::Done(stored::encode_result(&result));
    }
    let why = format!("the answer was {status}").into();
    if is_transient { StepOutcome::Unknown(why) } else { StepOutcome::Refused(why) }
}

/// Reads the response body, if it is small enough. The status alone decides the step's outcome, so a read error only loses the body.
async fn short_body(mut response: Response) -> Option<Bytes> {
    let mut body = Vec::new();
    while let Some(piece) = response.chunk().await.ok()? {
        if body.len() + piece.len() > RESPONSE_BYTES_MAX {
            return None;
        }
        body.extend_from_slice(&piece);
    }
    Some(body.into())
}

/// Formats an error with its causes.
fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const SOON: Duration = Duration::from_secs(20);

    /// Starts a server that sends `response` on every connection and records the requests.
    async fn server(response: &'static str) -> (String, Arc<Mutex<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let (address, received) = (listener.local_addr().expect("it listens").to_string(), Arc::new(Mutex::new(String::new())));
        let heard = Arc::clone(&received);
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut head = vec![0; 4096];
                let count = stream.read(&mut head).await.unwrap_or(0);
                heard.lock().expect("no panic").push_str(&String::from_utf8_lossy(&head[..count]));
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        (address, received)
    }

    fn to(host: &str) -> HttpCall {
        let headers = vec![("x-a".into(), "b".into())];
        HttpCall { method: "POST".into(), url: format!("http://{host}/pay?c").into(), headers, body: Bytes::from_static(b"ten") }
    }

    fn calling(host: &str) -> SagaOptions {
        SagaOptions { http_hosts: vec![host.to_owned()], http_timeout: SOON, ..SagaOptions::default() }
    }

    async fn outcome(response: &'static str) -> StepOutcome {
        let (host, _) = server(response).await;
        HttpCaller::default().call(&to(&host), "k", &calling(&host)).await
    }

    #[tokio::test]
    async fn a_call_sends_its_idempotency_key_and_stores_the_response() {
        let (host, received) = server("HTTP/1.1 201 Created\r\ncontent-length: 2\r\nconnection: close\r\n\r\nok").await;
        let done = HttpCaller::default().call(&to(&host), "saga-7-0-do", &calling(&host)).await;
        let expected = StepResult::Answer { status: 201, body: Some(Bytes::from_static(b"ok")) };
        assert_eq!(done, StepOutcome::Done(stored::encode_result(&expected)));
        let received = received.lock().expect("no panic").to_ascii_lowercase();
        assert!(received.starts_with("post /pay?c http/1.1\r\n") && received.ends_with("ten"), "{received}");
        assert!(received.contains("idempotency-key: saga-7-0-do\r\n") && received.contains("x-a: b\r\n"), "{received}");
    }

    #[tokio::test]
    async fn the_key_is_quoted_if_configured() {
        let (host, received) = server("HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").await;
        let quoted = SagaOptions { http_key_quoted: true, ..calling(&host) };
        assert_matches!(HttpCaller::default().call(&to(&host), "saga-7-0-do", &quoted).await, StepOutcome::Done(_));
        let received = received.lock().expect("no panic").to_ascii_lowercase();
        assert!(received.contains("idempotency-key: \"saga-7-0-do\"\r\n"), "{received}");
    }

    #[tokio::test]
    async fn transient_errors_are_retried_and_others_reject_the_step() {
        for passing in ["503 Busy", "429 Wait", "408 Late", "409 Conflict\r\nretry-after: 1"] {
            let response = format!("HTTP/1.1 {passing}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").leak();
            assert_matches!(outcome(response).await, StepOutcome::Unknown(_), "{passing}");
        }
        for refused in ["402 Pay", "409 Conflict", "302 Found\r\nlocation: http://127.0.0.1:1/"] {
            let response = format!("HTTP/1.1 {refused}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").leak();
            assert_matches!(outcome(response).await, StepOutcome::Refused(_), "{refused}");
        }
        assert_matches!(outcome("").await, StepOutcome::Unknown(_), "a connection that closes without a response");
    }

    #[tokio::test]
    async fn an_unlisted_host_is_not_called_and_a_refused_connection_is_retried() {
        let (host, received) = server("").await;
        assert_matches!(HttpCaller::default().call(&to(&host), "k", &SagaOptions::default()).await, StepOutcome::Refused(_));
        assert!(received.lock().expect("no panic").is_empty());
        let nobody = "127.0.0.1:1".to_owned();
        assert_matches!(HttpCaller::default().call(&to(&nobody), "k", &calling(&nobody)).await, StepOutcome::Later(_));
    }
}
