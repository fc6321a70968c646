//! The fault schedule, generated from the seed before the run begins.

use std::time::Duration;

use isochrone_simulator::shape::Shape;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Seeds from here on also slow a daemon's links down by up to a second, and set a clock an hour ahead.
pub const SEVERE_SEED_MIN: u64 = 2_000;

/// One fault. It is undone after its planned duration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// Random packet loss in one direction.
    Lose {
        /// Sender.
        from: usize,
        /// Receiver.
        to: usize,
        /// The loss rate, in parts per million.
        ppm: u32,
    },
    /// A one-way partition.
    CutOneWay {
        /// Sender.
        from: usize,
        /// Receiver.
        to: usize,
    },
    /// Large packets are dropped in one direction, as when a tunnel lowers the path MTU after discovery.
    LoseLarge {
        /// Sender.
        from: usize,
        /// Receiver.
        to: usize,
        /// The size of the largest packet that passes.
        bytes_max: usize,
    },
    /// Extra latency on every link of a node.
    SlowLinks {
        /// The node.
        node: usize,
        /// The extra latency, in milliseconds.
        millis: u64,
    },
    /// A region is partitioned from all others.
    CutRegion {
        /// A node of that region.
        of: usize,
    },
    /// Power loss: unsynced data is partly or wholly lost. The machine restarts when the fault ends.
    Crash {
        /// The node.
        node: usize,
        /// Power fails after this many writes to the store, or immediately if 0.
        after_writes: u64,
    },
    /// A machine is lost with its disk. When the fault ends, an empty one with a new id replaces it. An operator removes the old member.
    LoseDisk {
        /// The node.
        node: usize,
    },
    /// A wall clock jumps, and jumps back when the fault ends.
    ClockStep {
        /// The node.
        node: usize,
        /// The size of the jump, in milliseconds.
        millis: i64,
    },
    /// The store's next sync fails. The daemon must exit, and is restarted.
    SyncError {
        /// The node.
        node: usize,
    },
    /// The disk is nearly full.
    DiskFull {
        /// The node.
        node: usize,
        /// Free bytes.
        room: u64,
    },
    /// Extra latency on every sync.
    SlowDisk {
        /// The node.
        node: usize,
        /// Milliseconds.
        millis: u64,
    },
}

/// A scheduled fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Planned {
    /// When it begins, counted from the first request.
    pub at: Duration,
    /// How long it lasts.
    pub lasts: Duration,
    /// The fault.
    pub fault: Fault,
}

/// Generates a run's faults, sorted by start time: about one every 1.5 seconds.
#[must_use]
pub fn generate(seed: u64, shape: &Shape, time: Duration) -> Vec<Planned> {
    let mut rng = StdRng::seed_from_u64(seed ^ 0xfa_17);
    let count = (time.as_millis() / 1_500).max(4);
    let end = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let mut planned: Vec<Planned> = (0..count)
        .map(|_| {
            let at = Duration::from_millis(rng.random_range(0..end));
            let lasts = Duration::from_millis(rng.random_range(200..end / 2));
            Planned { at, lasts, fault: random_fault(&mut rng, shape.nodes.len()) }
        })
        .collect();
    // At most one disk is lost, because no cluster survives the loss of all of them.
    if seed >= isochrone_simulator::world::LOSS_SEED_MIN && rng.random_ratio(1, 3) {
        let initial = (0..shape.nodes.len()).filter(|&n| shape.is_initial(n)).count();
        let (at, lasts) = (time.mul_f64(rng.random_range(0.1..0.7)), Duration::from_millis(rng.random_range(500..4_000)));
        planned.push(Planned { at, lasts, fault: Fault::LoseDisk { node: rng.random_range(0..initial) } });
    }
    if seed >= SEVERE_SEED_MIN {
        let (node, millis) = (rng.random_range(0..shape.nodes.len()), rng.random_range(200..1_000));
        let fault = if rng.random() { Fault::SlowLinks { node, millis } } else { Fault::ClockStep { node, millis: 3_600_000 } };
        planned.push(Planned { at: time.mul_f64(rng.random_range(0.1..0.5)), lasts: time / 3, fault });
    }
    planned.sort_by_key(|p| p.at);
    planned
}

pub(crate) fn random_fault(rng: &mut StdRng, nodes: usize) -> Fault {
    let node = rng.random_range(0..nodes);
    let other = (node + rng.random_range(1..nodes)) % nodes;
    match rng.random_range(0..100) {
        0..15 => Fault::Lose { from: node, to: other, ppm: rng.random_range(10_000..300_000) },
        15..30 => Fault::CutOneWay { from: node, to: other },
        30..45 => Fault::CutRegion { of: node },
        45..60 => Fault::Crash { node, after_writes: 0 },
        60..68 => Fault::Crash { node, after_writes: rng.random_range(1..200) },
        68..80 => Fault::ClockStep { node, millis: step(rng) },
        80..85 => Fault::SyncError { node },
        85..92 => Fault::DiskFull { node, room: rng.random_range(0..200_000) },
        _ => Fault::SlowDisk { node, millis: rng.random_range(20..800) },
    }
}

/// Generates a clock step in either direction. Half are within the allowed skew of 500 ms, and half exceed it.
fn step(rng: &mut StdRng) -> i64 {
    let millis = if rng.random() { rng.random_range(50..450) } else { rng.random_range(600..5_000) };
    if rng.random() { millis } else { -millis }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_determined_by_the_seed() {
        let shape = Shape::of(3, 1, false, 1);
        let time = Duration::from_secs(20);
        assert_eq!(generate(1, &shape, time), generate(1, &shape, time));
        assert_ne!(generate(1, &shape, time), generate(2, &shape, time));
    }
}
