//! Turns a new connection into a link: TLS handshake, identity check and greeting (rules M2, M3).
//!
//! ```text
//!   TLS (chain, ALPN)  ->  certificate identity: same cluster, not this node, admitted  ->  greeting matches it  ->  PeerLinks::add
//! ```
//!
//! Only the greeting is decoded until all of these checks pass. A peer that fails one learns why from the close code.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{NodeId, lock};
use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, ConnectionError, RecvStream, VarInt};
use rustls_pki_types::CertificateDer;
use tokio::time::{Instant, timeout};
use tracing::debug;

use crate::activity::LinkActivity;
use crate::links::{AddOutcome, LinkClaim, PeerLink};
use crate::membership::identity::Address;
use crate::shared::MeshCore;
use crate::wire::{
    CloseCode, FrameError, GreetingFrame, HEADER_BYTES_MAX, PeerHello, Traffic, WireVersion, decode, frame_of, read_frame, read_header,
};
use crate::{PeerIdentity, metrics, serve};

/// The name sent as SNI. Daemons are identified by their SAN URI, so all use the same name.
const SERVER_NAME: &str = "isochrone";
/// The close code for a clone. It follows those of [`CloseCode`].
const CLONE: VarInt = VarInt::from_u32(13);

/// Why no link was established. The connection, if there was one, is closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// We refused the peer.
    #[error("refused ({code}): {reason}")]
    Refused { code: CloseCode, reason: String },
    /// The peer refused us.
    #[error("the peer refused us ({0})")]
    ByPeer(CloseCode),
    /// We refused the peer as a clone.
    #[error("refused (clone): it runs on a copy of the disk of node {0}, which is running too; stop the copy")]
    Clone(NodeId),
    /// The peer refused us as a clone.
    #[error("the peer refused us (clone)")]
    ByPeerAsClone,
    /// The QUIC or TLS handshake failed.
    #[error("the handshake failed ({label}): {reason}")]
    Handshake { label: &'static str, reason: String },
    /// The name does not resolve, or the address cannot be dialed.
    #[error("{0}")]
    Address(String),
    /// The handshake timed out.
    #[error("no response within {0:?}")]
    TimedOut(Duration),
}

impl HandshakeError {
    fn refused(code: CloseCode, reason: impl Into<String>) -> Self {
        Self::Refused { code, reason: reason.into() }
    }

    /// The `reason` label in metrics.
    fn as_str(&self) -> &'static str {
        match self {
            Self::Refused { code, .. } => code.as_str(),
            Self::Clone(_) => "clone",
            Self::ByPeer(_) | Self::ByPeerAsClone => "by-peer",
            Self::Handshake { label, .. } => label,
            Self::Address(_) => "address",
            Self::TimedOut(_) => "timeout",
        }
    }
}

impl From<ConnectionError> for HandshakeError {
    fn from(error: ConnectionError) -> Self {
        if let ConnectionError::ApplicationClosed(close) = &error {
            if close.error_code == CLONE {
                return Self::ByPeerAsClone;
            } else if let Some(code) = CloseCode::of(close.error_code) {
                return Self::ByPeer(code);
            }
        }
        Self::Handshake { label: failure_label(&error), reason: error.to_string() }
    }
}

/// The metric label for a failed handshake. TLS alerts (RFC 8446, section 6) arrive as QUIC error code 0x100 + alert.
fn failure_label(error: &ConnectionError) -> &'static str {
    let code = match error {
        ConnectionError::TransportError(error) => u64::from(error.code),
        ConnectionError::ConnectionClosed(close) => u64::from(close.error_code),
        ConnectionError::TimedOut => return "timeout",
        ConnectionError::VersionMismatch => return "quic-version",
        _ => return "handshake",
    };
    match code.checked_sub(0x100) {
        Some(45) => "certificate-expired",
        Some(48) => "unknown-authority",
        Some(51) => "bad-signature",
        Some(116) => "no-certificate",
        Some(120) => CloseCode::WrongVersion.as_str(),
        Some(0..=255) => "tls",
        _ => "handshake",
    }
}

