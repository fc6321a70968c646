//! TLS handshakes per CPU-second, compared with nginx, and the start with 10,000 certificates.
//!
//! Each connection makes a TLS 1.3 handshake with X25519, gets one cached response of 1 KiB, and closes. Both servers send session tickets.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use isochrone_test_origin::free_address;
use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned};

use super::ProxyArgs;
use super::origin::Origin;
use super::proxies::{AMPLE_CACHE_MIB, start_daemon, start_nginx};
use crate::Failure;
use crate::debian::{ensure, program, version};
use crate::servers::process_tree;
use crate::servers::sample::{Figure, LoadResult, Sample, median, ratio};
use crate::servers::targets::Bound;
use crate::setup::Setup;
use crate::table::Table;

const HOST: &str = "site.example";
const CLIENTS: usize = 8;
const CERTIFICATES: usize = 10_000;
const P256: &[&str] = &["ec", "-pkeyopt", "ec_paramgen_curve:P-256"];

fn client_config(certificate: &Path, resumes: bool) -> Result<Arc<ClientConfig>, Failure> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(certificate)?)?;
    let builder = ClientConfig::builder_with_provider(isochrone_crypto::provider());
    let mut config = builder.with_protocol_versions(&[&rustls::version::TLS13])?.with_root_certificates(roots).with_no_client_auth();
    config.resumption = if resumes { Resumption::default() } else { Resumption::disabled() };
    Ok(Arc::new(config))
}

/// One connection. Returns whether it resumed a session.
fn connect(config: &Arc<ClientConfig>, address: SocketAddr, host: &str) -> Result<bool, Failure> {
    let tcp = TcpStream::connect(address)?;
    tcp.set_nodelay(true)?;
    tcp.set_read_timeout(Some(Duration::from_secs(10)))?;
    let (mut stream, mut response) =
        (StreamOwned::new(ClientConnection::new(config.clone(), host.to_owned().try_into()?)?, tcp), Vec::new());
    stream.write_all(format!("GET /page HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes())?;
    let read = stream.read_to_end(&mut response);
    if !response.starts_with(b"HTTP/1.1 200") {
        return Err(format!("no page from {address}: {read:?}").into());
    }
    Ok(stream.conn.handshake_kind() == Some(HandshakeKind::Resumed))
}

fn round((pid, address): (u32, SocketAddr), certificate: &Path, resumes: bool, took: Duration) -> Result<Sample, Failure> {
    let (before, end) = (process_tree::cpu(pid)?, Instant::now() + took);
    let client = || -> Result<u64, Failure> {
        let (config, mut count) = (client_config(certificate, resumes)?, 0);
        while Instant::now() < end {
            if connect(&config, address, HOST)? != resumes && count > 0 {
                return Err(format!("{address} did not resume a session").into());
            }
            count += 1;
        }
        Ok(count)
    };
    let counts =
        std::thread::scope(|scope| [(); CLIENTS].map(|()| scope.spawn(client)).map(|thread| thread.join().expect("it does not panic")));
    let result = LoadResult { succeeded: counts.into_iter().sum::<Result<u64, Failure>>()?, took, ..LoadResult::default() };
    Ok(Sample { result, cpu: process_tree::cpu(pid)?.saturating_sub(before) })
}

fn compare(
    setup: &Setup,
    dir: &Path,
    to: SocketAddr,
    (key, resumes): (&[&str], bool),
    args: &ProxyArgs,
) -> Result<[Vec<Sample>; 2], Failure> {
    fs::create_dir_all(dir)?;
    let mut openssl = program("openssl");
    openssl
        .current_dir(dir)
        .args("req -x509 -nodes -subj /CN=site -keyout site.key -out site.crt -addext basicConstraints=CA:FALSE".split(' '));
    openssl.args(["-addext", &format!("subjectAltName=DNS:{HOST}"), "-newkey"]).args(key);
    crate::process::output(&mut openssl, &dir.join("openssl.log"), Duration::from_secs(60))?;
    let [ours, theirs] = [free_address(), free_address()];
    let daemon =
        start_daemon(setup, dir, &format!("listen = '{ours}'\nto = 'http://{to}'\ntls = {{ cert = 'site.crt', key = 'site.key' }}"), None)?;
    let server = format!(
        "server {{ listen {theirs} reuseport ssl; ssl_protocols TLSv1.3; ssl_certificate ../site.crt; ssl_certificate_key ../site.key;\n\
         location / {{ proxy_pass http://origin; }} }}\n"
    );
    let nginx = start_nginx(&dir.join("nginx"), to, &server, theirs, AMPLE_CACHE_MIB)?;
    let (servers, mut rounds) = ([(daemon.pid(), ours), (nginx.pid(), theirs)], [Vec::new(), Vec::new()]);
    for server in (0..args.rounds as usize * 2).map(|turn| (turn / 2 + turn) % 2) {
        rounds[server].push(round(servers[server], &dir.join("site.crt"), resumes, Duration::from_secs(args.seconds))?);
    }
    Ok(rounds)
}

/// The time from the start of the process until it is ready and has served the last name. The files are in the page cache.
fn start_with_many(setup: &Setup, dir: &Path, to: SocketAddr) -> Result<Duration, Failure> {
    let sites = dir.join("sites");
    let address = free_address();
    let last = format!("{CERTIFICATES}.example");
    fs::create_dir_all(&sites)?;
    for name in (1..=CERTIFICATES).map(|number| format!("{number}.example")) {
        let made = rcgen::generate_simple_self_signed([name.clone()])?;
        fs::write(sites.join(format!("{name}.crt")), made.cert.pem())?;
        fs::write(sites.join(format!("{name}.key")), made.signing_key.serialize_pem())?;
    }
    let (config, began) = (client_config(&sites.join(format!("{last}.crt")), false)?, Instant::now());
    let _daemon = start_daemon(setup, dir, &format!("listen = '{address}'\nto = 'http://{to}'\ntls.directory = 'sites'"), None)?;
    connect(&config, address, &last).map(|_| began.elapsed())
}

pub(super) fn measure(setup: &Setup, dir: &Path, args: &ProxyArgs) -> Result<Table, Failure> {
    ensure("openssl", || version("openssl", "version"))?;
    let origin = Origin::with_page(&dir.join("handshakes"), "")?;
    let mut table = Table::of_targets(format!("TLS handshakes per CPU-second, {} rounds of {} s", args.rounds, args.seconds));
    for (name, kind) in [("P-256", (P256, false)), ("resumed", (P256, true)), ("RSA-2048", (&["rsa:2048"], false))] {
        let [ours, theirs] = compare(setup, &dir.join(name), origin.at.address, kind, args)?;
        let rate = |rounds: &[Sample]| median(rounds.iter().map(|round| 1e6 / round.figure(Figure::Cpu))).unwrap_or_default();
        table.note(format!("{name}: Isochrone, nginx"), format!("{:.0}, {:.0}", rate(&ours), rate(&theirs)));
        Bound::AtLeast(1.0).add_verdict(&mut table, format!("{name}: Isochrone / nginx"), ratio(&theirs, &ours, Figure::Cpu));
    }
    table.at_most(
        format!("start with {CERTIFICATES} P-256 certificates"),
        Duration::from_secs(2),
        start_with_many(setup, &dir.join("many"), origin.at.address)?,
    );
    Ok(table)
}
