//! The flags of `isochrone proxy` for automatic HTTPS, and the settings that they stand for.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::PathBuf;

use clap::Args;
use serde::{Deserialize, Serialize};

use crate::failure::CommandFailure;

/// The flags for ACME.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HttpsFlags {
    /// Serve --to over HTTPS for this name, on ports 443 and 80, with a certificate from Let's Encrypt. May be repeated.
    ///
    /// This accepts the CA's terms of service. Without --data-dir, the certificate is kept in ~/.local/state/isochrone/NAME.
    #[arg(long = "domain", value_name = "NAME", requires = "to", value_delimiter = ',', value_parser = domain_name)]
    pub(super) domains: Vec<String>,
    /// The directory URL of another ACME CA.
    #[arg(long, value_name = "URL", requires = "domains")]
    acme_directory: Option<String>,
    /// A PEM file with the CAs that verify that URL.
    #[arg(long, value_name = "FILE", requires = "domains")]
    acme_ca: Option<PathBuf>,
    /// The contact address for the account at the CA.
    #[arg(long, value_name = "ADDRESS", requires = "domains")]
    acme_email: Option<String>,
}

/// Parses a DNS name or a wildcard, also as copied from a browser's address bar. Returns it in lower case and ASCII.
pub(crate) fn domain_name(text: &str) -> Result<String, String> {
    let text = isochrone_text::trim(text);
    let text = text.split_once("://").map_or(text, |(_, rest)| rest).trim_end_matches('/');
    let (wildcard, host) = text.strip_prefix("*.").map_or(("", text), |host| ("*.", host));
    let url = reqwest::Url::parse(&format!("https://{host}")).ok().filter(|_| !host.contains(['/', ':', '@', '?', '#', '*']));
    let name = url.as_ref().and_then(reqwest::Url::domain).map(|name| format!("{wildcard}{}", name.trim_end_matches('.')));
    name.ok_or_else(|| "write a DNS name without a port or a path, such as shop.example".to_owned())
}

/// The address of all interfaces, for both IP versions if the machine has IPv6.
pub(super) fn all_interfaces() -> IpAddr {
    if UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }
}

impl HttpsFlags {
    /// The cluster file's `[acme]`. Without a plain listener, only the TLS challenge can succeed.
    pub(super) fn acme_table(&self, has_plain_listener: bool) -> Result<String, CommandFailure> {
        // A later run may have another working directory.
        let absolute = |path: &PathBuf| std::fs::canonicalize(path).map_err(|error| CommandFailure::file("read", path, &error));
        let ca = self.acme_ca.as_ref().map(absolute).transpose()?.map(|path| path.display().to_string());
        let challenges = (!has_plain_listener).then(|| "tls-alpn-01".to_owned());
        let settings = [("directory", &self.acme_directory), ("ca", &ca), ("email", &self.acme_email), ("challenges", &challenges)];
        let lines: String =
            settings.iter().filter_map(|(key, value)| Some(format!("{key} = {}\n", toml::Value::from(value.as_deref()?)))).collect();
        Ok(if self.domains.is_empty() || lines.is_empty() { String::new() } else { format!("[acme]\n{lines}") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_may_be_pasted_but_has_no_port_or_path() {
        for (typed, name) in
            [(" https://Shop.Example./", "shop.example"), ("*.shop.example", "*.shop.example"), ("bücher.example", "xn--bcher-kva.example")]
        {
            assert_eq!(domain_name(typed).as_deref(), Ok(name));
        }
        for typed in ["", "*", "shop.example:8443", "shop.example/a", "192.0.2.1", "a b.example"] {
            assert!(domain_name(typed).is_err(), "{typed}");
        }
    }
}
