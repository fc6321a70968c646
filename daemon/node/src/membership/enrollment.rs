//! M15. Issues a new daemon's first certificates in exchange for the join token, and renews the one for HTTPS.
//!
//! The cluster has at most one join token. Its hash is a strong key beside the issuer, so a revocation applies at once on every daemon.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use isochrone_command::admin::{EnrollError, EnrollRequest, Enrollment, JoinTarget, NewJoinToken, OperatorRefusal};
use isochrone_gossip::certs::BACKDATED;
use isochrone_gossip::{Call, PeerBytes, PeerIdentity, Refused, SealKey, SealedIssuer, SignError};
use isochrone_ident::NodeId;
use isochrone_quorum::Registers;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::renewal::{RenewalContext, RenewalError};
use crate::wire;

/// The token's key in the namespace of secrets.
const JOIN_TOKEN: &str = "join-token";
const TTL_SECONDS_MAX: u64 = 30 * 86_400;
/// Only members get renewals (M10), so a certificate that is never used to join soon expires. With this lifetime it is half expired when it
/// is issued, and a new member renews it at its first check.
const FIRST_CERTIFICATE: Duration = BACKDATED;
/// The same holds for HTTPS certificates, whose names the cluster cannot check.
const FIRST_HTTPS_CERTIFICATE: Duration = Duration::from_secs(2 * 86_400);
const RENEWED_HTTPS_CERTIFICATE: Duration = Duration::from_secs(28 * 86_400);
/// Well below the limit of `peer.join`.
const SEEDS_MAX: usize = 16;

/// The stored join token. Its JSON form is part of the format.
#[derive(Serialize, Deserialize)]
struct StoredJoinToken {
    /// In base64.
    sha256: String,
    /// In seconds since 1970.
    expires_at: u64,
}

