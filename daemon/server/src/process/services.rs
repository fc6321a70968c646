//! Starts the services that the cluster file configures besides the proxy: certificates, JWTs and the audit log.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use isochrone_config::{ClusterSpec, NodeSettings, OriginSpec};
use isochrone_edge::{AuditLog, AuditRecord, Auth};
use isochrone_node::{Environment, Node, OriginHook};
use isochrone_proxy::internal::LAST_REQUEST_WAIT;
use isochrone_proxy::upstream::{SystemNet, Upstreams};
use isochrone_proxy::{Proxy, ServiceClient};
use isochrone_tls::ClusterTls;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

use super::jwt_tokens::JwtTokens;
use crate::audit::ClusterAudit;
use crate::certificates::{CertificateParts, CertificatePlan, ManagedCertificates, seconds};
use crate::sites::{ProxiedSites, ProxyOrigins};

const JOIN_POLL: Duration = Duration::from_millis(100);

/// The parts that exist before the node starts. As its [`OriginHook`], it passes each cluster file to the proxy and the services.
pub(super) struct ClusterFileHook {
    origins: ProxyOrigins,
    pub(super) tls: Arc<ClusterTls>,
    client: ServiceClient,
    tokens: Arc<JwtTokens>,
    plans: watch::Sender<CertificatePlan>,
    serves_https: bool,
    /// Whether the daemon has never run with this data directory.
    is_new: bool,
    /// Until when the previous process accepts requests under the rules that this one has started with.
    old_rules_until: Option<Instant>,
    has_activated: AtomicBool,
}

/// The running services.
pub(super) struct ClusterServices {
    pub(super) certificates: Arc<ManagedCertificates>,
    pub(super) audit: Arc<ClusterAudit>,
}

impl ClusterFileHook {
    pub(super) fn new(
        settings: &NodeSettings,
        environment: &Environment,
        sites: Option<Arc<ProxiedSites>>,
        auth: &Auth,
        has_predecessor: bool,
    ) -> Arc<Self> {
        let old_rules_until = (has_predecessor && sites.is_some()).then(|| Instant::now() + LAST_REQUEST_WAIT);
        let client = ServiceClient(Arc::new(Upstreams::new(Arc::new(SystemNet::from_system()), environment.seed, Handle::current())));
        let tokens = Arc::new(JwtTokens::new(client.clone(), environment.wall.clone()));
        auth.set_verifier(tokens.clone());
        Arc::new(Self {
            serves_https: sites.is_some() && settings.has_proxy_tls(),
            origins: ProxyOrigins(sites),
            tls: Arc::new(ClusterTls::new(seconds(&environment.wall))),
            client,
            tokens,
            plans: watch::Sender::default(),
            is_new: !settings.node.data_dir.join(super::node_start::COUNCIL_FILE).exists(),
            old_rules_until,
            has_activated: AtomicBool::new(false),
        })
    }

    pub(super) async fn start_services(
        &self,
        node: &Node,
        settings: &NodeSettings,
        environment: &Environment,
    ) -> anyhow::Result<ClusterServices> {
        let audit = ClusterAudit::start(node.clone(), &settings.node.data_dir, environment.wall.clone());
        let proxy = self.origins.0.as_ref().map(|sites| Proxy::clone(&sites.proxy));
        if let Some(proxy) = &proxy {
            let audit = audit.clone();
            proxy.on_purge(Box::new(move |actor, read_as| drop(audit.record(AuditRecord::new(actor, "purge", vec![read_as.to_owned()])))));
        }
        if self.is_new {
            tokio::spawn(record_join(node.clone(), audit.clone()));
        }
        let (tls, client, plans) = (self.tls.clone(), self.client.clone(), self.plans.subscribe());
        let parts = CertificateParts { tls, client, proxy: proxy.filter(|_| self.serves_https), plans };
        Ok(ClusterServices { certificates: ManagedCertificates::start(node, settings, environment, parts).await?, audit })
    }
}

/// A daemon joins with its certificate, and no request passes the admin API.
async fn record_join(node: Node, audit: Arc<ClusterAudit>) {
    while !node.is_ready() {
        tokio::time::sleep(JOIN_POLL).await;
    }
    let details = vec![format!("node {}", node.mesh().me().identity.node)];
    audit.record(AuditRecord::new("its peer certificate".to_owned(), "member.join", details)).await;
}

impl OriginHook for ClusterFileHook {
    fn check(&self, origins: &[OriginSpec]) -> Result<Vec<String>, String> {
        self.origins.check(origins)
    }

    fn activate(&self, origins: &[OriginSpec]) -> Result<(), String> {
        self.origins.activate(origins)
    }

    fn check_sites(&self, spec: &ClusterSpec) -> Result<Vec<String>, String> {
        let mut notes = self.origins.check_sites(spec)?;
        if !self.serves_https && spec.site_list().iter().any(|site| site.acme.is_some()) {
            notes
                .push("note: a site has `acme`, but this daemon serves no HTTPS: set certificates.acme = true in its node file".to_owned());
        }
        Ok(notes)
    }

    fn activate_sites(&self, spec: &ClusterSpec) -> Result<(), String> {
        self.tokens.configure(spec.jwt_tokens());
        // The plan comes after the sites, which say whether a name is on demand.
        let (activated, plan) = (self.origins.activate_sites(spec), CertificatePlan::of(spec, self.serves_https));
        self.plans.send_if_modified(|active| std::mem::replace(active, plan) != *active);
        // `apply` is confirmed when this returns (M17).
        if self.has_activated.swap(true, Ordering::Relaxed)
            && let Some(until) = self.old_rules_until
        {
            std::thread::sleep(until.saturating_duration_since(Instant::now()));
        }
        activated
    }

    fn needs_origins_callback(&self) -> bool {
        false
    }
}
