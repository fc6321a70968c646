//! Checks of what lies between daemons: clocks, ports, packet sizes, routes.

use std::collections::BTreeMap;

use isochrone_gossip::CLOCK_ALARM_MS;

use super::finding::FindingLevel::{self, Problem, Warning};
use super::finding::{CheckOutcome, ExaminedCluster};
use crate::survey::messages::{DaemonReport, PortKnock, ReportedLink};

/// From here on a daemon refuses writes (E4).
const CLOCK_REFUSED_MS: i64 = 500;
/// What an MTU of 1,400 lets through.
const PAYLOAD_BYTES_USUAL: u16 = 1352;
const LOSS_PERMILLE_MAX: u16 = 20;
/// By how much the two ways around three daemons may differ.
const ASYMMETRY_MS_MAX: i64 = 40;

/// The offset of a link that is silent may be old.
fn offset_ms(link: &ReportedLink) -> Option<i64> {
    link.clock_offset_ms.filter(|_| !matches!(link.state.as_str(), "silent" | "disconnected"))
}

pub(super) fn clocks(cluster: &ExaminedCluster) -> CheckOutcome {
    let widest = cluster.reports().flat_map(|(_, report)| &report.links).filter_map(offset_ms).map(i64::abs).max();
    let mut outcome = CheckOutcome::new("clocks", widest.map(|ms| format!("at most {ms} ms apart")));
    for (name, report) in cluster.reports() {
        let mut offsets: Vec<i64> = report.links.iter().filter_map(offset_ms).collect();
        offsets.sort_by_key(|ms| ms.abs());
        // So far it is at least from most of the others.
        if let Some(ms) = offsets.get(offsets.len().saturating_sub(1) / 2).filter(|ms| ms.abs() >= CLOCK_ALARM_MS) {
            let what = format!("its clock is {} ms {} the others", ms.abs(), if *ms > 0 { "behind" } else { "ahead of" });
            let advice = "Run a time service there (`timedatectl set-ntp true`, or chrony), and let UDP port 123 out.";
            outcome.add(FindingLevel::problem_if(ms.abs() >= CLOCK_REFUSED_MS), &name, what, advice);
        }
    }
    outcome
}

fn answered(cluster: &ExaminedCluster) -> impl Iterator<Item = &PortKnock> {
    cluster.reports().flat_map(|(_, report)| &report.knocks).filter(|knock| knock.error.is_none())
}

fn target(cluster: &ExaminedCluster, knock: &PortKnock) -> String {
    format!("{} at {}", knock.node.as_ref().map_or_else(|| "the seed".to_owned(), |node| cluster.name(node)), knock.address)
}

fn is_linked(report: &DaemonReport, knock: &PortKnock) -> bool {
    report.links.iter().any(|link| Some(&link.node) == knock.node.as_ref() && link.state == "healthy")
}

pub(super) fn ports(cluster: &ExaminedCluster) -> CheckOutcome {
    let open = answered(cluster).count();
    let mut outcome = CheckOutcome::new("ports", (open > 0).then(|| format!("UDP gets through on {open} ways between daemons")));
    for (name, report) in cluster.reports() {
        for (knock, error) in report.knocks.iter().filter_map(|knock| Some((knock, knock.error.as_ref()?))) {
            let (level, advice) = match is_linked(report, knock) {
                true => {
                    let advice = "The link works, but may not come back after a break. Open that UDP port, correct its peer.advertise, \
                                  or raise the path's MTU to 1280.";
                    (Warning, advice)
                }
                false => (Problem, "Check that the daemon runs at that address, and that firewalls let UDP (not TCP) through to the port."),
            };
            outcome.add(level, &name, format!("UDP does not reach {}: {error}", target(cluster, knock)), advice);
        }
    }
    outcome
}

