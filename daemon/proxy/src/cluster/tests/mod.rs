//! Runs a cluster of complete proxies on one thread in virtual time, with a simulated network and disks.

#![allow(clippy::unwrap_used)] // in tests, a panic is the report

mod access;
mod detours;
mod heartbeats;
mod network;
mod plugins;
mod proof;
mod purge_readings;
mod purges;
mod sparse;
mod tail;
mod tiers;
mod world;

use std::time::Duration;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
