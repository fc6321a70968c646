//! The formats of string settings: names, addresses, paths.

use std::net::SocketAddr;
use std::path::Path;

use isochrone_ident::{ClusterName, Key, Namespace, Region, Zone};

use crate::ranges::{RANGE_ALLOWED, canonical_range};
use crate::web;

/// The prefix that marks a set in the key-value store within a list of addresses.
pub(crate) const SET_SCHEME: &str = "kv:";

/// The format of a string setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// A cluster's name.
    Cluster,
    /// A region's name.
    Region,
    /// A zone's name.
    Zone,
    /// A namespace's name.
    Namespace,
    /// A namespace's name, or `*` for all of them.
    Scope,
    /// A file system path. A relative path is resolved against the directory of the file that contains it.
    Path,
    /// An IP address and a port.
    Address,
    /// A name or IP address and a port.
    HostPort,
    /// A range of IP addresses, a single one, or `@private`.
    AddressRange,
    /// An address range, or a set of ranges in the key-value store: `kv:namespace/key`.
    AddressSource,
    /// A host that an origin serves: a name, `*.` and a domain, or `*`.
    HostPattern,
    /// A host name or address, with an optional port.
    Host,
    /// A web origin as browsers send it, or `*`.
    Origin,
    /// An upstream's URL: `http://`, `https://` or `h2c://`, a host, and an optional port and path. Or a Unix socket.
    UpstreamUrl,
    /// An `http://` or `https://` URL, such as the one where clients reach a daemon.
    PublicUrl,
    /// A URL path, with an optional query.
    UrlPath,
    /// A path prefix, which may be empty.
    PathPrefix,
    /// A glob, or a regular expression after `re:`.
    Pattern,
    /// A pattern that can match a path.
    PathPattern,
    /// A method of HTTP, in upper case.
    Method,
    /// A header name, in lower case.
    FieldName,
    /// A header name other than `Host` and those that control framing or the connection.
    FreeFieldName,
    /// A header value.
    FieldValue,
    /// A status code.
    Status,
    /// The status code of an error, or `4xx` or `5xx`.
    ErrorStatus,
    /// A path with placeholders, such as `{path}`.
    PathTemplate,
    /// A URL or path with the same placeholders.
    UrlTemplate,
    /// A load balancing method.
    Balance,
    /// A language tag.
    Language,
    /// An absolute path in the file system.
    AbsolutePath,
    /// A SHA-256 sum: 64 hexadecimal digits.
    Sha256,
    /// Any string of 1 to 255 printable characters.
    Label,
}

