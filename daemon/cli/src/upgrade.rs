//! `isochrone upgrade`: shows which release each member runs, and finishes the upgrade, after which rollback is impossible.

use clap::Subcommand;
use reqwest::Method;
use serde_json::Value;

use super::args::{AdminAccess, OutputFormat};
use super::client::ApiRequest;
use super::cluster::admin;
use super::failure::CommandFailure;
use super::output::{cell, show, table};

/// The subcommands of `isochrone upgrade`.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Show which release each member runs, and whether the upgrade can be finished.
    Status(AdminAccess),
    /// Let all members write this release's formats. No daemon can be rolled back to the previous release afterwards.
    Finish(AdminAccess),
}

/// `isochrone upgrade`.
///
/// # Errors
/// If the daemon is unreachable or rejects the request.
pub(crate) async fn upgrade(command: &UpgradeCommand, format: OutputFormat) -> Result<(), CommandFailure> {
    let (access, request) = match command {
        UpgradeCommand::Status(access) => (access, ApiRequest::new(Method::GET, "/v1/admin/upgrade")),
        UpgradeCommand::Finish(access) => (access, ApiRequest::new(Method::POST, "/v1/admin/upgrade/finish")),
    };
    let report = admin(access)?.json(&request).await.map_err(|failure| match failure.kind() {
        Some("no-such-route") => failure.advise("This daemon's release has no `upgrade`. Point --admin-url at an upgraded daemon."),
        _ => failure,
    })?;
    Ok(show(format, &report, text)?)
}

fn text(report: &Value) -> String {
    let row = |member: &Value| ["node", "region", "release", "format", "format_max"].map(|field| cell(&member[field])).to_vec();
    let rows: Vec<_> = report["members"].as_array().into_iter().flatten().map(row).collect();
    format!("{}\n\n{}", cell(&report["sentence"]), table(&["node", "region", "release", "writes format", "can write"], &rows))
}
