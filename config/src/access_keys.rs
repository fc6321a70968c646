//! The settings for access control, CORS and security headers. An origin sets them, and a rule replaces them for some requests.

use crate::key_spec::{HOUR, KeySpec, Kind, joined, span};
use crate::shape::Shape;
use crate::token_keys::GRANT;
use crate::units::Span;

static LABEL: Kind = Kind::Text(Shape::Label);
static METHOD: Kind = Kind::Text(Shape::Method);
static WEB_ORIGIN: Kind = Kind::Text(Shape::Origin);
static FIELD_NAME: Kind = Kind::Text(Shape::FieldName);
static FREE_FIELD_NAME: Kind = Kind::Text(Shape::FreeFieldName);

/// An `http://` or `https://` URL, which may have a query. [`crate::access::url_rule`] checks it.
pub(crate) const URL: Kind = Kind::Text(Shape::FieldValue);
const FILE: Kind = Kind::Text(Shape::AbsolutePath);
const HEADERS: Kind = Kind::OneOrMore { item: &FIELD_NAME, max: 64 };

/// What makes a JWT valid, for sites and for the API.
const JWT_ISSUER: &[KeySpec] = &[
    KeySpec::new("jwks_url", URL, "The URL of the issuer's public keys (JWKS). They are fetched again every five minutes.")
        .required()
        .example("https://login.example/.well-known/jwks.json"),
    KeySpec::new(
        "ca",
        FILE,
        "The CA bundle that verifies jwks_url. The file must exist on every daemon. Defaults to the system's trust store.",
    )
    .example("/etc/isochrone/login-ca.pem"),
    KeySpec::new("issuer", Kind::Text(Shape::Label), "The exact value of the claim iss.").required().example("https://login.example/"),
    KeySpec::new(
        "audience",
        Kind::OneOrMore { item: &LABEL, max: 32 },
        "The claim aud must have one of these values. In a token without aud, client_id must.",
    )
    .required()
    .example("shop"),
    KeySpec::new(
        "require",
        Kind::Map { name: Shape::Label, item: &LABEL, max: 32 },
        "Claims that must have this value, or contain it if they are a list. A name with dots selects a nested claim.",
    )
    .example("{ plan = \"premium\" }"),
];

const JWT_OF_SITE: &[KeySpec] = &[
    KeySpec::new("cookie", Kind::Text(Shape::Label), "The cookie that has the token, for requests without Authorization: Bearer.")
        .example("jwt"),
    KeySpec::new(
        "headers",
        Kind::Map { name: Shape::FreeFieldName, item: &LABEL, max: 32 },
        "Headers for the origin, each with the claim that it carries. Their values are part of the cache key.",
    )
    .example("{ X-Tenant = \"tenant\" }"),
    KeySpec::new("key_claims", Kind::OneOrMore { item: &LABEL, max: 32 }, "Further claims that are part of the cache key.").example("plan"),
];

static JWT: [KeySpec; JWT_ISSUER.len() + JWT_OF_SITE.len()] = joined(JWT_ISSUER, JWT_OF_SITE);

const JWT_OF_API: &[KeySpec] = &[
    KeySpec::new("name", Kind::Text(Shape::Label), "The name in logs, where the claim sub follows it. It must be unique in the file.")
        .required()
        .unique()
        .example("ci"),
    KeySpec::new("rights", Kind::Tables(GRANT), "The access rights of each valid token. An empty list allows nothing.").required(),
];

pub(crate) static JWT_TOKEN: [KeySpec; JWT_OF_API.len() + JWT_ISSUER.len()] = joined(JWT_OF_API, JWT_ISSUER);

static SIGNED_URL: &[KeySpec] = &[
    KeySpec::new("key", Kind::Text(Shape::Label), "The secret that signs URLs, at least 32 characters long.")
        .required()
        .secret()
        .example("replace this with: openssl rand -hex 32"),
    KeySpec::new(
        "previous_key",
        Kind::Text(Shape::Label),
        "A second secret that is accepted, so that links stay valid while the key is rotated.",
    )
    .secret()
    .example("the value that key had before it was changed"),
];

static BASIC: &[KeySpec] = &[
    KeySpec::new(
        "users",
        Kind::Map { name: Shape::Label, item: &LABEL, max: 1024 },
        "User names, each with a bcrypt hash of the password, as `htpasswd -nB NAME` prints it.",
    )
    .required()
    .secret()
    .example("{ alice = \"$2y$05$Xd4Ss6DOfWXnsLVFvDxLFeu3jGBcLXU0vDfvWBg9Y4DWeNc7CrSQq\" }"),
    KeySpec::new("realm", Kind::Text(Shape::Label), "The name of the protected area, which some browsers show.").default("Restricted"),
    KeySpec::new(
        "user_header",
        Kind::Text(Shape::FreeFieldName),
        "A header that passes the user name to the origin. It is part of the cache key.",
    )
    .example("X-User"),
];

