//! The simulated network: regions on a circle, packet loss, stalls and partitions. It counts what each daemon sends.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_gossip::LinkShape;
use isochrone_gossip::simnet::SimNet;
use isochrone_ident::lock;
use tokio::time::Instant;

/// The round trip between opposite regions.
pub(crate) const LONGEST_ROUND_TRIP: Duration = Duration::from_millis(300);
const LOSS: f64 = 0.02;
/// The IPv4 and UDP headers of a packet.
const HEADER_BYTES: u64 = 28;
const FIRST_ADDRESS: u32 = 0x0a00_0001;

/// One daemon's network interface.
#[derive(Debug, Clone, Default)]
pub(crate) struct Interface {
    pub(crate) sent_bytes: u64,
    pub(crate) is_down: bool,
    /// Until then, packets from and to the daemon are held back.
    pub(crate) stalled_until: Option<Instant>,
}

/// The faults and counters of the network.
#[derive(Debug)]
pub(crate) struct NetworkState {
    pub(crate) interfaces: Vec<Interface>,
    /// The region that is partitioned from all others.
    pub(crate) partitioned: Option<usize>,
    regions: usize,
}

pub(crate) fn address_of(daemon: usize) -> IpAddr {
    Ipv4Addr::from_bits(FIRST_ADDRESS + daemon as u32).into()
}

fn daemon_at(address: IpAddr) -> usize {
    let IpAddr::V4(address) = address else { unreachable!("all addresses are from `address_of`") };
    (address.to_bits() - FIRST_ADDRESS) as usize
}

impl NetworkState {
    fn shape(&mut self, from: usize, to: usize, bytes: usize) -> LinkShape {
        let regions = [from % self.regions, to % self.regions];
        let steps = regions[0].abs_diff(regions[1]).min(self.regions - regions[0].abs_diff(regions[1]));
        let distance = (LONGEST_ROUND_TRIP / 2).mul_f64(steps as f64 / (self.regions / 2) as f64).max(Duration::from_micros(500));
        let ends = [&self.interfaces[from], &self.interfaces[to]];
        let stall = ends.iter().filter_map(|end| end.stalled_until).max().map_or(Duration::ZERO, |until| until - Instant::now());
        let is_cut = ends.iter().any(|end| end.is_down) || steps > 0 && self.partitioned.is_some_and(|region| regions.contains(&region));
        self.interfaces[from].sent_bytes += bytes as u64 + HEADER_BYTES;
        LinkShape { one_way: distance + stall, jitter_mean: distance / 100, loss: if is_cut { 1.0 } else { LOSS } }
    }
}

/// Creates the network. Daemon `n` is in region `n % regions`.
pub(crate) fn create(daemons: usize, regions: usize, seed: u64) -> (SimNet, Arc<Mutex<NetworkState>>) {
    let state = Arc::new(Mutex::new(NetworkState { interfaces: vec![Interface::default(); daemons], partitioned: None, regions }));
    let (net, shared) = (SimNet::new(seed, LinkShape::default()), Arc::clone(&state));
    net.shape_each_packet(move |from, to, bytes| lock(&shared).shape(daemon_at(from), daemon_at(to), bytes));
    (net, state)
}
