//! Integration tests of the proxy.
#![allow(clippy::unwrap_used)] // in a test a panic is the message

mod any_bytes;
mod exchange;
mod presets;
#[path = "../rig/mod.rs"]
mod rig;
mod simulation;
mod sites;
