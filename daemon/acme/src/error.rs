//! Why an order did not end with a certificate, classified by what to do next.

use instant_acme::Problem;

use crate::StoreError;

const PROBLEM_PREFIX: &str = "urn:ietf:params:acme:error:";

#[derive(Debug, thiserror::Error)]
pub(crate) enum OrderError {
    /// The CA is down or refuses the account, so all names have to wait.
    #[error("{0}")]
    Ca(String),
    /// The CA has lost or deactivated the account.
    #[error("{0}")]
    AccountGone(String),
    /// A rate limit, which may be for this name, its domain or the account.
    #[error("{0}")]
    RateLimited(String),
    /// This name cannot be validated or is not allowed.
    #[error("{0}")]
    Name(String),
    /// The CA has failed on an order that it had just created or returned. It may be down, or fail only for this name.
    #[error("{0}")]
    Interrupted(String),
    /// The CA has rejected several nonces in a row. The order can continue at once (RFC 8555 section 6.5).
    #[error("the CA keeps rejecting its own nonces")]
    BadNonce,
    /// Nothing is wrong with the name or the CA, and nothing is recorded.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl OrderError {
    /// The same error, for a step that does not depend on the name.
    pub(crate) fn of_ca(self) -> Self {
        match self {
            Self::Name(reason) | Self::RateLimited(reason) => Self::Ca(reason),
            other => other,
        }
    }

    /// The same error, for a step of an existing order. If the CA is down, the first step of the next attempt shows that.
    pub(crate) fn of_order(self) -> Self {
        match self {
            Self::Ca(reason) => Self::Interrupted(reason),
            other => other,
        }
    }
}

impl From<instant_acme::Error> for OrderError {
    fn from(error: instant_acme::Error) -> Self {
        let problem = match error {
            instant_acme::Error::Api(problem) => problem,
            instant_acme::Error::Json(error) => return Self::Ca(format!("its response is not ACME: {error}")),
            other => return Self::Ca(other.to_string()),
        };
        let reason = describe(&problem);
        match kind(&problem) {
            "badNonce" => Self::BadNonce,
            "accountDoesNotExist" => Self::AccountGone(reason),
            "rateLimited" => Self::RateLimited(reason),
            "serverInternal" | "userActionRequired" | "externalAccountRequired" => Self::Ca(reason),
            _ if problem.status.is_some_and(|status| status >= 500) => Self::Ca(reason),
            _ => Self::Name(reason),
        }
    }
}

pub(crate) fn kind(problem: &Problem) -> &str {
    problem.r#type.as_deref().map_or("unknown", |kind| kind.strip_prefix(PROBLEM_PREFIX).unwrap_or(kind))
}

/// A problem document as one sentence.
pub(crate) fn describe(problem: &Problem) -> String {
    let details = problem.detail.iter().chain(problem.subproblems.iter().filter_map(|part| part.detail.as_ref()));
    format!("{} ({})", details.map(String::as_str).collect::<Vec<_>>().join("; "), kind(problem))
}
