//! Typed settings for access control, CORS and security headers, and the rules between their fields.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Uri;

use crate::table_rules::BrokenRule;
use crate::value::{Row, Secret};

/// The shortest key for signed URLs. A shorter one could be guessed offline from one link.
const SIGNING_KEY_CHARS_MIN: usize = 32;

/// `access`: the credentials that a request needs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccessSpec {
    /// `None` for `access = "off"`.
    pub method: Option<AccessMethod>,
    /// Whether the origin also gets the credentials.
    pub pass_credentials: bool,
}

/// A kind of credential.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum AccessMethod {
    /// A JSON Web Token.
    Jwt(JwtSpec),
    /// A signed URL, with the keys that are accepted.
    SignedUrl(Vec<Secret>),
    /// HTTP Basic authentication.
    Basic(BasicSpec),
    /// The verdict of another service.
    Forward(ForwardSpec),
}

/// What makes a JWT valid.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct JwtIssuerSpec {
    /// The URL of the public keys.
    pub jwks_url: String,
    /// The file with the CAs that verify that URL.
    pub ca: Option<String>,
    /// The value of `iss`.
    pub issuer: String,
    /// The accepted values of `aud`.
    pub audiences: Vec<String>,
    /// Claims, each with the value that it must have or contain.
    pub required: BTreeMap<String, String>,
}

/// `access.jwt`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct JwtSpec {
    /// What makes a token valid.
    pub issuer: JwtIssuerSpec,
    /// The cookie that may have the token.
    pub cookie: Option<String>,
    /// Upstream headers, each with its claim.
    pub headers: BTreeMap<String, String>,
    /// Further claims for the cache key.
    pub key_claims: Vec<String>,
}

/// `access.basic`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BasicSpec {
    /// The bcrypt hash of each user's password.
    pub users: BTreeMap<String, Secret>,
    /// The realm in `WWW-Authenticate`.
    pub realm: String,
    /// The upstream header for the user name.
    pub user_header: Option<String>,
}

/// `access.forward`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForwardSpec {
    /// The service's URL.
    pub url: String,
    /// The file with the CAs that verify that URL.
    pub ca: Option<String>,
    /// The client's headers that the service gets.
    pub request_headers: Vec<String>,
    /// The service's headers that the origin gets.
    pub response_headers: Vec<String>,
    /// Whether the service gets the request's method and URL.
    pub send_url: bool,
    /// How long a verdict that admits is reused.
    pub ttl: Duration,
    /// The timeout for the service's response.
    pub timeout: Duration,
}

/// `cors`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CorsSpec {
    /// The allowed web origins, or `*`.
    pub origins: Vec<String>,
    /// The allowed methods.
    pub methods: Vec<String>,
    /// The allowed request headers, or `*`.
    pub headers: Vec<String>,
    /// The response headers that scripts may read.
    pub expose: Vec<String>,
    /// Whether requests may have cookies.
    pub credentials: bool,
    /// How long browsers reuse a preflight response.
    pub max_age: Duration,
}

/// `client_certificates`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientCertificateSpec {
    /// The file with the CAs that verify clients.
    pub ca: String,
    /// The upstream header for the certificate's subject.
    pub subject_header: Option<String>,
}

impl AccessSpec {
    pub(crate) fn of(row: &Row) -> Self {
        let jwt = |row: &Row| JwtSpec {
            issuer: JwtIssuerSpec::of(row),
            cookie: row.string("cookie"),
            headers: row.texts_by_name("headers"),
            key_claims: row.texts("key_claims"),
        };
        let basic = |row: &Row| BasicSpec {
            users: row.texts_by_name("users").into_iter().map(|(name, hash)| (name, Secret::new(hash))).collect(),
            realm: row.string("realm").unwrap_or_default(),
            user_header: row.string("user_header"),
        };
        let forward = |row: &Row| ForwardSpec {
            url: row.string("url").unwrap_or_default(),
            ca: row.string("ca"),
            request_headers: row.texts("request_headers"),
            response_headers: row.texts("response_headers"),
            send_url: row.boolean("send_url").unwrap_or(true),
            ttl: row.time("ttl").unwrap_or_default(),
            timeout: row.time("timeout").unwrap_or_default(),
        };
        let keys = |row: &Row| ["key", "previous_key"].into_iter().filter_map(|name| row.secret(name)).collect();
        let method = (row.table("jwt").map(jwt).map(AccessMethod::Jwt))
            .or_else(|| row.table("signed_url").map(keys).map(AccessMethod::SignedUrl))
            .or_else(|| row.table("basic").map(basic).map(AccessMethod::Basic))
            .or_else(|| row.table("forward").map(forward).map(AccessMethod::Forward));
        Self { method, pass_credentials: row.boolean("pass_credentials").unwrap_or_default() }
    }
}

