//! A route's conditions for storing a response, on top of those of RFC 9111.

use std::collections::BTreeMap;

use http::{HeaderMap, HeaderName, StatusCode};
use isochrone_config::RouteSettings;
use isochrone_freshness::NotStored;

use super::pattern::RulePattern;

/// `cache.statuses`, `cache.store_if`, `cache.store_unless` and `cache.echoed_headers`.
#[derive(Debug)]
pub(super) struct StoreGuards {
    statuses: Vec<u16>,
    required: Vec<(HeaderName, RulePattern)>,
    forbidden: Vec<(HeaderName, RulePattern)>,
    echoed: Vec<HeaderName>,
}

impl StoreGuards {
    /// Invalid settings are reported to `report` and left out.
    pub(super) fn new(spec: &RouteSettings, report: &mut impl FnMut(String)) -> Self {
        let none = BTreeMap::new();
        Self {
            statuses: spec.statuses.clone().unwrap_or_default(),
            required: super::pattern::header_patterns(spec.store_if.as_ref().unwrap_or(&none), report),
            forbidden: super::pattern::header_patterns(spec.store_unless.as_ref().unwrap_or(&none), report),
            echoed: super::pattern::header_names(spec.echoed_headers.iter().flatten(), report),
        }
    }

    /// Checks a response. A 304 updates a response that has passed, so it need not repeat the required headers.
    pub(super) fn check(&self, request: &HeaderMap, status: StatusCode, response: &HeaderMap) -> Result<(), NotStored> {
        let is_update = status == StatusCode::NOT_MODIFIED;
        let has =
            |(name, pattern): &(HeaderName, RulePattern)| response.get_all(name).iter().any(|value| pattern.matches(value.as_bytes()));
        let is_echoed = |name: &HeaderName| !request.contains_key(name) || request.get_all(name) == response.get_all(name);
        if !is_update && !self.statuses.is_empty() && !self.statuses.contains(&status.as_u16()) {
            return Err(NotStored::Status);
        }
        let passes = (is_update || self.required.iter().all(has)) && !self.forbidden.iter().any(has) && self.echoed.iter().all(is_echoed);
        if passes { Ok(()) } else { Err(NotStored::Rule) }
    }
}
