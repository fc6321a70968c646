//! Many visitors for one new page at the same moment.
//!
//! One thread sends all requests, and then reads the answers in that order: an answer counts as no earlier than those before it.

use std::path::Path;
use std::time::{Duration, Instant};

use super::origin::Script;
use super::proxies::ours;
use crate::Failure;
use crate::latency::Latencies;
use crate::setup::Setup;
use crate::table::{Table, time};
use crate::wire::{self, Wire};

const PATIENCE: Duration = Duration::from_secs(30);
/// What the page takes the origin.
const DELAY: Duration = Duration::from_millis(300);
/// All of them are to be answered within this, at p99.
const TARGET: Duration = Duration::from_millis(350);

pub(super) fn measure(setup: &Setup, dir: &Path, visitors: u32) -> Result<Table, Failure> {
    let origin = Script::start(DELAY, |_| vec![b'p'; 4 << 10])?;
    let proxy = ours(setup, dir, origin.address, 256)?;
    let address = proxy.plain.address;
    let mut wires: Vec<Wire> = (0..visitors).map(|_| Wire::connect(address, PATIENCE)).collect::<Result<_, _>>()?;
    let request = wire::get("/new");
    let sent: Vec<Instant> =
        wires.iter_mut().map(|wire| (Instant::now(), wire.send(&request))).map(|(at, sent)| sent.map(|()| at)).collect::<Result<_, _>>()?;
    let mut times = Latencies::default();
    for (wire, sent) in wires.iter_mut().zip(&sent) {
        if !wire.receive()?.is_ok() {
            return Err("an answer was an error".into());
        }
        times.record(sent.elapsed());
    }
    let mut table = Table::of_targets(format!("{visitors} visitors at once for a new page that takes the origin 300 ms"));
    let asked = origin.asked();
    table.judge("requests at the origin", "1", asked.to_string(), asked == 1);
    table.at_most("p99", TARGET, times.quantile(0.99));
    table.note("sending all requests took", time(sent.last().zip(sent.first()).map_or(Duration::ZERO, |(last, first)| *last - *first)));
    table.note("all", times.summary());
    Ok(table)
}
