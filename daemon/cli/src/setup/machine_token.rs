//! `isochrone machine-token list` and `revoke`.

use clap::{Args, Subcommand};
use http::Method;
use serde_json::{Value, json};

use crate::args::{AdminAccess, OutputFormat};
use crate::client::{ApiRequest, DaemonClient, RetryPatience};
use crate::failure::CommandFailure;
use crate::node_id_prefix::NodeIdPrefix;
use crate::output::{cell, show, table};

const PATH: &str = "/v1/admin/machine-tokens";
/// Both requests are idempotent.
const RETRIES: RetryPatience = RetryPatience::of(4);

/// `isochrone machine-token`.
#[derive(Debug, Subcommand)]
pub(crate) enum MachineTokenCommand {
    /// List the tokens in every member's node file, such as the admin token that `join` writes.
    List(AdminAccess),
    /// Make a member stop accepting a token of its node file.
    Revoke(RevokeArgs),
}

/// `isochrone machine-token revoke`.
#[derive(Debug, Args)]
pub(crate) struct RevokeArgs {
    /// The member's id, or a unique prefix of it.
    node: NodeIdPrefix,
    /// The token's name.
    #[arg(default_value = "root")]
    name: String,
    #[command(flatten)]
    admin: AdminAccess,
}

/// Runs `isochrone machine-token`.
///
/// # Errors
/// When a daemon is unreachable or refuses.
pub(crate) async fn machine_token(command: &MachineTokenCommand, format: OutputFormat) -> Result<(), CommandFailure> {
    let (MachineTokenCommand::List(admin) | MachineTokenCommand::Revoke(RevokeArgs { admin, .. })) = command;
    let client = DaemonClient::new(&admin.admin_url, &admin.access, RETRIES, 1)?;
    let list = client.json(&ApiRequest::new(Method::GET, PATH)).await?;
    let machines = || list["machines"].as_array().into_iter().flatten();
    let MachineTokenCommand::Revoke(RevokeArgs { node, name, .. }) = command else {
        let rows: Vec<_> = machines().flat_map(rows_of).collect();
        return Ok(show(format, &list, |_| table(&["NODE", "REGION", "TOKEN", "ADMIN", "STATE"], &rows))?);
    };
    let node = node.resolve(machines().filter_map(|machine| machine["node"].as_str()?.parse().ok()))?;
    client.send(&ApiRequest::new(Method::DELETE, format!("{PATH}/{node}/{name}"))).await?;
    Ok(show(format, &json!({ "revoked": true }), |_| format!("revoked: node {node} no longer accepts the token {name}"))?)
}

fn rows_of(machine: &Value) -> Vec<Vec<String>> {
    let row = |rest: [&str; 3]| [cell(&machine["node"]), cell(&machine["region"])].into_iter().chain(rest.map(str::to_owned)).collect();
    let Some(tokens) = machine["tokens"].as_array() else { return vec![row(["?", "?", &cell(&machine["error"])])] };
    let row_of = |token: &Value| {
        let is_admin = if token["is_admin"] == true { "yes" } else { "no" };
        row([&cell(&token["name"]), is_admin, if token["is_revoked"] == true { "revoked" } else { "valid" }])
    };
    tokens.iter().map(row_of).collect()
}
