//! A name's state, for operators.

use serde::{Deserialize, Serialize};

/// What clients get for a name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CertificateState {
    /// A certificate that has not expired.
    Valid,
    /// A certificate that has expired.
    Expired,
    /// No certificate yet.
    #[default]
    #[serde(other)]
    Missing,
}

/// One name, as this daemon knows it. Times are seconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CertificateStatus {
    /// The name or wildcard.
    pub name: String,
    /// What clients get.
    pub state: CertificateState,
    /// Whether it was first requested by a client.
    pub on_demand: bool,
    /// The directory URL of the certificate's CA.
    pub issuer: Option<String>,
    /// The certificate's serial number, in hexadecimal.
    pub serial: Option<String>,
    /// The start of the certificate's validity.
    pub not_before: Option<i64>,
    /// Its end.
    pub not_after: Option<i64>,
    /// When its renewal starts.
    pub renew_at: Option<i64>,
    /// Why the last attempt failed, or why none can be made.
    pub error: Option<String>,
    /// When the next attempt is made after a failure.
    pub retry_at: Option<i64>,
}
