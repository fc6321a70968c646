//! `isochrone join-token create` and `revoke`.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use isochrone_edge::{JoinTarget, NewJoinToken, Token};
use reqwest::tls::TlsInfo;
use serde_json::{Value, json};

use super::args::JoinTokenCommand;
use super::endpoint::Endpoint;
use super::pinned_tls::pin_of;
use super::token::{JoinToken, decode_ca};
use crate::args::{AdminAccess, OutputFormat};
use crate::certs::date;
use crate::client::{ApiRequest, DaemonClient, RequestPayload, RetryPatience};
use crate::failure::{CommandFailure, ExitReason};
use crate::output::show;

const PATH: &str = "/v1/admin/join-token";
/// Both requests are idempotent.
const RETRIES: RetryPatience = RetryPatience::of(4);
const HTTPS_PORT: u16 = 443;

/// A token that the cluster has accepted.
pub(super) struct CreatedToken {
    text: String,
    expires_at: u64,
}

impl CreatedToken {
    pub(super) fn to_json(&self) -> Value {
        json!({"join_token": self.text, "expires_at": self.expires_at})
    }

    pub(super) fn instructions(&self) -> String {
        // The brackets of an IPv6 address are a glob pattern.
        let quote = if self.text.contains('[') { "'" } else { "" };
        format!(
            "Run this on each new machine before {}. Keep the token secret: it makes a machine a member.\n\n  \
             sudo isochrone join {quote}{}{quote} --region REGION\n",
            date(self.expires_at.cast_signed()),
            self.text
        )
    }
}

/// Runs `isochrone join-token`.
///
/// # Errors
/// When the daemon is unreachable or refuses.
pub(crate) async fn join_token(command: &JoinTokenCommand, format: OutputFormat) -> Result<(), CommandFailure> {
    match command {
        JoinTokenCommand::Create(args) => {
            let token = create(&args.admin, args.ttl, args.server.as_ref()).await?;
            Ok(show(format, &token.to_json(), |_| token.instructions())?)
        }
        JoinTokenCommand::Revoke(admin) => {
            let client = DaemonClient::new(&admin.admin_url, &admin.access, RETRIES, 1)?;
            client.send(&ApiRequest::new(Method::DELETE, PATH)).await.map_err(with_advice)?;
            Ok(show(format, &json!({"revoked": true}), |_| "revoked: the cluster has no join token".to_owned())?)
        }
    }
}

/// Sends the hash of a new secret to the daemon, and pins the certificate that this connection has verified.
pub(super) async fn create(admin: &AdminAccess, ttl: Duration, server: Option<&Endpoint>) -> Result<CreatedToken, CommandFailure> {
    let contacted = https_endpoint(&admin.admin_url)?;
    let client = DaemonClient::with_builder(&admin.admin_url, &admin.access, RETRIES, 1, |builder| {
        builder.timeout(admin.access.timeout).tls_info(true)
    })?;
    let secret = JoinToken::new_secret();
    let body = json!(NewJoinToken { sha256: STANDARD.encode(Token::hash(&secret)), ttl_seconds: ttl.as_secs() });
    let request = ApiRequest::new(Method::PUT, PATH).payload(RequestPayload::Bytes(body.to_string().into()));
    let response = client.send(&request).await.map_err(with_advice)?;
    let server_pin = response.extensions().get::<TlsInfo>().and_then(TlsInfo::peer_certificate).map(pin_of);
    let server_pin = server_pin.ok_or_else(|| CommandFailure::failed("cannot pin the daemon's certificate", "it presented none"))?;
    let target: JoinTarget = response.json().await.map_err(|error| client.broke_off(&error))?;
    let advertised = target.peer_address.parse().ok().filter(|_| contacted.is_loopback()).map(|peer| Endpoint { port: None, ..peer });
    let server = server.or(advertised.as_ref()).unwrap_or(&contacted).or_port(contacted.port.unwrap_or(HTTPS_PORT));
    let token = JoinToken { ca_pin: decode_ca(&target.ca)?.1, server_pin, secret, server };
    Ok(CreatedToken { text: token.encode(), expires_at: target.expires_at })
}

fn https_endpoint(url: &str) -> Result<Endpoint, CommandFailure> {
    url.strip_prefix("https://").and_then(|rest| rest.trim_end_matches('/').parse().ok()).ok_or_else(|| {
        CommandFailure::new(ExitReason::Usage, "a join token needs an admin URL of the form https://HOST:PORT", format!("got {url}"))
            .advise(
                "After `isochrone init`, load /etc/isochrone/client.env. Otherwise set admin.tls.cert and admin.tls.key, \
                and pass --admin-url.",
            )
    })
}

fn with_advice(failure: CommandFailure) -> CommandFailure {
    match failure.exit {
        ExitReason::OutcomeUnknown => failure.advise("It is safe to run again."),
        ExitReason::Absent => failure.advise("Upgrade that daemon: its release has no join tokens."),
        _ => failure,
    }
}
