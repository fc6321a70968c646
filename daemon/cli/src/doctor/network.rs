//! Checks of the network between daemons: clock offsets, ports, packet sizes and routes.

use std::collections::BTreeMap;

use isochrone_gossip::CLOCK_ALARM_MS;
use isochrone_server::survey::messages::{DaemonReport, PortProbe, ReportedLink};

use super::finding::FindingLevel::{self, Problem, Warning};
use super::finding::{CheckOutcome, ExaminedCluster};

/// The clock offset at which a daemon rejects writes (E4).
const CLOCK_OFFSET_MS_MAX: i64 = 500;
/// The UDP payload that fits an MTU of 1,400.
const PAYLOAD_BYTES_USUAL: u16 = 1352;
const LOSS_PERMILLE_MAX: u16 = 20;
/// The largest tolerated difference between the two directions around a triangle of daemons.
const ASYMMETRY_MS_MAX: i64 = 40;

/// The link's clock offset. `None` if the link is down, because the value may be outdated.
fn offset_ms(link: &ReportedLink) -> Option<i64> {
    link.clock_offset_ms.filter(|_| !matches!(link.state.as_str(), "silent" | "disconnected"))
}

pub(super) fn clocks(cluster: &ExaminedCluster) -> CheckOutcome {
    let widest = cluster.reports().flat_map(|(_, report)| &report.links).filter_map(offset_ms).map(i64::abs).max();
    let mut outcome = CheckOutcome::new("clocks", widest.map(|ms| format!("at most {ms} ms apart")));
    for (name, report) in cluster.reports() {
        let mut offsets: Vec<i64> = report.links.iter().filter_map(offset_ms).collect();
        offsets.sort_by_key(|ms| ms.abs());
        // The median: this clock is at least that far from most of the others.
        if let Some(ms) = offsets.get(offsets.len().saturating_sub(1) / 2).filter(|ms| ms.abs() >= CLOCK_ALARM_MS) {
            let description = format!("its clock is {} ms {} the others", ms.abs(), if *ms > 0 { "behind" } else { "ahead of" });
            let advice = "Run a time service on it (`timedatectl set-ntp true`, or chrony), and allow outbound UDP port 123.";
            outcome.add(FindingLevel::problem_if(ms.abs() >= CLOCK_OFFSET_MS_MAX), &name, description, advice);
        }
    }
    outcome
}

fn successful_probes(cluster: &ExaminedCluster) -> impl Iterator<Item = &PortProbe> {
    cluster.reports().flat_map(|(_, report)| &report.knocks).filter(|probe| probe.error.is_none())
}

fn target(cluster: &ExaminedCluster, probe: &PortProbe) -> String {
    format!("{} at {}", probe.node.as_ref().map_or_else(|| "the seed".to_owned(), |node| cluster.name(node)), probe.address)
}

fn is_linked(report: &DaemonReport, probe: &PortProbe) -> bool {
    report.links.iter().any(|link| Some(&link.node) == probe.node.as_ref() && link.state == "healthy")
}

pub(super) fn ports(cluster: &ExaminedCluster) -> CheckOutcome {
    let open = successful_probes(cluster).count();
    let mut outcome = CheckOutcome::new("ports", (open > 0).then(|| format!("UDP gets through on {open} paths between daemons")));
    for (name, report) in cluster.reports() {
        for (probe, error) in report.knocks.iter().filter_map(|probe| Some((probe, probe.error.as_ref()?))) {
            let (level, advice) = match is_linked(report, probe) {
                true => {
                    let advice = "The link works, but may not reconnect after an outage. Open that UDP port, correct its peer.advertise, \
                                  or raise the path's MTU to 1280.";
                    (Warning, advice)
                }
                false => (Problem, "Check that the daemon runs at that address, and that firewalls let UDP (not TCP) through to the port."),
            };
            outcome.add(level, &name, format!("UDP does not reach {}: {error}", target(cluster, probe)), advice);
        }
    }
    outcome
}

