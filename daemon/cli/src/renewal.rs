//! `isochrone certs delegate`, `renew` and `withdraw`: the cluster renews its daemons' certificates.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use http::Method;
use isochrone_gossip::certs::write_secret;
use isochrone_gossip::{SealKey, SealedIssuer};
use isochrone_ident::NodeId;
use isochrone_server::survey::SurveyedDaemon;
use isochrone_server::survey::renewal::MemberSigners;
use serde_json::json;

use super::args::{AdminAccess, OutputFormat};
use super::certs::{date, read_ca};
use super::client::{ApiRequest, DaemonClient, RequestPayload, RetryPatience};
use super::failure::{CommandFailure, ExitReason};
use super::output::{print_notice, show};
use super::{units, wall_now};

const PATH: &str = "/v1/admin/renewal";
/// All of these requests are idempotent.
const RETRIES: RetryPatience = RetryPatience::of(4);
/// Certificates are backdated by a day, so a shorter one would be due for renewal almost at once.
const LIFETIME_MIN: Duration = Duration::from_secs(2 * 86_400);

/// The commands under `certs` that talk to a daemon.
#[derive(Debug, Subcommand)]
pub(crate) enum RenewalCommand {
    /// Let the cluster renew its daemons' certificates. Uploads an encrypted intermediate CA, and creates seal.key.
    Delegate(DelegateArgs),
    /// Renew one daemon's certificate now.
    Renew(AdminAccess),
    /// Undo `delegate`. Renewed certificates stay valid until they expire.
    Withdraw(AdminAccess),
}

/// `isochrone certs delegate`.
#[derive(Debug, Args)]
pub(crate) struct DelegateArgs {
    /// Directory of ca.crt, ca.key and seal.key, which is created if missing. Neither key is sent to the cluster.
    #[arg(long, default_value = ".")]
    ca_dir: PathBuf,
    /// Validity period of renewed certificates, at least 2d. They are renewed at half of it.
    #[arg(long, default_value = "90d", value_parser = units::duration)]
    valid_for: Duration,
    #[command(flatten)]
    admin: AdminAccess,
}

/// Runs a renewal command.
///
/// # Errors
/// If a file is invalid, or the daemon is unreachable or rejects the request.
pub(super) async fn run(command: &RenewalCommand, format: OutputFormat) -> Result<(), CommandFailure> {
    let (access, request) = match command {
        RenewalCommand::Delegate(args) => (&args.admin, delegation(&args.ca_dir, args.valid_for)?),
        RenewalCommand::Renew(access) => (access, ApiRequest::new(Method::POST, PATH)),
        RenewalCommand::Withdraw(access) => (access, ApiRequest::new(Method::DELETE, PATH)),
    };
    let client = DaemonClient::new(&access.admin_url, &access.access, RETRIES, 1)?;
    let report = client.json(&request).await.map_err(|failure| match failure.exit {
        ExitReason::OutcomeUnknown => failure.advise("It is safe to run again."),
        _ => failure,
    })?;
    let date_of = |field: &str| date(report[field].as_i64().unwrap_or(0));
    let text = match command {
        RenewalCommand::Delegate(args) => format!(
            "The cluster will renew its certificates. Its intermediate CA expires on {}.\n\
             Copy {} beside the peer key of two or more daemons, which then sign for all. Check with `isochrone certs renew`.",
            date_of("issuer_expires_at"),
            args.ca_dir.join("seal.key").display()
        ),
        RenewalCommand::Renew(_) => format!("renewed: this daemon's certificate expires on {}", date_of("expires_at")),
        RenewalCommand::Withdraw(_) => format!("Automatic renewal is off. This daemon's certificate expires on {}.", date_of("expires_at")),
    };
    Ok(show(format, &report, |_| text)?)
}

/// Warns if no member but `leaving` can renew certificates. It stays silent if the daemon cannot tell.
pub(super) async fn warn_if_no_signer_stays(client: &DaemonClient, leaving: NodeId) {
    let request = ApiRequest::new(Method::GET, format!("/v1/admin/daemons?since={}", wall_now().millis() / 1000));
    let Ok(mut response) = client.json(&request).await else { return };
    let daemons = response.get_mut("daemons").and_then(|list| serde_json::from_value::<Vec<SurveyedDaemon>>(list.take()).ok());
    let staying = daemons.into_iter().flatten().filter(|daemon| daemon.node != leaving.to_string());
    let states = staying.map(|daemon| daemon.report.map(|report| report.brief.signing).unwrap_or_default());
    if let Some(fault) = MemberSigners(states.collect()).fault() {
        print_notice(&format!("warning: without {leaving}, {fault}"));
    }
}

/// The request that delegates renewal to the cluster, with a new issuer from the CA in `ca_dir`.
pub(super) fn delegation(ca_dir: &Path, valid_for: Duration) -> Result<ApiRequest, CommandFailure> {
    if valid_for < LIFETIME_MIN {
        return Err(CommandFailure::new(ExitReason::Usage, "--valid-for is too short", "the minimum is 2d"));
    }
    let ca = read_ca(ca_dir)?;
    let seal = seal_key(&ca_dir.join("seal.key"))?;
    let issuer = SealedIssuer::create(&ca, &seal, wall_now(), valid_for)
        .and_then(|issuer| issuer.with_https(&ca, &seal, wall_now()))
        .map_err(|error| CommandFailure::failed("cannot create the intermediate CA", error.to_string()))?;
    Ok(ApiRequest::new(Method::POST, PATH)
        .header("content-type", "application/json")?
        .payload(RequestPayload::Bytes(json!(issuer).to_string().into())))
}

/// Reads the seal key, or creates it. An existing key is never replaced, because daemons have copies of it.
fn seal_key(path: &Path) -> Result<SealKey, CommandFailure> {
    let pem = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let pem = SealKey::generate_pem().map_err(|error| CommandFailure::failed("cannot create the seal key", error.to_string()))?;
            write_secret(path, pem.as_bytes()).map_err(|error| CommandFailure::file("write", path, &error))?;
            pem.into_bytes()
        }
        read => read.map_err(|error| CommandFailure::file("read", path, &error))?,
    };
    SealKey::from_pem(&pem).map_err(|fault| CommandFailure::failed(format!("{} cannot be used", path.display()), fault.to_string()))
}
