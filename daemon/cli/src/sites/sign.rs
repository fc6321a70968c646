//! `isochrone sign`: a URL for a route with `access.signed_url`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use isochrone_auth::signed_url::{self, SigningKey};
use reqwest::Url;
use serde_json::json;

use crate::args::OutputFormat;
use crate::failure::{CommandFailure, ExitReason};
use crate::output::show;
use crate::{text_file, units, wall_now};

/// `isochrone sign`.
#[derive(Debug, Args)]
pub(crate) struct SignArgs {
    /// The URL, with its scheme and host.
    url: String,
    /// How long the link works.
    #[arg(long, default_value = "1h", value_parser = units::duration)]
    valid_for: Duration,
    /// The value of `access.signed_url.key`. Prefer --key-file or the variable, because other users can see a command line.
    #[arg(long, env = "ISOCHRONE_SIGNING_KEY", hide_env_values = true, required_unless_present = "key_file")]
    key: Option<String>,
    /// File that contains the key. Surrounding whitespace is ignored.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

/// # Errors
/// If the URL is invalid, or the key cannot be read.
pub(crate) fn sign(args: &SignArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let read = |path: &PathBuf| text_file::read(path).map_err(|error| CommandFailure::file("read the key in", path, &error));
    let key = args.key_file.as_ref().map(read).transpose()?.or_else(|| args.key.clone()).unwrap_or_default();
    let (key, expires) = (isochrone_text::trim(&key), (wall_now().millis() / 1000).saturating_add(args.valid_for.as_secs()));
    if key.is_empty() {
        return Err(CommandFailure::new(ExitReason::Usage, "the key is empty", "pass the value of `access.signed_url.key`"));
    }
    let url = signed(&args.url, key, expires).map_err(|why| CommandFailure::new(ExitReason::Usage, "invalid URL", why))?;
    Ok(show(format, &json!({ "url": url, "expires": expires }), |_| url.clone())?)
}

/// Normalizes the URL as a browser does before it signs it, because the signature covers the bytes that arrive.
fn signed(url: &str, key: &str, expires: u64) -> Result<String, String> {
    let url = Url::parse(isochrone_text::trim(url)).map_err(|error| format!("{error}; write it as https://HOST/PATH"))?;
    let host = url.host_str().filter(|_| matches!(url.scheme(), "http" | "https")).ok_or("write it as https://HOST/PATH")?;
    let target = url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
    let target = signed_url::sign(&SigningKey::new(key.as_bytes()), host.trim_end_matches('.'), signed_url::unsigned(&target), expires);
    Ok(format!("{}{target}{}", url.origin().ascii_serialization(), url.fragment().map(|part| format!("#{part}")).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_signed_as_a_browser_sends_it_and_can_be_signed_again() {
        let url = signed(" HTTPS://Files.Example:8443/a/../Bericht für 2026.pdf?v=1#page=2", "key", 99).expect("a URL");
        let target = url.strip_prefix("https://files.example:8443").and_then(|rest| rest.strip_suffix("#page=2")).expect(&url);
        assert!(target.starts_with("/Bericht%20f%C3%BCr%202026.pdf?v=1&expires=99&signature="), "{target}");
        assert_eq!(signed_url::verify(&[SigningKey::new(b"key")], "files.example", target, 98), Ok(()));
        assert_eq!(signed(&url, "key", 99), Ok(url));
        assert!(["files.example/a", "files.example:8443/a"].iter().all(|url| signed(url, "key", 99).is_err()));
    }
}