/// How long a dialed peer has to send its first packet. This is well above any terrestrial round trip. After that the peer is dialed again,
/// because QUIC's own retransmission interval doubles, and a path that has recovered would be noticed later and later.
pub(crate) const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Dials an address and performs the handshake. If `expect` is set, the peer must have that node id.
pub(crate) async fn dial(
    core: &Arc<MeshCore>,
    addr: SocketAddr,
    traffic: Traffic,
    expect: Option<NodeId>,
) -> Result<Arc<PeerLink>, HandshakeError> {
    let began = Instant::now();
    let is_quiet = core.is_quiet();
    let config = crate::endpoint::client_config_of(&core.material.load(), core.transport(is_quiet), &core.connection_ids);
    let mut connecting = core.endpoint.connect_with(config, addr, SERVER_NAME).map_err(|e| HandshakeError::Address(e.to_string()))?;
    let within = core.options.bounds.handshake_timeout;
    let greeted = timeout(within, async {
        timeout(FIRST_RESPONSE_TIMEOUT, connecting.handshake_data())
            .await
            .map_err(|_| HandshakeError::TimedOut(FIRST_RESPONSE_TIMEOUT))??;
        let connection = connecting.await?;
        register_or_close(core, &connection, is_quiet, greet_as_dialer(core, &connection, traffic, expect, began).await)
    });
    let outcome = greeted.await.unwrap_or(Err(HandshakeError::TimedOut(within)));
    if let Err(error @ HandshakeError::Refused { .. }) = &outcome {
        core.record_refusal(error.as_str(), &addr.to_string(), &error.to_string());
    }
    outcome
}

/// Performs the handshake on an inbound connection, and counts a failure in the metrics.
pub(crate) async fn accept(core: &Arc<MeshCore>, incoming: quinn::Incoming) {
    let addr = incoming.remote_address();
    let began = Instant::now();
    let is_quiet = core.is_quiet();
    let within = core.options.bounds.handshake_timeout;
    let greeted = timeout(within, async {
        let config = crate::endpoint::server_config_of(&core.material.load(), core.transport(is_quiet), core.options.bounds.handshakes_max);
        let connection = if is_quiet { incoming.accept_with(Arc::new(config)) } else { incoming.accept() }?.await?;
        register_or_close(core, &connection, is_quiet, greet_as_acceptor(core, &connection, began).await)
    });
    if let Err(error) = greeted.await.unwrap_or(Err(HandshakeError::TimedOut(within))) {
        core.record_refusal(error.as_str(), &addr.ip().to_string(), &error.to_string());
    }
}

/// Registers the link if the greeting succeeded. Otherwise, or if registration fails, closes the connection with the reason.
fn register_or_close(
    core: &Arc<MeshCore>,
    connection: &Connection,
    is_quiet: bool,
    greeted: Result<PeerLink, HandshakeError>,
) -> Result<Arc<PeerLink>, HandshakeError> {
    let outcome = greeted.and_then(|link| register(core, PeerLink { is_quiet, ..link }));
    if let Err(error) = &outcome {
        let code = match error {
            HandshakeError::Refused { code, .. } => code.code(),
            HandshakeError::Clone(_) => CLONE,
            _ => CloseCode::BadGreeting.code(),
        };
        connection.close(code, crate::wire::truncated_reason(&error.to_string()).as_bytes());
    }
    outcome
}

async fn greet_as_dialer(
    core: &MeshCore,
    connection: &Connection,
    traffic: Traffic,
    expect: Option<NodeId>,
    began: Instant,
) -> Result<PeerLink, HandshakeError> {
    let (version, identity) = verify_peer(core, connection)?;
    if expect.is_some_and(|node| node != identity.node) {
        return Err(HandshakeError::refused(CloseCode::BadIdentity, format!("{identity} responded instead of the peer that was dialed")));
    }
    let serial = core.next_serial();
    let (mut send, mut receive) = connection.open_bi().await?;
    let broken = |error: &dyn std::fmt::Display| stream_error(connection, &error.to_string());
    send.write_all(&greeting(core, &identity, &hello(core, version, traffic, serial))).await.map_err(|e| broken(&e))?;
    let _ = send.finish();
    let theirs = read_header(&mut receive, "greeting").await.map_err(|e| record_rejection(core, &identity, read_error(connection, &e)))?;
    let theirs = check_hello(core, theirs, version, &identity)?;
    if theirs.traffic != traffic || theirs.serial != serial {
        return Err(HandshakeError::refused(CloseCode::BadGreeting, "the response does not match the greeting that was sent"));
    }
    check_note(core, connection, &mut receive, &theirs, began).await?;
    Ok(link_of(core, connection, theirs, core.me.identity.node))
}

