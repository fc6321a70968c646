//! The socket form: processes of the real binary, with the origin and the clients on the loopback interface.

use std::assert_matches;
use std::cell::RefCell;
use std::fs;
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::NodeId;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::client::{Pace, Response};
use super::driver::{Deployment, History, drive};
use super::message::Request;
use super::origin::Origin;
use super::protocols::Connector;
use super::setup::{HOST, LOAD_BALANCER, Revision, SHOP_HOST, Setup, Topology};
use super::workload::Workload;
use crate::clients::request_queue::Attempt;
use crate::process::{Authority, Daemon, SOON, Spec, binary, free_address, now, try_request, until};

pub(super) fn run(workload: &Workload) -> History {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let origin = Origin::new(workload.resources.clone(), Arc::new(now));
        let mut upstreams = Vec::new();
        for upstream in 0..workload.setup.upstreams {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            upstreams.push(listener.local_addr().expect("it is bound"));
            tokio::spawn(accept(listener, Arc::clone(&origin), upstream));
        }
        let daemons = Processes::start(&workload.setup, upstreams);
        daemons.apply(Revision::default()).await;
        daemons.wait_for_sites();
        Box::pin(drive(&daemons, workload, &origin)).await
    })
}

async fn accept(listener: TcpListener, origin: Arc<Origin>, upstream: usize) {
    while let Ok((connection, _)) = listener.accept().await {
        let _ = connection.set_nodelay(true);
        tokio::spawn(Arc::clone(&origin).serve(upstream, connection));
    }
}

#[derive(Clone, Copy)]
struct Addresses {
    tls: SocketAddr,
    plain: SocketAddr,
    admin: SocketAddr,
}

struct Processes {
    setup: Setup,
    upstreams: Vec<SocketAddr>,
    addresses: Vec<Addresses>,
    connector: Connector,
    daemons: RefCell<Vec<Daemon>>,
}

impl Processes {
    fn start(setup: &Setup, upstreams: Vec<SocketAddr>) -> Self {
        let authority = Authority::new();
        let certificate = authority.issue("us-east", NodeId(99), &[HOST.to_owned(), SHOP_HOST.to_owned()]);
        let (mut daemons, mut addresses) = (Vec::<Daemon>::new(), Vec::new());
        for index in 0..setup.daemons() {
            let region = ["us-east", "eu-west", "ap-northeast"][if setup.topology == Topology::Shield { index } else { 0 }];
            let (tls, plain) = (free_address(), free_address());
            let mut spec = Spec::new(region, index as u128 + 1).with(&proxy_settings(setup, tls, plain));
            spec.join.extend(daemons.first().map(|first| first.peer));
            let mut daemon = Daemon::prepare(&authority, &spec, free_address());
            certificate.write(daemon.dir.path(), "site").expect("the directory is writable");
            daemon.start_again();
            daemon.wait_ready();
            addresses.push(Addresses { tls, plain, admin: daemon.admin });
            daemons.push(daemon);
        }
        until("every daemon knows the others", || daemons.iter().all(|daemon| daemon.members() == daemons.len()));
        Self { setup: setup.clone(), upstreams, addresses, connector: Connector::new(&authority.ca.certificate), daemons: daemons.into() }
    }

    fn wait_for_sites(&self) {
        for &Addresses { admin, .. } in &self.addresses {
            until("the proxy has its sites and is not isolated", || {
                let sites = call_admin(admin, "GET", "/v1/admin/sites", "");
                sites["isolated"] == false && sites["origins"].as_array().is_some_and(|origins| !origins.is_empty())
            });
        }
    }

    /// Calls the admin API without blocking the origin and the clients.
    async fn admin(&self, daemon: usize, method: &'static str, path: &'static str, body: String) -> Value {
        let admin = self.addresses[daemon].admin;
        tokio::task::spawn_blocking(move || call_admin(admin, method, path, &body)).await.expect("the call does not panic")
    }
}

/// Returns `null` if the call fails.
fn call_admin(admin: SocketAddr, method: &str, path: &str, body: &str) -> Value {
    match try_request(admin, method, path, &[("content-type", "application/json".to_owned())], body.as_bytes(), SOON) {
        Attempt::Answered(response) => serde_json::from_slice(&response.body).unwrap_or_default(),
        Attempt::NotListening | Attempt::Lost => Value::Null,
    }
}

/// The waits between daemons are long, so that a busy machine does not change the result.
fn proxy_settings(setup: &Setup, tls: SocketAddr, plain: SocketAddr) -> String {
    let trusted = if setup.has_load_balancer { format!("trusted = [\"{LOAD_BALANCER}\"]") } else { String::new() };
    let disk = if setup.has_disk { "disk_dir = \"cache\"\ndisk_bytes = \"1GiB\"" } else { "" };
    let mebibytes = setup.memory_bytes() >> 20;
    format!(
        r#"[proxy]
listen = "{tls}"
plain_listen = "{plain}"
threads = 2
memory_bytes = "{mebibytes}MiB"
{trusted}
{disk}
[proxy.tls]
cert = "site.crt"
key = "site.key"
[proxy.cluster]
lease = "30s"
plugin_wait = "30s"
home_wait = "30s"
"#
    )
}

impl Deployment for Processes {
    async fn exchange(&self, request: Request, pace: Pace, silence_max: Duration) -> Response {
        let Addresses { tls, plain, .. } = self.addresses[request.daemon];
        Response::read(self.connector.send(if request.is_tls { tls } else { plain }, &request), pace, silence_max).await
    }

    async fn apply(&self, revision: Revision) {
        let file = self.daemons.borrow()[0].dir.path().join("cluster.toml");
        fs::write(&file, self.setup.cluster_file(&self.upstreams, revision)).expect("the directory is writable");
        let mut command = tokio::process::Command::new(binary());
        command.arg("apply").arg(file).args(["--yes", "--admin-url", &format!("http://{}", self.addresses[0].admin)]);
        let output = command.stdin(Stdio::null()).output().await.expect("the binary runs");
        assert!(output.status.success(), "apply failed: {}", String::from_utf8_lossy(&output.stderr));
    }

    async fn post(&self, daemon: usize, path: String, body: String) {
        let address = self.daemons.borrow()[daemon].http;
        let attempt = try_request(address, "POST", &path, &[("content-type", "application/json".to_owned())], body.as_bytes(), SOON);
        assert_matches!(attempt, Attempt::Answered(response) if response.status == 200, "POST {path}");
    }

    async fn why(&self, daemon: usize, url: String) -> String {
        self.admin(daemon, "POST", "/v1/admin/why", json!({ "url": url }).to_string()).await.to_string()
    }

    async fn memory_bytes(&self, daemon: usize) -> u64 {
        let sites = self.admin(daemon, "GET", "/v1/admin/sites", String::new()).await;
        sites["cache"]["memory_bytes"].as_u64().expect("the daemon reports its memory")
    }

    async fn restart(&self) -> bool {
        if !self.setup.has_disk {
            return false;
        }
        self.connector.disconnect().await;
        let mut daemons = self.daemons.take();
        let restart = move || {
            for daemon in &mut daemons {
                daemon.signal("TERM");
                assert!(daemon.wait_end().success(), "the daemon did not stop cleanly");
                daemon.start_again();
                daemon.wait_ready();
            }
            daemons
        };
        let daemons = tokio::task::spawn_blocking(restart).await.expect("the daemons restart");
        self.daemons.replace(daemons);
        self.wait_for_sites();
        true
    }
}
