//! Where a site's requests go: its own upstreams, and those of its rules.

use std::collections::BTreeMap;

use http::HeaderValue;
use isochrone_config::{BackendSettings, Site};

use super::host::RequestHost;
use super::public_path::InnerAddresses;
use super::site_rules::SiteRules;
use crate::upstream::PoolSpec;

/// Upstreams, with the `Host` and the timeouts for them.
#[derive(Debug, Clone)]
pub(crate) struct Backend {
    pub(crate) pool: PoolSpec,
    pub(super) inner: InnerAddresses,
    /// The `Host` that upstreams get instead of the client's.
    pub(super) host: Option<HeaderValue>,
}

impl Backend {
    fn new(site: &Site, rule: &BackendSettings, report: &mut impl FnMut(String)) -> Self {
        let mut pool = PoolSpec::of(site);
        if let Some(upstreams) = &rule.upstreams {
            pool.upstreams.clone_from(upstreams);
        }
        if rule.upstreams.is_some() || rule.health.is_some() {
            pool.health.clone_from(&rule.health);
            pool.host = rule.host.clone().or(pool.host);
        }
        let transfer = &mut pool.transfer;
        transfer.host = rule.host.clone().or(transfer.host.take());
        transfer.connect_timeout = rule.connect_timeout.unwrap_or(transfer.connect_timeout);
        transfer.first_byte_timeout = rule.first_byte_timeout.unwrap_or(transfer.first_byte_timeout);
        transfer.between_bytes_timeout = rule.between_bytes_timeout.unwrap_or(transfer.between_bytes_timeout);
        let host = pool.transfer.host.as_deref();
        Self { inner: InnerAddresses::of(&pool.upstreams, host), host: host.and_then(|text| host_header(text, report)), pool }
    }
}

fn host_header(text: &str, report: &mut impl FnMut(String)) -> Option<HeaderValue> {
    let value = HeaderValue::from_str(text).ok().filter(|value| RequestHost::parse(value.as_bytes()).is_some());
    if value.is_none() {
        report(format!("`{text}` is not a valid Host header for an upstream"));
    }
    value
}

/// The backends of one site.
#[derive(Debug, Clone)]
pub(crate) struct Backends {
    own: Backend,
    /// By the index of each rule that overrides something.
    of_rules: BTreeMap<usize, Box<Backend>>,
}

impl Backends {
    pub(super) fn new(site: &Site, rules: &SiteRules, report: &mut impl FnMut(String)) -> Self {
        let mut of_rules = BTreeMap::new();
        for (index, rule) in rules.rules.iter().enumerate() {
            if rule.backend != BackendSettings::default() {
                of_rules.insert(index, Box::new(Backend::new(site, &rule.backend, report)));
            }
        }
        Self { own: Backend::new(site, &BackendSettings::default(), report), of_rules }
    }

    /// The backend of a rule, or the site's own for `None`.
    pub(crate) fn of(&self, rule: Option<usize>) -> &Backend {
        rule.and_then(|rule| self.of_rules.get(&rule)).map_or(&self.own, Box::as_ref)
    }

    /// The pools of all backends, the site's own first.
    pub(crate) fn pools(&self) -> impl Iterator<Item = &PoolSpec> {
        std::iter::once(&self.own.pool).chain(self.of_rules.values().map(|backend| &backend.pool))
    }
}