impl Shape {
    /// What is allowed, as a phrase.
    #[must_use]
    pub const fn allowed(self) -> &'static str {
        match self {
            Self::Cluster | Self::Region | Self::Zone => "a name matching [a-z0-9][a-z0-9-]{0,62}, in quotes",
            Self::Namespace => "a name matching [a-z0-9][a-z0-9_-]{0,62}, in quotes",
            Self::Scope => "\"*\" or a namespace's name matching [a-z0-9][a-z0-9_-]{0,62}, in quotes",
            Self::Path => "a path, in quotes",
            Self::Address => "an IP address and a port, such as \"127.0.0.1:8080\" or \"[::1]:8080\"",
            Self::HostPort => "a host name or IP address and a port from 1 to 65535, such as \"eu.example.net:7946\"",
            Self::AddressRange => RANGE_ALLOWED,
            Self::AddressSource => "an address, a range such as \"192.0.2.0/24\", or a stored set of them such as \"kv:data/blocked\"",
            Self::HostPattern => {
                "a host such as \"shop.example\", \"*.shop.example\", or \"*\" for all that no other origin has, without a port"
            }
            Self::Host => "a host such as \"shop.example\" or \"shop.example:8080\"",
            Self::Origin => "an origin such as \"https://app.example\" or \"http://localhost:3000\", without a path, or \"*\" for any",
            Self::UpstreamUrl => {
                "an http://, https:// or h2c:// URL with a host and an optional port and path, such as \"https://app-1.internal:8443\", or \
                 a socket with an absolute path of at most 107 bytes, such as \"unix:/run/app.sock\""
            }
            Self::PublicUrl => {
                "an http:// or https:// URL with a host and an optional port and path, such as \"https://eu.example.net:8080\""
            }
            Self::UrlPath => "a path that begins with a slash, such as \"/health\"",
            Self::PathPrefix => "a path that begins with a slash, such as \"/shop\", or \"\" for none",
            Self::Pattern => "a glob such as \"utm_*\", or a regular expression after \"re:\"",
            Self::PathPattern => "a glob such as \"/media/*\" or \"*.css\", or a regular expression after \"re:\"",
            Self::Method => "a method such as \"GET\"",
            Self::FieldName => "a header name such as \"X-Shop\"",
            Self::FreeFieldName => {
                "a header name such as \"X-Shop\", other than Host and the headers that control framing or the connection"
            }
            Self::FieldValue => "a header value on one line",
            Self::Status => "a status code such as 404",
            Self::ErrorStatus => "the status code of an error such as 502, or \"4xx\" or \"5xx\" for all of them",
            Self::PathTemplate => {
                "a path such as \"/new{path}\", with the placeholders {host}, {path}, {query}, {uri}, {scheme}, {client_ip} and \
                 {1} to {9}, or \"\" for none"
            }
            Self::UrlTemplate => {
                "a URL or path such as \"https://{host}{path}\", with the placeholders {host}, {path}, {query}, {uri}, {scheme}, \
                 {client_ip}, {request_id} and {1} to {9}, or \"\" for none"
            }
            Self::Balance => "\"least\", \"client\", \"uri\", or \"cookie:\" and the name of a cookie",
            Self::Language => "a language tag such as \"en\" or \"pt-BR\"",
            Self::AbsolutePath => "a path that begins with a slash, in quotes",
            Self::Sha256 => "a SHA-256 sum: 64 hexadecimal digits, in quotes",
            Self::Label => "a string of 1 to 255 printable characters, in quotes",
        }
    }

    /// Returns the normalized text, or `None` if it does not have this format. A relative path is joined to `base`.
    pub(crate) fn canonical(self, text: &str, base: &Path) -> Option<String> {
        let same = |holds: bool| holds.then(|| text.to_owned());
        match self {
            Self::Cluster => same(ClusterName::new(text).is_ok()),
            Self::Region => same(Region::new(text).is_ok()),
            Self::Zone => same(Zone::new(text).is_ok()),
            Self::Namespace => same(Namespace::new(text).is_ok()),
            Self::Scope => same(text == "*" || Namespace::new(text).is_ok()),
            Self::Path if text.is_empty() || text.contains('\0') => None,
            Self::Path => base.join(text).into_os_string().into_string().ok(),
            Self::Address => Some(text.parse::<SocketAddr>().ok()?.to_string()),
            Self::HostPort => same(is_host_port(text)),
            Self::AddressRange => canonical_range(text),
            Self::AddressSource => match text.strip_prefix(SET_SCHEME).and_then(|set| set.split_once('/')) {
                Some((ns, key)) => same(Namespace::new(ns).is_ok() && Key::new(key.to_owned()).is_ok()),
                None => canonical_range(text),
            },
            Self::HostPattern => web::host_pattern(text),
            Self::Host => web::host(text),
            Self::Origin => web::origin(text),
            Self::UpstreamUrl => web::upstream_url(text),
            Self::PublicUrl => web::url(text.trim().trim_end_matches('/')).filter(|url| url.starts_with("http")),
            Self::UrlPath => web::path(text),
            Self::PathPrefix if text.is_empty() => same(true),
            Self::PathPrefix => web::path(text).filter(|path| !path.contains('?')),
            Self::Pattern => web::pattern(text),
            Self::PathPattern => web::path_pattern(text),
            Self::Method => web::method(text),
            Self::FieldName => web::field_name(text),
            Self::FreeFieldName => web::free_field_name(text),
            Self::FieldValue => web::field_value(text),
            Self::Status => web::status(text),
            Self::ErrorStatus => web::error_status(text),
            Self::PathTemplate => web::template(text, &[]),
            Self::UrlTemplate => web::template(text, &["http://", "https://", "{scheme}://", "$scheme://"]),
            Self::Balance => web::balance(text),
            Self::Language => web::language(text),
            Self::AbsolutePath => same(text.starts_with('/') && !text.contains('\0')),
            Self::Sha256 => (text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit())).then(|| text.to_lowercase()),
            Self::Label => same((1..=255).contains(&text.chars().count()) && !text.chars().any(char::is_control)),
        }
    }
}

fn is_host_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let named = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
    let is_name = (1..=253).contains(&host.len()) && host.bytes().all(named);
    let is_port = port.bytes().all(|b| b.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|p| p > 0);
    is_port && (is_name || text.parse::<SocketAddr>().is_ok_and(|address| address.is_ipv6()))
}
