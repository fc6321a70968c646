//! A QUIC relay that records the traffic between a test's daemons, using their certificates. The released binaries run unmodified.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use isochrone_gossip::certs::CertificatePem;
use isochrone_gossip::{PeerIdentity, VERSIONS};
use isochrone_ident::{NodeId, lock};
use isochrone_pins::{RecordedStream, StreamKind};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{Connection, Endpoint, RecvStream, SendStream};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;

use super::fleet::REGIONS;
use crate::process::{Authority, Daemon};

pub(super) type QuicResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Daemons check no host name, but rustls does by default.
const HOST: &str = "localhost";

/// The certificates of a test's nodes.
pub(super) struct NodeKeys {
    roots: Arc<rustls::RootCertStore>,
    nodes: Vec<CertificatePem>,
}

impl NodeKeys {
    pub(super) fn new(authority: &Authority) -> QuicResult<Self> {
        // An error means that one is installed already.
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(authority.ca.certificate.as_bytes())?)?;
        let nodes = REGIONS.iter().zip(1..).map(|(region, node)| authority.issue(region, NodeId(node), &[HOST.to_owned()]));
        Ok(Self { roots: roots.into(), nodes: nodes.collect() })
    }

    /// Gives a daemon the certificate of that node.
    pub(super) fn install(&self, node: usize, daemon: &Daemon) -> QuicResult<()> {
        std::fs::write(daemon.dir.path().join("node.crt"), &self.nodes[node - 1].certificate)?;
        Ok(std::fs::write(daemon.dir.path().join("node.key"), &self.nodes[node - 1].key)?)
    }

    fn of(&self, node: u128) -> QuicResult<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
        let pem = &self.nodes[node as usize - 1];
        Ok((vec![CertificateDer::from_pem_slice(pem.certificate.as_bytes())?], PrivateKeyDer::from_pem_slice(pem.key.as_bytes())?))
    }

    /// Connects to a daemon as that node.
    pub(super) async fn dial(&self, node: u128, to: SocketAddr) -> QuicResult<Connection> {
        let (chain, key) = self.of(node)?;
        let builder = rustls::ClientConfig::builder_with_provider(isochrone_crypto::provider()).with_safe_default_protocol_versions()?;
        let mut tls = builder.with_root_certificates(Arc::clone(&self.roots)).with_client_auth_cert(chain, key)?;
        tls.alpn_protocols = VERSIONS.map(|version| version.alpn()).into();
        let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
        Ok(Endpoint::client((to.ip(), 0).into())?.connect_with(config, to, HOST)?.await?)
    }
}

/// Forwards connections and records their frames.
pub(super) struct RecordingRelay {
    pub(super) keys: NodeKeys,
    pub(super) streams: Mutex<Vec<RecordedStream>>,
}

impl RecordingRelay {
    /// Starts relaying for the node that listens at `behind`. Returns the address that the node must advertise.
    pub(super) fn listen_for(self: &Arc<Self>, node: u128, behind: SocketAddr) -> QuicResult<SocketAddr> {
        let (chain, key) = self.keys.of(node)?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.keys.roots), isochrone_crypto::provider()).build()?;
        let builder = rustls::ServerConfig::builder_with_provider(isochrone_crypto::provider()).with_safe_default_protocol_versions()?;
        let mut tls = builder.with_client_cert_verifier(verifier).with_single_cert(chain, key)?;
        tls.alpn_protocols = VERSIONS.map(|version| version.alpn()).into();
        let endpoint =
            Endpoint::server(quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls)?)), (behind.ip(), 0).into())?;
        let (address, relay) = (endpoint.local_addr()?, Arc::clone(self));
        tokio::spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                tokio::spawn(Arc::clone(&relay).connect(incoming, node, behind));
            }
        });
        Ok(address)
    }

    async fn connect(self: Arc<Self>, incoming: quinn::Incoming, to: u128, behind: SocketAddr) -> QuicResult<()> {
        let near = incoming.await?;
        let chain = near.peer_identity().and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok()).ok_or("no certificate")?;
        let from = PeerIdentity::of_certificate(&chain[0])?.node.0;
        let far = self.keys.dial(from, behind).await?;
        let ended = tokio::try_join!(self.forward((from, &near), (to, &far)), self.forward((to, &far), (from, &near)));
        [near, far].iter().for_each(|connection| connection.close(0_u8.into(), b""));
        ended.map(drop)
    }

    /// Forwards the datagrams and streams that one side initiates.
    async fn forward(self: &Arc<Self>, (from, source): (u128, &Connection), (to, sink): (u128, &Connection)) -> QuicResult<()> {
        let note = |kind, first: &[u8]| {
            let mut streams = lock(&self.streams);
            streams.push(RecordedStream { kind, from, to, sent: vec![first.to_vec()], received: Vec::new() });
            streams.len() - 1
        };
        loop {
            tokio::select! {
                biased;
                datagram = source.read_datagram() => {
                    let datagram = datagram?;
                    note(StreamKind::Datagram, &datagram);
                    let _ = sink.send_datagram(datagram);
                }
                stream = source.accept_bi() => {
                    let (back, mut asked) = stream?;
                    let Ok(header) = read_frame(&mut asked).await else { continue };
                    let kind = match header[..] {
                        _ if u64::from(asked.id()) == 0 => StreamKind::Greeting,
                        [0, service, ..] => StreamKind::Call(service),
                        [1, service] => StreamKind::Channel(service),
                        _ => return Err("an unknown opening".into()),
                    };
                    let (at, (mut forth, answered)) = (note(kind, &header), sink.open_bi().await?);
                    write_frame(&mut forth, &header).await?;
                    tokio::spawn(Arc::clone(self).copy(asked, forth, move |streams| &mut streams[at].sent));
                    tokio::spawn(Arc::clone(self).copy(answered, back, move |streams| &mut streams[at].received));
                }
            }
        }
    }

    async fn copy(
        self: Arc<Self>,
        mut source: RecvStream,
        mut sink: SendStream,
        place: impl Fn(&mut [RecordedStream]) -> &mut Vec<Vec<u8>>,
    ) -> QuicResult<()> {
        loop {
            let frame = read_frame(&mut source).await?;
            write_frame(&mut sink, &frame).await?;
            place(&mut lock(&self.streams)).push(frame);
        }
    }
}

pub(super) async fn read_frame(stream: &mut RecvStream) -> QuicResult<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).await?;
    let mut frame = vec![0; u32::from_le_bytes(length) as usize];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}

pub(super) async fn write_frame(stream: &mut SendStream, frame: &[u8]) -> QuicResult<()> {
    Ok(stream.write_all(&[&u32::try_from(frame.len())?.to_le_bytes(), frame].concat()).await?)
}
