//! The Redis listener: RESP2 and RESP3 over TCP or TLS.
//!
//! ```text
//!   client --> RedisListener --> connection --> Session --> server commands: HELLO, AUTH, SELECT, MULTI, INFO, SUBSCRIBE, ...
//!              TLS, limits       buffers,       parses,  \-> data commands --> RedisBackend::try_run, or else RedisBackend::run
//!                                backpressure   authorizes
//! ```
//!
//! This crate keeps what belongs to a connection. Keys, scripts and channels belong to the [`RedisBackend`](isochrone_command::RedisBackend).
//! A [`Session`] uses no socket, so the simulator drives it directly.

mod blocking;
mod catalog;
mod clients;
mod connection;
mod connection_memory;
mod databases;
mod event_merger;
mod fill_guard;
mod info;
mod introspection;
mod invalidations;
mod key_feed;
mod listener;
mod meters;
mod notifications;
mod pop_attempt;
mod pubsub;
mod server_commands;
mod service;
mod session;
mod slowlog;
mod tracking;
mod transaction;

pub use catalog::command_reference;
pub use listener::RedisListener;
pub use meters::describe;
pub use service::{RedisOptions, RedisService};
pub use session::{Progress, Session};
