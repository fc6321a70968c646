//! The settings for certificates from an ACME CA, and the rules between their fields.

use std::time::Duration;

use isochrone_ident::{Key, Namespace};

use crate::access::{URL, url_rule};
use crate::declaration::{FromRow, declare_settings, nested, or_empty};
use crate::key_spec::{HOUR, KeySpec, Kind, joined, span};
use crate::shape::{SET_SCHEME, Shape};
use crate::table_rules::BrokenRule;
use crate::units::Span;
use crate::value::{Row, Secret};

const LABEL: Kind = Kind::Text(Shape::Label);
static CHALLENGE: Kind = Kind::Choice(&["http-01", "tls-alpn-01", "dns-01"]);
static HOST: Kind = Kind::Text(Shape::HostPattern);

pub(crate) static ACME: &[KeySpec] = joined!(CLUSTER_WIDE, ACCOUNT);
static FALLBACK: &[KeySpec] = joined!(FALLBACK_DIRECTORY, ACCOUNT);

declare_settings! {
    /// `[acme]` in the cluster file.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct AcmeSpec: FromRow;
    CLUSTER_WIDE = "acme." {
        "directory" {
            doc: "The CA's directory URL. Ordering a certificate accepts the CA's terms of service.",
            kind: URL,
            with: default("https://acme-v02.api.letsencrypt.org/directory"),
        },
        /// The CA, and the fallback if there is one.
        field cas: Vec<CaSpec> = |row| [row].into_iter().chain(row.table("fallback")).map(CaSpec::of).collect(),
        "email" {
            doc: "The contact address for new accounts.",
            kind: LABEL,
            with: example("ops@shop.example"),
            field email: Option<String> = Row::string,
        },
        "challenges" {
            doc: "The challenges to use. After a failed validation, the next one is tried. Wildcards always use dns-01.",
            kind: Kind::OneOrMore { item: &CHALLENGE, max: 3 },
            with: default("http-01, tls-alpn-01"),
            /// There is at least one.
            field challenges: Vec<ChallengeKind> = challenges,
        },
        "names" {
            doc: "Further names to get certificates for, such as those of the daemons' API and admin listeners.",
            kind: Kind::OneOrMore { item: &HOST, max: 1024 },
            with: default(""),
            field names: Vec<String> = Row::texts,
        },
        "dns" {
            doc: "How the records for dns-01 are created.",
            kind: Kind::Table { fields: DNS, short: None },
            with: example("{ server = \"ns1.example.net:53\", tsig_name = \"acme\", tsig_secret = \"c2VjcmV0IG9mIHRoZSBUU0lHIGtleQ==\" }"),
            field dns: Option<DnsSpec> = nested,
        },
        "fallback" {
            doc: "A second CA, for when the first one fails.",
            kind: Kind::Table { fields: FALLBACK, short: Some("directory") },
            with: example("\"https://acme.zerossl.com/v2/DV90\""),
        },
    }

    FALLBACK_DIRECTORY = "acme.fallback." {
        "directory" {
            doc: "The second CA's directory URL.",
            kind: URL,
            with: required().example("https://acme.zerossl.com/v2/DV90"),
        },
    }

    /// One ACME CA.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct CaSpec: FromRow;
    ACCOUNT = "acme." {
        /// Its directory URL.
        field directory: String = |row| row.string("directory").unwrap_or_default(),
        "ca" {
            doc: "The CA bundle that verifies the directory's own HTTPS certificate. The file must exist on every daemon. Defaults to the \
                  system's trust store.",
            kind: Kind::Text(Shape::AbsolutePath),
            with: example("/etc/isochrone/acme-ca.pem"),
            field ca: Option<String> = Row::string,
        },
        "profile" {
            doc: "The certificate profile to request. Defaults to the CA's choice.",
            kind: LABEL,
            with: example("shortlived"),
            field profile: Option<String> = Row::string,
        },
        "eab" {
            doc: "External account binding, for CAs that require it.",
            kind: Kind::Table { fields: EAB, short: None },
            with: example("{ key_id = \"kid-1\", hmac_key = \"c2VjcmV0IGZyb20gdGhlIENB\" }"),
            /// It has the key id and the base64 HMAC key.
            field eab: Option<(String, Secret)> = account_binding,
        },
    }

    EAB = "acme.eab." {
        "key_id" {
            doc: "The key id from the CA.",
            kind: LABEL,
            with: required().example("kid-1"),
        },
        "hmac_key" {
            doc: "The HMAC key from the CA, in base64.",
            kind: LABEL,
            with: required().secret().example("c2VjcmV0IGZyb20gdGhlIENB"),
        },
    }

    /// `acme.dns`.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct DnsSpec: FromRow;
    DNS = "acme.dns." {
        "server" {
            doc: "The primary name server, which accepts RFC 2136 updates over TCP. If unset, certificates.dns_command of the node file is \
                  run.",
            kind: Kind::Text(Shape::HostPort),
            with: example("ns1.example.net:53"),
            field server: Option<String> = Row::string,
        },
        "tsig_name" {
            doc: "The name of the TSIG key that signs the updates.",
            kind: LABEL,
            with: example("acme"),
        },
        "tsig_secret" {
            doc: "The TSIG key's secret, in base64.",
            kind: LABEL,
            with: secret().example("c2VjcmV0IG9mIHRoZSBUU0lHIGtleQ=="),
        },
        /// The name and base64 secret of the TSIG key.
        field tsig: Option<(String, Secret)> = |row| row.string("tsig_name").zip(row.secret("tsig_secret")),
        "tsig_algorithm" {
            doc: "The TSIG key's algorithm.",
            kind: Kind::Choice(&["hmac-sha256", "hmac-sha384", "hmac-sha512"]),
            with: default("hmac-sha256"),
            field tsig_algorithm: String = or_empty(Row::string),
        },
        "wait" {
            doc: "How long a new record takes to reach all of the zone's name servers.",
            kind: span(Span::millis(0), HOUR),
            with: default("1min"),
            field wait: Duration = or_empty(Row::time),
        },
    }

    /// `acme` in an origin that has it turned on.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct SiteAcmeSpec: FromRow;
    ACME_OF_SITE = "acme." {
        "on" {
            doc: "Whether each of the hosts gets a certificate.",
            kind: Kind::Bool,
            with: default("true"),
            level: 3,
        },
        "redirect" {
            doc: "Whether plain HTTP requests are redirected to HTTPS.",
            kind: Kind::Bool,
            with: default("true"),
            level: 3,
            field redirect: bool = or_empty(Row::boolean),
        },
        "ask" {
            doc: "Orders certificates on demand for names that match a host with *, if a GET of this URL with ?domain=NAME gets a 2xx \
                  response.",
            kind: URL,
            with: example("http://app.internal/allowed-domain"),
            level: 3,
            field ask: Option<String> = Row::string,
        },
        "allow" {
            doc: "The same for the names in a set of the key-value store.",
            kind: LABEL,
            with: example("kv:data/customer-domains"),
            level: 3,
            field allow: Option<(Namespace, Key)> = |row, name| set_of(row.text(name)?),
        },
    }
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

impl Default for AcmeSpec {
    fn default() -> Self {
        Self::of_defaults(ACME)
    }
}

fn challenges(table: &Row, name: &str) -> Vec<ChallengeKind> {
    let kind = |name: String| match name.as_str() {
        "http-01" => ChallengeKind::Http01,
        "tls-alpn-01" => ChallengeKind::TlsAlpn01,
        _ => ChallengeKind::Dns01,
    };
    table.texts(name).into_iter().map(kind).collect()
}

fn account_binding(table: &Row, name: &str) -> Option<(String, Secret)> {
    let binding = table.table(name)?;
    binding.string("key_id").zip(binding.secret("hmac_key"))
}

impl SiteAcmeSpec {
    /// The origin's `acme`, if it is on.
    pub(crate) fn of_origin(origin: &Row) -> Option<Self> {
        origin.table("acme").filter(|acme| acme.boolean("on") != Some(false)).map(Self::of)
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
    let Some(spec) = SiteAcmeSpec::of_origin(origin) else { return Vec::new() };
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
