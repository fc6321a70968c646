//! The wire format and its versions (rule M3).
//!
//! ```text
//!   handshake      TLS 1.3, ALPN "isochrone/<version>": the version is negotiated, never guessed
//!   first stream   each way: frame(Hello) [frame(Note)] FIN      before anything else is decoded
//!   a call         frame(Opening::Call) body FIN      ->  frame(Response) body FIN
//!   a channel      frame(Opening::Channel) frame ...  <-> frame(Response::Open) frame ...
//!   a datagram     membership's (see `membership::wire`)
//! ```
//!
//! A frame is a length (`u32`, little endian) followed by that many bytes. Headers are `postcard` enums, so that a later version can add
//! variants. Every length is checked against a limit before memory is allocated.

use bytes::{BufMut, Bytes, BytesMut};
use isochrone_ident::{Incarnation, StoreId, Zone};
use quinn::VarInt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::PeerIdentity;

/// The wire versions that this daemon supports, in order of preference: its own and the previous one, which allows rolling upgrades (M3).
/// Version 0 is the draft, and differs from 1 only in its name.
pub const VERSIONS: [WireVersion; 2] = [WireVersion(1), WireVersion(0)];

/// The maximum size of a header frame (greeting, opening or response).
pub(crate) const HEADER_BYTES_MAX: usize = 4096;

/// The maximum length of a refusal reason, in bytes.
pub(crate) const REASON_BYTES_MAX: usize = 512;

/// A version of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WireVersion(pub u16);

impl WireVersion {
    /// Its ALPN protocol name (RFC 7301).
    #[must_use]
    pub fn alpn(self) -> Vec<u8> {
        format!("isochrone/{}", self.0).into_bytes()
    }

    /// The version for an ALPN name, if this daemon supports it.
    #[must_use]
    pub fn of_alpn(name: &[u8]) -> Option<Self> {
        VERSIONS.into_iter().find(|version| version.alpn() == name)
    }
}

/// Bytes from a peer, with the wire version of the connection that carried them (M3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerBytes {
    /// The version with which to decode the bytes.
    pub version: WireVersion,
    /// A request, a response or a channel frame.
    pub bytes: Bytes,
}

impl PeerBytes {
    /// Wraps bytes that this daemon encoded, with its current version.
    #[must_use]
    pub const fn own(bytes: Bytes) -> Self {
        Self { version: VERSIONS[0], bytes }
    }

    /// Wraps other bytes from the same connection with the same version, such as a slice of these or a reassembled message.
    #[must_use]
    pub const fn with(&self, bytes: Bytes) -> Self {
        Self { version: self.version, bytes }
    }
}

impl std::ops::Deref for PeerBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A daemon's description of itself, which it sends in the greeting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// Its certified identity.
    pub identity: PeerIdentity,
    /// The zone inside its region, if it has one.
    pub zone: Option<Zone>,
    /// Its durable store.
    pub store: StoreId,
    /// How often it has started (M1).
    pub incarnation: Incarnation,
    /// Where it can be reached, as host:port.
    pub address: String,
}

/// The traffic class, which selects one of a peer's two connections (M7).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Traffic {
    /// Latency-sensitive traffic.
    Foreground,
    /// Slot moves and anti-entropy data. They have their own connection, so that they never delay foreground traffic.
    Bulk,
}

impl Traffic {
    /// The name used in metrics and logs.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Foreground => "foreground",
            Self::Bulk => "bulk",
        }
    }
}

/// Identifies the service that a call or channel is for. The daemon assigns the numbers, from 0 to 255. The mesh itself uses a bulk
/// channel for 255.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ServiceId(pub u8);

/// The first frame on a connection, each way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum GreetingFrame {
    /// The greeting of wire versions 0 and 1.
    Hello(PeerHello),
    /// May follow the hello: see [`crate::Admission::note_for`].
    Note(Bytes),
}

/// Identifies the sender and the connection's traffic class.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerHello {
    /// The version that the sender believes was negotiated.
    pub(crate) version: WireVersion,
    /// The sender's profile. Its identity must match the certificate.
    pub(crate) profile: Profile,
    /// A random id generated at each start. It distinguishes a second process with the same node id from a second connection.
    pub(crate) process: u64,
    /// The dialer's sequence number for the connection, so that both ends agree which of two is newer. The acceptor echoes it.
    pub(crate) serial: u64,
    /// Which of the two connections this one is.
    pub(crate) traffic: Traffic,
}

