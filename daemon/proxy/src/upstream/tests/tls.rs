//! TLS to upstreams: the server's certificate must be valid for the request's `Host`.

use std::assert_matches;
use std::io::Write;
use std::net::SocketAddr;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use tempfile::NamedTempFile;
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::upstream::UpstreamError;

const HOST: &str = "10.0.0.1:443";
const URL: &str = "https://10.0.0.1";

/// A CA that signs test certificates.
struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn sign(&self, name: &str) -> (rcgen::Certificate, KeyPair) {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(vec![name.to_owned()]).unwrap().signed_by(&key, &self.0).unwrap();
        (certificate, key)
    }

    fn file(&self) -> NamedTempFile {
        file(&self.0.pem())
    }
}

fn file(text: &str) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}

fn path(file: &NamedTempFile) -> String {
    file.path().to_str().unwrap().to_owned()
}

/// An HTTP/1.1 origin with TLS that responds with the SNI of the latest handshake.
/// With `clients`, it requires a client certificate from that CA.
fn serve(net: &MemoryNet, authority: &Authority, name: &str, clients: Option<&Authority>) -> Origin {
    let (certificate, key) = authority.sign(name);
    let provider = isochrone_crypto::provider();
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions().unwrap();
    let builder = match clients {
        None => builder.with_no_client_auth(),
        Some(clients) => {
            let mut roots = rustls::RootCertStore::empty();
            roots.add(CertificateDer::from(clients.0.der().to_vec())).unwrap();
            builder.with_client_cert_verifier(WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap())
        }
    };
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let mut config = builder.with_single_cert(vec![certificate.der().clone()], key).unwrap();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let mut connections = net.listen(HOST.parse::<SocketAddr>().unwrap());
    let origin = Origin::new(|_| ok(""));
    let server = origin.clone();
    tokio::spawn(async move {
        while let Some(io) = connections.recv().await {
            let (acceptor, server) = (acceptor.clone(), server.clone());
            tokio::spawn(async move {
                if let Ok(stream) = acceptor.accept(io).await {
                    let name = stream.get_ref().1.server_name().unwrap_or_default().to_owned();
                    server.change(move |_| ok(&name));
                    server.serve(stream);
                }
            });
        }
    });
    origin
}

#[tokio::test]
async fn the_host_is_sent_as_sni_and_verified() {
    let (net, authority) = (MemoryNet::default(), Authority::new());
    serve(&net, &authority, "shop.example", None);
    let ca = authority.file();
    let mut spec = origin_of(&[URL]);
    spec.transfer.ca = Some(path(&ca));
    let pool = upstreams(&net).pool(&spec);
    assert_eq!(fetch_text(&pool, get("/")).await, (200, "shop.example".to_owned()));

    let mut other = get("/");
    other.headers_mut().insert("host", "bank.example".parse().unwrap());
    let failure = send(&pool, other).await.unwrap_err();
    assert_matches!(&failure.error, UpstreamError::Unreachable(text) if text.contains("bank.example"), "{failure:?}");
}

#[tokio::test]
async fn untrusted_certificates_are_refused_unless_verification_is_off() {
    let (net, authority) = (MemoryNet::default(), Authority::new());
    let seen = serve(&net, &authority, "shop.example", None);
    let ca = Authority::new().file();
    let mut spec = origin_of(&[URL]);
    spec.transfer.ca = Some(path(&ca));
    let upstreams = upstreams(&net);
    assert!(send(&upstreams.pool(&spec), get("/")).await.unwrap_err().to_string().contains("invalid peer certificate"));
    assert_eq!(seen.total(), 0);
    spec.transfer.insecure = true;
    assert_eq!(fetch_text(&upstreams.pool(&spec), get("/")).await.0, 200);
}

#[tokio::test]
async fn an_upstream_may_require_a_client_certificate() {
    let (net, authority, clients) = (MemoryNet::default(), Authority::new(), Authority::new());
    serve(&net, &authority, "shop.example", Some(&clients));
    let (certificate, key) = clients.sign("daemon");
    let (ca, certificate, key) = (authority.file(), file(&certificate.pem()), file(&key.serialize_pem()));
    let mut spec = origin_of(&[URL]);
    spec.transfer.ca = Some(path(&ca));
    let upstreams = upstreams(&net);
    assert!(send(&upstreams.pool(&spec), get("/")).await.is_err());
    spec.transfer.client_certificate = Some((path(&certificate), path(&key)));
    assert_eq!(fetch_text(&upstreams.pool(&spec), get("/")).await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn changed_files_are_reloaded_and_invalid_ones_change_nothing() {
    let (net, authority) = (MemoryNet::default(), Authority::new());
    serve(&net, &authority, "shop.example", None);
    let ca = file("not yet");
    let mut spec = origin_of(&[URL]);
    spec.transfer.ca = Some(path(&ca));
    spec.transfer.keep_alive = std::time::Duration::from_secs(1);
    let upstreams = upstreams(&net);
    let pool = upstreams.pool(&spec);
    assert!(send(&pool, get("/")).await.is_err());
    for text in [authority.0.pem(), "broken again".to_owned()] {
        std::fs::write(ca.path(), text).unwrap();
        tokio::time::sleep(std::time::Duration::from_secs(30)).await;
        assert_eq!(fetch_text(&pool, get("/")).await.0, 200);
    }
}

#[tokio::test]
async fn files_that_cannot_be_used_are_named() {
    let net = MemoryNet::default();
    serve(&net, &Authority::new(), "shop.example", None);
    let mut spec = origin_of(&[URL]);
    spec.transfer.ca = Some("/nowhere/ca.pem".to_owned());
    assert!(send(&upstreams(&net).pool(&spec), get("/")).await.unwrap_err().to_string().contains("/nowhere/ca.pem"));
}
