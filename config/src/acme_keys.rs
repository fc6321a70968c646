//! The settings for certificates from an ACME CA: in the cluster file and in an origin.

use crate::access_keys::URL;
use crate::key_spec::{HOUR, KeySpec, Kind, joined, span};
use crate::shape::Shape;
use crate::units::Span;

pub(crate) const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
const LABEL: Kind = Kind::Text(Shape::Label);
static CHALLENGE: Kind = Kind::Choice(&["http-01", "tls-alpn-01", "dns-01"]);
static HOST: Kind = Kind::Text(Shape::HostPattern);

static EAB: &[KeySpec] = &[
    KeySpec::new("key_id", LABEL, "The key id from the CA.").required().example("kid-1"),
    KeySpec::new("hmac_key", LABEL, "The HMAC key from the CA, in base64.").required().secret().example("c2VjcmV0IGZyb20gdGhlIENB"),
];

const ACCOUNT: &[KeySpec] = &[
    KeySpec::new(
        "ca",
        Kind::Text(Shape::AbsolutePath),
        "The CA bundle that verifies the directory's own HTTPS certificate. The file must exist on every daemon. Defaults to the system's \
         trust store.",
    )
    .example("/etc/isochrone/acme-ca.pem"),
    KeySpec::new("profile", LABEL, "The certificate profile to request. Defaults to the CA's choice.").example("shortlived"),
    KeySpec::new("eab", Kind::Table { fields: EAB, short: None }, "External account binding, for CAs that require it.")
        .example("{ key_id = \"kid-1\", hmac_key = \"c2VjcmV0IGZyb20gdGhlIENB\" }"),
];

const FALLBACK_DIRECTORY: &[KeySpec] =
    &[KeySpec::new("directory", URL, "The second CA's directory URL.").required().example("https://acme.zerossl.com/v2/DV90")];
static FALLBACK: [KeySpec; 1 + ACCOUNT.len()] = joined(FALLBACK_DIRECTORY, ACCOUNT);

static DNS: &[KeySpec] = &[
    KeySpec::new(
        "server",
        Kind::Text(Shape::HostPort),
        "The primary name server, which accepts RFC 2136 updates over TCP. If unset, certificates.dns_command of the node file is run.",
    )
    .example("ns1.example.net:53"),
    KeySpec::new("tsig_name", LABEL, "The name of the TSIG key that signs the updates.").example("acme"),
    KeySpec::new("tsig_secret", LABEL, "The TSIG key's secret, in base64.").secret().example("c2VjcmV0IG9mIHRoZSBUU0lHIGtleQ=="),
    KeySpec::new("tsig_algorithm", Kind::Choice(&["hmac-sha256", "hmac-sha384", "hmac-sha512"]), "The TSIG key's algorithm.")
        .default("hmac-sha256"),
    KeySpec::new("wait", span(Span::millis(0), HOUR), "How long a new record takes to reach all of the zone's name servers.")
        .default("1min"),
];

const CLUSTER_WIDE: &[KeySpec] = &[
    KeySpec::new("directory", URL, "The CA's directory URL. Ordering a certificate accepts the CA's terms of service.")
        .default(LETS_ENCRYPT),
    KeySpec::new("email", LABEL, "The contact address for new accounts.").example("ops@shop.example"),
    KeySpec::new(
        "challenges",
        Kind::OneOrMore { item: &CHALLENGE, max: 3 },
        "The challenges to use. After a failed validation, the next one is tried. Wildcards always use dns-01.",
    )
    .default("http-01, tls-alpn-01"),
    KeySpec::new(
        "names",
        Kind::OneOrMore { item: &HOST, max: 1024 },
        "Further names to get certificates for, such as those of the daemons' API and admin listeners.",
    )
    .default(""),
    KeySpec::new("dns", Kind::Table { fields: DNS, short: None }, "How the records for dns-01 are created.")
        .example("{ server = \"ns1.example.net:53\", tsig_name = \"acme\", tsig_secret = \"c2VjcmV0IG9mIHRoZSBUU0lHIGtleQ==\" }"),
    KeySpec::new("fallback", Kind::Table { fields: &FALLBACK, short: Some("directory") }, "A second CA, for when the first one fails.")
        .example("\"https://acme.zerossl.com/v2/DV90\""),
];

pub(crate) static ACME: [KeySpec; CLUSTER_WIDE.len() + ACCOUNT.len()] = joined(CLUSTER_WIDE, ACCOUNT);

pub(crate) static ACME_OF_SITE: &[KeySpec] = &[
    KeySpec::new("on", Kind::Bool, "Whether each of the hosts gets a certificate.").default("true"),
    KeySpec::new("redirect", Kind::Bool, "Whether plain HTTP requests are redirected to HTTPS.").default("true"),
    KeySpec::new(
        "ask",
        URL,
        "Orders certificates on demand for names that match a host with *, if a GET of this URL with ?domain=NAME gets a 2xx response.",
    )
    .example("http://app.internal/allowed-domain"),
    KeySpec::new("allow", LABEL, "The same for the names in a set of the key-value store.").example("kv:data/customer-domains"),
];
