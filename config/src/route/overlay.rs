//! How a rule's setting combines with that of its origin.

use std::collections::BTreeMap;
use std::time::Duration;

use super::values::SecretHeaders;
use crate::origin::CacheKeySpec;

pub(super) trait Overlay {
    fn overlaid(self, rule: Self) -> Self;
}

impl<T> Overlay for Option<T> {
    fn overlaid(self, rule: Self) -> Self {
        rule.or(self)
    }
}

/// Lifetimes by status code.
impl Overlay for BTreeMap<u16, Duration> {
    fn overlaid(mut self, rule: Self) -> Self {
        self.extend(rule);
        self
    }
}

/// Headers by name.
impl Overlay for BTreeMap<String, String> {
    fn overlaid(mut self, rule: Self) -> Self {
        self.retain(|name, _| !rule.keys().any(|other| other.eq_ignore_ascii_case(name)));
        self.extend(rule);
        self
    }
}

impl Overlay for SecretHeaders {
    fn overlaid(self, rule: Self) -> Self {
        Self(self.0.overlaid(rule.0))
    }
}

impl Overlay for CacheKeySpec {
    fn overlaid(self, rule: Self) -> Self {
        Self {
            scheme: rule.scheme.or(self.scheme),
            query: rule.query.or(self.query),
            sort: rule.sort.or(self.sort),
            cookies: rule.cookies.or(self.cookies),
            fields: rule.fields.or(self.fields),
            device: rule.device.or(self.device),
            languages: rule.languages.or(self.languages),
        }
    }
}
