//! A real daemon serves and advertises HTTP/3 if its client listener has a certificate.
#![allow(clippy::unwrap_used)]

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use quinn::crypto::rustls::QuicClientConfig;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};
use tests::process::{Authority, Daemon, SOON, Spec};

/// Reuses the peer certificate for the client listener, although it has no host name.
const TLS: &str = "[http.tls]\ncert = \"node.crt\"\nkey = \"node.key\"\n";

/// Accepts any certificate, because the daemon's identity does not matter here.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, own, signed, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, own, signed, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// Gets a value over HTTP/3, and returns the status and the body.
async fn get(address: SocketAddr, path: &str) -> (u16, Vec<u8>) {
    let provider = isochrone_crypto::provider();
    let builder = rustls::ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[&rustls::version::TLS13]);
    let verifier = Arc::new(AcceptAnyCertificate(provider));
    let mut tls = builder.unwrap().dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    tls.alpn_protocols = vec![b"h3".to_vec()];
    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let connection = endpoint.connect_with(config, address, "localhost").unwrap().await.unwrap();
    let (mut driver, mut requests) = h3::client::new(h3_quinn::Connection::new(connection)).await.unwrap();
    let driving = tokio::spawn(async move { driver.wait_idle().await });
    let request = http::Request::get(format!("https://localhost{path}")).body(()).unwrap();
    let mut stream: h3::client::RequestStream<_, Bytes> = requests.send_request(request).await.unwrap();
    let _ = stream.finish().await; // the server may have responded and stopped reading (RFC 9114 section 4.1)
    let status = stream.recv_response().await.unwrap().status().as_u16();
    let mut value = Vec::new();
    while let Some(mut data) = stream.recv_data().await.unwrap() {
        value.extend_from_slice(&data.copy_to_bytes(data.remaining()));
    }
    drop((requests, stream));
    driving.await.unwrap();
    (status, value)
}

/// Puts a value over TCP, and returns the response's `Alt-Svc` header.
async fn put(daemon: &Daemon, path: &str, value: &'static str) -> Option<String> {
    isochrone_crypto::install_provider();
    let client = reqwest::Client::builder().tls_danger_accept_invalid_certs(true).timeout(SOON).build().unwrap();
    let response = client.put(format!("https://{}{path}", daemon.http)).body(value).send().await.unwrap();
    assert_eq!(response.status(), 204);
    response.headers().get("alt-svc").map(|value| value.to_str().unwrap().to_owned())
}

/// Restarts the daemon with an extra line in its `[http]` section.
fn restart_with(daemon: &mut Daemon, line: &str) {
    daemon.signal("TERM");
    assert!(daemon.wait_end().success());
    let file = daemon.dir.path().join("node.toml");
    let text = std::fs::read_to_string(&file).unwrap().replace("[http]\n", &format!("[http]\n{line}\n"));
    std::fs::write(file, text).unwrap();
    daemon.start_again();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_daemon_with_a_certificate_for_clients_speaks_http3_unless_it_is_switched_off() {
    let mut daemon = Daemon::ready(&Authority::new(), &Spec::new("us-east", 1).with(TLS));
    let alt_svc = put(&daemon, "/v1/kv/data/greeting", "hello").await;
    assert_eq!(alt_svc, Some(format!("h3=\":{}\"; ma=86400", daemon.http.port())));
    assert_eq!(get(daemon.http, "/v1/kv/data/greeting").await, (200, b"hello".to_vec()));
    assert!(daemon.metric("isochrone_http_connections_total") >= 2.0);

    restart_with(&mut daemon, "http3 = false");
    daemon.wait_ready();
    assert_eq!(put(&daemon, "/v1/kv/data/greeting", "hello again").await, None);
    UdpSocket::bind(daemon.http).expect("the UDP port is free");
}

#[test]
fn a_udp_port_in_use_is_reported_with_its_setting() {
    let mut daemon = Daemon::ready(&Authority::new(), &Spec::new("us-east", 1).with(TLS));
    daemon.signal("TERM");
    assert!(daemon.wait_end().success());
    let _taken = UdpSocket::bind(daemon.http).expect("free");
    daemon.start_again();
    assert!(!daemon.wait_end().success());
    let log = daemon.log();
    assert!(log.contains("http.listen over UDP") && log.contains("http.http3") && log.contains("in use"), "{log}");
}
