//! The two values of the `mesh` setting (M16). Both run the same protocols, and this table has all that differs.

use std::time::Duration;

/// Which daemons are gateways, and how much idle daemons send.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MeshTuning {
    /// Whether every daemon is a gateway, so that all pairs stay connected. Otherwise only the publishers are.
    pub all_are_gateways: bool,
    /// Whether streams and bulk connections stay open while they are idle, with keep-alives. Otherwise they are opened on demand.
    pub keeps_idle_streams: bool,
    /// The shortest interval between the heartbeats of an idle stream.
    pub stream_heartbeat_min: Duration,
    /// The factor by which the node's periodic exchanges are slowed down.
    pub slowdown: u32,
    /// The interval between a gateway's heartbeats on each link.
    pub(crate) link_heartbeat: Duration,
    /// The shortest probe period of a region's SWIM pool.
    pub(crate) probe_period_min: Duration,
    /// How often an unchanged row of the RTT matrix is published.
    pub(crate) row_every: Duration,
    /// The shortest interval between two rows with the same regions.
    pub(crate) row_every_min: Duration,
    /// A change as small as this does not count.
    pub(crate) row_noise_micros: u32,
    /// A row expires if it is not refreshed for this long.
    pub(crate) row_expires: Duration,
}

impl MeshTuning {
    /// For the lowest latency.
    pub(crate) const FULL: Self = Self {
        all_are_gateways: true,
        keeps_idle_streams: true,
        stream_heartbeat_min: Duration::ZERO,
        slowdown: 1,
        link_heartbeat: Duration::from_millis(250),
        probe_period_min: Duration::from_millis(500),
        row_every: Duration::from_secs(5),
        row_every_min: Duration::from_secs(1),
        row_noise_micros: 0,
        row_expires: Duration::from_secs(30),
    };

    /// For background traffic that does not grow with the cluster.
    pub(crate) const SPARSE: Self = Self {
        all_are_gateways: false,
        keeps_idle_streams: false,
        // The cluster's watermarks advance no faster (E14).
        stream_heartbeat_min: Duration::from_secs(1),
        slowdown: 5,
        link_heartbeat: Duration::from_secs(1),
        // Probes are most of an idle daemon's traffic.
        probe_period_min: Duration::from_millis(600),
        row_every: Duration::from_secs(300),
        row_every_min: Duration::from_secs(60),
        row_noise_micros: 10_000,
        row_expires: Duration::from_secs(900),
    };

    pub(crate) const fn of(all_are_gateways: bool) -> &'static Self {
        if all_are_gateways { &Self::FULL } else { &Self::SPARSE }
    }
}
