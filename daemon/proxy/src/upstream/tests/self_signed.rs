//! Upstreams with the self-signed certificates that `openssl` makes.

use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, SigningKey, date_time_ymd};
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, SupportedProtocolVersion};
use tokio_rustls::TlsAcceptor;
use x509_parser::asn1_rs::{Any, FromDer};

use super::*;

/// A certificate with the CA flag, as from `openssl req -x509`.
fn certificate(key: &KeyPair, common_name: &str, names: &[&str], change: impl FnOnce(&mut CertificateParams)) -> Vec<u8> {
    let mut params = CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).unwrap();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    params.self_signed(key).unwrap().der().to_vec()
}

/// A certificate without a version and extensions, as from `openssl x509 -req`. rcgen makes only version 3.
fn version_1(key: &KeyPair, common_name: &str) -> Vec<u8> {
    fn fields(sequence: &[u8]) -> Vec<&[u8]> {
        let (mut rest, mut fields) = (Any::from_der(sequence).unwrap().1.data, Vec::new());
        while let Ok((after, _)) = Any::from_der(rest) {
            fields.push(&rest[..rest.len() - after.len()]);
            rest = after;
        }
        fields
    }
    let tagged = |tag: u8, contents: &[u8]| match u16::try_from(contents.len()).unwrap().to_be_bytes() {
        [0, low @ ..0x80] => [&[tag, low], contents].concat(),
        [0, low] => [&[tag, 0x81, low], contents].concat(),
        [high, low] => [&[tag, 0x82, high, low], contents].concat(),
    };
    let modern = certificate(key, common_name, &[], |_| {});
    let outer = fields(&modern);
    let signed = tagged(0x30, &fields(outer[0])[1..7].concat());
    let signature = tagged(0x03, &[vec![0], key.sign(&signed).unwrap()].concat());
    tagged(0x30, &[&signed, outer[1], &signature].concat())
}

/// Requests `shop.example` from an upstream that presents `served` and signs with `key`. Without `trusted`, `tls.insecure` is set.
async fn fetch(served: &[u8], key: &KeyPair, trusted: Option<&[u8]>, version: &'static SupportedProtocolVersion) -> Result<(), String> {
    use base64::Engine;
    let key = ring::sign::any_supported_type(&PrivateKeyDer::try_from(key.serialize_der()).unwrap()).unwrap();
    let resolver = SingleCertAndKey::from(CertifiedKey::new(vec![CertificateDer::from(served.to_vec())], key));
    let builder = ServerConfig::builder_with_provider(isochrone_crypto::provider()).with_protocol_versions(&[version]).unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(builder.with_no_client_auth().with_cert_resolver(Arc::new(resolver))));
    let net = MemoryNet::default();
    let mut connections = net.listen("10.0.0.1:443".parse().unwrap());
    tokio::spawn(async move {
        if let Ok(stream) = acceptor.accept(connections.recv().await.unwrap()).await {
            Origin::new(|_| ok("")).serve(stream);
        }
    });
    let (mut spec, ca) = (origin_of(&["https://10.0.0.1"]), tempfile::NamedTempFile::new().unwrap());
    spec.transfer.insecure = trusted.is_none();
    if let Some(der) = trusted {
        let text = base64::engine::general_purpose::STANDARD.encode(der);
        std::fs::write(&ca, format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")).unwrap();
        spec.transfer.ca = Some(ca.path().display().to_string());
    }
    send(&upstreams(&net).pool(&spec), get("/")).await.map(|_| ()).map_err(|failure| failure.to_string())
}

#[tokio::test]
async fn a_trusted_or_unverified_certificate_is_accepted_only_with_its_key() {
    for algorithm in [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519] {
        let (key, other_key) = (KeyPair::generate_for(algorithm).unwrap(), KeyPair::generate_for(algorithm).unwrap());
        let with_names = certificate(&key, "other", &["shop.example"], |_| {});
        for served in [with_names, certificate(&key, "SHOP.example", &[], |_| {}), version_1(&key, "shop.example")] {
            for (trusted, version) in [(Some(&*served), &TLS12), (Some(&*served), &TLS13), (None, &TLS12), (None, &TLS13)] {
                assert_eq!(fetch(&served, &key, trusted, version).await, Ok(()));
                let error = fetch(&served, &other_key, trusted, version).await.unwrap_err();
                assert!(error.contains("BadSignature"), "{error}");
            }
        }
    }
}

#[tokio::test]
async fn a_trusted_certificate_is_still_checked() {
    let key = KeyPair::generate().unwrap();
    let ours = |change: fn(&mut CertificateParams)| certificate(&key, "shop.example", &["shop.example"], change);
    for (served, expected) in [
        (certificate(&key, "shop.example", &["other.example"], |_| {}), "not valid for name"),
        (certificate(&key, "*.example", &[], |_| {}), "not valid for name"),
        (version_1(&key, "other.example"), "not valid for name"),
        (ours(|params| params.not_after = date_time_ymd(2001, 1, 1)), "expired"),
        (ours(|params| params.not_before = date_time_ymd(3000, 1, 1)), "not valid yet"),
        (ours(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]), "InvalidPurpose"),
    ] {
        let error = fetch(&served, &key, Some(&served), &TLS13).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    let other_key = KeyPair::generate().unwrap();
    for served in [certificate(&other_key, "shop.example", &["shop.example"], |_| {}), version_1(&other_key, "shop.example")] {
        let error = fetch(&served, &other_key, Some(&ours(|_| {})), &TLS13).await.unwrap_err();
        assert!(error.contains("tls.ca"), "{error}");
    }
}
