//! The settings of the sites behind the caching proxy: `[[origin]]` in the cluster file.

use std::collections::BTreeMap;

use crate::access::{CLIENT_CERTIFICATES, ClientCertificateSpec};
use crate::acme::{ACME_OF_SITE, SiteAcmeSpec};
use crate::declaration::{declare_settings, nested, nested_list, or_empty};
use crate::key_spec::{CLIENT_RANGES, KeySpec, Kind, joined};
use crate::origin::{CacheProfile, HEALTH, HealthSpec, Isolation, PURGE, PurgeSpec, TRANSFER, TransferSpec, UPSTREAM, UpstreamSpec};
use crate::presets::PRESET_NAMES;
use crate::route::{BACKEND, BackendSettings, PATTERNS, ROUTE, RouteSettings};
use crate::shape::{SET_SCHEME, Shape};
use crate::value::Row;

static HOST_PATTERN: Kind = Kind::Text(Shape::HostPattern);
static ADDRESS_SOURCE: Kind = Kind::Text(Shape::AddressSource);
static METHOD: Kind = Kind::Text(Shape::Method);
static PATH_PATTERN: Kind = Kind::Text(Shape::PathPattern);
static PATTERN: Kind = Kind::Text(Shape::Pattern);
const VALUE_PATTERNS: Kind = Kind::Map { name: Shape::Label, item: &PATTERN, max: 32 };
static PAGE: Kind = Kind::Page;

pub(crate) static ORIGIN: &[KeySpec] = joined!(SITE, TRANSFER, POLICIES, ROUTE, RULES);
static RULE: &[KeySpec] = joined!(CONDITIONS, BACKEND, ROUTE);

