//! Read leases: a daemon serves linearizable reads of a key from memory, because a quorum of acceptors has promised not to change the key
//! without its consent. The idea is from Moraru, Andersen and Kaminsky, "Paxos Quorum Leases", SoCC 2014.
//!
//! ```text
//!   holder                         acceptor                          proposer
//!     ──Acquire──────────────────────>
//!     <─Issued (ballot, value)────────      valid once a quorum has issued one ballot
//!     ──Renew───> <─Renewed──────────       one message for all keys
//!                                    <──────Accept──────────────────    parked
//!     <─Revoke────────────────────────
//!     ──Release (to all acceptors)───>      or the holder's term expires
//!                                    ───────Accepted────────────────>
//! ```
//!
//! Proposers, movers and collectors know nothing of leases. To them, a parked request is a slow one.
//!
//! # Rules
//! - **Q23** An acceptor parks every request that would change the accepted ballot of a leased key, until all its leases are released or
//!   have expired. It issues a lease only for a synced record without a write intent, and only in its own phase.
//! - **Q24** A lease is valid while a quorum that issued it for one ballot has unexpired terms. A holder counts each acceptor's first
//!   response only, and none after a release. A release frees no later lease.
//! - **Q25** All leases of a holder at an acceptor share one *term*. The acceptor counts it from a request's arrival. The holder counts it
//!   from sending the request, uses nine tenths, and counts a suspend too. A term that has expired at the acceptor is never revived. It is
//!   not extended beyond one term after an unanswered revocation.
//! - **Q26** Leases are not stored. A restarted acceptor parks for one term whatever a lease of its previous run could have blocked.
//! - **Q27** A seal is parked while its slot has leases from an earlier phase, because the next replica set would not know them.

mod clock;
mod holder;
mod message;
mod table;

pub use clock::HolderClock;
pub use holder::{HolderOptions, LeaseHolder};
pub use message::{LeaseId, LeaseRequest, LeaseResponse, LeasedValue, TermExtension, TermId};
pub(crate) use table::{Blocker, LeaseTable};
pub use table::{LeaseEffects, LeaseLimits, UnparkedRequest};

/// How long an acceptor honours a holder's leases after the holder's last request. A write waits at most this long for a dead holder.
pub const TERM_MICROS: u64 = 2_000_000;
/// The interval at which a holder renews its terms.
pub const RENEW_MICROS: u64 = TERM_MICROS / 4;
/// A larger value is not leased, because every replica sends it to every holder after each write.
pub const LEASED_VALUE_BYTES_MAX: usize = 64 << 10;
