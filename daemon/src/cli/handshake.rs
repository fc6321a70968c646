//! Why a daemon that does answer was not understood: in most cases a URL or a file is not the right one.

use std::error::Error;
use std::io;

use rustls::{CertificateError, InvalidMessage};

use super::failure::{CommandFailure, ExitReason};

/// What went wrong between this command and whoever listens at `base`, if it is neither silence nor a broken connection. Nothing was applied.
pub(super) fn misunderstanding(base: &str, error: &(dyn Error + 'static)) -> Option<CommandFailure> {
    if let Some(error) = cause::<rustls::Error>(error) {
        return Some(of_tls(base, error));
    }
    let is_garbled = cause::<hyper::Error>(error).is_some_and(hyper::Error::is_parse);
    let rest = base.strip_prefix("http://").filter(|_| is_garbled)?;
    Some(
        CommandFailure::new(ExitReason::Unreachable, format!("what listens at {base} does not answer in HTTP"), "")
            .advise(format!("If it is a daemon that serves TLS, use https://{rest}")),
    )
}

fn of_tls(base: &str, error: &rustls::Error) -> CommandFailure {
    let failure = |title: String| CommandFailure::new(ExitReason::Unreachable, title, error.to_string());
    match error {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => CommandFailure::new(
            ExitReason::Unreachable,
            format!("the certificate of {base} is not trusted"),
            "its authority is not known here",
        )
        .advise("Name the file with the authority's certificate: --ca-file ca.crt (ISOCHRONE_CA_FILE)."),
        rustls::Error::InvalidCertificate(CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }) => {
            failure(format!("the certificate of {base} is for other names"))
                .advise("Use a URL with one of its names, or make one for this name: `isochrone certs node --host NAME`.")
        }
        rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure) => {
            CommandFailure::failed(format!("the certificate of {base} is not the one that the join token pins"), "the token was not sent")
                .advise(
                    "Check the address and the token. If that server has a new HTTPS certificate, run `isochrone join-token create` there.",
                )
        }
        rustls::Error::InvalidCertificate(_) => failure(format!("the certificate of {base} is not accepted")),
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            let rest = base.strip_prefix("https://").unwrap_or(base);
            CommandFailure::new(ExitReason::Unreachable, format!("what listens at {base} does not answer in TLS"), "")
                .advise(format!("If it is a daemon that serves plain HTTP, use http://{rest}"))
        }
        _ => failure(format!("there is no secure connection to {base}")),
    }
}

/// The first of an error's causes that is of this type, itself included.
fn cause<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    std::iter::successors(Some(error), |&error| beneath(error)).find_map(|error| error.downcast_ref())
}

/// What an error tells of. What an I/O error carries is not its source.
fn beneath<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(carried) => Some(carried),
        None => error.source(),
    }
}
