//! The settings for access control and CORS, and the rules between their fields.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Uri;

use crate::declaration::{declare_settings, nested, or_empty};
use crate::key_spec::{FILE, HOUR, KeySpec, Kind, joined, span};
use crate::shape::Shape;
use crate::table_rules::BrokenRule;
use crate::token::{Grant, grants_of};
use crate::token_keys::GRANT;
use crate::units::Span;
use crate::value::{Row, Secret};

/// The shortest key for signed URLs. A shorter one could be guessed offline from one link.
const SIGNING_KEY_CHARS_MIN: usize = 32;

static LABEL: Kind = Kind::Text(Shape::Label);
static METHOD: Kind = Kind::Text(Shape::Method);
static WEB_ORIGIN: Kind = Kind::Text(Shape::Origin);
static FIELD_NAME: Kind = Kind::Text(Shape::FieldName);
static FREE_FIELD_NAME: Kind = Kind::Text(Shape::FreeFieldName);
const HEADERS: Kind = Kind::OneOrMore { item: &FIELD_NAME, max: 64 };
/// An `http://` or `https://` URL, which may have a query. [`url_rule`] checks it.
pub(crate) const URL: Kind = Kind::Text(Shape::FieldValue);

static JWT: &[KeySpec] = joined!(JWT_ISSUER, JWT_OF_SITE);
pub(crate) static JWT_TOKEN: &[KeySpec] = joined!(JWT_OF_API, JWT_ISSUER);