impl JwtIssuerSpec {
    pub(crate) fn of(row: &Row) -> Self {
        Self {
            jwks_url: row.string("jwks_url").unwrap_or_default(),
            ca: row.string("ca"),
            issuer: row.string("issuer").unwrap_or_default(),
            audiences: row.texts("audience"),
            required: row.texts_by_name("require"),
        }
    }
}

impl CorsSpec {
    pub(crate) fn of(row: &Row) -> Self {
        Self {
            origins: row.texts("origins"),
            methods: row.texts("methods"),
            headers: row.texts("headers"),
            expose: row.texts("expose"),
            credentials: row.boolean("credentials").unwrap_or_default(),
            max_age: row.time("max_age").unwrap_or_default(),
        }
    }
}

impl ClientCertificateSpec {
    pub(crate) fn of(row: &Row) -> Self {
        Self { ca: row.string("ca").unwrap_or_default(), subject_header: row.string("subject_header") }
    }
}

/// The headers that `security_headers` stands for.
pub(crate) fn security_headers_of(row: &Row) -> BTreeMap<String, String> {
    let subdomains = if row.boolean("hsts_subdomains") == Some(true) { "; includeSubDomains" } else { "" };
    let headers = [
        ("strict-transport-security", row.time("hsts").map(|time| format!("max-age={}{subdomains}", time.as_secs()))),
        ("x-content-type-options", Some("nosniff".to_owned())),
        ("x-frame-options", row.string("frame_options").filter(|value| value != "off")),
        ("referrer-policy", row.string("referrer_policy")),
        ("content-security-policy", row.string("content_security_policy")),
    ];
    let headers = headers.into_iter().filter(|_| row.boolean("on") != Some(false));
    headers.filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}

/// Checks that a field, if it is set, is an `http://` or `https://` URL without credentials.
pub(crate) fn url_rule(row: &Row, field: &'static str) -> Option<BrokenRule> {
    let is_url = |url: Uri| {
        matches!(url.scheme_str(), Some("http" | "https"))
            && url.authority().is_some_and(|authority| crate::web::host(authority.as_str()).is_some())
    };
    let is_valid = row.text(field)?.parse().is_ok_and(is_url);
    (!is_valid).then(|| (field, "must be an http:// or https:// URL, without a user name".to_owned()))
}

pub(crate) fn access_rules(access: &Row) -> Vec<BrokenRule> {
    let given: Vec<_> =
        ["mode", "jwt", "signed_url", "basic", "forward"].into_iter().filter(|name| access.fields.contains_key(*name)).collect();
    match given[..] {
        [first, second, ..] => vec![(second, format!("give either {first} or {second}, not both; a rule can choose between them"))],
        [_] => Vec::new(),
        [] => vec![("jwt", "set one of jwt, signed_url, basic and forward, or write access = \"off\"".to_owned())],
    }
}

pub(crate) fn jwt_rules(jwt: &Row) -> Vec<BrokenRule> {
    let no_audience = jwt.texts("audience").is_empty().then(|| ("audience", "list at least one audience".to_owned()));
    url_rule(jwt, "jwks_url").into_iter().chain(no_audience).collect()
}

pub(crate) fn signed_url_rules(keys: &Row) -> Vec<BrokenRule> {
    let short = ["key", "previous_key"].into_iter().filter(|name| keys.text(name).is_some_and(|key| key.len() < SIGNING_KEY_CHARS_MIN));
    short
        .map(|name| (name, format!("must have at least {SIGNING_KEY_CHARS_MIN} characters; create one with: openssl rand -hex 32")))
        .collect()
}

pub(crate) fn cors_rules(cors: &Row) -> Vec<BrokenRule> {
    let is_open = cors.boolean("credentials") == Some(true) && cors.texts("origins").iter().any(|origin| origin == "*");
    is_open
        .then(|| ("credentials", "with the origin \"*\", any website could read your users' data: list the origins".to_owned()))
        .into_iter()
        .collect()
}