impl<R: Registers> RenewalContext<'_, R> {
    pub(crate) async fn set_join_token(self, token: NewJoinToken) -> Result<JoinTarget, OperatorRefusal> {
        let NewJoinToken { sha256, ttl_seconds } = token;
        if !(1..=TTL_SECONDS_MAX).contains(&ttl_seconds) {
            return Err(OperatorRefusal::Invalid(format!("a join token lasts from 1 second to 30 days, not {ttl_seconds} seconds")));
        }
        if !STANDARD.decode(&sha256).is_ok_and(|hash| hash.len() == 32) {
            return Err(OperatorRefusal::Invalid("`sha256` must be 32 bytes in base64".to_owned()));
        }
        self.signer().await?;
        let (ca, expires_at) = (self.ca()?, self.now_seconds() + ttl_seconds);
        self.write_secret(JOIN_TOKEN, Some(serde_json::json!(StoredJoinToken { sha256, expires_at }).to_string().into())).await?;
        tracing::info!(expires_at, "created a join token");
        let me = self.mesh.me().identity.node;
        let peer_address = self.council.state().members.get(&me).map(|member| member.address.clone()).unwrap_or_default();
        Ok(JoinTarget { expires_at, ca, peer_address })
    }

    pub(crate) async fn revoke_join_token(self) -> Result<(), OperatorRefusal> {
        self.write_secret(JOIN_TOKEN, None).await?;
        tracing::info!("revoked the join token");
        Ok(())
    }

    pub(crate) async fn enroll(self, request: EnrollRequest) -> Result<Enrollment, EnrollError> {
        self.check_join_token(&request.secret).await?;
        Ok(self.issue(request).await?)
    }

    /// Returns an HTTPS certificate chain for a machine that joins. `None` if renewal was delegated by an earlier release. Without
    /// `is_renewable` the machine may run a release that never renews it, so it lasts as long as the CA.
    pub(crate) async fn certify_https(
        self,
        secret: &str,
        names: &[String],
        public_key: &[u8],
        is_renewable: bool,
    ) -> Result<Option<String>, EnrollError> {
        self.check_join_token(secret).await?;
        let chain = self.sign_https(names, public_key, if is_renewable { FIRST_HTTPS_CERTIFICATE } else { Duration::MAX }).await?;
        if chain.is_some() {
            tracing::info!(?names, "issued a certificate for HTTPS in exchange for the join token");
        }
        Ok(chain)
    }

    async fn sign_https(&self, names: &[String], public_key: &[u8], lifetime: Duration) -> Result<Option<String>, OperatorRefusal> {
        let (issuer, seal) = self.signer().await?;
        let chain = issuer.sign_https_for(&seal, names, public_key, self.registers.now(), lifetime);
        chain.map_err(|error| OperatorRefusal::Invalid(error.to_string()))
    }

    /// Serves [`wire::RENEW_HTTPS`].
    pub(crate) async fn serve_https_renewal(self, from: &PeerIdentity, request: &PeerBytes) -> Result<Bytes, Refused> {
        let refused = |error: &dyn std::fmt::Display| Refused(error.to_string());
        self.check_is_member(from).map_err(|error| refused(&error))?;
        let (names, public_key): (Vec<String>, Vec<u8>) = wire::read(request).map_err(|error| refused(&error))?;
        let chain = self.sign_https(&names, &public_key, RENEWED_HTTPS_CERTIFICATE).await.map_err(|error| refused(&error))?;
        let chain = chain.ok_or_else(|| refused(&"the cluster has no CA for HTTPS: run `isochrone certs delegate`"))?;
        tracing::info!(member = %from, ?names, "signed an HTTPS certificate");
        Ok(chain.into())
    }

    /// Requests an HTTPS certificate from each member in turn, starting with the nearest.
    pub(crate) async fn renew_https(self, names: &[String], public_key: &[u8]) -> Result<Bytes, OperatorRefusal> {
        let mut failures = Vec::new();
        for node in self.mesh.rank(&Vec::from_iter(self.council.state().members.keys().copied())) {
            match self.mesh.call(node, Call::new(wire::RENEW_HTTPS, wire::encode(&(names, public_key)), self.deadline)).await {
                Ok(chain) => return Ok(chain),
                Err(error) => failures.push(format!("node {:.8}: {error}", node.to_string())),
            }
        }
        Err(RenewalError::NoSigner(failures).into())
    }

    async fn check_join_token(&self, secret: &str) -> Result<(), EnrollError> {
        let stored = self.read_secret(JOIN_TOKEN).await.map_err(OperatorRefusal::from)?;
        let stored = stored.and_then(|bytes| serde_json::from_slice::<StoredJoinToken>(&bytes).ok());
        // Hashes are compared, so the time that it takes reveals nothing about the secret.
        let presented = STANDARD.encode(Sha256::digest(secret.as_bytes()));
        let token = stored.filter(|token| token.sha256 == presented).ok_or(EnrollError::UnknownToken)?;
        if self.now_seconds() >= token.expires_at {
            return Err(EnrollError::Expired);
        }
        Ok(())
    }

    async fn issue(&self, request: EnrollRequest) -> Result<Enrollment, OperatorRefusal> {
        let ((issuer, seal), ca) = (self.signer().await?, self.ca()?);
        let (state, node) = (self.council.state(), NodeId(self.registers.draw()));
        if state.members.contains_key(&node) || state.removed.contains_key(&node) {
            return Err(OperatorRefusal::Conflict(format!("the random node id {node} is taken: try again")));
        }
        let identity = PeerIdentity { cluster: self.mesh.me().identity.cluster.clone(), region: request.region, node };
        let public_key = STANDARD.decode(&request.public_key).unwrap_or_default();
        let chain =
            issuer.sign_for(&seal, &identity, &public_key, self.registers.now(), FIRST_CERTIFICATE).map_err(|error| match error {
                SignError::PublicKey => OperatorRefusal::Invalid(error.to_string()),
                _ => OperatorRefusal::Conflict(error.to_string()),
            })?;
        tracing::info!(daemon = %identity, "issued a certificate in exchange for the join token");
        Ok(Enrollment { chain, ca, seeds: state.members.values().take(SEEDS_MAX).map(|member| member.address.clone()).collect() })
    }

    async fn signer(&self) -> Result<(SealedIssuer, SealKey), OperatorRefusal> {
        let issuer = self.issuer().await?.ok_or(RenewalError::NotDelegated)?;
        let seal = self.seal().map_err(|error| {
            OperatorRefusal::Conflict(format!("this daemon cannot sign certificates, so use one that has seal.key: {error}"))
        })?;
        issuer.check(&seal, self.registers.now()).map_err(RenewalError::from)?;
        Ok((issuer, seal))
    }

    fn ca(&self) -> Result<Vec<String>, OperatorRefusal> {
        let bundle: Vec<String> = self.mesh.ca_certificates().iter().map(|der| STANDARD.encode(der)).collect();
        if bundle.is_empty() {
            Err(OperatorRefusal::Conflict("this daemon cannot read the file in `peer.ca`".to_owned()))
        } else {
            Ok(bundle)
        }
    }

    fn now_seconds(&self) -> u64 {
        self.registers.now().millis() / 1000
    }
}