static FORWARD: &[KeySpec] = &[
    KeySpec::new("url", URL, "The service that decides. A 2xx response admits the request. The client gets any 3xx or 4xx response.")
        .required()
        .example("http://login.internal:4180/"),
    KeySpec::new("ca", FILE, "The CA bundle that verifies url. The file must exist on every daemon. Defaults to the system's trust store.")
        .example("/etc/isochrone/auth-ca.pem"),
    KeySpec::new("request_headers", HEADERS, "The client's headers that the service gets.")
        .default("Authorization, Cookie, Accept, X-Requested-With"),
    KeySpec::new(
        "response_headers",
        Kind::OneOrMore { item: &FREE_FIELD_NAME, max: 32 },
        "The service's response headers that the origin gets. Their values are part of the cache key.",
    )
    .default(""),
    KeySpec::new(
        "send_url",
        Kind::Bool,
        "Whether the service gets the request's method and URL. Without them, one cached verdict covers all URLs of a host.",
    )
    .default("true"),
    KeySpec::new("ttl", span(Span::millis(0), HOUR), "How long a 2xx verdict is reused for requests that would send the service the same.")
        .default("0s"),
    KeySpec::new("timeout", span(Span::millis(10), HOUR), "The timeout for the service's response. After it, the client gets 503.")
        .default("5s"),
];

pub(crate) static ACCESS: &[KeySpec] = &[
    KeySpec::new("mode", Kind::Choice(&["off"]), "Needs no credentials. access = \"off\" in a rule opens part of a protected site.")
        .example("off"),
    KeySpec::new("jwt", Kind::Table { fields: &JWT, short: None }, "Requires a JWT, signed with RS256, ES256 or EdDSA.")
        .example("{ jwks_url = \"https://login.example/jwks\", issuer = \"https://login.example/\", audience = \"shop\" }"),
    KeySpec::new(
        "signed_url",
        Kind::Table { fields: SIGNED_URL, short: None },
        "Requires a URL that `isochrone sign` or the application has signed.",
    )
    .example("{ key = \"replace this with: openssl rand -hex 32\" }"),
    KeySpec::new("basic", Kind::Table { fields: BASIC, short: None }, "Requires a user name and password (HTTP Basic authentication).")
        .example("{ users = { alice = \"$2y$05$Xd4Ss6DOfWXnsLVFvDxLFeu3jGBcLXU0vDfvWBg9Y4DWeNc7CrSQq\" } }"),
    KeySpec::new("forward", Kind::Table { fields: FORWARD, short: Some("url") }, "Lets another service decide, like nginx's auth_request.")
        .example("\"http://login.internal:4180/\""),
    KeySpec::new(
        "pass_credentials",
        Kind::Bool,
        "Whether the origin also gets Authorization and the JWT's cookie. The usual rules for such requests then decide what is cached.",
    )
    .default("false"),
];

pub(crate) static CORS: &[KeySpec] = &[
    KeySpec::new("origins", Kind::OneOrMore { item: &WEB_ORIGIN, max: 256 }, "The web origins whose scripts may read responses.")
        .required()
        .example("https://app.example"),
    KeySpec::new("methods", Kind::OneOrMore { item: &METHOD, max: 32 }, "The methods that they may use.").default("GET, HEAD, POST"),
    KeySpec::new("headers", HEADERS, "The request headers that they may send. \"*\" allows all.").default("Authorization, Content-Type"),
    KeySpec::new("expose", HEADERS, "The response headers that they may read, besides those that browsers always allow.").default(""),
    KeySpec::new("credentials", Kind::Bool, "Whether they may send cookies. This cannot be combined with the origin \"*\".")
        .default("false"),
    KeySpec::new("max_age", span(Span::millis(0), Span::secs(86_400)), "How long browsers reuse the response to a preflight request.")
        .default("10min"),
];

pub(crate) static SECURITY_HEADERS: &[KeySpec] = &[
    KeySpec::new("on", Kind::Bool, "Whether these headers and X-Content-Type-Options: nosniff are added.").default("true"),
    KeySpec::new(
        "hsts",
        span(Span::millis(0), Span::secs(730 * 86_400)),
        "The max-age of Strict-Transport-Security, which is sent over HTTPS. For that long, browsers refuse plain HTTP for the host.",
    )
    .default("365d"),
    KeySpec::new("hsts_subdomains", Kind::Bool, "Whether Strict-Transport-Security also covers all subdomains.").default("false"),
    KeySpec::new("frame_options", Kind::Choice(&["SAMEORIGIN", "DENY", "off"]), "X-Frame-Options.").default("SAMEORIGIN"),
    KeySpec::new("referrer_policy", Kind::Text(Shape::FieldValue), "Referrer-Policy.").default("strict-origin-when-cross-origin"),
    KeySpec::new("content_security_policy", Kind::Text(Shape::FieldValue), "Content-Security-Policy.").example("default-src 'self'"),
];

pub(crate) static CLIENT_CERTIFICATES: &[KeySpec] = &[
    KeySpec::new("ca", FILE, "The CA bundle that verifies clients' certificates, in PEM format. The file must exist on every daemon.")
        .required()
        .example("/etc/isochrone/clients-ca.pem"),
    KeySpec::new(
        "subject_header",
        Kind::Text(Shape::FreeFieldName),
        "A header that passes the certificate's subject to the origin. It is part of the cache key.",
    )
    .example("X-Client-Subject"),
];
