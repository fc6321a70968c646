//! Typed settings for certificates from an ACME CA, and the rules between their fields.

use std::time::Duration;

use isochrone_ident::{Key, Namespace};

use crate::access::url_rule;
use crate::acme_keys::LETS_ENCRYPT;
use crate::shape::SET_SCHEME;
use crate::table_rules::BrokenRule;
use crate::value::{Row, Secret};

/// `[acme]` in the cluster file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AcmeSpec {
    /// The CA, and the fallback if there is one.
    pub cas: Vec<CaSpec>,
    /// The contact address for new accounts.
    pub email: Option<String>,
    /// The challenges for names without a wildcard, in order. There is at least one.
    pub challenges: Vec<ChallengeKind>,
    /// Names that get a certificate without being a site's host.
    pub names: Vec<String>,
    /// How the records for DNS-01 are created.
    pub dns: Option<DnsSpec>,
}

/// One ACME CA.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CaSpec {
    /// Its directory URL.
    pub directory: String,
    /// The file with the CAs that verify that URL.
    pub ca: Option<String>,
    /// The certificate profile.
    pub profile: Option<String>,
    /// The key id and base64 HMAC key for external account binding.
    pub eab: Option<(String, Secret)>,
}

/// A way to prove control of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChallengeKind {
    /// A file on port 80 (RFC 8555 section 8.3).
    Http01,
    /// A special certificate on port 443 (RFC 8737).
    TlsAlpn01,
    /// A TXT record (RFC 8555 section 8.4).
    Dns01,
}

/// `acme.dns`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DnsSpec {
    /// The name server for RFC 2136 updates, as `host:port`. With `None`, the node file's command is run.
    pub server: Option<String>,
    /// The name and base64 secret of the TSIG key.
    pub tsig: Option<(String, Secret)>,
    /// The key's algorithm, such as `hmac-sha256`.
    pub tsig_algorithm: String,
    /// How long a record takes to reach all name servers.
    pub wait: Duration,
}

/// `acme` in an origin that has it turned on.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SiteAcmeSpec {
    /// Whether plain HTTP is redirected to HTTPS.
    pub redirect: bool,
    /// The URL that allows names on demand.
    pub ask: Option<String>,
    /// The set that allows names on demand.
    pub allow: Option<(Namespace, Key)>,
}

impl Default for AcmeSpec {
    fn default() -> Self {
        Self::of(&Row::default())
    }
}

impl AcmeSpec {
    pub(crate) fn of(row: &Row) -> Self {
        let ca = |row: &Row| CaSpec {
            directory: row.text("directory").unwrap_or(LETS_ENCRYPT).to_owned(),
            ca: row.string("ca"),
            profile: row.string("profile"),
            eab: row.table("eab").and_then(|eab| eab.string("key_id").zip(eab.secret("hmac_key"))),
        };
        let kind = |name: String| match name.as_str() {
            "http-01" => ChallengeKind::Http01,
            "tls-alpn-01" => ChallengeKind::TlsAlpn01,
            _ => ChallengeKind::Dns01,
        };
        let challenges = row.list("challenges").map(|names| names.into_iter().map(kind).collect());
        Self {
            cas: [row].into_iter().chain(row.table("fallback")).map(ca).collect(),
            email: row.string("email"),
            challenges: challenges.unwrap_or_else(|| vec![ChallengeKind::Http01, ChallengeKind::TlsAlpn01]),
            names: row.texts("names"),
            dns: row.table("dns").map(|dns| DnsSpec {
                server: dns.string("server"),
                tsig: dns.string("tsig_name").zip(dns.secret("tsig_secret")),
                tsig_algorithm: dns.string("tsig_algorithm").unwrap_or_default(),
                wait: dns.time("wait").unwrap_or_default(),
            }),
        }
    }
}

impl SiteAcmeSpec {
    pub(crate) fn of(row: &Row) -> Option<Self> {
        let spec =
            Self { redirect: row.boolean("redirect") != Some(false), ask: row.string("ask"), allow: row.text("allow").and_then(set_of) };
        (row.boolean("on") != Some(false)).then_some(spec)
    }

