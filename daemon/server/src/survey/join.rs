//! Prepares a machine that is about to join (M15): checks that the members reach it, and sends it the listeners and an HTTPS certificate.

use std::net::SocketAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use isochrone_config::NodeSettings;
use isochrone_edge::{EnrollError, OperatorRefusal};
use serde::{Deserialize, Serialize};

use super::DaemonSurvey;
use super::messages::{PortProbe, SurveyRequest};

/// The most members that probe the new machine.
const PROBES_MAX: usize = 16;

/// The body of `POST /v1/join/prepare`.
#[derive(Serialize, Deserialize)]
pub struct JoinRequest {
    /// The secret of the join token.
    pub secret: String,
    /// The machine's advertised peer address. It responds to probes there.
    pub peer_address: String,
    /// The names for its HTTPS certificate.
    pub names: Vec<String>,
    /// That certificate's key: a DER `SubjectPublicKeyInfo` in base64.
    pub public_key: String,
}

/// The response. Fields may only be added.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinPlan {
    /// The regions of the members whose probes got no response.
    pub unreached_from: Vec<String>,
    /// The HTTPS certificate chain as PEM, unless the cluster has no CA for that.
    pub https_chain: Option<String>,
    /// The listeners that the new machine should have.
    pub listeners: ClusterListeners,
}

/// The optional listeners of a daemon.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterListeners {
    /// `proxy.listen`.
    pub proxy: Option<SocketAddr>,
    /// `proxy.plain_listen`.
    pub proxy_plain: Option<SocketAddr>,
    /// `certificates.acme`.
    pub has_acme: bool,
    /// Whether the proxy's certificates are files, which a new machine lacks.
    pub has_certificate_files: bool,
    /// `redis.listen`.
    pub redis: Option<SocketAddr>,
    /// `redis.tls`.
    pub has_redis_tls: bool,
}

impl ClusterListeners {
    /// The addresses of those that are on.
    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        [self.proxy, self.proxy_plain, self.redis].into_iter().flatten()
    }

    fn of(settings: &NodeSettings) -> Self {
        Self {
            proxy: settings.proxy.listen,
            proxy_plain: settings.proxy.plain_listen,
            has_acme: settings.certificates.acme,
            has_certificate_files: settings.proxy.tls.is_on(),
            redis: settings.redis.listen,
            has_redis_tls: settings.redis.tls,
        }
    }
}

impl DaemonSurvey {
    pub(super) async fn plan_join(&self, body: &[u8]) -> Result<JoinPlan, EnrollError> {
        let request: JoinRequest =
            serde_json::from_slice(body).map_err(|error| OperatorRefusal::Invalid(format!("invalid request body: {error}")))?;
        let node = &self.sources.node;
        let public_key = STANDARD.decode(&request.public_key).unwrap_or_default();
        let https_chain = node.certify_https(&request.secret, &request.names, &public_key).await?;
        let mut members = node.surveyed_members();
        members.retain(|member| node.reaches(member.node));
        members.truncate(PROBES_MAX);
        let probe = SurveyRequest::Probe { address: request.peer_address };
        let probes = join_all(members.iter().map(|member| self.request_from::<PortProbe>(member.node, probe.clone()))).await;
        let failed = members.iter().zip(probes).filter(|(_, probe)| probe.as_ref().is_ok_and(|probe| probe.error.is_some()));
        let mut unreached_from: Vec<String> = failed.map(|(member, _)| member.region.to_string()).collect();
        unreached_from.dedup();
        Ok(JoinPlan { unreached_from, https_chain, listeners: ClusterListeners::of(&self.sources.settings) })
    }
}