pub(super) fn packet_sizes(cluster: &ExaminedCluster) -> CheckOutcome {
    let least = successful_probes(cluster).map(|probe| probe.payload_bytes).min();
    let mut outcome = CheckOutcome::new("mtu", least.map(|bytes| format!("UDP payloads of {bytes} bytes pass unfragmented")));
    for (name, report) in cluster.reports() {
        for probe in report.knocks.iter().filter(|probe| probe.error.is_none() && probe.payload_bytes < PAYLOAD_BYTES_USUAL) {
            let to = target(cluster, probe);
            let (level, description) = match probe.payload_bytes {
                0 => (Problem, format!("1200 bytes reach {to} only in fragments, which QUIC does not use")),
                bytes => (Warning, format!("{bytes} bytes reach {to} but {PAYLOAD_BYTES_USUAL} do not, which costs throughput")),
            };
            outcome.add(
                level,
                &name,
                description,
                "Raise the MTU of the interface or tunnel on that path: 1280 is enough, 1400 or more is better.",
            );
        }
    }
    // Probes are large in one direction only. The other direction is tested by the report, which fills a packet.
    for daemon in cluster.0.iter().filter(|daemon| daemon.report.is_none() && cluster.sends_heartbeats(&daemon.node)) {
        let description =
            "its heartbeats arrive but its larger report does not: the MTU of the path from it is probably too small".to_owned();
        let advice =
            "Test it with `ping -M do -s 1232` from that machine. The path needs an MTU of 1280. If that passes, check the machine's load.";
        outcome.add(Problem, &cluster.name(&daemon.node), description, advice);
    }
    outcome
}

pub(super) fn routes(cluster: &ExaminedCluster) -> CheckOutcome {
    let longest = cluster.reports().flat_map(|(_, report)| &report.links).filter_map(|link| link.round_trip_ms).reduce(f64::max);
    let mut outcome =
        CheckOutcome::new("routes", longest.map(|ms| format!("all links work in both directions; the longest round trip is {ms:.0} ms")));
    for (name, report) in cluster.reports() {
        let is_emulated = report.machine.as_ref().is_some_and(|machine| machine.is_network_emulated);
        for (level, description, advice) in report.links.iter().filter_map(|link| link_fault(link, &cluster.name(&link.node))) {
            outcome.add(level, &name, description, if is_emulated { "This network is emulated: see /v1/admin/emulation." } else { advice });
        }
    }
    if let Some((ms, way)) = widest_asymmetry(cluster).filter(|(ms, _)| *ms > ASYMMETRY_MS_MAX) {
        let [a, b, c] = way.map(|node| cluster.name(node));
        let description =
            format!("asymmetric routing: the path via {b} and {c} back to this daemon takes {ms} ms longer than the reverse path");
        outcome.add(
            Warning,
            &a,
            description,
            "Compare `mtr --udp` in both directions between them. Asymmetric delays also distort the measured clock offsets.",
        );
    }
    outcome
}

fn link_fault(link: &ReportedLink, to: &str) -> Option<(FindingLevel, String, &'static str)> {
    Some(match link.state.as_str() {
        "unheard" => (
            Problem,
            format!("one-way link: receives from {to}, but its own packets do not arrive there"),
            "Check routes, firewalls and rp_filter in that direction.",
        ),
        "silent" | "disconnected" => (
            Problem,
            format!("receives nothing from {to}"),
            "If `ports` and `mtu` show no cause, look for a rejected certificate in both daemons' logs.",
        ),
        "failing" => (Warning, format!("calls to {to} time out"), "Check whether that machine or the link is overloaded."),
        _ if link.loss_permille > LOSS_PERMILLE_MAX => {
            (Warning, format!("{} % of packets to or from {to} are lost", link.loss_permille / 10), "See `buffers`, then `mtr --udp`.")
        }
        _ => return None,
    })
}

/// Finds the triangle of daemons whose two directions differ most in delay.
///
/// Between two daemons, an asymmetric delay is indistinguishable from a clock offset. Around a triangle, the clock offsets cancel out and
/// only the asymmetry remains.
fn widest_asymmetry(cluster: &ExaminedCluster) -> Option<(i64, [&str; 3])> {
    let mut offsets = BTreeMap::new();
    for daemon in &cluster.0 {
        let links = daemon.report.iter().flat_map(|report| &report.links).filter(|link| link.state == "healthy");
        offsets.extend(links.filter_map(|link| Some(((daemon.node.as_str(), link.node.as_str()), link.clock_offset_ms?))));
    }
    // The two ends of a link should measure opposite offsets. Any discrepancy is noise, such as from a busy machine, and is subtracted.
    let lead = |from, to| offsets.get(&(from, to)).zip(offsets.get(&(to, from))).map(|(there, back)| there - back - (there + back).abs());
    let ways = offsets.keys().flat_map(|&(a, b)| cluster.0.iter().map(move |c| [a, b, c.node.as_str()]));
    ways.filter_map(|[a, b, c]| Some((lead(a, b)? + lead(b, c)? + lead(c, a)?, [a, b, c]))).max()
}
