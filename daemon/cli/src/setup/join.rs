//! `isochrone join`.

use std::io::{BufRead, Read};
use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use isochrone_edge::{EnrollRequest, Enrollment};
use isochrone_gossip::certs::{CA_VALIDITY, CertificatePem, IssueError, create_ca_for_clients, issue_server, new_server_key};
use isochrone_gossip::{Credentials, PeerIdentity, RenewalKey, WallClock};
use isochrone_ident::Region;
use isochrone_server::survey::join::JoinRequest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::args::JoinArgs;
use super::listeners;
use super::machine::{Machine, REQUEST_TIMEOUT};
use super::pinned_tls;
use super::reachability::{check_inbound, check_outbound};
use super::service::Startup;
use super::token::{JoinToken, decode_ca};
use crate::args::{DaemonAccess, OutputFormat};
use crate::bearer::BearerSource;
use crate::certs::{issue_failure, pem_section};
use crate::client::{ApiRequest, DaemonClient, RequestPayload, RetryPatience};
use crate::failure::{CommandFailure, ExitReason};
use crate::output::{print_notice, show};
use crate::wall_now;

/// A retry is harmless: the cluster stores nothing about a certificate that it issues.
const RETRIES: RetryPatience = RetryPatience::of(7);
const TOKEN_BYTES_MAX: u64 = 1024;

/// Sets up this machine as a new member.
///
/// # Errors
/// If a file already exists, a port is in use, or the token or the server is rejected. No file is left behind, unless only starting the
/// service failed.
pub(crate) async fn join(args: &JoinArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let token = read_token(&args.token)?;
    let mut machine = Machine::prepare(&args.machine, Some(&token.server))?;
    let address = machine.peer_address();
    let listen = SocketAddr::new(machine.listen, args.machine.peer_port);
    let (https_key, public_key) = new_server_key().map_err(|error| issue_failure(&error))?;
    let names = machine.https_names();
    let request =
        JoinRequest { secret: token.secret.clone(), peer_address: address.clone(), names, public_key: STANDARD.encode(&public_key) };
    let plan = check_inbound(listen, &address, post(&token, "/v1/join/prepare", &request)).await?;
    let key = RenewalKey::generate().map_err(|error| issue_failure(&error))?;
    let Enrollment { chain, ca, seeds } = enroll(&token, &args.machine.region, &key).await?;
    let own = key.with_chain(chain);
    let ca = pinned_ca(&token, &ca)?;
    let identity = verify(&own, &ca)?;
    if seeds.is_empty() {
        return Err(CommandFailure::failed(format!("{} named no member to join through", token.server), "nothing was written"));
    }
    if seeds.iter().all(|seed| *seed == address) {
        return Err(CommandFailure::failed(format!("{address} is the address of the cluster's only member"), "nothing was written")
            .advise("Pass this machine's own address with --advertise."));
    }
    check_outbound(listen, &seeds).await?;
    let (https_ca, certificate) = match plan.https_chain {
        Some(chain) => (ca.clone(), chain),
        None => own_https_ca(&identity, &request.names, &public_key).map_err(|error| issue_failure(&error))?,
    };
    if !args.no_listeners {
        machine.listeners = listeners::adapted_to(plan.listeners, machine.listen);
    }
    machine.write_local_token()?;
    machine.write_files(&identity, &own, &ca, &https_ca, &CertificatePem { certificate, key: https_key }, &seeds)?;
    let files = machine.commit()?;
    let startup = Startup::attempt(&machine).await;

    let (cluster, node) = (&identity.cluster, identity.node.to_string());
    let result = json!({"cluster": cluster, "node": node, "advertise": address, "files": files, "started": startup.is_ready()});
    let deadline = if startup.is_ready() { "" } else { "Its first certificate expires unless the daemon joins within 24 hours.\n" };
    show(format, &result, |_| {
        let dir = machine.directory.path().display();
        format!(
            "This machine is node {node} of the cluster {cluster}, advertised as {address}.\nThe files are in {dir}. {deadline}{}",
            startup.text()
        )
    })?;
    startup.into_result()
}

