//! The node: the one place that ties the rooms together.
//!
//! ```text
//!   edge ──Command──> take ──commit──> store ──log──> sender ══QUIC══> feeds (a replica) ──commit──> its store
//!        ──Command──> read ──> store, or the nearest replica (READ)
//!        ──Command──> list ──> store, or one replica a slot (LIST)
//!        ──Command──> typed ──> take and read, for counters, sets, maps and registers; actors gives out dots (E3)
//!
//!   council ──state──> join::adopt ──> View (placement, namespaces, members), Delivery, Horizon
//!   view.moving ──> fill (FETCH from a replica) ──> drive (the leader completes slots)
//!   heartbeats ──> Horizon ──> upkeep: trims the log, tells how far it is stable, forgets tombstones
//!   edge ──Command──> strong ──> quorums of daemons (QUORUM, STRONG), for strong namespaces
//!   digests ──> repair (COMPARE with a replica, PULL what is missing) ──> store
//!   commits and accepts ──> watch (WATCH: what other daemons have noted) ──> edge
//! ```
//!
//! Time, randomness, sockets and disks come in with [`NodeParts`], so that a whole cluster of nodes runs in one thread in virtual time.

pub mod backup;
mod caches;
mod cluster;
mod core;
mod eventual;
mod membership;
mod meters;
mod operator;
mod options;
mod service;
mod settings;
mod start;
mod strong;
mod upgrade;
mod watch;
mod wire;

pub use cluster::clock::SteadyClock;
pub use cluster::identity::IdentityError;
pub use membership::start_over;
pub use membership::start_over::{StartOver, StartsOver};
pub use meters::describe;
pub use operator::emulate::EmulatedNetwork;
pub use operator::key_sample::{KeySample, SampledRequest};
pub use operator::origins::check_origins;
pub use operator::survey::{SurveyAnswerer, SurveyError};
#[doc(hidden)]
pub use options::Mutation;
pub use options::{Environment, NodeOptions, WallClock};
pub use start::{Hooks, MakeStrong, Node, NodeParts, StartError, TakeOrigins, TakeTokens};
