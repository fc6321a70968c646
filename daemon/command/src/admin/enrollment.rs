//! Join tokens, and the first certificate of a new daemon (rule M15).

use futures_util::future::BoxFuture;
use isochrone_ident::Region;
use serde::{Deserialize, Serialize};

use super::OperatorRefusal;

/// The body of `PUT /v1/admin/join-token`. The secret itself stays with the caller.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NewJoinToken {
    /// SHA-256 of the token's secret, in base64.
    pub sha256: String,
    /// How long the token is valid, by the daemon's clock.
    pub ttl_seconds: u64,
}

/// The response to [`NewJoinToken`]: what the caller needs to complete the token.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JoinTarget {
    /// When the token expires, in seconds since 1970.
    pub expires_at: u64,
    /// The cluster's CA certificates, each as DER in base64.
    pub ca: Vec<String>,
    /// This daemon's advertised peer address.
    pub peer_address: String,
}

/// The body of `POST /v1/join`. It names no node id, because the cluster chooses that.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EnrollRequest {
    /// The join token's secret.
    pub secret: String,
    /// The new daemon's region.
    pub region: Region,
    /// The new daemon's public key: a DER `SubjectPublicKeyInfo` in base64.
    pub public_key: String,
}

impl std::fmt::Debug for EnrollRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EnrollRequest").field("region", &self.region).finish_non_exhaustive()
    }
}

/// The response to [`EnrollRequest`]. It contains no secret.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Enrollment {
    /// The new daemon's certificate chain, as PEM.
    pub chain: String,
    /// The cluster's CA certificates, each as DER in base64.
    pub ca: Vec<String>,
    /// Peer addresses of members, for `peer.join`.
    pub seeds: Vec<String>,
}

/// Why no certificate was issued to a joining machine.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EnrollError {
    /// The secret does not match the current token.
    #[error("the join token is wrong, or was revoked or replaced by a newer one")]
    UnknownToken,
    /// The secret matches, but the token has expired.
    #[error("the join token has expired")]
    Expired,
    /// The daemon cannot check the token or cannot sign.
    #[error(transparent)]
    Refused(#[from] OperatorRefusal),
}

/// Keeps the cluster's join token, and issues first certificates to the machines that present it.
pub trait EnrollmentOperator: Send + Sync {
    /// Makes this the cluster's only join token. It fails if this daemon cannot sign certificates.
    fn set_join_token(&self, token: NewJoinToken) -> BoxFuture<'_, Result<JoinTarget, OperatorRefusal>>;

    /// Deletes the join token, if there is one.
    fn revoke_join_token(&self) -> BoxFuture<'_, Result<(), OperatorRefusal>>;

    /// Checks the secret, and signs the public key under a new node id.
    fn enroll(&self, request: EnrollRequest) -> BoxFuture<'_, Result<Enrollment, EnrollError>>;
}
