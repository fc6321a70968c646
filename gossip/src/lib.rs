//! Peer networking: the mutual-TLS QUIC mesh, membership, round-trip time (RTT) estimates and the wire format.
//!
//! ```text
//!     Mesh::call  Mesh::open                Mesh::peers  Mesh::rank  Mesh::round_trips
//!          |                                          ^ snapshots
//!     +----v-----+   +---------+   datagrams   +------+------------------------------+
//!     | rpc      |   | serve   |<------------>| peers (pure): SWIM, directory, roles,|
//!     | channel  |   | Service |   path stats | link health, round-trip matrix       |
//!     +----+-----+   +----^----+------------->+--------------------------------------+
//!          |              |
//!     +----v--------------+----+   dial, accept, handshake: TLS, identity, admission
//!     | links: two connections |   reload: new certificates for new connections
//!     | for each peer          |
//!     +----+-------------------+
//!          v  Sockets: real, real with emulated latency, or simulated
//! ```
//!
//! A connection is accepted or dialed (`driver`, `dial`), authenticated (`handshake`), registered as a link (`links`) and served (`serve`)
//! until it closes. A *link* is a connection that has completed both the TLS handshake and the *greeting*, in which each side sends its
//! [`Profile`].
//!
//! Membership is a pure state machine (`peers`) behind one lock. Its inputs are datagrams, timers, path statistics and call outcomes, and
//! its outputs are datagrams and snapshots. Callers read the snapshots and never take the lock.
//!
//! # Rules
//! - **M1** A node has an id, a store id and an incarnation. Each start increments the incarnation before it sends any message.
//! - **M2** Peers use only QUIC with mutual TLS 1.3. The certificate's SAN URI names the cluster, region and node, and must match the
//!   greeting. A peer that belongs to another cluster, was removed, or uses a node id that is in use is refused before anything else is
//!   decoded. A node whose *store* is retired is refused as soon as its greeting names that store. It may return with a new store.
//! - **M3** ALPN negotiates the wire version. The current and the previous version are supported.
//! - **M4** Certificate files are watched and reloaded live. A bundle may hold several CAs. If a file is invalid, the old certificates stay
//!   in use.
//! - **M5** Membership is SWIM over datagrams, with one pool per region and publishers between regions. Its timers need no configuration.
//! - **M6** RTTs come from QUIC's path statistics and are gossiped as a matrix. Routing takes each link's health into account.
//! - **M7** Each peer has two connections, foreground and bulk. Datagram queues are bounded. Congestion control is CUBIC, modified to
//!   tolerate light packet loss.
//! - **M8** Every call carries a deadline, and expired calls are dropped. Reads are hedged after the 95th percentile. Retries have a
//!   budget.
//! - **M10** A renewed certificate names only the identity that its daemon has proved, and is on disk before it is presented to a peer.
//! - **M16** A daemon keeps connections within its region and from gateway to gateway. Others are dialed on demand, and closed when they
//!   are idle. By default every daemon is a gateway (`tuning`).

mod activity;
mod budget;
mod call;
pub mod certs;
mod channel;
mod congestion;
mod dial;
mod driver;
mod emulation;
mod endpoint;
mod handshake;
mod health;
mod identity;
mod issuer;
mod linger;
mod links;
mod membership;
mod mesh;
mod metrics;
mod options;
mod peers;
#[cfg(test)]
mod pinned;
mod reload;
mod renewed;
mod round_trips;
mod rpc;
mod serve;
mod shared;
#[doc(hidden)]
pub mod simnet;
mod sockets;
mod tls;
mod tuning;
mod wire;

pub use call::{Admission, Call, CallError, Refused, Service};
pub use channel::{Channel, ChannelError, ChannelReceiver, ChannelSender};
pub use emulation::{Direction, EmulatedLink, EmulatedSockets, Emulation, LinkShape};
pub use health::*;
pub use identity::{InvalidIdentity, PeerIdentity};
pub use issuer::{SealKey, SealedIssuer, SignError};
pub use mesh::{Mesh, StartError};
pub use metrics::describe;
pub use options::{Bounds, MeshOptions, WallClock};
pub use peers::*;
pub use reload::ReloadError;
pub use renewed::{AdoptError, RenewalKey, RenewalOptions};
pub use round_trips::*;
pub use sockets::{RealSockets, Sockets};
pub use tls::{Credentials, TlsError};
pub use wire::{CloseCode, FrameError, PeerBytes, Profile, ServiceId, Traffic, VERSIONS, WireVersion};

/// Plumbing for the other crates of this workspace. It is not a supported API.
#[doc(hidden)]
pub mod internal {
    pub use crate::tuning::MeshTuning;
}

/// The refusal reason for a call whose response does not fit in a frame. The call has been executed. Peers compare this exact text.
pub const ANSWER_TOO_LONG: &str = "the answer is longer than a frame may be";
