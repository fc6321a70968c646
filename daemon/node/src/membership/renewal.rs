//! Automatic renewal of the daemons' certificates by the cluster (rule M10).
//!
//! ```text
//!   half expired ──> a new key ──RENEW: the public key──> a member with the seal key ──reads──> the sealed issuer, a strong key
//!   written to disk, then used <── a chain for the identity that the connection has authenticated
//! ```
//!
//! The issuer is stored in a namespace that no cluster file can declare, so no client request can reach it.

use std::time::Duration;

use bytes::Bytes;
use isochrone_command::admin::{OperatorRefusal, RenewalOrder, RenewalReport};
use isochrone_council::{Council, run_long};
use isochrone_gossip::certs::{self, IssueError};
use isochrone_gossip::{AdoptError, Call, CallError, Mesh, PeerIdentity, Refused, RenewalKey, SealKey, SealedIssuer, SignError};
use isochrone_ident::{Key, Namespace, NodeId};
use isochrone_quorum::{Act, Change, Content, Expect, KeyName, Outcome, Proposal, ProposalKind, Registers, RequestId, Value, Verdict};
use serde::{Deserialize, Serialize};

use crate::wire;

/// The retry window of a write of a secret, in milliseconds (Q11).
const WRITE_WINDOW_MS: u64 = 10_000;

/// The issuer's key in the namespace of secrets.
const ISSUER: &str = "issuer";

