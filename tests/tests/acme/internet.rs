//! What a site has around it: a CA, a name server, and one address that leads to every daemon in turn.
//!
//! ```text
//!   daemons ──> relay, which counts, refuses and interrupts ──> Pebble ──> BIND
//!      └──────────────── round robin <──── validation ────────────┘
//! ```

use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use isochrone_ident::{NodeId, lock};
use isochrone_test_origin::{OriginRequest, read_request};
use serde_json::json;
use tests::process::{Authority, free_address, until};
use tests::tls_client::TlsClient;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::runtime::Runtime;

pub(crate) const TSIG_SECRET: &str = "c2VjcmV0IG9mIHRoZSBUU0lHIGtleSwgMzIgYnl0ZXM=";
pub(crate) const EAB_KEY: &str = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W";
const ZONE: &str = "$TTL 1\n@ SOA ns root 1 1 1 1 1\n@ NS ns\nns A 127.0.0.1\n* A 127.0.0.1\naway A 127.0.0.9\n*.one CNAME lb.example.\n";

/// A child process that is killed on drop.
pub(crate) struct Running(pub(crate) Child);

impl Drop for Running {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

/// Called once, after the CA has accepted a request whose path starts like this, and before the daemon gets the response.
type Interruption = (&'static str, Box<dyn FnOnce() + Send>);

#[derive(Default)]
pub(crate) struct RelayState {
    pub(crate) requests: AtomicUsize,
    /// The paths of the requests that the CA has accepted.
    accepted: Mutex<Vec<String>>,
    pub(crate) is_refusing: AtomicBool,
    pub(crate) interruption: Mutex<Option<Interruption>>,
    /// Held from the request that is interrupted until the interruption ends. Validation waits for it, because a daemon that is killed in
    /// the middle of a validation request makes the order invalid.
    validation_gate: tokio::sync::Mutex<()>,
    /// The plain and the TLS listener of each daemon that the CA reaches.
    pub(crate) daemons: Mutex<Vec<[SocketAddr; 2]>>,
}

pub(crate) struct Internet {
    /// BIND and Pebble.
    pub(crate) servers: Mutex<Vec<Running>>,
    pub(crate) runtime: Runtime,
    pub(crate) dir: tempfile::TempDir,
    pub(crate) state: Arc<RelayState>,
    pub(crate) directory: String,
    /// The same without the relay.
    pub(crate) pebble_directory: String,
    /// The file with the CA that verifies both.
    pub(crate) ca_file: PathBuf,
    /// The root of the issued certificates, in PEM format.
    pub(crate) root: String,
    pub(crate) dns: SocketAddr,
}

fn spawn(command: &mut Command, address: SocketAddr) -> Running {
    let running = Running(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("tests/tests/acme/run installs the program"));
    until(&format!("{command:?} listens"), || TcpStream::connect(address).is_ok());
    running
}

impl Internet {
    pub(crate) fn start(requires_binding: bool) -> Self {
        let (dir, authority, state) = (tempfile::tempdir().expect("a directory"), Authority::new(), Arc::<RelayState>::default());
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).expect("written");
        let own = authority.issue("ca", NodeId(1), &["127.0.0.1".to_owned()]);
        own.write(dir.path(), "pebble").expect("written");
        authority.write(dir.path());
        let ([dns, pebble, management], listeners) =
            ([(); 3].map(|()| free_address()), [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port")));
        let [plain_port, tls_port, relay_port] = listeners.each_ref().map(|listener| listener.local_addr().expect("bound").port());
        write("zone", ZONE);
        let options = format!(
            "listen-on port {} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }}; recursion no; dnssec-validation no; notify no;",
            dns.port()
        );
        let zone = "zone \"test\" { type primary; file \"zone\"; allow-update { key acme; }; };";
        let key = format!("key acme {{ algorithm hmac-sha256; secret \"{TSIG_SECRET}\"; }};");
        write("named.conf", &format!("options {{ {options} pid-file none; session-keyfile none; }};\ncontrols {{ }};\n{key}\n{zone}\n"));
        let config = json!({
            "listenAddress": pebble, "managementListenAddress": management, "certificate": "pebble.crt", "privateKey": "pebble.key",
            "httpPort": plain_port, "tlsPort": tls_port,
            "externalAccountBindingRequired": requires_binding, "externalAccountMACKeys": { "customer": EAB_KEY },
        });
        write("pebble.json", &json!({ "pebble": config }).to_string());
        let named = spawn(Command::new("named").args(["-g", "-n", "1", "-c", "named.conf"]).current_dir(dir.path()), dns);
        let mut command = Command::new("pebble");
        command
            .args(["-config", "pebble.json", "-strict", "-dnsserver", &dns.to_string()])
            .env("PEBBLE_VA_NOSLEEP", "1")
            .current_dir(dir.path());
        let (servers, client) = ([named, spawn(&mut command, management)], TlsClient::new(&authority.ca.certificate));
        let root = client.get(management, "127.0.0.1", "/roots/0").expect("a response").text;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let [plain, tls, relay] = listeners;
        runtime.spawn(round_robin(plain, 0, state.clone()));
        runtime.spawn(round_robin(tls, 1, state.clone()));
        runtime.spawn(relay_requests(relay, dir.path().to_owned(), Arc::new((client, pebble)), state.clone()));
        let (directory, root) =
            (format!("https://127.0.0.1:{relay_port}/dir"), root[root.find("-----BEGIN").expect("a certificate")..].to_owned());
        let pebble_directory = format!("https://{pebble}/dir");
        Self {
            servers: Mutex::new(servers.into()),
            runtime,
            ca_file: dir.path().join("ca.crt"),
            dir,
            state,
            directory,
            pebble_directory,
            root,
            dns,
        }
    }

    /// How many requests with this start of a path the CA has accepted.
    pub(crate) fn accepted(&self, prefix: &str) -> usize {
        lock(&self.state.accepted).iter().filter(|path| path.starts_with(prefix)).count()
    }

    /// The paths of all accepted requests, in order.
    pub(crate) fn history(&self) -> String {
        lock(&self.state.accepted).join("\n")
    }

    /// The start of a cluster file.
    pub(crate) fn acme_table(&self) -> String {
        format!("[acme]\ndirectory = '{}'\nca = '{}'\n", self.directory, self.ca_file.display())
    }
}

fn asynchronous(listener: TcpListener) -> tokio::net::TcpListener {
    listener.set_nonblocking(true).and_then(|()| tokio::net::TcpListener::from_std(listener)).expect("a listener")
}

/// Pebble validates three times, so each of three daemons gets a request. One that is down is skipped.
async fn round_robin(listener: TcpListener, kind: usize, state: Arc<RelayState>) {
    let listener = asynchronous(listener);
    for turn in 0.. {
        let (Ok((mut client, _)), daemons) = (listener.accept().await, lock(&state.daemons).clone()) else { return };
        drop(state.validation_gate.lock().await);
        tokio::spawn(async move {
            for addresses in daemons.iter().cycle().skip(turn).take(daemons.len()) {
                if let Ok(mut daemon) = tokio::net::TcpStream::connect(addresses[kind]).await {
                    return drop(tokio::io::copy_bidirectional(&mut client, &mut daemon).await);
                }
            }
        });
    }
}

async fn relay_requests(listener: TcpListener, dir: PathBuf, pebble: Arc<(TlsClient, SocketAddr)>, state: Arc<RelayState>) {
    let mut config =
        rustls::ServerConfig::clone(&isochrone_edge::Tls::load(dir.join("pebble.crt"), dir.join("pebble.key")).expect("a pair").config());
    config.alpn_protocols.clear();
    let (listener, acceptor) = (asynchronous(listener), tokio_rustls::TlsAcceptor::from(Arc::new(config)));
    while let Ok((tcp, _)) = listener.accept().await {
        let (accept, pebble, state) = (acceptor.accept(tcp), pebble.clone(), state.clone());
        tokio::spawn(async move {
            let mut stream = BufReader::new(accept.await?);
            let request = read_request(&mut stream).await?;
            stream.write_all(tokio::task::spawn_blocking(move || relay(&request, &pebble, &state)).await??.as_bytes()).await?;
            stream.shutdown().await
        });
    }
}

fn relay(request: &OriginRequest, (client, pebble): &(TlsClient, SocketAddr), state: &RelayState) -> std::io::Result<String> {
    state.requests.fetch_add(1, Ordering::Relaxed);
    if state.is_refusing.load(Ordering::Relaxed) {
        return Ok("HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-length: 6\r\n\r\n<html>".to_owned());
    }
    let mut bytes = Vec::new();
    write!(bytes, "{} {} HTTP/1.1\r\nconnection: close\r\n", request.method, request.target)?;
    request.headers.iter().try_for_each(|(name, value)| write!(bytes, "{name}: {}\r\n", value.to_str().expect("text")))?;
    let is_interrupted = lock(&state.interruption).as_ref().is_some_and(|(prefix, _)| request.target.starts_with(prefix));
    let _gate = is_interrupted.then(|| state.validation_gate.blocking_lock());
    let response = client.send(*pebble, "127.0.0.1", &[&bytes, &b"\r\n"[..], &request.body].concat())?.text;
    if response.starts_with("HTTP/1.1 2") {
        lock(&state.accepted).push(request.target.clone());
        let interruption = lock(&state.interruption).take_if(|(prefix, _)| request.target.starts_with(*prefix));
        interruption.into_iter().for_each(|(_, interrupt)| interrupt());
    }
    Ok(response)
}
