//! Certificate selection by SNI, and which peers may send a PROXY header.

use std::path::Path;
use std::sync::Arc;

use rustls::{ClientConfig, HandshakeKind, RootCertStore, SupportedProtocolVersion, version};
use rustls_pki_types::{CertificateDer, ServerName};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::stub::{Stub, start_with};
use crate::front::{CertificateSource, Certificates, ProxyListener, ProxyListenerOptions};
use crate::rig::sockets::{Raw, options};

/// A directory of generated certificates.
struct Folder {
    folder: TempDir,
    roots: Vec<CertificateDer<'static>>,
}

impl Folder {
    fn new(pairs: &[(&str, &[&str])]) -> Self {
        let mut folder = Self { folder: tempfile::tempdir().expect("a folder"), roots: Vec::new() };
        pairs.iter().for_each(|(name, hosts)| folder.write(name, hosts, true));
        folder
    }

    fn path(&self) -> &Path {
        self.folder.path()
    }

    /// Writes a new certificate and key, or only the key.
    fn write(&mut self, name: &str, hosts: &[&str], has_certificate: bool) {
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let made = rcgen::generate_simple_self_signed(hosts).expect("a certificate");
        if has_certificate {
            std::fs::write(self.path().join(format!("{name}.crt")), made.cert.pem()).expect("written");
            self.roots.push(made.cert.der().clone());
        }
        std::fs::write(self.path().join(format!("{name}.key")), made.signing_key.serialize_pem()).expect("written");
    }

    fn certificates(&self) -> Arc<Certificates> {
        Arc::new(Certificates::load(vec![CertificateSource::Folder(self.path().to_owned())]).expect("certificates"))
    }

