//! The retry rules. A request that may have run is retried only if its method is idempotent.
//!
//! | what happened | what is retried |
//! |---|---|
//! | no connection | any request, at the next upstream |
//! | the upstream refused the request, or was never sent it | any request, over a new connection |
//! | a reused connection failed before any response byte | idempotent requests, once, over a new connection |
//! | 502, 503, 504 | GET and HEAD, where `retry_on_5xx` is set |
//! | anything else | nothing |

use std::sync::atomic::{AtomicI64, Ordering};

use http::{Method, StatusCode};

use super::error::ExchangeError;

/// Requests that pay for one retry.
const REQUESTS_PER_RETRY: i64 = 5;
/// The initial and largest balance, in retries.
const RETRIES_MAX: i64 = 20;

/// Whether sending a request twice has the same effect as sending it once (RFC 9110 section 9.2.2).
pub(super) fn is_idempotent(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD | Method::PUT | Method::DELETE | Method::OPTIONS | Method::TRACE)
}

/// Whether the request may be retried on a new connection to the same upstream.
pub(super) fn may_retry_on_new_connection(error: &ExchangeError, is_reused: bool, is_idempotent: bool) -> bool {
    match error {
        ExchangeError::NotSent(_) => true,
        ExchangeError::NoResponse(_) => is_reused && is_idempotent,
        _ => false,
    }
}

/// Whether another upstream may have a better response.
pub(super) fn is_retryable_status(method: &Method, status: StatusCode) -> bool {
    let is_upstream_trouble = matches!(status, StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT);
    is_upstream_trouble && matches!(*method, Method::GET | Method::HEAD)
}

/// Limits retries to a fifth of all requests, so that they cannot multiply an overload.
#[derive(Debug)]
pub(super) struct UpstreamRetryBudget(AtomicI64);

impl UpstreamRetryBudget {
    pub(super) fn new() -> Self {
        Self(AtomicI64::new(RETRIES_MAX * REQUESTS_PER_RETRY))
    }

    /// Credits one request.
    pub(super) fn earn(&self) {
        if self.0.load(Ordering::Relaxed) < RETRIES_MAX * REQUESTS_PER_RETRY {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Pays for a retry, if the balance allows it.
    pub(super) fn spend(&self) -> bool {
        let left = |saved| (saved >= REQUESTS_PER_RETRY).then(|| saved - REQUESTS_PER_RETRY);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, left).is_ok()
    }

    /// Pays for a retry after an idle connection had died, which is always allowed. While the balance is negative, requests use new
    /// connections and so need no such retry.
    pub(super) fn owe(&self) {
        self.0.fetch_sub(REQUESTS_PER_RETRY, Ordering::Relaxed);
    }

    pub(super) fn is_in_debt(&self) -> bool {
        self.0.load(Ordering::Relaxed) < 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unsent_or_idempotent_requests_are_retried() {
        let text = String::new;
        let cases = [
            (ExchangeError::NotSent(text()), [true; 4]),
            (ExchangeError::NoResponse(text()), [true, false, false, false]),
            (ExchangeError::Reset(text()), [false; 4]),
            (ExchangeError::Invalid(text()), [false; 4]),
            (ExchangeError::Client(text()), [false; 4]),
            (ExchangeError::Timeout, [false; 4]),
        ];
        for (error, expected) in cases {
            let verdicts = [(true, true), (true, false), (false, true), (false, false)]
                .map(|(is_reused, is_idempotent)| may_retry_on_new_connection(&error, is_reused, is_idempotent));
            assert_eq!(verdicts, expected, "{error:?}");
        }
        assert!(!is_idempotent(&Method::POST) && !is_idempotent(&Method::PATCH) && !is_idempotent(&Method::from_bytes(b"PURGE").unwrap()));
        assert!(is_retryable_status(&Method::GET, StatusCode::BAD_GATEWAY) && !is_retryable_status(&Method::PUT, StatusCode::BAD_GATEWAY));
        assert!(!is_retryable_status(&Method::GET, StatusCode::INTERNAL_SERVER_ERROR));
    }

    #[test]
    fn at_most_a_fifth_of_all_requests_are_retried() {
        let budget = UpstreamRetryBudget::new();
        let retried = (0..10_000).filter(|_| {
            budget.earn();
            budget.spend()
        });
        let retried = retried.count();
        assert!((2000..=2000 + RETRIES_MAX as usize).contains(&retried), "{retried}");
        budget.owe();
        assert!(budget.is_in_debt());
    }
}
