//! Connects the ACME service and the session tickets to the node, the disk and the listeners.
//!
//! ```text
//!   cluster file ──> CertificatePlan ──> AcmeService ──> ClusterTls ──> every TLS listener
//!                                          ├── cluster: strong keys, locks, the other daemons
//!                                          └── disk: a copy of each certificate
//! ```

mod cluster;
mod disk;
mod report;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use isochrone_acme::{AcmeParts, AcmeService, Http};
use isochrone_config::{AcmeSpec, ClusterSpec, NodeSettings};
use isochrone_ident::WallClock;
use isochrone_node::{Environment, Node};
use isochrone_proxy::{Proxy, ServiceClient};
use isochrone_tls::{ClusterTls, TicketKey};
use tokio::sync::watch;
use tokio::time::sleep;

use cluster::{NodeCluster, PeerTopic};
use disk::CertificateDirectory;
pub use report::CertificateProblem;
pub(crate) use report::describe;

const CA_TIMEOUT: Duration = Duration::from_secs(30);
/// How often ticket keys are exchanged, and how soon after an exchange that no member responded to.
const TICKET_INTERVAL: Duration = Duration::from_secs(30);
const TICKET_RETRY: Duration = Duration::from_secs(1);

/// What a cluster file says about this daemon's certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CertificatePlan {
    spec: AcmeSpec,
    names: BTreeSet<String>,
    /// The hosts of the sites with certificates on demand.
    on_demand: BTreeSet<String>,
}

impl CertificatePlan {
    /// A daemon whose proxy serves no HTTPS does not get the sites' keys.
    pub(crate) fn of(file: &ClusterSpec, serves_https: bool) -> Self {
        let spec = file.acme();
        let mut plan = Self { names: spec.names.iter().cloned().collect(), spec, on_demand: BTreeSet::new() };
        let sites = file.site_list().iter().filter(|_| serves_https);
        for (hosts, acme) in sites.filter_map(|site| Some((&site.hosts, site.acme.as_ref()?))) {
            plan.names.extend(acme.names(hosts).cloned());
            plan.on_demand.extend(hosts.iter().filter(|_| acme.is_on_demand()).cloned());
        }
        plan
    }
}

/// What the service is started with.
pub(crate) struct CertificateParts {
    pub(crate) tls: Arc<ClusterTls>,
    pub(crate) client: ServiceClient,
    /// The proxy, if it serves HTTPS.
    pub(crate) proxy: Option<Proxy>,
    pub(crate) plans: watch::Receiver<CertificatePlan>,
}

/// This daemon's certificates from ACME.
pub(crate) struct ManagedCertificates {
    acme: Arc<AcmeService>,
}

struct CaClient(ServiceClient);

impl Http for CaClient {
    fn send(&self, request: Request<Bytes>, ca: Option<String>) -> BoxFuture<'static, Result<Response<Bytes>, String>> {
        let client = self.0.clone();
        Box::pin(async move { client.send(request, ca, CA_TIMEOUT).await })
    }
}

pub(crate) fn seconds(wall: &WallClock) -> i64 {
    (wall().millis() / 1000).cast_signed()
}

impl ManagedCertificates {
    /// Installs the certificates on disk, and starts the tasks. They run until the node stops.
    pub(crate) async fn start(
        node: &Node,
        settings: &NodeSettings,
        environment: &Environment,
        parts: CertificateParts,
    ) -> anyhow::Result<Arc<Self>> {
        let CertificateParts { tls, client, proxy, plans } = parts;
        let cluster = Arc::new(NodeCluster::new(node.clone(), client.clone(), proxy));
        let disk = Arc::new(CertificateDirectory::new(
            &settings.node.data_dir,
            settings.peer.identity().map(|files| files.key).unwrap_or_default(),
        ));
        let (wall, seed, dns_command) = (environment.wall.clone(), environment.seed, settings.certificates.dns_command.clone());
        let (for_acme, http) = ((cluster.clone(), disk.clone(), tls.clone(), wall.clone()), Arc::new(CaClient(client)));
        let acme = tokio::task::spawn_blocking(move || {
            let (cluster, disk, tls, wall) = for_acme;
            let (saved_records, saved_seal_keys) = (disk.read_records(), disk.read_seal_keys());
            AcmeService::new(AcmeParts { cluster, disk, saved_records, saved_seal_keys, http, tls, dns_command, wall, seed })
        });
        let acme = acme.await?;
        let on_demand = Arc::clone(&acme);
        tls.set_on_demand(Box::new(move |name| {
            let acme = Arc::clone(&on_demand);
            Box::pin(async move { acme.obtain(&name).await })
        }));
        serve_peers(node, acme.clone(), tls.clone(), wall.clone());
        node.spawn(follow_plans(node.clone(), acme.clone(), plans));
        node.spawn(Arc::clone(&acme).run());
        node.spawn(disk.follow_peer_key());
        if settings.has_proxy_tls() || settings.http.tls.is_some() || settings.admin.tls.is_some() {
            node.spawn(exchange_ticket_keys(cluster, tls, wall));
        }
        Ok(Arc::new(Self { acme }))
    }
}

fn serve_peers(node: &Node, acme: Arc<AcmeService>, tls: Arc<ClusterTls>, wall: WallClock) {
    node.serve_certificate_calls(Box::new(move |request| {
        let (acme, tls, now) = (acme.clone(), tls.clone(), seconds(&wall));
        Box::pin(async move {
            match PeerTopic::split(&request)? {
                (PeerTopic::Acme, message) => acme.handle_message(message).await,
                (PeerTopic::Tickets, keys) => {
                    serde_json::to_vec(&tls.tickets.merge(serde_json::from_slice(keys).ok()?, now)).ok().map(Bytes::from)
                }
            }
        })
    }));
}

/// A joining daemon first replays old cluster files, which would make it drop certificates.
async fn follow_plans(node: Node, acme: Arc<AcmeService>, mut plans: watch::Receiver<CertificatePlan>) {
    node.wait_for_origins().await;
    loop {
        let CertificatePlan { spec, names, .. } = plans.borrow_and_update().clone();
        acme.configure(spec, &names).await;
        if plans.changed().await.is_err() {
            return;
        }
    }
}

/// Every daemon exchanges its keys with the first member that responds, in the order of their ids, so all end up with the same ones.
async fn exchange_ticket_keys(cluster: Arc<NodeCluster>, tls: Arc<ClusterTls>, wall: WallClock) {
    loop {
        let (own, mut pause) = (serde_json::to_vec(&tls.tickets.merge(Vec::new(), seconds(&wall))).unwrap_or_default(), TICKET_RETRY);
        for member in cluster.other_members() {
            let response = cluster.call(member, PeerTopic::Tickets, &own).await;
            if let Some(keys) = response.and_then(|response| serde_json::from_slice::<Vec<TicketKey>>(&response).ok()) {
                tls.tickets.merge(keys, seconds(&wall));
                pause = TICKET_INTERVAL;
                break;
            }
        }
        sleep(pause).await;
    }
}
