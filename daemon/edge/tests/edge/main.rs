//! The edge against a model of the daemon behind it: the contract's words, and what clients do to a socket.
#![allow(clippy::unwrap_used)]

mod admin;
mod batch;
mod branches;
mod counted;
mod keys;
mod leases;
mod listener;
mod locks;
mod model;
mod monitor;
mod origins;
mod overload;
mod plain;
mod programs;
mod rights;
mod sagas;
mod sessions;
mod sites;
mod strong;
mod tales;
mod transactions;
mod typed;
mod types;
mod watch;
