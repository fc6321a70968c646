//! The hit ratio of a full cache with responses of mixed sizes, compared with Varnish in the same memory.
//!
//! A crawler fills the cache with pages that are not requested again. Then clients request objects by a Zipf distribution. Sizes are
//! log-normal, with a median of 18 KB, and independent of popularity. The second half of those requests is counted, at the origin.

use std::f64::consts::TAU;
use std::path::Path;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::origin::ScriptedOrigin;
use super::proxies::{Proxy, start_isochrone, varnish};
use crate::Failure;
use crate::http_client::{self, HttpConnection};
use crate::measurements::{Measurements, Unit};
use crate::servers::sample::medians;
use crate::setup::Setup;
use crate::table::Table;
use crate::zipf::Zipf;

const MEMORY_MIB: u64 = 32;
const CRAWLED_PAGES: u64 = 1000;
const CRAWLED_BYTES: usize = 40_000;
const OBJECTS: u64 = 3000;
const SKEW: f64 = 0.9;
const COUNTED_REQUESTS: usize = 10_000;
const LABELS: [&str; 2] = ["hit ratio by requests", "hit ratio by bytes"];

/// An object's number and size.
type Object = (u64, usize);

/// For each of [`LABELS`], Isochrone's and Varnish's percentages. Each round has another trace.
fn samples(setup: &Setup, dir: &Path, rounds: u32) -> Result<[[Vec<f64>; 2]; 2], Failure> {
    let body = |path: &str| vec![b'm'; path.rsplit('/').next().and_then(|size| size.parse().ok()).unwrap_or_default()];
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for seed in 0..rounds {
        let trace = trace(seed.into());
        let origin = ScriptedOrigin::start(Duration::ZERO, body)?;
        ours.push(hit_percentages(&start_isochrone(setup, dir, origin.address, MEMORY_MIB)?, &origin, &trace)?);
        theirs.push(hit_percentages(&varnish(dir, origin.address, MEMORY_MIB)?, &origin, &trace)?);
    }
    Ok([0, 1].map(|index| [&ours, &theirs].map(|rounds| rounds.iter().map(|round| round[index]).collect())))
}

pub(super) fn record(setup: &Setup, dir: &Path, rounds: u32, measurements: &mut Measurements) -> Result<(), Failure> {
    for (label, sides) in LABELS.into_iter().zip(samples(setup, dir, rounds)?) {
        measurements.add_pair(label, Unit::Percent, "Varnish", sides);
    }
    Ok(())
}

pub(super) fn measure(setup: &Setup, dir: &Path, rounds: u32) -> Result<Table, Failure> {
    let mut table = Table::of_targets(format!("Hits with mixed sizes in {MEMORY_MIB} MiB, the median of {rounds} traces"));
    for (label, sides) in LABELS.into_iter().zip(samples(setup, dir, rounds)?) {
        let [ours, theirs] = medians(sides);
        table.add_verdict(label, format!(">= {theirs:.1} % (Varnish)"), format!("{ours:.1} %"), ours >= theirs);
    }
    Ok(table)
}

fn trace(seed: u64) -> Vec<Object> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut sizes = Vec::new();
    for _ in 0..OBJECTS {
        // The Box-Muller transform.
        let normal = (-2.0 * (1.0 - random.random::<f64>()).ln()).sqrt() * (TAU * random.random::<f64>()).cos();
        sizes.push((9.8 + 1.5 * normal).exp().clamp(1.0, 1e6) as usize);
    }
    let popularity = Zipf::new(OBJECTS, SKEW);
    let crawl = (OBJECTS..OBJECTS + CRAWLED_PAGES).map(|number| (number, CRAWLED_BYTES));
    let popular = (0..2 * COUNTED_REQUESTS).map(|_| popularity.sample(&mut random));
    crawl.chain(popular.map(|number| (number, sizes[number as usize]))).collect()
}

/// The hits by requests and by bytes.
fn hit_percentages(proxy: &Proxy, origin: &ScriptedOrigin, trace: &[Object]) -> Result<[f64; 2], Failure> {
    let mut connection = HttpConnection::connect(proxy.plain.address, Duration::from_secs(30))?;
    let mut hits = Vec::new();
    let first_counted = trace.len() - COUNTED_REQUESTS;
    for (index, (number, size)) in trace.iter().enumerate() {
        let before = origin.request_count();
        if connection.round_trip(&http_client::get(&format!("/{number}/{size}")))?.body.len() != *size {
            return Err(format!("{} did not deliver a response of {size} bytes", proxy.server).into());
        }
        if index >= first_counted && origin.request_count() == before {
            hits.push(*size);
        }
    }
    let counted_bytes: usize = trace[first_counted..].iter().map(|(_, size)| size).sum();
    Ok([100.0 * hits.len() as f64 / COUNTED_REQUESTS as f64, 100.0 * hits.iter().sum::<usize>() as f64 / counted_bytes as f64])
}