async fn greet_as_acceptor(core: &MeshCore, connection: &Connection, began: Instant) -> Result<PeerLink, HandshakeError> {
    let (version, identity) = verify_peer(core, connection)?;
    let (mut send, mut receive) = connection.accept_bi().await?;
    let theirs = read_header(&mut receive, "greeting").await.map_err(|e| read_error(connection, &e))?;
    let theirs = check_hello(core, theirs, version, &identity)?;
    check_note(core, connection, &mut receive, &theirs, began).await?;
    let ours = hello(core, version, theirs.traffic, theirs.serial);
    let link = link_of(core, connection, theirs, identity.node);
    if matches!(lock(&core.links).node_id_status(&link), crate::links::NodeIdStatus::Taken) {
        return Err(node_id_taken(&link));
    }
    send.write_all(&greeting(core, &identity, &ours)).await.map_err(|e| stream_error(connection, &e.to_string()))?;
    let _ = send.finish();
    Ok(link)
}

/// The error for a failed stream: the connection's close reason if it is closed (the peer may have refused us), otherwise `reason`.
fn stream_error(connection: &Connection, reason: &str) -> HandshakeError {
    match connection.close_reason() {
        Some(error) => error.into(),
        None => HandshakeError::refused(CloseCode::BadGreeting, reason),
    }
}

fn read_error(connection: &Connection, error: &FrameError) -> HandshakeError {
    match error {
        FrameError::Broken(reason) => stream_error(connection, reason),
        other => HandshakeError::refused(CloseCode::BadGreeting, other.to_string()),
    }
}

/// Returns the wire version (M3) and the peer's identity from the TLS handshake, and checks that the peer may connect (M2).
fn verify_peer(core: &MeshCore, connection: &Connection) -> Result<(WireVersion, PeerIdentity), HandshakeError> {
    let data = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    let version = data.and_then(|data| WireVersion::of_alpn(data.protocol.as_deref()?));
    let version = version.ok_or_else(|| HandshakeError::refused(CloseCode::WrongVersion, "no version was negotiated"))?;
    let chain = connection.peer_identity().and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok());
    let own = chain.as_ref().and_then(|chain| chain.first());
    let own = own.ok_or_else(|| HandshakeError::refused(CloseCode::BadIdentity, "no certificate"))?;
    let identity = PeerIdentity::of_certificate(own).map_err(|e| HandshakeError::refused(CloseCode::BadIdentity, e.to_string()))?;
    check_identity(core, &identity)?;
    Ok((version, identity))
}

/// M2: the peer must belong to this cluster, must not have this node's id, and must be admitted.
fn check_identity(core: &MeshCore, identity: &PeerIdentity) -> Result<(), HandshakeError> {
    let me = &core.me.identity;
    if identity.cluster != me.cluster {
        let reason = format!("the peer is of cluster {}, this is {}", identity.cluster, me.cluster);
        return Err(HandshakeError::refused(CloseCode::WrongCluster, reason));
    }
    if identity.node == me.node {
        return Err(HandshakeError::refused(CloseCode::OwnNodeId, format!("{identity} is our own node id")));
    }
    core.admission.admit(identity).map_err(|reason| HandshakeError::refused(CloseCode::NotAdmitted, reason))
}

/// This node's hello frame.
fn hello(core: &MeshCore, version: WireVersion, traffic: Traffic, serial: u64) -> GreetingFrame {
    GreetingFrame::Hello(PeerHello { version, profile: core.me.clone(), process: core.process, serial, traffic })
}

/// The frames of a greeting: the hello, and the note if there is one.
fn greeting(core: &MeshCore, peer: &PeerIdentity, hello: &GreetingFrame) -> Vec<u8> {
    let note = core.admission.note_for(peer);
    let note = (!note.is_empty()).then(|| frame_of(&GreetingFrame::Note(note)));
    [frame_of(hello), note.unwrap_or_default()].concat()
}

/// Reads the optional note after a hello, and passes it to admission (M12).
async fn check_note(
    core: &MeshCore,
    connection: &Connection,
    receive: &mut RecvStream,
    hello: &PeerHello,
    began: Instant,
) -> Result<(), HandshakeError> {
    let frame = read_frame(receive, HEADER_BYTES_MAX).await.map_err(|error| read_error(connection, &error))?;
    // An unknown frame is ignored, so that a later release can send one.
    let note = match frame.map(|frame| decode(&frame, "note")) {
        Some(Ok(GreetingFrame::Note(note))) => note,
        _ => Bytes::new(),
    };
    let node = hello.profile.identity.node;
    match core.admission.admit_note(&hello.profile, &note, began) {
        Ok(()) => Ok(()),
        Err(_) if core.admission.is_clone(node, &note) => Err(HandshakeError::Clone(node)),
        Err(reason) => Err(HandshakeError::refused(CloseCode::NodeIdTaken, reason)),
    }
}

