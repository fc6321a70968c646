//! `isochrone doctor`: every daemon measures its machine and its links to the others, and this command evaluates the reports.

mod backups;
mod cluster;
mod finding;
mod machines;
mod network;
mod placement;
mod redis;
mod renewal;
#[cfg(test)]
mod tests;

use std::time::Duration;

use clap::Args;
use http::Method;
use isochrone_ident::WallMicros;
use isochrone_server::survey::SurveyedDaemon;
use serde_json::json;

use super::args::{AdminAccess, OutputFormat};
use super::client::{ApiRequest, DaemonClient, RetryPatience};
use super::failure::CommandFailure;
use super::output::show;
use super::{units, wall_now};
use finding::{CheckOutcome, ExaminedCluster, FindingLevel};

/// `isochrone doctor`.
#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    #[command(flatten)]
    admin: AdminAccess,
    /// Admin URLs of additional daemons that the first one cannot reach.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    also: Vec<String>,
    /// If the daemons' views differ, check once more after this delay, since a change may still be propagating.
    #[arg(long, default_value = "2s", value_parser = units::duration)]
    settle: Duration,
    /// Exit with 1 on warnings too, not only on problems.
    #[arg(long)]
    strict: bool,
}

/// # Errors
/// If a daemon is unreachable, or a problem is found.
pub(crate) async fn doctor(args: &DoctorArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let mut examined = examine(args).await?;
    if !cluster::views(&examined).findings.is_empty() {
        tokio::time::sleep(args.settle).await;
        examined = examine(args).await?;
    }
    let checks = run_checks(&examined, wall_now());
    let count = |level| checks.iter().flat_map(|check| &check.findings).filter(|finding| finding.level == level).count();
    let (problems, warnings) = (count(FindingLevel::Problem), count(FindingLevel::Warning));
    let result = json!({ "problems": problems, "warnings": warnings, "checks": checks, "daemons": examined.0 });
    show(format, &result, |_| checks.iter().map(CheckOutcome::text).collect())?;
    if problems > 0 || (args.strict && warnings > 0) {
        return Err(CommandFailure::failed("the cluster needs attention", format!("problems: {problems}, warnings: {warnings}")));
    }
    Ok(())
}

async fn examine(args: &DoctorArgs) -> Result<ExaminedCluster, CommandFailure> {
    let mut daemons: Vec<SurveyedDaemon> = Vec::new();
    for url in std::iter::once(&args.admin.admin_url).chain(&args.also) {
        let client = DaemonClient::new(url.trim(), &args.admin.access, RetryPatience::NONE, 1)?;
        let other = |detail: String| {
            CommandFailure::failed(format!("cannot examine {url}"), detail).advise("Pass the admin URL of a daemon that runs this release.")
        };
        let response = client.json(&ApiRequest::new(Method::POST, "/v1/admin/examine")).await;
        let response = response.map_err(|failure| if failure.kind() == Some("no-such-route") { other(String::new()) } else { failure })?;
        daemons.extend(serde_json::from_value::<Vec<_>>(response["daemons"].clone()).map_err(|error| other(error.to_string()))?);
    }
    daemons.sort_by_key(|daemon| (daemon.region.clone(), daemon.node.clone(), daemon.report.is_none()));
    daemons.dedup_by(|a, b| a.node == b.node);
    Ok(ExaminedCluster(daemons))
}

fn run_checks(examined: &ExaminedCluster, now: WallMicros) -> Vec<CheckOutcome> {
    vec![
        cluster::daemons(examined),
        cluster::views(examined),
        cluster::size(examined),
        cluster::seeds(examined),
        cluster::certificates(examined, now),
        cluster::site_certificates(examined),
        redis::clients(examined),
        placement::remote_waits(examined),
        renewal::check(examined),
        network::clocks(examined),
        network::ports(examined),
        network::packet_sizes(examined),
        network::routes(examined),
        machines::descriptors(examined),
        machines::buffers(examined),
        machines::memory(examined),
        machines::disks(examined),
        machines::cache_budgets(examined),
        backups::backups(examined, now),
    ]
}