/// Why a certificate was not renewed. The current one stays in use.
#[derive(Debug, thiserror::Error)]
pub(super) enum RenewalError {
    #[error("certificate renewal is not delegated to the cluster: enable it with `isochrone certs delegate`")]
    NotDelegated,
    #[error("the {0} cannot be read, because too few of its replicas respond")]
    NoQuorum(&'static str),
    #[error("invalid sealed issuer: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("the seal key {path} cannot be used: {why}")]
    NoSeal { path: String, why: String },
    #[error("node {0} is not a member")]
    NoMember(NodeId),
    #[error("no daemon could sign; copy seal.key next to the peer key on two or more daemons ({})", .0.join("; "))]
    NoSigner(Vec<String>),
    #[error(transparent)]
    Key(#[from] IssueError),
    #[error(transparent)]
    Sign(#[from] SignError),
    #[error(transparent)]
    Adopt(#[from] AdoptError),
}

impl From<RenewalError> for OperatorRefusal {
    fn from(error: RenewalError) -> Self {
        match error {
            RenewalError::NoQuorum(_) => Self::NoQuorum(error.to_string()),
            RenewalError::Malformed(_) => Self::Invalid(error.to_string()),
            _ => Self::Conflict(error.to_string()),
        }
    }
}

/// Whether a daemon can sign renewed certificates, or why it cannot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SigningState {
    /// Renewal is not delegated to the cluster.
    NotDelegated,
    /// It can sign.
    Signer,
    /// It has no readable seal key. This is normal as long as other members have one.
    NoSealKey,
    /// Its seal key does not decrypt the issuer.
    WrongSealKey,
    /// The issuer expires before a new certificate would.
    IssuerExpiring,
    /// The issuer's CA is not in this daemon's `peer.ca`.
    UntrustedIssuer,
    /// The issuer could not be read, or the daemon's release does not report this state.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The parts of a node that renewal uses.
pub(crate) struct RenewalContext<'a, R> {
    pub(crate) registers: &'a R,
    pub(crate) mesh: &'a Mesh,
    pub(crate) council: &'a Council,
    /// The timeout for one call.
    pub(crate) deadline: Duration,
}

fn secret_key(name: &'static str) -> KeyName {
    let namespace = Namespace::new("isochrone-secrets").expect("a name within the rule");
    KeyName { namespace, key: Key::new(name.to_owned()).expect("a short key") }
}

impl<R: Registers> RenewalContext<'_, R> {
    /// Renews this daemon's certificate whenever half of its lifetime has passed. Expiry warnings start later than that, so they indicate
    /// that renewal has failed.
    pub(crate) async fn keep_renewed(self) {
        let Some(options) = self.mesh.renewal() else { return };
        let mut last_error = String::new();
        loop {
            tokio::time::sleep(options.check_every).await;
            let (begins, ends) = self.mesh.certificate_validity();
            if i64::try_from(self.registers.now().0 / 1_000_000).is_ok_and(|now| now < begins.midpoint(ends)) {
                continue;
            }
            match self.renew().await {
                Ok(()) | Err(RenewalError::NotDelegated) => last_error.clear(),
                Err(error) if error.to_string() == last_error => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to renew the peer certificate; retrying");
                    last_error = error.to_string();
                }
            }
        }
    }

    /// Executes an operator's renewal command.
    pub(crate) async fn execute(self, order: RenewalOrder) -> Result<RenewalReport, OperatorRefusal> {
        match order {
            RenewalOrder::Look => {}
            RenewalOrder::RenewNow => self.renew().await?,
            RenewalOrder::Withdraw => self.write_secret(ISSUER, None).await?,
            RenewalOrder::Delegate(bytes) => {
                if !self.mesh.knows_authority_of(&serde_json::from_slice(&bytes).map_err(RenewalError::from)?) {
                    return Err(OperatorRefusal::Invalid("the issuer was signed by a CA that is not in `peer.ca`".to_owned()));
                }
                self.write_secret(ISSUER, Some(bytes)).await?;
            }
        }
        let issuer_expires_at =
            self.issuer().await?.and_then(|issuer| certs::validity(issuer.certificate.as_bytes())).map(|(_, ends)| ends);
        Ok(RenewalReport { expires_at: self.mesh.certificate_validity().1, issuer_expires_at, has_seal_key: self.seal().is_ok() })
    }

    /// Checks what signing needs, without signing.
    pub(crate) async fn signing_state(self) -> SigningState {
        let issuer = match self.issuer().await {
            Ok(Some(issuer)) => issuer,
            Ok(None) => return SigningState::NotDelegated,
            Err(_) => return SigningState::Unknown,
        };
        if !self.mesh.knows_authority_of(&issuer) {
            return SigningState::UntrustedIssuer;
        }
        match self.seal().map(|seal| issuer.check(&seal, self.registers.now())) {
            Ok(Ok(())) => SigningState::Signer,
            Ok(Err(SignError::EndsTooSoon)) => SigningState::IssuerExpiring,
            Ok(Err(_)) => SigningState::WrongSealKey,
            Err(_) => SigningState::NoSealKey,
        }
    }

    /// Serves [`wire::RENEW`]: signs a member's next certificate.
    pub(crate) async fn serve_renewal(self, from: &PeerIdentity, public_key: &[u8]) -> Result<Bytes, Refused> {
        self.sign(from, public_key).await.map(Bytes::from).map_err(|error| Refused(error.to_string()))
    }

    /// Requests a certificate from each member in turn, starting with this daemon and then the nearest.
    async fn renew(&self) -> Result<(), RenewalError> {
        self.issuer().await?.ok_or(RenewalError::NotDelegated)?;
        let (key, mut failures) = (RenewalKey::generate()?, Vec::new());
        for node in self.mesh.rank(&Vec::from_iter(self.council.state().members.keys().copied())) {
            let why = match self.mesh.call(node, Call::new(wire::RENEW, key.public_der().into(), self.deadline)).await {
                Ok(chain) => match run_long(|| self.mesh.adopt_renewed(&key, &chain)) {
                    Ok(()) => {
                        tracing::info!(signer = %node, "the peer certificate was renewed");
                        return Ok(());
                    }
                    Err(error @ AdoptError::Write(..)) => return Err(error.into()),
                    Err(error) => error.to_string(),
                },
                Err(CallError::Refused(why)) => why,
                Err(error) => error.to_string(),
            };
            failures.push(format!("node {:.8}: {why}", node.to_string()));
        }
        Err(RenewalError::NoSigner(failures))
    }

    pub(super) fn check_is_member(&self, from: &PeerIdentity) -> Result<(), RenewalError> {
        if self.council.state().members.get(&from.node).is_none_or(|member| member.region != from.region) {
            return Err(RenewalError::NoMember(from.node));
        }
        Ok(())
    }

    async fn sign(&self, from: &PeerIdentity, public_key: &[u8]) -> Result<String, RenewalError> {
        self.check_is_member(from)?;
        let seal = self.seal()?;
        let chain = self.issuer().await?.ok_or(RenewalError::NotDelegated)?.sign(&seal, from, public_key, self.registers.now())?;
        tracing::info!(member = %from, "signed a peer certificate");
        Ok(chain)
    }

    /// Reads the seal key. It is not cached, so the operator can add or remove it while the daemon runs.
    pub(super) fn seal(&self) -> Result<SealKey, RenewalError> {
        let path = &self.mesh.renewal().ok_or(AdoptError::NoPlace)?.seal_key;
        let unusable = |why: String| RenewalError::NoSeal { path: path.display().to_string(), why };
        SealKey::from_pem(&std::fs::read(path).map_err(|error| unusable(error.to_string()))?).map_err(|fault| unusable(fault.to_string()))
    }

    pub(super) async fn issuer(&self) -> Result<Option<SealedIssuer>, RenewalError> {
        Ok(self.read_secret(ISSUER).await?.map(|bytes| serde_json::from_slice(&bytes)).transpose()?)
    }

    pub(super) async fn read_secret(&self, name: &'static str) -> Result<Option<Bytes>, RenewalError> {
        let Ok(Outcome::Read(envelope)) = self.registers.operate(&secret_key(name), Proposal::from(ProposalKind::Read)).await else {
            return Err(RenewalError::NoQuorum(name));
        };
        match envelope.as_ref().map(|envelope| &envelope.content) {
            Some(Content::Live(value)) => Ok(Some(value.bytes.clone())),
            _ => Ok(None),
        }
    }

    /// `None` deletes the secret.
    pub(super) async fn write_secret(&self, name: &'static str, bytes: Option<Bytes>) -> Result<(), OperatorRefusal> {
        let act =
            bytes.map_or(Act::Delete, |bytes| Act::Put(Value { bytes, content_type: None, expires: None, written: self.registers.now() }));
        let id = RequestId { nonce: self.registers.draw(), print: 0, until: self.registers.now().plus_millis(WRITE_WINDOW_MS) };
        let proposal = Proposal::from(ProposalKind::Change(Change { id, expect: Expect::Anything, fence: None, act }));
        match self.registers.operate(&secret_key(name), proposal).await {
            Ok(Outcome::Written(Verdict::Applied { .. } | Verdict::NothingThere)) => Ok(()),
            _ => Err(OperatorRefusal::OutcomeUnknown(format!("too few replicas of the {name} have confirmed it"))),
        }
    }
}
