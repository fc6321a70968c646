//! The node, which combines the other crates into one member of a cluster.
//!
//! ```text
//!   start, assemble            build the parts, and spawn their tasks
//!   backend, admin, service    entry points for clients, operators and peers
//!   routing, execute           where a command runs; running it here
//!   operator                   reports, plans, the cluster file
//!   membership                 joining, following the council, leaving
//!   redis                      Redis commands on eventual and strong keys
//!   backup, upgrade            backup and restore; which formats may be written
//!   upkeep                     trims the operation log, collects tombstones
//!   watch                      change notifications
//!   strong                     quorums: values, locks, transactions, sagas
//!   eventual                   write ──> store ──> sender ══QUIC══> receiver; read, list, copies, repair, slot_fetcher
//!   cluster                    this node, its view, clock, watermarks and sessions
//!   wire                       messages between daemons
//! ```
//!
//! A module imports only those below it. Each part is a struct that holds what it uses; `assemble.rs` lists them all.
//!
//! Time, randomness, sockets and disks are injected through [`NodeParts`], so a whole cluster can run on one thread in virtual time.

mod admin;
mod assemble;
mod backend;
pub mod backup;
mod cache_aside;
mod caches;
mod cluster;
mod components;
mod deprecated;
mod erasure;
mod eventual;
mod execute;
mod membership;
mod meters;
mod operator;
mod options;
mod redis;
mod routing;
mod service;
mod settings;
mod start;
mod strong;
mod table_limit;
mod upgrade;
mod upkeep;
mod watch;
mod wire;

pub use admin::internal::InternalNamespace;
pub use cluster::clock::SteadyClock;
pub use cluster::emulate::EmulatedNetwork;
pub use cluster::identity::IdentityError;
pub use cluster::key_sample::{KeySample, SampledRequest};
pub use cluster::lookups::RemoteWaits;
pub use components::Node;
#[allow(deprecated)]
pub use deprecated::{SurveyAnswerer, TakeOrigins, TakeTokens};
pub use membership::hooks::{Hooks, OriginHook, OriginsCallback, TokensCallback};
pub use membership::renewal::SigningState;
pub use membership::start_over;
pub use membership::start_over::{StartOver, StartsOver};
pub use meters::describe;
#[expect(deprecated, reason = "released")]
pub use operator::origins::check_origins;
pub use operator::origins::check_origins_with;
pub use operator::survey::{SurveyError, SurveyHandler};
#[doc(hidden)]
pub use options::Mutation;
pub use options::{Environment, NodeOptions, WallClock};
pub use start::{MakeStrong, NodeParts, StartError};
pub use upgrade::{build_commit, set_build_commit};