declare_settings! {
    /// One `[[origin]]` of the cluster file, with its preset expanded.
    #[derive(Debug, Clone, PartialEq, Eq, Default)]
    #[non_exhaustive]
    pub struct Site: FromRow;
    SITE = "" {
        "name" {
            doc: "The origin's name in logs and metrics. Defaults to the first host.",
            kind: Kind::Text(Shape::Label),
            with: unique().example("shop"),
            level: 0,
            field name: String = |row, name| row.string(name).or_else(|| row.texts("hosts").into_iter().next()).unwrap_or_default(),
        },
        "hosts" {
            doc: "The host names that this origin serves. A host can belong to only one origin. An exact name takes precedence over a \
                  wildcard, and a longer wildcard over a shorter one.",
            kind: Kind::OneOrMore { item: &HOST_PATTERN, max: 1024 },
            with: required().example("shop.example, www.shop.example"),
            level: 0,
            field hosts: Vec<String> = Row::texts,
        },
        /// The defaults for what is cached.
        field profile: CacheProfile = |row| if row.text("profile") == Some("rfc9111") { CacheProfile::Rfc9111 } else { CacheProfile::Safe },
        "upstreams" {
            doc: "The servers that requests are forwarded to. Their names are resolved again when the DNS TTL expires. A site \
                  with redirect, respond or upstreams in its rules needs none, and then responds to other requests with 404.",
            kind: Kind::OneOrMore { item: &UPSTREAM, max: 256 },
            with: example("[\"https://app-1.internal:8443\", { url = \"https://spare.internal:8443\", backup = true }]"),
            level: 0,
            field upstreams: Vec<UpstreamSpec> = nested_list,
        },
        /// Timeouts, retries, load balancing and TLS for the upstreams.
        field transfer: TransferSpec = TransferSpec::of,
        "acme" {
            doc: "Automatic HTTPS. The cluster orders and renews a certificate for each host, from the CA in [acme].",
            kind: Kind::Table { fields: ACME_OF_SITE, short: Some("on") },
            with: example("true"),
            level: 3,
        },
        "client_certificates" {
            doc: "Requires a TLS client certificate for all requests. The site is then not served over HTTP/3.",
            kind: Kind::Table { fields: CLIENT_CERTIFICATES, short: Some("ca") },
            with: example("\"/etc/isochrone/clients-ca.pem\""),
            level: 3,
        },
        "profile" {
            doc: "The defaults for what is cached. \"safe\": responses with Set-Cookie are not cached, and requests with cookies get no \
                  heuristic freshness lifetime. \"rfc9111\": only the RFC's rules apply.",
            kind: Kind::Choice(&["safe", "rfc9111"]),
            with: default("safe"),
            level: 0,
        },
        "preset" {
            doc: "Ready-made settings and rules for a CMS. The origin's own settings take precedence. `isochrone config show --config` \
                  with this file prints what the preset expands to.",
            kind: Kind::Choice(&PRESET_NAMES),
            with: example("symfony"),
            level: 0,
        },
        "health" {
            doc: "Active health checks of the upstreams. If unset, failures are detected only from client requests.",
            kind: Kind::Table { fields: HEALTH, short: Some("path") },
            with: example("\"/health\""),
            level: 0,
            field health: Option<HealthSpec> = nested,
        },
        /// The settings that apply unless a rule overrides them.
        field route: RouteSettings = RouteSettings::of,
        /// Rules in order. The first that matches is applied on top of `route`.
        field rules: Vec<Rule> = |row| nested_list(row, "rule"),
    }

    POLICIES = "" {
        "errors" {
            doc: "Custom pages for errors that the proxy generates, by status code or class. `isochrone apply` inlines pages that are \
                  given as files. Clients that request JSON still get JSON.",
            kind: Kind::Map { name: Shape::ErrorStatus, item: &PAGE, max: 64 },
            with: example("{ 503 = \"<h1>Back soon</h1>\", 5xx = \"<h1>That went wrong</h1>\" }"),
            level: 0,
            field errors: BTreeMap<String, String> = Row::texts_by_name,
        },
        /// Maintenance mode: every client outside `maintenance_allow` gets 503 with the error page for it.
        field maintenance: bool = |row| row.table("maintenance").and_then(|table| table.boolean("on")).unwrap_or_default(),
        /// Address ranges that are exempt from maintenance mode.
        field maintenance_allow: Vec<String> = |row| row.table("maintenance").map(|table| table.texts("allow")).unwrap_or_default(),
        /// Clients that may purge with `PURGE`: ranges of addresses.
        field purge_clients: Vec<String> = |row| row.table("purge").map(|table| table.texts("clients")).unwrap_or_default(),
        "purge" {
            doc: "Purging with PURGE and similar HTTP requests.",
            kind: Kind::Table { fields: PURGE, short: None },
            with: example("{ clients = [\"10.0.0.0/16\"] }"),
            level: 0,
            field purge: PurgeSpec = or_empty(nested),
        },
        "isolation" {
            doc: "How a daemon handles cacheable requests while it is partitioned from the majority and may miss purges. \"serve\" \
                  responds as usual, with detail=isolated in Cache-Status. \"refuse\" responds with 503.",
            kind: Kind::Choice(&["serve", "refuse"]),
            with: default("serve"),
            level: 0,
            field isolation: Isolation = |row, name| if row.text(name) == Some("refuse") { Isolation::Refuse } else { Isolation::Serve },
        },
        "deny" {
            doc: "Client addresses that get 403. An entry such as \"kv:data/blocked\" denies the members of that set in the key-value \
                  store, and follows changes to it.",
            kind: Kind::OneOrMore { item: &ADDRESS_SOURCE, max: 4096 },
            with: example("192.0.2.0/24, kv:data/blocked"),
            level: 0,
            /// This field has only the address ranges.
            field deny: Vec<String> = |row, name| row.texts(name).into_iter().filter(|text| !text.starts_with(SET_SCHEME)).collect(),
        },
        /// Sets in the key-value store that hold more denied addresses, each as `namespace/key`.
        field deny_sets: Vec<String> = denied_sets_of,
        /// `acme`, if it is on.
        field acme: Option<SiteAcmeSpec> = SiteAcmeSpec::of_origin,
        /// `client_certificates`.
        field client_certificates: Option<ClientCertificateSpec> = |row| nested(row, "client_certificates"),
        "maintenance" {
            doc: "Maintenance mode, which closes the site to clients. Nothing is cached while it is on.",
            kind: Kind::Table { fields: MAINTENANCE, short: Some("on") },
            with: example("{ on = false, allow = [\"192.0.2.7\"] }"),
            level: 0,
        },
    }

    MAINTENANCE = "maintenance." {
        "on" {
            doc: "Whether maintenance mode is on. Clients then get 503, with the matching page from errors.",
            kind: Kind::Bool,
            with: default("true"),
            level: 0,
        },
        "allow" {
            doc: "Client addresses that can still reach the site.",
            kind: CLIENT_RANGES,
            with: default(""),
            level: 0,
        },
    }

    RULES = "" {
        "rule" {
            doc: "Rules that override the origin's settings for some requests. They are checked in order, and only the first match \
                  applies.",
            kind: Kind::Tables(RULE),
            with: default(""),
            level: 0,
        },
    }

    /// A rule: its conditions, and the settings that it overrides. Equality ignores the line number.
    #[derive(Debug, Clone, Default)]
    #[non_exhaustive]
    pub struct Rule: FromRow;
    CONDITIONS = "" {
        /// The line in its file, for messages.
        field line: Option<usize> = |row| row.line,
        "match" {
            doc: "The conditions of the rule. A request must meet all of them. A rule without conditions matches every request that no \
                  earlier rule matched.",
            kind: Kind::Table { fields: MATCH, short: None },
            with: example("{ path = \"/api/*\", cookie = \"session\" }"),
            level: 0,
            field when: Conditions = or_empty(nested),
        },
        /// What it changes.
        field route: RouteSettings = |row| RouteSettings { backend: BackendSettings::of(row), ..RouteSettings::of(row) },
    }

    /// The conditions of a rule. An empty condition matches every request. Patterns are globs, or regular expressions after `re:`.
    #[derive(Debug, Clone, PartialEq, Eq, Default)]
    #[non_exhaustive]
    pub struct Conditions: FromRow;
    MATCH = "match." {
        "path" {
            doc: "Matches if the path matches one of these patterns. * matches any text, including slashes.",
            kind: Kind::OneOrMore { item: &PATH_PATTERN, max: 256 },
            with: example("/api/*"),
            level: 0,
            field path: Vec<String> = Row::texts,
        },
        "method" {
            doc: "Matches if the method is one of these.",
            kind: Kind::OneOrMore { item: &METHOD, max: 32 },
            with: example("GET"),
            level: 0,
            field method: Vec<String> = Row::texts,
        },
        "header" {
            doc: "Matches if each of these headers is present and its value matches the pattern. \"*\" matches any value.",
            kind: Kind::Map { name: Shape::FieldName, item: &PATTERN, max: 32 },
            with: example("{ X-Requested-With = \"*\" }"),
            level: 0,
            field fields: BTreeMap<String, String> = Row::texts_by_name,
        },
        "cookie" {
            doc: "Matches if one of these cookies is present.",
            kind: PATTERNS,
            with: example("session"),
            level: 0,
            field cookie: Vec<String> = Row::texts,
        },
        "query" {
            doc: "Matches if one of these query parameters is present.",
            kind: PATTERNS,
            with: example("preview"),
            level: 0,
            field query: Vec<String> = Row::texts,
        },
        /// The client's address is in one of these ranges.
        field client: Vec<String> = |row| row.texts("client"),
        "cookie_value" {
            doc: "Matches if each of these cookies is present and its value matches the pattern.",
            kind: VALUE_PATTERNS,
            with: example("{ beta = \"1\" }"),
            level: 7,
            field cookie_values: BTreeMap<String, String> = Row::texts_by_name,
        },
        "query_value" {
            doc: "Matches if each of these query parameters is present and its value matches the pattern.",
            kind: VALUE_PATTERNS,
            with: example("{ action = \"edit\" }"),
            level: 7,
            field query_values: BTreeMap<String, String> = Row::texts_by_name,
        },
        "scheme" {
            doc: "Matches if the client uses this scheme.",
            kind: Kind::Choice(&["http", "https"]),
            with: example("http"),
            level: 7,
            field is_https: Option<bool> = |row, name| Some(row.text(name)? == "https"),
        },
        "client" {
            doc: "Matches if the client's address is in one of these ranges.",
            kind: CLIENT_RANGES,
            with: example("10.0.0.0/8"),
            level: 0,
        },
    }
}

fn denied_sets_of(origin: &Row) -> Vec<String> {
    origin.texts("deny").iter().filter_map(|text| text.strip_prefix(SET_SCHEME)).map(str::to_owned).collect()
}

impl PartialEq for Rule {
    fn eq(&self, other: &Self) -> bool {
        (&self.when, &self.route) == (&other.when, &other.route)
    }
}

impl Eq for Rule {}
