//! Prints the results of a simulation next to their targets.

use std::time::Duration;

use benches::table::{Table, time};

use crate::SimulationArgs;
use crate::network::LONGEST_ROUND_TRIP;
use crate::scenario::{Findings, IDLE};

const DETECTION_MAX: Duration = Duration::from_secs(10);
/// Bytes per second that an idle daemon should send at most, with IP and UDP headers.
const IDLE_BYTES_TARGET: u64 = 2000;

/// The value at a quantile, by nearest rank.
fn quantile<T: Ord + Copy + Default>(values: impl IntoIterator<Item = T>, share: f64) -> T {
    let mut values: Vec<T> = values.into_iter().collect();
    values.sort_unstable();
    values.get(((values.len() as f64 * share).ceil() as usize).saturating_sub(1)).copied().unwrap_or_default()
}

/// The median and the maximum of the gateways' values, or of the other daemons'.
fn of_role(values: &[(u64, bool)], is_gateway: bool) -> [u64; 2] {
    [0.5, 1.0].map(|share| quantile(values.iter().filter(|(_, role)| *role == is_gateway).map(|(value, _)| *value), share))
}

/// Prints the table. Returns whether all targets are met.
pub(crate) fn print(args: &SimulationArgs, findings: &Findings) -> bool {
    let SimulationArgs { daemons, regions, minutes, seed, .. } = args;
    let mesh = if args.full_mesh { "full" } else { "sparse" };
    let mut table =
        Table::of_targets(format!("{daemons} daemons in {regions} regions, {mesh} mesh, {minutes} minutes of faults, seed {seed}"));
    let mut are_met = true;
    let mut judge = |table: &mut Table, label: String, target: String, measured: String, is_met: bool| {
        table.add_verdict(label, target, measured, is_met);
        are_met &= is_met;
    };
    let rates: Vec<_> = findings.idle_bytes.iter().map(|(bytes, role)| (bytes / IDLE.as_secs(), *role)).collect();
    let ([median, most], [of_gateway, most_of_gateway]) = (of_role(&rates, false), of_role(&rates, true));
    let (label, target) =
        ("idle bytes per second of a daemon that is no gateway: median, most".to_owned(), format!("<= {IDLE_BYTES_TARGET}"));
    judge(&mut table, label, target, format!("{median}, {most}"), median <= IDLE_BYTES_TARGET);
    table.note("the same of a gateway", format!("{of_gateway}, {most_of_gateway}"));
    table.note("the mean of all daemons", (rates.iter().map(|(rate, _)| rate).sum::<u64>() / rates.len().max(1) as u64).to_string());
    let [others, gateways] = [false, true].map(|role| of_role(&findings.idle_connections, role)[1]);
    table.note("most idle connections: of a daemon that is no gateway, of a gateway", format!("{others}, {gateways}"));
    table.note("most connections of a daemon during the faults", findings.connections_max.to_string());
    for (what, times) in [("crashes", &findings.detections), ("partitions", &findings.partition_detections)] {
        let [median, longest] = [0.5, 1.0].map(|share| quantile(times.iter().copied(), share));
        let (label, measured) =
            (format!("{} {what} known everywhere: median, longest", times.len()), format!("{}, {}", time(median), time(longest)));
        judge(&mut table, label, format!("<= {}", time(DETECTION_MAX)), measured, !times.is_empty() && longest <= DETECTION_MAX);
    }
    let label = format!("live daemons declared dead, with {} restarts", findings.restarts);
    judge(&mut table, label, "0".to_owned(), findings.false_deaths.len().to_string(), findings.false_deaths.is_empty());
    let [median, p95, longest] = [0.5, 0.95, 1.0].map(|share| quantile(findings.purges.iter().copied(), share));
    let (label, measured) =
        (format!("{} purges applied everywhere: median, p95", findings.purges.len()), format!("{}, {}", time(median), time(p95)));
    judge(
        &mut table,
        label,
        format!("<= {}", time(2 * LONGEST_ROUND_TRIP)),
        measured,
        !findings.purges.is_empty() && p95 <= 2 * LONGEST_ROUND_TRIP,
    );
    let late = findings.purges.iter().filter(|took| **took > 2 * LONGEST_ROUND_TRIP).count();
    table.note("purges that took longer, and the longest", format!("{late}, {}", time(longest)));
    judge(
        &mut table,
        "purges that did not settle".to_owned(),
        "0".to_owned(),
        findings.unsettled_purges.to_string(),
        findings.unsettled_purges == 0,
    );
    table.note("seconds for which a healthy daemon was isolated, summed", findings.isolations.to_string());
    println!("{table}");
    are_met
}