    /// Whether names that match a host with `*` get certificates one by one, when they are first requested.
    #[must_use]
    pub const fn is_on_demand(&self) -> bool {
        self.ask.is_some() || self.allow.is_some()
    }

    /// Those of a site's hosts that get a certificate in advance. IP addresses get none.
    pub fn names<'a>(&self, hosts: &'a [String]) -> impl Iterator<Item = &'a String> {
        hosts.iter().filter(|host| !(is_address(host) || self.is_on_demand() && host.starts_with('*')))
    }
}

fn is_address(host: &str) -> bool {
    host.starts_with('[') || host.parse::<std::net::Ipv4Addr>().is_ok()
}

fn set_of(text: &str) -> Option<(Namespace, Key)> {
    let (namespace, key) = text.strip_prefix(SET_SCHEME)?.split_once('/')?;
    Namespace::new(namespace).ok().zip(Key::new(key.to_owned()).ok())
}

/// Checks an origin's `acme` against its hosts.
pub(crate) fn site_acme_rules(origin: &Row) -> Vec<BrokenRule> {
    let Some(spec) = origin.table("acme").and_then(SiteAcmeSpec::of) else { return Vec::new() };
    let hosts = origin.texts("hosts");
    let rule = match (spec.is_on_demand(), spec.names(&hosts).any(|host| host == "*")) {
        (false, true) => "no certificate covers the host \"*\": list the names, or allow them on demand with acme.ask or acme.allow",
        (false, false) if spec.names(&hosts).next().is_none() => "certificates are ordered for names, and the hosts are IP addresses",
        (true, _) if !hosts.iter().any(|host| host.starts_with('*')) => "acme.ask and acme.allow apply to hosts with *, and there is none",
        _ => return Vec::new(),
    };
    vec![("acme", rule.to_owned())]
}

pub(crate) fn on_demand_rules(acme: &Row) -> Vec<BrokenRule> {
    let is_no_set = acme.text("allow").is_some_and(|text| set_of(text).is_none());
    url_rule(acme, "ask").into_iter().chain(is_no_set.then(|| ("allow", "must be a set, such as \"kv:data/domains\"".to_owned()))).collect()
}

pub(crate) fn acme_rules(acme: &Row) -> Vec<BrokenRule> {
    let (spec, mut broken) = (AcmeSpec::of(acme), ca_rules(acme));
    if spec.challenges.is_empty() {
        broken.push(("challenges", "list at least one challenge".to_owned()));
    }
    if spec.dns.is_none() && spec.challenges.contains(&ChallengeKind::Dns01) {
        broken.push(("challenges", "dns-01 needs acme.dns".to_owned()));
    }
    if let Some(name) = spec.names.iter().find(|name| *name == "*" || is_address(name) || name.starts_with('*') && spec.dns.is_none()) {
        broken.push(("names", format!("{name} must be a DNS name, and a wildcard needs acme.dns")));
    }
    if spec.email.is_some_and(|email| !email.contains('@') || email.contains([' ', ':'])) {
        broken.push(("email", "must be one address, such as \"ops@shop.example\"".to_owned()));
    }
    broken
}

pub(crate) fn ca_rules(ca: &Row) -> Vec<BrokenRule> {
    let is_plain = ca.text("directory").is_some_and(|url| url.starts_with("http:"));
    url_rule(ca, "directory").or(is_plain.then(|| ("directory", "must be an https:// URL".to_owned()))).into_iter().collect()
}

pub(crate) fn dns_rules(dns: &Row) -> Vec<BrokenRule> {
    let needs = [("tsig_name", "tsig_secret"), ("tsig_secret", "tsig_name"), ("tsig_name", "server")];
    let lacking = needs.into_iter().filter(|(given, needed)| dns.text(given).is_some() && dns.text(needed).is_none());
    lacking.map(|(given, needed)| (given, format!("needs {needed} as well"))).collect()
}