fn read_token(argument: &str) -> Result<JoinToken, CommandFailure> {
    if argument != "-" {
        return JoinToken::decode(argument);
    }
    let mut line = String::new();
    let read = std::io::stdin().lock().take(TOKEN_BYTES_MAX).read_line(&mut line);
    read.map_err(|error| CommandFailure::failed("cannot read the join token from stdin", error.to_string()))?;
    JoinToken::decode(&line)
}

/// A CA whose key is discarded, and a certificate from it, in a cluster that cannot issue one.
fn own_https_ca(identity: &PeerIdentity, names: &[String], public_key: &[u8]) -> Result<(String, String), IssueError> {
    print_notice(
        "warning: clients need this machine's own https-ca.crt. After `isochrone certs delegate`, machines that join share the cluster's",
    );
    let ca = create_ca_for_clients(&identity.cluster, wall_now(), CA_VALIDITY)?;
    let certificate = issue_server(&ca, names, public_key, wall_now(), CA_VALIDITY)?;
    Ok((ca.certificate, certificate))
}

async fn enroll(token: &JoinToken, region: &Region, key: &RenewalKey) -> Result<Enrollment, CommandFailure> {
    let request = EnrollRequest { secret: token.secret.clone(), region: region.clone(), public_key: STANDARD.encode(key.public_der()) };
    post(token, "/v1/join", &request).await
}

/// Sends a request with the secret, after the server has proved that it has the pinned certificate.
async fn post<T: DeserializeOwned>(token: &JoinToken, path: &str, body: &impl Serialize) -> Result<T, CommandFailure> {
    let tls =
        pinned_tls::client_config(token.server_pin).map_err(|error| CommandFailure::failed("cannot set up TLS", error.to_string()))?;
    let access = DaemonAccess { bearer: BearerSource::Nobody, ca_file: None, timeout: REQUEST_TIMEOUT };
    let url = format!("https://{}", token.server);
    let client =
        DaemonClient::with_builder(&url, &access, RETRIES, 1, |builder| builder.timeout(REQUEST_TIMEOUT).tls_backend_preconfigured(tls))?;
    let request = ApiRequest::new(Method::POST, path).payload(RequestPayload::Bytes(json!(body).to_string().into()));
    let response = client.json(&request).await.map_err(|failure| match failure.exit {
        ExitReason::Absent => {
            CommandFailure::new(ExitReason::Absent, format!("{} does not admit machines", token.server), format!("it has no route {path}"))
                .advise("The address after the @ in the token must be that of the admin API, not the client API.")
        }
        _ if failure.kind() == Some("forbidden") => failure.advise("Run `isochrone join-token create` on a member for a new one."),
        ExitReason::Unreachable => failure.advise(
            "Check that the daemon there is running and that its admin port (TCP) is open. Behind NAT, replace the address after \
             the @ in the token.",
        ),
        ExitReason::OutcomeUnknown => failure.advise("It is safe to run again."),
        _ => failure,
    })?;
    serde_json::from_value(response).map_err(|error| CommandFailure::failed(format!("invalid response from {url}"), error.to_string()))
}

/// The CA bundle as PEM, if it is the one that the token pins.
fn pinned_ca(token: &JoinToken, encoded: &[String]) -> Result<String, CommandFailure> {
    let (bundle, pin) = decode_ca(encoded)?;
    if pin != token.ca_pin {
        return Err(CommandFailure::failed(
            format!("the CA of {} is not the one that the join token pins", token.server),
            "nothing was written",
        )
        .advise("Check the token. If `peer.ca` has changed there, run `isochrone join-token create`."));
    }
    Ok(bundle.iter().map(|der| pem_section("CERTIFICATE", der)).collect())
}

/// Checks the certificate as the daemon will at its start, and returns the identity in it.
fn verify(own: &CertificatePem, ca: &str) -> Result<PeerIdentity, CommandFailure> {
    let check = || -> anyhow::Result<PeerIdentity> {
        let identity = PeerIdentity::of_certificate(&isochrone_pem::certificates(own.certificate.as_bytes())?[0])?;
        let wall: WallClock = Arc::new(wall_now);
        Credentials::Memory { own: own.clone(), authorities: ca.to_owned() }.check(&identity, &wall)?;
        Ok(identity)
    };
    check().map_err(|error| {
        CommandFailure::failed("the certificate that the cluster issued is invalid", format!("{error:#}"))
            .advise("Check this machine's clock.")
    })
}
