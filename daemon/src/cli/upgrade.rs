//! `isochrone upgrade`: which release each member runs, and the end of the way back.

use clap::Subcommand;
use reqwest::Method;
use serde_json::Value;

use super::args::{AdminAccess, OutputFormat};
use super::client::ApiRequest;
use super::cluster::admin;
use super::failure::CommandFailure;
use super::output::{cell, show, table};

/// What can be done about an upgrade.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Show which release each member runs, and whether the upgrade can be finished.
    Status(AdminAccess),
    /// Let all members write this release's formats. No daemon can go back to the previous release afterwards.
    Finish(AdminAccess),
}

/// `isochrone upgrade`.
///
/// # Errors
/// When the daemon cannot be asked, or refuses.
pub(crate) async fn upgrade(command: &UpgradeCommand, format: OutputFormat) -> Result<(), CommandFailure> {
    let (access, ask) = match command {
        UpgradeCommand::Status(access) => (access, ApiRequest::new(Method::GET, "/v1/admin/upgrade")),
        UpgradeCommand::Finish(access) => (access, ApiRequest::new(Method::POST, "/v1/admin/upgrade/finish")),
    };
    let report = admin(access)?.json(&ask).await.map_err(|failure| match failure.kind() {
        Some("no-such-route") => {
            failure.advise("An older release has no `upgrade`: give --admin-url the admin listener of an upgraded daemon.")
        }
        _ => failure,
    })?;
    Ok(show(format, &report, text)?)
}

fn text(report: &Value) -> String {
    let row = |member: &Value| ["node", "region", "release", "format", "format_max"].map(|field| cell(&member[field])).to_vec();
    let rows: Vec<_> = report["members"].as_array().into_iter().flatten().map(row).collect();
    format!("{}\n\n{}", cell(&report["sentence"]), table(&["node", "region", "release", "writes format", "can write"], &rows))
}