/// Records it if an authenticated peer refused us because our store is retired, we were removed, or we are a clone (M2, M12). Returns `error` unchanged.
fn record_rejection(core: &MeshCore, by: &PeerIdentity, error: HandshakeError) -> HandshakeError {
    match error {
        HandshakeError::ByPeer(code) => core.record_close_code(by.node, Some(code)),
        HandshakeError::ByPeerAsClone => drop(core.refused_as_clone.send_replace(Some(by.node))),
        _ => {}
    }
    error
}

/// M2: the greeting must match the certificate, and must not name a retired store.
fn check_hello(
    core: &MeshCore,
    greeting: GreetingFrame,
    version: WireVersion,
    identity: &PeerIdentity,
) -> Result<PeerHello, HandshakeError> {
    let GreetingFrame::Hello(hello) = greeting else { return Err(HandshakeError::refused(CloseCode::BadGreeting, "the hello is missing")) };
    if hello.version != version {
        let reason = format!("version {} was negotiated and {} is spoken", version.0, hello.version.0);
        return Err(HandshakeError::refused(CloseCode::WrongVersion, reason));
    }
    if hello.profile.identity != *identity {
        let reason = format!("the certificate says {identity}, the greeting {}", hello.profile.identity);
        return Err(HandshakeError::refused(CloseCode::BadIdentity, reason));
    }
    let retired = |reason| HandshakeError::refused(CloseCode::StoreRetired, reason);
    core.admission.admit_store(identity, hello.profile.store).map_err(retired)?;
    let address = Address::new(&hello.profile.address);
    address.map_err(|e| HandshakeError::refused(CloseCode::BadGreeting, format!("the advertised address: {e}")))?;
    Ok(hello)
}

fn link_of(core: &MeshCore, connection: &Connection, hello: PeerHello, dialer: NodeId) -> PeerLink {
    PeerLink {
        number: core.next_serial(),
        connection: connection.clone(),
        claim: LinkClaim {
            process: hello.process,
            incarnation: hello.profile.incarnation,
            dialer,
            serial: hello.serial,
            since: core.now(),
        },
        profile: hello.profile,
        traffic: hello.traffic,
        version: hello.version,
        counted: Default::default(),
        is_quiet: false,
        activity: LinkActivity::new(core.now()),
        is_lingering: Default::default(),
    }
}

fn node_id_taken(link: &PeerLink) -> HandshakeError {
    let reason =
        format!("another process is connected as {}, with an incarnation not older than {}", link.profile.identity, link.claim.incarnation);
    HandshakeError::refused(CloseCode::NodeIdTaken, reason)
}

/// Registers the link, closes the links that it supersedes, and starts serving it.
fn register(core: &Arc<MeshCore>, link: PeerLink) -> Result<Arc<PeerLink>, HandshakeError> {
    if core.has_left() {
        return Err(HandshakeError::refused(CloseCode::Leaving, "leaving"));
    }
    let link = Arc::new(link);
    let (dead, spare) = match lock(&core.links).add(link.clone(), core.options.bounds.connections_max) {
        AddOutcome::Added { dead, spare } => (dead, spare),
        AddOutcome::Refused => return Err(node_id_taken(&link)),
        AddOutcome::Full => return Err(HandshakeError::refused(CloseCode::TooManyConnections, "too many connections")),
    };
    metrics::handshake_completed(link.claim.dialer == core.me.identity.node);
    debug!(peer = %link.profile.identity, address = %link.profile.address, traffic = link.traffic.as_str(), dialer = %link.claim.dialer, "connected");
    dead.iter().for_each(|old| old.close(CloseCode::Superseded, "a newer incarnation has connected"));
    close_superseded(core, spare);
    lock(&core.dialing).failures.remove(&link.node());
    if link.traffic == Traffic::Foreground {
        // This cannot fail: `check_hello` has validated the address.
        let _ = core.with_peers(|peers, now| peers.connected(now, &link.profile));
    }
    core.notify_link_change();
    tokio::spawn(serve::run(core.clone(), link.clone()));
    Ok(link)
}

/// Closes superseded connections after a delay that lets their in-flight calls finish. Only the side that dialed a connection closes it.
fn close_superseded(core: &Arc<MeshCore>, spare: Vec<Arc<PeerLink>>) {
    let me = core.me.identity.node;
    let ours: Vec<_> = spare.into_iter().filter(|link| link.claim.dialer == me).collect();
    if ours.is_empty() {
        return;
    }
    let wait = core.options.bounds.idle_timeout;
    tokio::spawn(async move {
        tokio::time::sleep(wait).await;
        ours.iter().for_each(|link| link.close(CloseCode::Superseded, "another connection is used"));
    });
}
