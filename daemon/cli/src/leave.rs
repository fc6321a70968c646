//! `isochrone leave` and `isochrone replace`. The daemons do the work; a command that is interrupted can be run again.

use std::time::Duration;

use clap::Args;
use http::Method;
use isochrone_edge::DepartureProgress;
use isochrone_ident::NodeId;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::args::{AdminAccess, OutputFormat};
use super::client::{ApiRequest, DaemonClient};
use super::cluster::admin;
use super::failure::{CommandFailure, ExitReason};
use super::node_id_prefix::NodeIdPrefix;
use super::output::{cell, print_notice, show};
use super::recover::confirm;
use super::renewal::warn_if_no_signer_stays;
use super::units;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// `isochrone leave`.
#[derive(Debug, Args)]
pub(crate) struct LeaveArgs {
    /// The member's id, or a prefix of at least four digits [default: the daemon at --admin-url].
    node: Option<NodeIdPrefix>,
    /// Cancel the departure, and move the member's data back.
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    flags: DepartureFlags,
}

/// `isochrone replace`.
#[derive(Debug, Args)]
pub(crate) struct ReplaceArgs {
    /// The old member's id, or a prefix of at least four digits.
    old: NodeIdPrefix,
    /// Proceed even if the old daemon is unreachable. Writes that it had not replicated are lost.
    #[arg(long)]
    dead: bool,
    #[command(flatten)]
    flags: DepartureFlags,
}

#[derive(Debug, Args)]
struct DepartureFlags {
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// How long to follow the progress. The operation continues in the background afterwards.
    #[arg(long, default_value = "24h", value_parser = units::duration)]
    wait: Duration,
    #[command(flatten)]
    admin: AdminAccess,
}

/// `isochrone leave`.
///
/// # Errors
/// If the daemon is unreachable or rejects the request, or `--wait` expires.
pub(crate) async fn leave(args: &LeaveArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let mut follower = DepartureFollower::new(&args.flags, format)?;
    let status = follower.status().await?;
    let node = match &args.node {
        Some(digits) => member(&status, digits)?,
        None => cell(&status["node"]).parse().map_err(|_| CommandFailure::failed("the daemon did not report its id", ""))?,
    };
    let progress = if args.cancel {
        follower.departure_request(Method::DELETE, node).await?
    } else {
        warn_if_no_signer_stays(&follower.client, node).await;
        if !args.flags.yes {
            let staying = members(&status).count().saturating_sub(1);
            confirm(&format!(
                "{} will hand off its data and leave permanently. Remaining members: {staying}.",
                describe_member(&status, node)
            ))?;
        }
        follower.departure_request(Method::POST, node).await?;
        follower.until_left(node).await?
    };
    Ok(show(format, &json!({"node": node.to_string(), "stage": json!(progress)["stage"]}), |_| format!("{node} {progress}"))?)
}

/// `isochrone replace`.
///
/// # Errors
/// As [`leave`].
pub(crate) async fn replace(args: &ReplaceArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let mut follower = DepartureFollower::new(&args.flags, format)?;
    let mut status = follower.status().await?;
    while status["ready"] != true {
        follower.pause("the new daemon is not ready yet; `isochrone status` says why".to_owned()).await?;
        status = follower.status().await?;
    }
    let (old, new) = (member(&status, &args.old)?, cell(&status["node"]));
    if old.to_string() == new {
        return Err(
            CommandFailure::new(ExitReason::Usage, "a daemon cannot replace itself", "").advise("Pass the new daemon's --admin-url.")
        );
    }
    warn_if_no_signer_stays(&follower.client, old).await;
    if !args.flags.yes {
        confirm(&format!(
            "{} will be removed permanently, and replaced by {new} in {}.",
            describe_member(&status, old),
            cell(&status["region"])
        ))?;
    }
    match follower.departure_request(Method::POST, old).await {
        Ok(_) => drop(follower.until_left(old).await?),
        Err(failure) if failure.kind() == Some("not-built") || args.dead && is_retryable(&failure) => follower.remove(old).await?,
        Err(failure) if is_retryable(&failure) => {
            return Err(failure.advise("Start the old daemon, or pass --dead if its machine is gone."));
        }
        Err(failure) => return Err(failure),
    }
    follower.until_placed(&new, old).await?;
    Ok(show(format, &json!({"old": old.to_string(), "new": new}), |_| format!("{new} has replaced {old}, and all data is in place"))?)
}

fn members(status: &Value) -> impl Iterator<Item = &Value> {
    status["members"].as_array().into_iter().flatten()
}

