//! `isochrone init`, `join` and `join-token`: one command per machine (rule M15).
//!
//! ```text
//!   init: CA, certificates, node file ─> run the daemon once: bootstrap, delegate renewal, create a join token ─> start the service
//!   join: the members probe this machine ─> certificates from the pinned server ─> check the pinned CA ─> files ─> start the service
//! ```

mod args;
mod bootstrap;
mod directory;
mod endpoint;
mod init;
mod interrupted;
mod join;
mod join_token;
mod listeners;
mod machine;
mod machine_token;
mod pinned_tls;
mod reachability;
mod service;
mod token;

pub(crate) use args::{InitArgs, JoinArgs, JoinTokenCommand};
pub(super) use init::init;
pub(super) use join::join;
pub(super) use join_token::join_token;
pub(super) use machine::CLIENT_ENV;
pub(crate) use machine_token::{MachineTokenCommand, machine_token};
pub(super) use service::{CONFIG_DIR, DATA_DIR};