/// The first frame of a request stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OpeningFrame {
    /// One request with one response.
    Call {
        /// The target service.
        service: ServiceId,
        /// The time remaining until the deadline when the request is sent, in milliseconds (M8).
        deadline_ms: u32,
    },
    /// A bidirectional stream of frames.
    Channel {
        /// The target service.
        service: ServiceId,
    },
}

/// The first frame of a response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ResponseFrame {
    /// The response body follows.
    Done,
    /// The service refused; nothing follows.
    Refused(String),
    /// Too many requests are being served; the service never saw this one.
    Busy,
    /// The deadline had passed before the service saw it.
    Late,
    /// The channel is open.
    Open,
    /// The deadline passed while the service was handling the request. The outcome is unknown.
    Overran,
}

/// Why a connection is closed. It is sent to the peer as the QUIC application error code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[repr(u32)]
pub enum CloseCode {
    /// The daemon is shutting down gracefully, and may return.
    #[error("leaving")]
    Leaving = 1,
    /// Another connection to the same peer takes its place.
    #[error("superseded")]
    Superseded = 2,
    /// The peer's certificate does not identify a daemon.
    #[error("bad-identity")]
    BadIdentity = 3,
    /// The peer belongs to another cluster.
    #[error("wrong-cluster")]
    WrongCluster = 4,
    /// The council has removed the peer, or admission refused it otherwise.
    #[error("not-admitted")]
    NotAdmitted = 5,
    /// Another process is connected under the same node id, with an incarnation that is not older.
    #[error("node-id-taken")]
    NodeIdTaken = 6,
    /// The peer has our own node id.
    #[error("own-node-id")]
    OwnNodeId = 7,
    /// The greeting does not match the certificate, is malformed, or did not come in time.
    #[error("bad-greeting")]
    BadGreeting = 8,
    /// The negotiated version and the greeting's differ.
    #[error("wrong-version")]
    WrongVersion = 9,
    /// The peer violated the wire format.
    #[error("malformed")]
    Malformed = 10,
    /// The daemon has reached its connection limit.
    #[error("too-many-connections")]
    TooManyConnections = 11,
    /// The council has retired the peer's store because it was away for too long. Its node may come back with another store.
    #[error("store-retired")]
    StoreRetired = 12,
}

impl CloseCode {
    const ALL: [Self; 12] = [
        Self::Leaving,
        Self::Superseded,
        Self::BadIdentity,
        Self::WrongCluster,
        Self::NotAdmitted,
        Self::NodeIdTaken,
        Self::OwnNodeId,
        Self::BadGreeting,
        Self::WrongVersion,
        Self::Malformed,
        Self::TooManyConnections,
        Self::StoreRetired,
    ];

    pub(crate) fn code(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }

    /// Converts a peer's QUIC error code, if it is a known one.
    pub(crate) fn of(code: VarInt) -> Option<Self> {
        Self::ALL.into_iter().find(|known| known.code() == code)
    }

    /// The name used in metrics and logs.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Leaving => "leaving",
            Self::Superseded => "superseded",
            Self::BadIdentity => "bad-identity",
            Self::WrongCluster => "wrong-cluster",
            Self::NotAdmitted => "not-admitted",
            Self::NodeIdTaken => "node-id-taken",
            Self::OwnNodeId => "own-node-id",
            Self::BadGreeting => "bad-greeting",
            Self::WrongVersion => "wrong-version",
            Self::Malformed => "malformed",
            Self::TooManyConnections => "too-many-connections",
            Self::StoreRetired => "store-retired",
        }
    }
}