declare_settings! {
    /// `access`: the credentials that a request needs.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct AccessSpec: FromRow;
    ACCESS = "access." {
        "mode" {
            doc: "Needs no credentials. access = \"off\" in a rule opens part of a protected site.",
            kind: Kind::Choice(&["off"]),
            with: example("off"),
            level: 3,
        },
        "jwt" {
            doc: "Requires a JWT, signed with RS256, ES256 or EdDSA.",
            kind: Kind::Table { fields: JWT, short: None },
            with: example("{ jwks_url = \"https://login.example/jwks\", issuer = \"https://login.example/\", audience = \"shop\" }"),
            level: 3,
        },
        "signed_url" {
            doc: "Requires a URL that `isochrone sign` or the application has signed.",
            kind: Kind::Table { fields: SIGNED_URL, short: None },
            with: example("{ key = \"replace this with: openssl rand -hex 32\" }"),
            level: 3,
        },
        "basic" {
            doc: "Requires a user name and password (HTTP Basic authentication).",
            kind: Kind::Table { fields: BASIC, short: None },
            with: example("{ users = { alice = \"$2y$05$Xd4Ss6DOfWXnsLVFvDxLFeu3jGBcLXU0vDfvWBg9Y4DWeNc7CrSQq\" } }"),
            level: 3,
        },
        "forward" {
            doc: "Lets another service decide, like nginx's auth_request.",
            kind: Kind::Table { fields: FORWARD, short: Some("url") },
            with: example("\"http://login.internal:4180/\""),
            level: 3,
        },
        /// `None` for `access = "off"`.
        field method: Option<AccessMethod> = method_of,
        "pass_credentials" {
            doc: "Whether the origin also gets Authorization and the JWT's cookie. The usual rules for such requests then decide what is \
                  cached.",
            kind: Kind::Bool,
            with: default("false"),
            level: 3,
            field pass_credentials: bool = or_empty(Row::boolean),
        },
    }

    SIGNED_URL = "access.signed_url." {
        "key" {
            doc: "The secret that signs URLs, at least 32 characters long.",
            kind: Kind::Text(Shape::Label),
            with: required().secret().example("replace this with: openssl rand -hex 32"),
            level: 3,
        },
        "previous_key" {
            doc: "A second secret that is accepted, so that links stay valid while the key is rotated.",
            kind: Kind::Text(Shape::Label),
            with: secret().example("the value that key had before it was changed"),
            level: 3,
        },
    }

    /// What makes a JWT valid, in `access.jwt` and in `[[jwt_token]]`.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct JwtIssuerSpec: FromRow;
    JWT_ISSUER = "access.jwt." {
        "jwks_url" {
            doc: "The URL of the issuer's public keys (JWKS). They are fetched again every five minutes.",
            kind: URL,
            with: required().example("https://login.example/.well-known/jwks.json"),
            level: 3,
            field jwks_url: String = or_empty(Row::string),
        },
        "ca" {
            doc: "The CA bundle that verifies jwks_url. The file must exist on every daemon. Defaults to the system's trust store.",
            kind: FILE,
            with: example("/etc/isochrone/login-ca.pem"),
            level: 3,
            field ca: Option<String> = Row::string,
        },
        "issuer" {
            doc: "The exact value of the claim iss.",
            kind: Kind::Text(Shape::Label),
            with: required().example("https://login.example/"),
            level: 3,
            field issuer: String = or_empty(Row::string),
        },
        "audience" {
            doc: "The claim aud must have one of these values. In a token without aud, client_id must.",
            kind: Kind::OneOrMore { item: &LABEL, max: 32 },
            with: required().example("shop"),
            level: 3,
            field audiences: Vec<String> = Row::texts,
        },
        "require" {
            doc: "Claims that must have this value, or contain it if they are a list. A name with dots selects a nested claim.",
            kind: Kind::Map { name: Shape::Label, item: &LABEL, max: 32 },
            with: example("{ plan = \"premium\" }"),
            level: 3,
            field required: BTreeMap<String, String> = Row::texts_by_name,
        },
    }

    /// `access.jwt`.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct JwtSpec: FromRow;
    JWT_OF_SITE = "access.jwt." {
        /// What makes a token valid.
        field issuer: JwtIssuerSpec = JwtIssuerSpec::of,
        "cookie" {
            doc: "The cookie that has the token, for requests without Authorization: Bearer.",
            kind: Kind::Text(Shape::Label),
            with: example("jwt"),
            level: 3,
            field cookie: Option<String> = Row::string,
        },
        "headers" {
            doc: "Headers for the origin, each with the claim that it carries. Their values are part of the cache key.",
            kind: Kind::Map { name: Shape::FreeFieldName, item: &LABEL, max: 32 },
            with: example("{ X-Tenant = \"tenant\" }"),
            level: 3,
            field headers: BTreeMap<String, String> = Row::texts_by_name,
        },
        "key_claims" {
            doc: "Further claims that are part of the cache key.",
            kind: Kind::OneOrMore { item: &LABEL, max: 32 },
            with: example("plan"),
            level: 3,
            field key_claims: Vec<String> = Row::texts,
        },
    }

    /// `[[jwt_token]]`: JWTs that the API accepts as bearer tokens.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct JwtToken: FromRow;
    JWT_OF_API = "jwt_token." {
        "name" {
            doc: "The name in logs, where the claim sub follows it. It must be unique in the file.",
            kind: Kind::Text(Shape::Label),
            with: required().unique().example("ci"),
            field name: String = or_empty(Row::string),
        },
        /// What makes a token valid.
        field issuer: JwtIssuerSpec = JwtIssuerSpec::of,
        "rights" {
            doc: "The access rights of each valid token. An empty list allows nothing.",
            kind: Kind::Tables(GRANT),
            with: required(),
            /// See [`crate::Token::rights`].
            field rights: Vec<Grant> = |row, _| grants_of(row).unwrap_or_default(),
        },
    }

    /// `access.basic`.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct BasicSpec: FromRow;
    BASIC = "access.basic." {
        "users" {
            doc: "User names, each with a bcrypt hash of the password, as `htpasswd -nB NAME` prints it.",
            kind: Kind::Map { name: Shape::Label, item: &LABEL, max: 1024 },
            with: required().secret().example("{ alice = \"$2y$05$Xd4Ss6DOfWXnsLVFvDxLFeu3jGBcLXU0vDfvWBg9Y4DWeNc7CrSQq\" }"),
            level: 3,
            field users: BTreeMap<String, Secret> = password_hashes,
        },
        "realm" {
            doc: "The name of the protected area, which some browsers show.",
            kind: Kind::Text(Shape::Label),
            with: default("Restricted"),
            level: 3,
            field realm: String = or_empty(Row::string),
        },
        "user_header" {
            doc: "A header that passes the user name to the origin. It is part of the cache key.",
            kind: Kind::Text(Shape::FreeFieldName),
            with: example("X-User"),
            level: 3,
            field user_header: Option<String> = Row::string,
        },
    }

    /// `access.forward`.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct ForwardSpec: FromRow;
    FORWARD = "access.forward." {
        "url" {
            doc: "The service that decides. A 2xx response admits the request. The client gets any 3xx or 4xx response.",
            kind: URL,
            with: required().example("http://login.internal:4180/"),
            level: 3,
            field url: String = or_empty(Row::string),
        },
        "ca" {
            doc: "The CA bundle that verifies url. The file must exist on every daemon. Defaults to the system's trust store.",
            kind: FILE,
            with: example("/etc/isochrone/auth-ca.pem"),
            level: 3,
            field ca: Option<String> = Row::string,
        },
        "request_headers" {
            doc: "The client's headers that the service gets.",
            kind: HEADERS,
            with: default("Authorization, Cookie, Accept, X-Requested-With"),
            level: 3,
            field request_headers: Vec<String> = Row::texts,
        },
        "response_headers" {
            doc: "The service's response headers that the origin gets. Their values are part of the cache key.",
            kind: Kind::OneOrMore { item: &FREE_FIELD_NAME, max: 32 },
            with: default(""),
            level: 3,
            field response_headers: Vec<String> = Row::texts,
        },
        "send_url" {
            doc: "Whether the service gets the request's method and URL. Without them, one cached verdict covers all URLs of a host.",
            kind: Kind::Bool,
            with: default("true"),
            level: 3,
            field send_url: bool = or_empty(Row::boolean),
        },
        "ttl" {
            doc: "How long a 2xx verdict is reused for requests that would send the service the same.",
            kind: span(Span::millis(0), HOUR),
            with: default("0s"),
            level: 3,
            field ttl: Duration = or_empty(Row::time),
        },
        "timeout" {
            doc: "The timeout for the service's response. After it, the client gets 503.",
            kind: span(Span::millis(10), HOUR),
            with: default("5s"),
            level: 3,
            field timeout: Duration = or_empty(Row::time),
        },
    }

    /// `cors`.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct CorsSpec: FromRow;
    CORS = "cors." {
        "origins" {
            doc: "The web origins whose scripts may read responses.",
            kind: Kind::OneOrMore { item: &WEB_ORIGIN, max: 256 },
            with: required().example("https://app.example"),
            level: 3,
            field origins: Vec<String> = Row::texts,
        },
        "methods" {
            doc: "The methods that they may use.",
            kind: Kind::OneOrMore { item: &METHOD, max: 32 },
            with: default("GET, HEAD, POST"),
            level: 3,
            field methods: Vec<String> = Row::texts,
        },
        "headers" {
            doc: "The request headers that they may send. \"*\" allows all.",
            kind: HEADERS,
            with: default("Authorization, Content-Type"),
            level: 3,
            field headers: Vec<String> = Row::texts,
        },
        "expose" {
            doc: "The response headers that they may read, besides those that browsers always allow.",
            kind: HEADERS,
            with: default(""),
            level: 3,
            field expose: Vec<String> = Row::texts,
        },
        "credentials" {
            doc: "Whether they may send cookies. This cannot be combined with the origin \"*\".",
            kind: Kind::Bool,
            with: default("false"),
            level: 3,
            field credentials: bool = or_empty(Row::boolean),
        },
        "max_age" {
            doc: "How long browsers reuse the response to a preflight request.",
            kind: span(Span::millis(0), Span::secs(86_400)),
            with: default("10min"),
            level: 3,
            field max_age: Duration = or_empty(Row::time),
        },
    }

    /// `client_certificates`.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct ClientCertificateSpec: FromRow;
    CLIENT_CERTIFICATES = "client_certificates." {
        "ca" {
            doc: "The CA bundle that verifies clients' certificates, in PEM format. The file must exist on every daemon.",
            kind: FILE,
            with: required().example("/etc/isochrone/clients-ca.pem"),
            level: 3,
            field ca: String = or_empty(Row::string),
        },
        "subject_header" {
            doc: "A header that passes the certificate's subject to the origin. It is part of the cache key.",
            kind: Kind::Text(Shape::FreeFieldName),
            with: example("X-Client-Subject"),
            level: 3,
            field subject_header: Option<String> = Row::string,
        },
    }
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

fn method_of(access: &Row) -> Option<AccessMethod> {
    let keys = |row: &Row| SIGNED_URL.iter().filter_map(|key| row.secret(key.path)).collect();
    (nested(access, "jwt").map(AccessMethod::Jwt))
        .or_else(|| access.table("signed_url").map(keys).map(AccessMethod::SignedUrl))
        .or_else(|| nested(access, "basic").map(AccessMethod::Basic))
        .or_else(|| nested(access, "forward").map(AccessMethod::Forward))
}

fn password_hashes(table: &Row, name: &str) -> BTreeMap<String, Secret> {
    table.texts_by_name(name).into_iter().map(|(user, hash)| (user, Secret::new(hash))).collect()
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
