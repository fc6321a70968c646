//! Checks that a new machine and the members reach each other's peer ports, before it becomes a member.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use isochrone_server::survey::join::JoinPlan;
use isochrone_server::survey::port_probe;
use tokio::net::UdpSocket;

use crate::failure::CommandFailure;
use crate::output::print_notice;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Responds to probes on the peer port while `request` makes the members send them to `advertised`.
pub(super) async fn check_inbound(
    listen: SocketAddr,
    advertised: &str,
    request: impl Future<Output = Result<JoinPlan, CommandFailure>>,
) -> Result<JoinPlan, CommandFailure> {
    let socket = UdpSocket::bind(listen).await;
    let socket = socket.map_err(|error| CommandFailure::failed(format!("cannot listen on {listen}"), error.to_string()))?;
    let mut was_probed = false;
    let respond = async {
        loop {
            was_probed |= port_probe::respond(&socket).await.is_ok();
        }
    };
    let plan = tokio::select! {
        biased;
        plan = request => plan?,
        never = respond => never,
    };
    let problem = match (&plan.unreached_from[..], was_probed) {
        ([], true) => return Ok(plan),
        ([], false) => format!("{advertised} is the address of another machine"),
        (regions, _) => format!("UDP from {} does not reach {advertised}", regions.join(" and ")),
    };
    Err(CommandFailure::failed(problem, "nothing was written").advise(
        "Behind NAT, as on most clouds, pass this machine's public address with --advertise. Open the peer port (UDP) to all members.",
    ))
}

/// Fails unless at least one of the members responds. The others may be down.
pub(super) async fn check_outbound(listen: SocketAddr, seeds: &[String]) -> Result<(), CommandFailure> {
    let probes = join_all(seeds.iter().map(|seed| port_probe::probe(listen.ip(), None, seed.clone(), PROBE_TIMEOUT))).await;
    let silent: Vec<&str> = probes.iter().filter(|probe| probe.error.is_some()).map(|probe| probe.address.as_str()).collect();
    if silent.len() == seeds.len() {
        return Err(CommandFailure::failed(format!("UDP from this machine does not reach {}", silent.join(" or ")), "nothing was written")
            .advise("Open the members' peer port (UDP). Behind NAT, their `peer.advertise` (--advertise) must be the public address."));
    }
    if !silent.is_empty() {
        print_notice(&format!("warning: no response from {}; unless that is down, open its peer port (UDP)", silent.join(", ")));
    }
    Ok(())
}
