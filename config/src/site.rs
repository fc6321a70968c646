//! The validated settings of the sites behind the caching proxy: `[[origin]]` in the cluster file.

use std::collections::BTreeMap;

use crate::access::ClientCertificateSpec;
use crate::acme::SiteAcmeSpec;
use crate::origin::{CacheProfile, HealthSpec, Isolation, PurgeSpec, TransferSpec, UpstreamSpec};
use crate::route::RouteSettings;

/// One `[[origin]]` of the cluster file, with its preset expanded.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Site {
    /// The name in logs and metrics. Defaults to the first host.
    pub name: String,
    /// The hosts that it serves: exact names, `*.example.org`, or `*` for any host that no other origin has.
    pub hosts: Vec<String>,
    /// The defaults for what is cached.
    pub profile: CacheProfile,
    /// Where requests go.
    pub upstreams: Vec<UpstreamSpec>,
    /// Timeouts, retries, load balancing and TLS for the upstreams.
    pub transfer: TransferSpec,
    /// Active health checks. With `None`, failures are detected only from client requests.
    pub health: Option<HealthSpec>,
    /// The settings that apply unless a rule overrides them.
    pub route: RouteSettings,
    /// Rules in order. The first that matches is applied on top of `route`.
    pub rules: Vec<Rule>,
    /// The HTML of custom error pages, by status (`"502"`) or class (`"5xx"`).
    pub errors: BTreeMap<String, String>,
    /// Maintenance mode: every client outside `maintenance_allow` gets 503 with the error page for it.
    pub maintenance: bool,
    /// Address ranges that are exempt from maintenance mode.
    pub maintenance_allow: Vec<String>,
    /// Clients that may purge with `PURGE`: ranges of addresses.
    pub purge_clients: Vec<String>,
    /// How its CMS purges.
    pub purge: PurgeSpec,
    /// What a daemon does while it may have missed purges.
    pub isolation: Isolation,
    /// Clients that get 403: ranges of addresses.
    pub deny: Vec<String>,
    /// Sets in the key-value store that hold more denied addresses, each as `namespace/key`.
    pub deny_sets: Vec<String>,
    /// `acme`, if it is on.
    pub acme: Option<SiteAcmeSpec>,
    /// `client_certificates`.
    pub client_certificates: Option<ClientCertificateSpec>,
}

/// A rule: its conditions, and the settings that it overrides. Equality ignores the line number.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Rule {
    /// The line in its file, for messages.
    pub line: Option<usize>,
    /// The conditions, which must all match.
    pub when: Conditions,
    /// What it changes.
    pub route: RouteSettings,
}

impl PartialEq for Rule {
    fn eq(&self, other: &Self) -> bool {
        (&self.when, &self.route) == (&other.when, &other.route)
    }
}

impl Eq for Rule {}

/// The conditions of a rule. An empty condition matches every request. Patterns are globs, or regular expressions after `re:`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Conditions {
    /// One of these paths.
    pub path: Vec<String>,
    /// One of these methods.
    pub method: Vec<String>,
    /// Each of these headers is present with a matching value.
    pub fields: BTreeMap<String, String>,
    /// One of these cookies (globs) is present.
    pub cookie: Vec<String>,
    /// One of these query parameters (globs) is present.
    pub query: Vec<String>,
    /// The client's address is in one of these ranges.
    pub client: Vec<String>,
    /// Each of these cookies is present with a matching value.
    pub cookie_values: BTreeMap<String, String>,
    /// Each of these query parameters is present with a matching value.
    pub query_values: BTreeMap<String, String>,
    /// `scheme`: whether the client uses HTTPS.
    pub is_https: Option<bool>,
}
