//! Publishes the responses to an order's challenges, and only then tells the CA to validate them (rule A2).

use instant_acme::{AuthorizationStatus, ChallengeStatus, ChallengeType, Order};
use isochrone_config::ChallengeKind;
use isochrone_tls::ClusterTls;
use rcgen::{CertificateParams, CustomExtension, KeyPair};

use crate::dns::TxtRecord;
use crate::error::{OrderError, describe};
use crate::messages::{ChallengeResponse, PeerMessage, encode};
use crate::renewal::Renewal;

/// How long a response is served, in seconds.
const RESPONSE_LIFETIME: i64 = 900;

const fn type_of(kind: ChallengeKind) -> ChallengeType {
    match kind {
        ChallengeKind::Http01 => ChallengeType::Http01,
        ChallengeKind::TlsAlpn01 => ChallengeType::TlsAlpn01,
        ChallengeKind::Dns01 => ChallengeType::Dns01,
    }
}

impl ChallengeResponse {
    /// Makes this daemon's listeners serve it.
    pub(crate) fn install(&self, tls: &ClusterTls, now: i64) -> Result<(), String> {
        match self {
            Self::Http { token, response } => tls.add_http_challenge(token.clone(), response.clone(), now + RESPONSE_LIFETIME),
            Self::TlsAlpn { name, digest } => {
                let key = KeyPair::generate().map_err(|error| error.to_string())?;
                let mut params = CertificateParams::new([name.clone()]).map_err(|error| error.to_string())?;
                params.custom_extensions = vec![CustomExtension::new_acme_identifier(digest)];
                let certificate = params.self_signed(&key).map_err(|error| error.to_string())?.der().clone();
                tls.add_alpn_challenge(name.clone(), (certificate, key.into()), now + RESPONSE_LIFETIME)
                    .map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }
}

impl Renewal<'_> {
    /// The challenges for this attempt, best first. Each failure moves the next one to the front.
    fn challenge_kinds(&self) -> Vec<ChallengeKind> {
        if self.name.starts_with('*') {
            return vec![ChallengeKind::Dns01];
        }
        let mut kinds = self.settings.spec.challenges.clone();
        let turns = self.failures % kinds.len().max(1);
        kinds.rotate_left(turns);
        kinds
    }

    /// Starts the validation of each pending authorization. DNS records that it creates are added to `records`, for the caller to delete.
    pub(crate) async fn start_validation(&self, order: &mut Order, records: &mut Vec<TxtRecord>) -> Result<(), OrderError> {
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }
            let offered = |kind: &ChallengeKind| authorization.challenges.iter().any(|challenge| challenge.r#type == type_of(*kind));
            let not_offered = || OrderError::Name("the CA offers none of the challenges in `acme.challenges` for this name".to_owned());
            let kind = self.challenge_kinds().into_iter().find(offered).ok_or_else(not_offered)?;
            let mut challenge = authorization.challenge(type_of(kind)).ok_or_else(not_offered)?;
            let proof = challenge.key_authorization();
            match kind {
                ChallengeKind::Http01 => {
                    self.publish(ChallengeResponse::Http { token: challenge.token.clone(), response: proof.as_str().to_owned() }).await?;
                }
                ChallengeKind::TlsAlpn01 => {
                    let digest = proof.digest().as_ref().try_into().expect("SHA-256 has 32 bytes");
                    self.publish(ChallengeResponse::TlsAlpn { name: self.name.to_owned(), digest }).await?;
                }
                ChallengeKind::Dns01 => {
                    let record = TxtRecord::for_challenge(self.name, proof.dns_value());
                    records.push(record.clone());
                    self.dns()?.present(&record).await.map_err(OrderError::Name)?;
                }
            }
            // A daemon that has died may have got this far.
            if challenge.status == ChallengeStatus::Pending {
                challenge.set_ready().await?;
            }
        }
        Ok(())
    }

    /// Returns when every reachable daemon serves the response, because the CA validates from several places.
    async fn publish(&self, response: ChallengeResponse) -> Result<(), OrderError> {
        response.install(&self.shared.tls, self.shared.now()).map_err(OrderError::Name)?;
        self.shared.cluster.broadcast(encode(&PeerMessage::Challenges { challenges: vec![response] })).await;
        Ok(())
    }
}

/// Why an invalid order failed, and what to check.
pub(crate) async fn explain_invalid(order: &mut Order) -> Result<OrderError, OrderError> {
    let own = order.state().error.as_ref().map(describe);
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let authorization = authorization?;
        let Some((challenge, problem)) = authorization.challenges.iter().find_map(|one| Some((&one.r#type, one.error.as_ref()?))) else {
            continue;
        };
        let (kind, advice) = match challenge {
            ChallengeType::Http01 => {
                ("http-01", "the name's DNS records lead to this cluster, and that port 80 reaches `proxy.plain_listen`")
            }
            ChallengeType::TlsAlpn01 => {
                ("tls-alpn-01", "the name's DNS records lead to this cluster, and that port 443 reaches `proxy.listen`")
            }
            _ => ("dns-01", "the TXT record reaches all of the zone's name servers within `acme.dns.wait`"),
        };
        return Ok(OrderError::Name(format!("{kind} validation failed. Check that {advice}. The CA says: {}", describe(problem))));
    }
    Ok(OrderError::Name(format!("the order is invalid: {}", own.unwrap_or_else(|| "the CA gives no reason".to_owned()))))
}