pub(super) fn packet_sizes(cluster: &ExaminedCluster) -> CheckOutcome {
    let least = answered(cluster).map(|knock| knock.payload_bytes).min();
    let mut outcome = CheckOutcome::new("mtu", least.map(|bytes| format!("UDP payloads of {bytes} bytes pass unfragmented")));
    for (name, report) in cluster.reports() {
        for knock in report.knocks.iter().filter(|knock| knock.error.is_none() && knock.payload_bytes < PAYLOAD_BYTES_USUAL) {
            let to = target(cluster, knock);
            let (level, what) = match knock.payload_bytes {
                0 => (Problem, format!("1200 bytes reach {to} only in fragments, which QUIC does not use")),
                bytes => (Warning, format!("{bytes} bytes reach {to} but {PAYLOAD_BYTES_USUAL} do not, which costs throughput")),
            };
            outcome.add(
                level,
                &name,
                what,
                "Raise the MTU of the interface or tunnel on that path: 1280 is enough, 1400 or more is better.",
            );
        }
    }
    // Probes are large in one direction only. The other direction is tested by the report, which fills a packet.
    for daemon in cluster.0.iter().filter(|daemon| daemon.report.is_none() && !daemon.is_older && cluster.is_heard(&daemon.node)) {
        let what = "its heartbeats arrive but its larger report does not: the MTU of the path from it is probably too small".to_owned();
        let advice =
            "Test it with `ping -M do -s 1232` from that machine. The path needs an MTU of 1280. If that passes, check the machine's load.";
        outcome.add(Problem, &cluster.name(&daemon.node), what, advice);
    }
    outcome
}

pub(super) fn routes(cluster: &ExaminedCluster) -> CheckOutcome {
    let longest = cluster.reports().flat_map(|(_, report)| &report.links).filter_map(|link| link.round_trip_ms).reduce(f64::max);
    let mut outcome = CheckOutcome::new("routes", longest.map(|ms| format!("all links work both ways, in {ms:.0} ms at most")));
    for (name, report) in cluster.reports() {
        let is_emulated = report.machine.as_ref().is_some_and(|machine| machine.is_network_emulated);
        for (level, what, advice) in report.links.iter().filter_map(|link| link_fault(link, &cluster.name(&link.node))) {
            outcome.add(level, &name, what, if is_emulated { "This network is emulated: see /v1/admin/emulation." } else { advice });
        }
    }
    if let Some((ms, way)) = widest_asymmetry(cluster).filter(|(ms, _)| *ms > ASYMMETRY_MS_MAX) {
        let [a, b, c] = way.map(|node| cluster.name(node));
        let what = format!("asymmetrical: the way over {b} and {c} back here takes {ms} ms longer than the other way round");
        outcome.add(Warning, &a, what, "Compare `mtr --udp` in both directions between them. The detour also makes clocks seem wrong.");
    }
    outcome
}

fn link_fault(link: &ReportedLink, to: &str) -> Option<(FindingLevel, String, &'static str)> {
    Some(match link.state.as_str() {
        "unheard" => (
            Problem,
            format!("one way only: hears {to}, but is not heard there"),
            "Check routes, firewalls and rp_filter on the way there.",
        ),
        "silent" | "disconnected" => (
            Problem,
            format!("hears nothing from {to}"),
            "If `ports` and `mtu` name no cause, look in both logs for a refused certificate.",
        ),
        "failing" => (Warning, format!("calls to {to} time out"), "See whether that machine or the link is overloaded."),
        _ if link.loss_permille > LOSS_PERMILLE_MAX => {
            (Warning, format!("{} % of packets to or from {to} are lost", link.loss_permille / 10), "See `buffers`, then `mtr --udp`.")
        }
        _ => return None,
    })
}

/// Between two daemons a slow direction looks like a wrong clock. Around three, the clocks cancel out and the difference of the delays is left.
fn widest_asymmetry(cluster: &ExaminedCluster) -> Option<(i64, [&str; 3])> {
    let mut offsets = BTreeMap::new();
    for daemon in &cluster.0 {
        let links = daemon.report.iter().flat_map(|report| &report.links).filter(|link| link.state == "healthy");
        offsets.extend(links.filter_map(|link| Some(((daemon.node.as_str(), link.node.as_str()), link.clock_offset_ms?))));
    }
    // The two ends of a link measure opposite offsets. What is missing to that is noise, as from a busy machine, and is taken off.
    let lead = |from, to| offsets.get(&(from, to)).zip(offsets.get(&(to, from))).map(|(there, back)| there - back - (there + back).abs());
    let ways = offsets.keys().flat_map(|&(a, b)| cluster.0.iter().map(move |c| [a, b, c.node.as_str()]));
    ways.filter_map(|[a, b, c]| Some((lead(a, b)? + lead(b, c)? + lead(c, a)?, [a, b, c]))).max()
}