fn member(status: &Value, digits: &NodeIdPrefix) -> Result<NodeId, CommandFailure> {
    digits.resolve(members(status).filter_map(|member| member["node"].as_str()?.parse().ok()))
}

fn describe_member(status: &Value, node: NodeId) -> String {
    let id = node.to_string();
    let listed = members(status).find(|member| member["node"] == id);
    listed.map_or(id, |member| format!("{node} in {} at {}", cell(&member["region"]), cell(&member["address"])))
}

fn is_retryable(failure: &CommandFailure) -> bool {
    matches!(failure.exit, ExitReason::NothingApplied | ExitReason::OutcomeUnknown)
}

/// Polls one daemon for a departure's progress, and prints changes to stderr.
struct DepartureFollower {
    client: DaemonClient,
    began: Instant,
    wait: Duration,
    format: OutputFormat,
    last_printed: String,
}

impl DepartureFollower {
    fn new(flags: &DepartureFlags, format: OutputFormat) -> Result<Self, CommandFailure> {
        Ok(Self { client: admin(&flags.admin)?, began: Instant::now(), wait: flags.wait, format, last_printed: String::new() })
    }

    async fn status(&self) -> Result<Value, CommandFailure> {
        self.client.json(&ApiRequest::new(Method::GET, "/v1/admin/status")).await
    }

    async fn departure_request(&self, method: Method, node: NodeId) -> Result<DepartureProgress, CommandFailure> {
        let response = self.client.json(&ApiRequest::new(method, format!("/v1/admin/departures/{node}"))).await.map_err(|failure| {
            if is_retryable(&failure) { failure.advise("Retry. If the member is gone, use `isochrone members remove`.") } else { failure }
        })?;
        serde_json::from_value(response).map_err(|error| CommandFailure::failed("invalid response from the daemon", error.to_string()))
    }

    /// Prints the current step and any members that are down, then sleeps until the next poll.
    async fn pause(&mut self, mut progress: String) -> Result<(), CommandFailure> {
        let status = self.status().await.unwrap_or_default();
        for absent in members(&status).filter(|member| matches!(member["liveness"].as_str(), Some("down" | "left"))) {
            progress += &format!("; {:.8} in {} is down", cell(&absent["node"]), cell(&absent["region"]));
        }
        if self.began.elapsed() >= self.wait {
            return Err(CommandFailure::new(ExitReason::Partly, "--wait expired", progress)
                .advise("The operation continues. Run this command again to follow it."));
        }
        if progress != self.last_printed && self.format == OutputFormat::Text {
            print_notice(&progress);
        }
        self.last_printed = progress;
        sleep(POLL_INTERVAL).await;
        Ok(())
    }

    async fn until_left(&mut self, node: NodeId) -> Result<DepartureProgress, CommandFailure> {
        loop {
            let progress = match self.departure_request(Method::GET, node).await {
                Ok(DepartureProgress::Left) => return Ok(DepartureProgress::Left),
                Ok(DepartureProgress::Staying) => {
                    return Err(CommandFailure::failed(
                        format!("{node} is not leaving"),
                        "the departure was cancelled, or it is the last member",
                    ));
                }
                Ok(progress) => progress.to_string(),
                Err(failure) if is_retryable(&failure) => "is not responding; waiting".to_owned(),
                Err(failure) => {
                    return Err(failure
                        .advise("If `isochrone members` on another daemon still lists it, it will resume leaving when it runs again."));
                }
            };
            self.pause(format!("{:.8} {progress}", node.to_string())).await?;
        }
    }

    /// Removes a member that cannot leave by itself.
    async fn remove(&mut self, node: NodeId) -> Result<(), CommandFailure> {
        loop {
            match self.client.json(&ApiRequest::new(Method::DELETE, format!("/v1/admin/members/{node}"))).await {
                Err(failure) if is_retryable(&failure) => self.pause(failure.detail).await?,
                Err(failure) if failure.exit != ExitReason::Absent => {
                    return Err(
                        failure.advise("`isochrone members remove --lost` removes the member anyway, and loses the data that only it has.")
                    );
                }
                _ => return Ok(()),
            }
        }
    }

    async fn until_placed(&mut self, new: &str, old: NodeId) -> Result<(), CommandFailure> {
        loop {
            let placement = self.client.json(&ApiRequest::new(Method::GET, "/v1/admin/placement")).await?;
            let (moving, shares) = (&placement["slots_moving"], &placement["slots_by_node"]);
            if *moving == 0 && shares.get(new).is_some() && shares.get(old.to_string()).is_none() {
                return Ok(());
            }
            self.pause(format!("moving data: {moving} slots to go")).await?;
        }
    }
}
