//! `isochrone acme`: the certificates that the cluster gets from a CA.

use std::time::Duration;

use clap::{Args, Subcommand};
use http::Method;
use isochrone_acme::{CertificateState, CertificateStatus};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::args::{AdminAccess, OutputFormat};
use super::client::{ApiRequest, DaemonClient, RetryPatience};
use super::failure::{CommandFailure, ExitReason};
use super::output::{printable, show, table, utc};
use super::units;

pub(super) const PATH: &str = "/v1/admin/certificates";
const POLL: Duration = Duration::from_millis(500);

/// `isochrone acme`.
#[derive(Debug, Subcommand)]
pub(crate) enum AcmeCommand {
    /// List each name's certificate, and why an order fails.
    Status(AdminAccess),
    /// Order a new certificate for a name now, and wait for the result.
    Renew(RenewArgs),
}

/// `isochrone acme renew`.
#[derive(Debug, Args)]
pub(crate) struct RenewArgs {
    /// The name, as `isochrone acme status` lists it.
    #[arg(value_parser = super::sites::domain_name)]
    name: String,
    /// How long to wait. The order continues afterwards.
    #[arg(long, default_value = "5min", value_parser = units::duration)]
    wait: Duration,
    #[command(flatten)]
    admin: AdminAccess,
}

/// # Errors
/// If the daemon is unreachable, or a renewal fails.
pub(crate) async fn acme(command: &AcmeCommand, format: OutputFormat) -> Result<(), CommandFailure> {
    let (AcmeCommand::Status(admin) | AcmeCommand::Renew(RenewArgs { admin, .. })) = command;
    let client = DaemonClient::new(&admin.admin_url, &admin.access, RetryPatience::of(4), 1)?;
    let report = client.json(&ApiRequest::new(Method::GET, PATH)).await?;
    let none = || "No name has a certificate from ACME. Set `acme = true` on an origin.".to_owned();
    match command {
        AcmeCommand::Status(_) => Ok(show(format, &report, |report| text(report, usize::MAX).unwrap_or_else(none))?),
        AcmeCommand::Renew(args) => renew(&client, args, &report, format).await,
    }
}

fn names_in(report: &Value) -> Vec<CertificateStatus> {
    serde_json::from_value(report["certificates"].clone()).unwrap_or_default()
}

async fn renew(client: &DaemonClient, args: &RenewArgs, report: &Value, format: OutputFormat) -> Result<(), CommandFailure> {
    let find = |report: &Value| names_in(report).into_iter().find(|status| status.name == args.name).unwrap_or_default();
    let (before, deadline) = (find(report), Instant::now() + args.wait);
    client.send(&ApiRequest::new(Method::POST, format!("{PATH}/{}", args.name))).await?;
    while Instant::now() < deadline {
        sleep(POLL).await;
        let status = find(&client.json(&ApiRequest::new(Method::GET, PATH)).await?);
        if status.serial.is_some() && status.serial != before.serial {
            let expires = utc(status.not_after.unwrap_or_default());
            return Ok(show(format, &json!(status), |_| format!("renewed: the certificate for {} expires at {expires}", args.name))?);
        }
        if let Some(error) = status.error {
            let failure = CommandFailure::failed(format!("cannot get a certificate for {}", args.name), printable(&error.into()));
            return Err(failure.advise("The current certificate, if there is one, stays in use. The cluster keeps trying."));
        }
    }
    let failure = CommandFailure::new(ExitReason::OutcomeUnknown, "the order has not finished yet", "");
    Err(failure.advise("It continues. See `isochrone acme status`."))
}

/// A table of at most `rows_max` names, those with errors first, and then the errors. `None` without names.
pub(super) fn text(report: &Value, rows_max: usize) -> Option<String> {
    let mut names = names_in(report);
    names.sort_by_key(|status| status.error.is_none());
    let left_out = names.split_off(names.len().min(rows_max)).len();
    let (time, plain) = (|seconds: Option<i64>| seconds.map_or("-".to_owned(), utc), |text: &str| printable(&text.into()));
    let row = |status: &CertificateStatus| {
        let state = match status.state {
            CertificateState::Valid => "valid",
            CertificateState::Expired => "EXPIRED",
            _ if status.error.is_some() => "MISSING",
            _ => "ordering",
        };
        let state = format!("{state}{}", if status.on_demand { ", on demand" } else { "" });
        vec![plain(&status.name), state, time(status.not_after), time(status.renew_at), plain(status.issuer.as_deref().unwrap_or("-"))]
    };
    let mut text = table(&["NAME", "STATE", "EXPIRES", "RENEWAL", "CA"], &names.iter().map(row).collect::<Vec<_>>());
    if left_out > 0 {
        text += &format!("and {left_out} more: see `isochrone acme status`\n");
    }
    for (status, error) in names.iter().filter_map(|status| Some((status, status.error.as_deref()?))) {
        let retry = status.retry_at.map(|at| format!("\n  next attempt at {}", utc(at))).unwrap_or_default();
        text += &format!("\n{}: {}{retry}\n", plain(&status.name), plain(error));
    }
    (!names.is_empty()).then_some(text)
}
