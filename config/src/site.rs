//! A site's complete settings.
//!
//! Callers may build [`OriginSpec`] and [`crate::RouteSpec`] field by field, so those structs cannot grow. New settings go into the
//! non-exhaustive structs here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::access::{AccessSpec, ClientCertificateSpec, CorsSpec};
use crate::acme::SiteAcmeSpec;
use crate::origin::{OriginSpec, RouteSpec, RuleSpec};

/// One `[[origin]]` of the cluster file, with its preset expanded.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct SiteSpec {
    /// Hosts, upstreams, rules and most settings.
    pub origin: OriginSpec,
    /// The further settings of `origin.route`.
    pub route: RouteExtensions,
    /// The further settings of each of `origin.rules`, in the same order. Missing entries set nothing.
    pub rules: Vec<RouteExtensions>,
    /// `acme`, if it is on.
    pub acme: Option<SiteAcmeSpec>,
    /// `client_certificates`.
    pub client_certificates: Option<ClientCertificateSpec>,
}

impl SiteSpec {
    /// `origin` on its own. It cannot express access control, so it refuses the requests that would need credentials.
    pub(crate) fn closed_origin(&self) -> OriginSpec {
        let needs_credentials = |route: &RouteExtensions| route.access.as_ref().map(|access| access.method.is_some());
        let is_site_protected = needs_credentials(&self.route) == Some(true);
        let mut origin = self.origin.clone();
        for (rule, extensions) in origin.rules.iter_mut().zip(&self.rules) {
            if needs_credentials(extensions).unwrap_or(is_site_protected) {
                rule.route.respond.get_or_insert(403);
            }
        }
        if self.client_certificates.is_some() {
            origin.route.respond.get_or_insert(403);
        } else if is_site_protected {
            origin.rules.push(RuleSpec { route: RouteSpec { respond: Some(403), ..RouteSpec::default() }, ..RuleSpec::default() });
        }
        origin
    }

    /// Sites that have no further settings.
    #[must_use]
    pub fn of_origins(origins: &[OriginSpec]) -> Vec<Arc<Self>> {
        origins.iter().map(|origin| Arc::new(origin.clone().into())).collect()
    }
}

/// A site without further settings.
impl From<OriginSpec> for SiteSpec {
    fn from(origin: OriginSpec) -> Self {
        Self { origin, ..Self::default() }
    }
}

/// A site whose settings may be shared with earlier versions of the file. Its rules keep the line numbers that they were parsed with, so
/// inserting a line does not copy every site below it. Equality ignores line numbers.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct SharedSite {
    /// The settings.
    pub spec: Arc<SiteSpec>,
    /// How many lines the site has moved down since it was parsed.
    pub line_shift: isize,
}

impl SharedSite {
    /// The settings with the current line numbers.
    pub(crate) fn with_current_lines(&self) -> Arc<SiteSpec> {
        let mut spec = Arc::clone(&self.spec);
        // Only the site's own rules have lines, and they come before a preset's.
        if self.line_shift != 0 && spec.origin.rules.first().is_some_and(|rule| rule.line.is_some()) {
            for rule in &mut Arc::make_mut(&mut spec).origin.rules {
                rule.line = rule.line.map(|line| line.saturating_add_signed(self.line_shift));
            }
        }
        spec
    }
}

impl From<Arc<SiteSpec>> for SharedSite {
    fn from(spec: Arc<SiteSpec>) -> Self {
        Self { spec, line_shift: 0 }
    }
}

impl PartialEq for SharedSite {
    fn eq(&self, other: &Self) -> bool {
        self.spec == other.spec
    }
}

impl Eq for SharedSite {}

/// The settings for request handling that are not in [`crate::RouteSpec`]. In a rule, `None` inherits the origin's setting.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RouteExtensions {
    /// `key.other_cookies`: whether the origin also gets the cookies that `key.cookies` does not name.
    pub forward_cookies: Option<bool>,
    /// `key.drop_cookies`: cookies (globs) that are removed from cacheable requests.
    pub drop_cookies: Option<Vec<String>>,
    /// `key.variant_query`: parameters (globs) that select a variant of a URL, and are purged with it.
    pub variant_query: Option<Vec<String>>,
    /// `cache.statuses`: the only status codes that are stored. Empty for no restriction.
    pub statuses: Option<Vec<u16>>,
    /// `cache.store_if`: headers, each with a pattern, that a stored response must all have.
    pub store_if: Option<BTreeMap<String, String>>,
    /// `cache.store_unless`: headers, each with a pattern, any of which prevents storing.
    pub store_unless: Option<BTreeMap<String, String>>,
    /// `cache.echoed_headers`: request headers that a stored response must repeat with the same value.
    pub echoed_headers: Option<Vec<String>>,
    /// `cache.browsers`: whether browsers are told not to store responses.
    pub browser_no_store: Option<bool>,
    /// `stale.despite_s_maxage`: whether the stale windows also apply to responses with `s-maxage`.
    pub stale_despite_s_maxage: Option<bool>,
    /// `esi.mode`.
    pub esi: Option<EsiMode>,
    /// `esi.timeout`: how long one include may take.
    pub esi_timeout: Option<Duration>,
    /// `access`.
    pub access: Option<Arc<AccessSpec>>,
    /// `cors`.
    pub cors: Option<Arc<CorsSpec>>,
    /// The headers that `security_headers` stands for, with their names in lower case.
    pub security_headers: Option<Arc<BTreeMap<String, String>>>,
}

impl RouteExtensions {
    /// These settings, overridden by those of a rule.
    #[must_use]
    pub fn overlay(&self, rule: &Self) -> Self {
        let (base, rule) = (self.clone(), rule.clone());
        Self {
            forward_cookies: rule.forward_cookies.or(base.forward_cookies),
            drop_cookies: rule.drop_cookies.or(base.drop_cookies),
            variant_query: rule.variant_query.or(base.variant_query),
            statuses: rule.statuses.or(base.statuses),
            store_if: rule.store_if.or(base.store_if),
            store_unless: rule.store_unless.or(base.store_unless),
            echoed_headers: rule.echoed_headers.or(base.echoed_headers),
            browser_no_store: rule.browser_no_store.or(base.browser_no_store),
            stale_despite_s_maxage: rule.stale_despite_s_maxage.or(base.stale_despite_s_maxage),
            esi: rule.esi.or(base.esi),
            esi_timeout: rule.esi_timeout.or(base.esi_timeout),
            access: rule.access.or(base.access),
            cors: rule.cors.or(base.cors),
            security_headers: rule.security_headers.or(base.security_headers),
        }
    }
}

/// Which responses are searched for Edge Side Includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum EsiMode {
    /// None.
    #[default]
    Off,
    /// Those with `Surrogate-Control: content="ESI/1.0"`.
    On,
    /// Those, and all HTML responses.
    Always,
}