    fn client(&self, versions: &[&'static SupportedProtocolVersion]) -> TlsConnector {
        let mut roots = RootCertStore::empty();
        self.roots.iter().for_each(|root| roots.add(root.clone()).expect("a root"));
        let builder = ClientConfig::builder_with_provider(isochrone_crypto::provider());
        let config = builder.with_protocol_versions(versions).expect("known").with_root_certificates(roots).with_no_client_auth();
        TlsConnector::from(Arc::new(config))
    }
}

const ALL: &[&SupportedProtocolVersion] = &[&version::TLS12, &version::TLS13];

async fn connect(listener: &ProxyListener, client: &TlsConnector, name: &'static str) -> std::io::Result<Raw<TlsStream<TcpStream>>> {
    let stream = TcpStream::connect(listener.address()).await?;
    Ok(Raw::over(client.connect(ServerName::try_from(name).expect("a name"), stream).await?))
}

fn start(folder: &Folder) -> (ProxyListener, Stub, Arc<Certificates>) {
    let certificates = folder.certificates();
    let (listener, stub) = start_with(ProxyListenerOptions { tls: Some(Arc::clone(&certificates)), ..options() });
    (listener, stub, certificates)
}

async fn get(client: &mut Raw<TlsStream<TcpStream>>, target: &str, host: &str) -> u16 {
    client.send(&format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n")).await;
    client.response().await.status.as_u16()
}

#[tokio::test]
async fn each_name_gets_its_own_certificate_and_an_unknown_one_none() {
    let folder = Folder::new(&[("a", &["a.example"]), ("b", &["*.b.example", "b.example"]), ("c", &["www.b.example"])]);
    let (listener, _stub, _) = start(&folder);
    let connector = folder.client(ALL);
    let certificate = async |name| {
        let client = connect(&listener, &connector, name).await.expect("a certificate that fits");
        client.io.get_ref().1.peer_certificates().expect("one")[0].clone().into_owned()
    };
    for (name, index) in [("a.example", 0), ("b.example", 1), ("x.b.example", 1), ("www.b.example", 2)] {
        assert_eq!(certificate(name).await, folder.roots[index], "{name}");
    }
    for name in ["example", "x.a.example", "x.y.b.example"] {
        let error = connect(&listener, &connector, name).await.err().expect("no certificate");
        assert!(error.to_string().contains("alert"), "{name}: {error}");
    }
}

#[tokio::test]
async fn a_host_that_the_certificate_does_not_cover_is_misdirected() {
    let folder = Folder::new(&[("a", &["a.example", "*.a.example"]), ("b", &["b.example"])]);
    let (listener, stub, _) = start(&folder);
    let mut client = connect(&listener, &folder.client(ALL), "a.example").await.expect("connected");
    for (host, status) in [("a.example", 200), ("A.Example:443", 200), ("www.a.example", 200), ("b.example", 421), ("a.example.b", 421)] {
        for target in ["/hit", "/a"] {
            assert_eq!(get(&mut client, target, host).await, status, "{host}");
        }
    }
    assert_eq!(stub.fast_path_hits(), 3);
}

#[tokio::test]
async fn both_tls_versions_work_and_sessions_are_resumed() {
    let folder = Folder::new(&[("a", &["a.example"])]);
    let (listener, _stub, _) = start(&folder);
    for version in ALL {
        let connector = folder.client(&[version]);
        for kind in [HandshakeKind::Full, HandshakeKind::Resumed] {
            let mut client = connect(&listener, &connector, "a.example").await.expect("connected");
            // TLS 1.3 sends session tickets after the handshake.
            assert_eq!(get(&mut client, "/large-hit", "a.example").await, 200);
            let tls = client.io.get_ref().1;
            assert_eq!((tls.protocol_version(), tls.handshake_kind()), (Some(version.version), Some(kind)));
        }
    }
}

#[tokio::test]
async fn a_half_replaced_pair_keeps_the_previous_certificate() {
    let mut folder = Folder::new(&[("a", &["a.example"]), ("b", &["b.example"])]);
    let (listener, _stub, certificates) = start(&folder);
    assert!(certificates.reload_if_changed().is_none());
    folder.write("a", &["a.example"], false);
    let errors = certificates.reload_if_changed().expect("a file was written");
    assert!(errors.len() == 1 && errors[0].to_string().contains("a.key"), "{errors:?}");
    assert!(certificates.reload_if_changed().is_none(), "the error is reported once");
    for name in ["a.example", "b.example"] {
        connect(&listener, &folder.client(ALL), name).await.expect("the pair from before");
    }
    folder.write("a", &["a.example", "new.example"], true);
    assert_eq!(certificates.reload_if_changed().map(|errors| errors.len()), Some(0));
    connect(&listener, &folder.client(ALL), "new.example").await.expect("the new pair");
}

#[tokio::test]
async fn http2_is_chosen_by_alpn() {
    let folder = Folder::new(&[("a", &["a.example"])]);
    let (listener, _stub, _) = start(&folder);
    let mut config = (**folder.client(ALL).config()).clone();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let client = connect(&listener, &TlsConnector::from(Arc::new(config)), "a.example").await.expect("connected");
    let (mut client, connection) = h2::client::handshake(client.io).await.expect("it speaks HTTP/2");
    tokio::spawn(connection);
    let mut status_of = async |uri: &str| {
        let request = http::Request::get(uri).body(()).expect("a request");
        client.send_request(request, true).expect("open").0.await.expect("a response").status().as_u16()
    };
    assert_eq!((status_of("https://a.example/a").await, status_of("https://b.example/a").await), (200, 421));
}

#[tokio::test]
async fn only_load_balancers_name_other_clients() {
    let header = "PROXY TCP4 192.0.2.7 192.0.2.1 4000 443\r\n";
    let (trusting, _stub) = start_with(ProxyListenerOptions { proxy_protocol: vec!["127.0.0.0/8".parse().expect("a range")], ..options() });
    let mut balancer = Raw::connect(&trusting).await;
    balancer.send(header).await;
    assert_eq!(balancer.get("/a").await.body, "GET /a by 192.0.2.7");
    let mut without_header = Raw::connect(&trusting).await;
    without_header.send("GET /a HTTP/1.1\r\nHost: a.example\r\n\r\n").await;
    assert_eq!(without_header.end().await, "", "there has to be a header");
    let (other, stub) = start_with(options());
    let mut untrusted = Raw::connect(&other).await;
    untrusted.send(&format!("{header}GET /hit HTTP/1.1\r\nHost: a.example\r\n\r\n")).await;
    assert!(untrusted.end().await.starts_with("HTTP/1.1 400"));
    assert_eq!(stub.fast_path_hits(), 0);
}