/// Why a frame could not be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame exceeds the size limit. None of it was read.
    #[error("frame of {bytes} bytes exceeds the limit of {bytes_max} bytes")]
    TooLong {
        /// The frame's declared length.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The bytes cannot be decoded.
    #[error("malformed {0}")]
    Malformed(&'static str),
    /// The stream or its connection ended inside a frame.
    #[error("the stream failed: {0}")]
    Broken(String),
}

/// Encodes a header as a frame.
pub(crate) fn frame_of(header: &impl Serialize) -> Bytes {
    // Encoding plain enums and numbers into a `Vec` cannot fail.
    let body = postcard::to_vec(header).unwrap_or_default();
    frame_of_bytes(&body)
}

/// Wraps bytes in a frame. The caller has checked the length against its limit, which fits in a `u32`.
pub(crate) fn frame_of_bytes(body: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(4 + body.len());
    frame.put_slice(&length_of(body));
    frame.put_slice(body);
    frame.freeze()
}

/// The length prefix of a frame.
pub(crate) fn length_of(body: &[u8]) -> [u8; 4] {
    u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes()
}

/// Reads a frame's length prefix. Returns `None` if the stream ended cleanly before it.
pub(crate) async fn read_length(stream: &mut quinn::RecvStream, bytes_max: usize) -> Result<Option<usize>, FrameError> {
    let mut length = [0; 4];
    match stream.read_exact(&mut length).await {
        Ok(()) => {}
        Err(quinn::ReadExactError::FinishedEarly(0)) => return Ok(None),
        Err(error) => return Err(FrameError::Broken(error.to_string())),
    }
    let bytes = u32::from_le_bytes(length) as usize;
    if bytes > bytes_max { Err(FrameError::TooLong { bytes, bytes_max }) } else { Ok(Some(bytes)) }
}

/// Reads exactly `bytes` bytes. The buffer grows with the data received, not with the declared length.
pub(crate) async fn read_body(stream: &mut quinn::RecvStream, bytes: usize) -> Result<Bytes, FrameError> {
    let mut body = BytesMut::with_capacity(bytes.min(64 * 1024));
    while body.len() < bytes {
        match stream.read_chunk(bytes - body.len(), true).await {
            // The common case: the whole body is in one packet, so it is shared instead of copied.
            Ok(Some(chunk)) if chunk.bytes.len() == bytes => return Ok(chunk.bytes),
            Ok(Some(chunk)) => body.extend_from_slice(&chunk.bytes),
            Ok(None) => return Err(FrameError::Broken("it ended inside a frame".to_owned())),
            Err(error) => return Err(FrameError::Broken(error.to_string())),
        }
    }
    Ok(body.freeze())
}

/// Reads one frame. Returns `None` if the stream ended cleanly before it.
pub(crate) async fn read_frame(stream: &mut quinn::RecvStream, bytes_max: usize) -> Result<Option<Bytes>, FrameError> {
    match read_length(stream, bytes_max).await? {
        Some(bytes) => Ok(Some(read_body(stream, bytes).await?)),
        None => Ok(None),
    }
}

/// Reads a frame that holds one header.
pub(crate) async fn read_header<T: DeserializeOwned>(stream: &mut quinn::RecvStream, what: &'static str) -> Result<T, FrameError> {
    let frame = read_frame(stream, HEADER_BYTES_MAX).await?;
    decode(&frame.ok_or_else(|| FrameError::Broken(format!("it ended before the {what}")))?, what)
}

/// Decodes a header. Trailing bytes are an error.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8], what: &'static str) -> Result<T, FrameError> {
    match postcard::take_from_bytes(bytes) {
        Ok((header, [])) => Ok(header),
        _ => Err(FrameError::Malformed(what)),
    }
}

/// Truncates `text` to at most [`REASON_BYTES_MAX`] bytes, at a character boundary.
pub(crate) fn truncated_reason(text: &str) -> &str {
    let end = (0..=REASON_BYTES_MAX.min(text.len())).rev().find(|&at| text.is_char_boundary(at)).unwrap_or(0);
    &text[..end]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn m3_only_the_current_and_the_previous_version_are_supported() {
        assert_eq!(WireVersion::of_alpn(b"isochrone/1"), Some(WireVersion(1)));
        assert_eq!(WireVersion::of_alpn(b"isochrone/0"), Some(WireVersion(0)));
        assert_eq!(WireVersion::of_alpn(b"isochrone/2"), None);
        assert_eq!(WireVersion::of_alpn(b"h3"), None);
    }

    #[test]
    fn a_header_with_bytes_after_it_is_malformed() {
        let mut bytes = postcard::to_vec(&ResponseFrame::Open).expect("encodes");
        assert_eq!(decode::<ResponseFrame>(&bytes, "response"), Ok(ResponseFrame::Open));
        bytes.push(0);
        assert!(decode::<ResponseFrame>(&bytes, "response").is_err());
    }

    #[test]
    fn every_close_code_reads_back() {
        for code in CloseCode::ALL {
            assert_eq!(CloseCode::of(code.code()), Some(code));
            assert_eq!(code.to_string(), code.as_str());
        }
        assert_eq!(CloseCode::of(VarInt::from_u32(0)), None);
    }

    #[test]
    fn a_long_reason_is_cut_between_characters() {
        let text = "é".repeat(400);
        assert!(truncated_reason(&text).len() <= REASON_BYTES_MAX);
        assert_eq!(truncated_reason("short"), "short");
    }

    proptest! {
        #[test]
        fn no_bytes_make_a_decoder_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode::<GreetingFrame>(&bytes, "greeting");
            let _ = decode::<OpeningFrame>(&bytes, "opening");
            let _ = decode::<ResponseFrame>(&bytes, "response");
        }
    }
}
