//! The text of a join token: `iso1.<CA pin>.<server pin>.<secret>@<host>:<port>`.
//!
//! The cluster's issuer cannot sign for host names (M10), so the CA does not vouch for the server's HTTPS certificate. The token pins both.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use sha2::{Digest, Sha256};

use super::endpoint::Endpoint;
use crate::failure::{CommandFailure, ExitReason};

const PREFIX: &str = "iso1";
/// 128 bits in hexadecimal.
const SECRET_DIGITS: usize = 32;

/// A SHA-256 hash.
pub(super) type Pin = [u8; 32];

/// Has no `Debug` or `Display`, so that the secret is not printed by accident.
pub(super) struct JoinToken {
    /// The hash of the CA certificates in the server's `peer.ca`.
    pub(super) ca_pin: Pin,
    /// The hash of the server's HTTPS certificate, or of its public key if the cluster renews it.
    pub(super) server_pin: Pin,
    pub(super) secret: String,
    /// `HOST:PORT` of the server's admin API.
    pub(super) server: String,
}

impl JoinToken {
    pub(super) fn new_secret() -> String {
        format!("{:0SECRET_DIGITS$x}", rand::random::<u128>())
    }

    pub(super) fn encode(&self) -> String {
        let [ca, server] = [self.ca_pin, self.server_pin].map(|pin| URL_SAFE_NO_PAD.encode(pin));
        format!("{PREFIX}.{ca}.{server}.{}@{}", self.secret, self.server)
    }

    /// The error does not quote the text.
    pub(super) fn decode(text: &str) -> Result<Self, CommandFailure> {
        let pin = |text: &str| Pin::try_from(URL_SAFE_NO_PAD.decode(text).ok()?).ok();
        let parse = || {
            let (fields, server) = isochrone_text::trim(text).split_once('@')?;
            let [PREFIX, ca_pin, server_pin, secret] = fields.split('.').collect::<Vec<_>>()[..] else { return None };
            let server: Endpoint = server.parse().ok()?;
            let (secret, server) = ((secret.len() == SECRET_DIGITS).then(|| secret.to_owned())?, server.or_port(server.port?));
            Some(Self { ca_pin: pin(ca_pin)?, server_pin: pin(server_pin)?, secret, server })
        };
        parse().ok_or_else(|| {
            CommandFailure::new(ExitReason::Usage, "invalid join token", format!("it must start with {PREFIX}. and end with @HOST:PORT"))
                .advise("Copy it whole from the output of `isochrone init` or `isochrone join-token create`.")
        })
    }
}

/// The CA certificates of a daemon's response, as DER, and their pin. DER is self-delimiting, so the hash covers their concatenation.
pub(super) fn decode_ca(encoded: &[String]) -> Result<(Vec<Vec<u8>>, Pin), CommandFailure> {
    let bundle: Result<Vec<_>, _> = encoded.iter().map(|der| STANDARD.decode(der)).collect();
    let bundle = bundle.map_err(|error| CommandFailure::failed("the daemon sent an invalid CA certificate", error.to_string()))?;
    let pin = Sha256::digest(bundle.concat()).into();
    Ok((bundle, pin))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(server: &str) -> String {
        JoinToken { ca_pin: [1; 32], server_pin: [2; 32], secret: "7".repeat(SECRET_DIGITS), server: server.to_owned() }.encode()
    }

    #[test]
    fn a_token_names_its_server_by_name_or_by_either_kind_of_address() {
        for server in ["us.example.net:9090", "192.0.2.1:1", "[2001:db8::1]:9090"] {
            assert_eq!(JoinToken::decode(&format!(" {}\n", text(server))).map(|token| token.encode()).ok(), Some(text(server)));
        }
        for server in ["", "us.example.net", "a:0", "0.0.0.0:1", "a/b:1", "a@b:1"] {
            assert!(JoinToken::decode(&text(server)).is_err(), "{server}");
        }
    }
}
