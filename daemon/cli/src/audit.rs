//! `isochrone audit`: who changed the cluster, purged or restored.

use std::time::Duration;

use clap::Args;
use http::Method;
use serde_json::Value;

use super::args::{AdminAccess, OutputFormat};
use super::client::{ApiRequest, DaemonClient};
use super::failure::{CommandFailure, ExitReason};
use super::output::{printable, show_streamed, utc};
use super::repair::ProgressLines;
use super::{units, wall_now};

/// `isochrone audit`.
#[derive(Debug, Args)]
pub(crate) struct AuditArgs {
    /// Only the events of this last period, such as 2h or 7d. The default is all that the cluster has.
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    since: Option<Duration>,
    /// Keep running, and print new events.
    #[arg(short, long)]
    follow: bool,
    #[command(flatten)]
    admin: AdminAccess,
}

/// # Errors
/// If the daemon is unreachable, or cannot reach a quorum.
pub(crate) async fn audit(args: &AuditArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let client = DaemonClient::streaming(&args.admin.admin_url, &args.admin.access)?;
    let since = args.since.map_or(0, |period| (wall_now().millis() / 1000).saturating_sub(period.as_secs()));
    let mut response = client.send(&ApiRequest::new(Method::GET, format!("/v1/admin/audit?since={since}&follow={}", args.follow))).await?;
    let mut lines = ProgressLines::default();
    while let Some(chunk) = response.chunk().await.map_err(|error| client.broke_off(&error))? {
        for line in lines.take(&chunk)? {
            let event: Value = serde_json::from_slice(&line)
                .map_err(|error| CommandFailure::failed("invalid event from the daemon", error.to_string()))?;
            if let Some(error) = event.get("error") {
                return Err(CommandFailure::failed("cannot read the rest of the audit log", printable(error)));
            }
            show_streamed(format, &event, event_text)?;
        }
    }
    let ended =
        || CommandFailure::new(ExitReason::Unreachable, "the daemon ended the stream", "it is stopping, or the token is no longer valid");
    if args.follow { Err(ended()) } else { Ok(()) }
}

fn event_text(event: &Value) -> String {
    let [region, action, actor] = ["region", "action", "actor"].map(|name| printable(&event[name]));
    let unconfirmed = if event["confirmed"] == true { "" } else { " (interrupted: it may have had no effect)" };
    let head = format!("{} {region} {action} by {actor}{unconfirmed}\n", utc(event["at_ms"].as_i64().unwrap_or(0) / 1000));
    event["details"].as_array().into_iter().flatten().fold(head, |text, line| format!("{text}  {}\n", printable(line)))
}
