//! Diagnoses TLS and protocol mismatches with a daemon. The usual cause is a wrong URL scheme or CA file.

use std::error::Error;
use std::io;

use rustls::{CertificateError, InvalidMessage};

use super::failure::{CommandFailure, ExitReason};

/// Explains a TLS or HTTP parse error from the server at `base`, after which nothing was applied. Returns `None` for other errors, such as
/// timeouts and broken connections.
pub(super) fn protocol_mismatch(base: &str, error: &(dyn Error + 'static)) -> Option<CommandFailure> {
    if let Some(error) = cause::<rustls::Error>(error) {
        return Some(tls_failure(base, error));
    }
    let is_garbled = cause::<hyper::Error>(error).is_some_and(hyper::Error::is_parse);
    let rest = base.strip_prefix("http://").filter(|_| is_garbled)?;
    Some(
        CommandFailure::new(ExitReason::Unreachable, format!("the server at {base} did not respond with HTTP"), "")
            .advise(format!("If it is a daemon that serves TLS, use https://{rest}")),
    )
}

fn tls_failure(base: &str, error: &rustls::Error) -> CommandFailure {
    let failure = |title: String| CommandFailure::new(ExitReason::Unreachable, title, error.to_string());
    match error {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            CommandFailure::new(ExitReason::Unreachable, format!("the certificate of {base} is not trusted"), "its CA is unknown")
                .advise("Pass the CA's certificate with --ca-file ca.crt (ISOCHRONE_CA_FILE).")
        }
        rustls::Error::InvalidCertificate(CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }) => {
            failure(format!("the certificate of {base} is for other names"))
                .advise("Use a URL with one of its names, or issue a certificate for this name: `isochrone certs node --host NAME`.")
        }
        rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure) => {
            CommandFailure::failed(format!("the certificate of {base} is not the one that the join token pins"), "the token was not sent")
                .advise(
                    "Check the address and the token. If that server has a new HTTPS certificate, run `isochrone join-token create` there.",
                )
        }
        rustls::Error::InvalidCertificate(_) => failure(format!("the certificate of {base} was rejected")),
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            let rest = base.strip_prefix("https://").unwrap_or(base);
            CommandFailure::new(ExitReason::Unreachable, format!("the server at {base} did not respond with TLS"), "")
                .advise(format!("If it is a daemon that serves plain HTTP, use http://{rest}"))
        }
        _ => failure(format!("the TLS connection to {base} failed")),
    }
}

/// The first error of type `T` in the chain of causes, starting with `error` itself.
fn cause<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    std::iter::successors(Some(error), |&error| direct_cause(error)).find_map(|error| error.downcast_ref())
}

/// An error's direct cause. `io::Error::source` skips the wrapped error, so that is unwrapped here.
fn direct_cause<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(carried) => Some(carried),
        None => error.source(),
    }
}
