//! Whole proxies as a cluster in one thread and virtual time, over a simulated network and simulated disks.

#![allow(clippy::unwrap_used)] // in tests, a panic is the report

mod access;
mod network;
mod plugins;
mod proof;
mod purges;
mod site;
mod tiers;
mod world;

use std::time::Duration;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
