//! A compiled, active origin.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Response, StatusCode};
use isochrone_config::{OriginSpec, Site, SiteAcmeSpec};
use xxhash_rust::xxh3::xxh3_64;

use super::backend::Backends;
use super::compiled::CompiledRoute;
use super::headers::{is_impersonal, is_same_variable};
use super::ranges::AddressSet;
use super::refusal::{ErrorFormat, refuse, token_of};
use super::rule_warnings::{RuleWarning, site_warnings};
use super::rules::CompiledConditions;
use super::site_rules::SiteRules;
use super::table::TableError;
use crate::body::ResponseBody;
use crate::cache::OriginId;
use crate::deprecated::released_form;
use crate::planted::PlantedBug;

/// A compiled, active origin.
#[derive(Debug, Clone)]
pub struct Origin {
    /// Its name in logs and metrics.
    pub name: Arc<str>,
    /// A part of its settings. [`Origin::site`] has all of them.
    pub spec: OriginSpec,
    /// What it was compiled from.
    pub(crate) site: Arc<Site>,
    pub(crate) backends: Backends,
    /// How many lines it has moved down in the active file.
    pub(super) line_shift: Arc<AtomicIsize>,
    /// The id stored with its cached responses.
    pub id: OriginId,
    /// A hash of all its settings. Daemons share responses only if it is equal.
    pub(super) settings: u64,
    /// Clients that get 403, in addition to those in its sets.
    pub(crate) denied: AddressSet,
    pub(super) rules: Arc<SiteRules>,
    /// Whether its cacheable routes differ in [`CompiledRoute::fingerprint`].
    has_differing_routes: bool,
    /// Whether its settings give a URL more cache keys than one per scheme.
    pub(crate) has_key_parts: bool,
    /// Whether one of its rules is part of cache keys.
    pub(crate) has_keyed_rule: bool,
    rule_warnings: Vec<(Option<usize>, RuleWarning)>,
    /// The headers that tell the origin who a client is, on any of its routes. No client may send them.
    identity_headers: Vec<HeaderName>,
    /// The CA file for client certificates, and the header for their subject.
    client_certificates: Option<(Arc<str>, Option<HeaderName>)>,
    pub(crate) redirects_to_https: bool,
    pages: Vec<(StatusRange, Bytes)>,
    maintenance_allow: AddressSet,
    purge_clients: AddressSet,
    /// Whether clients in private networks may purge its entries.
    pub(super) allows_private_purges: bool,
}

/// A single status, or a class identified by its first status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StatusRange {
    One(u16),
    Class(u16),
}

/// The hash that a daemon and its home compare. With different settings, a request could go in a circle between them.
fn settings_hash(site: &Site, rules: &SiteRules) -> u64 {
    let mut without_lines = site.clone();
    without_lines.rules.iter_mut().for_each(|rule| rule.line = None);
    // These cover the secret values that `Debug` leaves out.
    let fingerprints: Vec<_> = rules.routes().map(|route| route.fingerprint).collect();
    xxh3_64(format!("{without_lines:?}{fingerprints:?}").as_bytes())
}

impl Origin {
    /// Compiles an origin, and adds its errors to `errors`. It shares the routes and rules of `twin`, which must have compiled without
    /// errors, and for which [`Origin::routes_like`] must hold.
    pub(super) fn new(site: &Arc<Site>, twin: Option<&Self>, purge_clients: &AddressSet, errors: &mut Vec<TableError>) -> Self {
        let mut general = Vec::new();
        let rules = twin.map_or_else(|| Arc::new(SiteRules::new(site, &mut general, errors)), |twin| twin.rules.clone());
        let mut report = |reason: String| general.push(reason);
        let backends = Backends::new(site, &rules, &mut report);
        let pages = pages(&site.errors, &mut report);
        let maintenance_allow = AddressSet::parse(&site.maintenance_allow, &mut report);
        let purge_clients = purge_clients.joined(&AddressSet::parse(&site.purge_clients, &mut report));
        let denied = AddressSet::parse(&site.deny, &mut report);
        let client_certificates = (site.client_certificates.as_ref())
            .map(|spec| (spec.ca.as_str().into(), super::pattern::header_names(spec.subject_header.iter(), &mut report).pop()));
        errors.extend(general.into_iter().map(|reason| TableError::error(&site.name, None, reason)));
        let cached = || rules.routes().filter(|route| route.policy.is_cached);
        let has_differing_routes = cached().zip(cached().skip(1)).any(|(one, next)| one.fingerprint != next.fingerprint);
        let has_keyed_rule = has_differing_routes && rules.conditions.as_slice().iter().any(CompiledConditions::is_conditional);
        let access = || rules.routes().filter_map(|route| route.access.as_ref());
        let subject_header = client_certificates.as_ref().and_then(|(_, header)| header.clone());
        let has_identities = subject_header.is_some() || access().any(|access| access.has_identities());
        let mut identity_headers: Vec<_> = access().flat_map(|access| &access.headers).cloned().chain(subject_header).collect();
        identity_headers.dedup();
        let spec = released_form(site);
        let settings = settings_hash(site, &rules);
        Self {
            identity_headers,
            client_certificates,
            redirects_to_https: site.acme.as_ref().is_some_and(|acme| acme.redirect),
            has_differing_routes,
            has_keyed_rule,
            has_key_parts: has_keyed_rule || has_identities || cached().any(|route| route.recipe.adds_parts()),
            rule_warnings: twin.map_or_else(|| site_warnings(site, &rules), |twin| twin.rule_warnings.clone()),
            name: site.name.as_str().into(),
            spec,
            backends,
            site: site.clone(),
            line_shift: Arc::default(),
            id: OriginId::of(&site.name),
            settings,
            denied,
            rules,
            pages,
            maintenance_allow,
            allows_private_purges: purge_clients.has_private(),
            purge_clients,
        }
    }

    /// Whether `site` compiles to the same routes and rules.
    pub(super) fn routes_like(&self, site: &Site) -> bool {
        self.site.profile == site.profile && self.site.route == site.route && self.site.rules == site.rules
    }

    /// This site with the line numbers of `site`, if it has the same settings. Nothing is compiled again.
    pub(super) fn reuse(self: &Arc<Self>, site: &Arc<Site>) -> Option<Arc<Self>> {
        // Equality ignores line numbers.
        (self.site == *site).then(|| match self.site.rules.iter().map(|rule| rule.line).eq(site.rules.iter().map(|rule| rule.line)) {
            true => self.clone(),
            false => Arc::new(Self { spec: released_form(site), site: site.clone(), line_shift: Arc::default(), ..Self::clone(self) }),
        })
    }

    /// The line of a rule in the active file.
    pub(super) fn rule_line(&self, rule: usize) -> Option<usize> {
        Some(self.site.rules[rule].line?.saturating_add_signed(self.line_shift.load(Ordering::Relaxed)))
    }

    /// The warnings about its rules, for a file in which the site has moved by `line_shift`.
    pub(super) fn warnings(&self, line_shift: isize) -> impl Iterator<Item = TableError> {
        self.rule_warnings.iter().map(move |(index, warning)| {
            let line = |rule: usize| Some(self.site.rules[rule].line?.saturating_add_signed(line_shift));
            let name =
                |earlier: usize| line(earlier).map_or_else(|| format!("rule {}", earlier + 1), |line| format!("the rule on line {line}"));
            TableError { is_warning: true, ..TableError::error(&self.name, index.and_then(line), warning.describe(name)) }
        })
    }

    /// What a rule adds to the cache key. A rule that matches only some requests for a URL must not share entries with the others (I2).
    pub(super) fn rule_key_part(&self, rule: Option<usize>) -> Option<u64> {
        let rule = rule.filter(|rule| self.has_differing_routes && self.rules.conditions.as_slice()[*rule].is_conditional())?;
        Some(self.rules.route(Some(rule)).fingerprint)
    }

    /// The file with the CAs whose client certificates it requires, and the upstream header for their subject.
    pub(crate) fn client_certificates(&self) -> Option<(&Arc<str>, Option<&HeaderName>)> {
        self.client_certificates.as_ref().map(|(ca, header)| (ca, header.as_ref()))
    }

    /// Whether the requests of a rule appear in the access log.
    pub(crate) fn is_logged(&self, rule: Option<usize>) -> bool {
        rule.and_then(|rule| self.rules.rules.get(rule)).map_or(&self.rules.base, |rule| &rule.route).is_logged
    }

    /// Its settings.
    #[must_use]
    pub fn site(&self) -> &Site {
        &self.site
    }

    /// Its `acme` settings.
    #[must_use]
    pub fn acme(&self) -> Option<&SiteAcmeSpec> {
        self.site.acme.as_ref()
    }

    /// Whether `client` may purge its entries. It is the address that trusted proxies report, never a proxy's own.
    #[must_use]
    pub fn may_purge(&self, client: IpAddr) -> bool {
        self.purge_clients.contains(client)
    }

    /// Whether maintenance mode blocks `client`.
    pub(super) fn is_in_maintenance_for(&self, client: IpAddr) -> bool {
        self.site.maintenance && !self.maintenance_allow.contains(client)
    }

    /// Builds an error response: the site's own page for `status`, or a JSON problem. Clients see `detail`, so it must name nothing
    /// internal.
    #[must_use]
    pub fn fail(&self, status: StatusCode, detail: &str, form: ErrorFormat) -> Response<ResponseBody> {
        self.refuse(status, &token_of(status), detail, form)
    }

    pub(super) fn refuse(&self, status: StatusCode, token: &str, detail: &str, form: ErrorFormat) -> Response<ResponseBody> {
        let code = status.as_u16();
        let page = |range| self.pages.iter().find(|(named, _)| *named == range).map(|(_, page)| page);
        refuse(status, token, detail, form, page(StatusRange::One(code)).or_else(|| page(StatusRange::Class(code / 100))))
    }

    /// Whether a client's header is removed, because the origin could take it for one that the proxy vouches for (I8).
    pub(super) fn is_reserved_header(&self, route: &CompiledRoute, name: &str) -> bool {
        self.identity_headers.iter().any(|own| is_same_variable(own.as_str(), name)) || route.is_alias(name)
    }

    pub(super) fn remove_reserved_headers(&self, route: &CompiledRoute, headers: &mut HeaderMap) {
        if self.identity_headers.is_empty() && route.named_headers.is_empty() {
            return;
        }
        while let Some(name) = headers.keys().find(|name| self.is_reserved_header(route, name.as_str())).cloned() {
            headers.remove(name);
        }
    }

    /// Whether a request header could name a user without being part of the cache key. Cookies and `Authorization` have rules of their own.
    pub(super) fn is_unknown_header(&self, route: &CompiledRoute, name: &str) -> bool {
        let is_known = is_impersonal(name)
            || matches!(name, "cookie" | "authorization")
            || route.recipe.replaces(name)
            || route.recipe.headers.iter().chain(&self.identity_headers).any(|keyed| keyed == name)
            || route.request_headers.iter().any(|(set, _)| set == name);
        !is_known && !PlantedBug::UnknownHeadersIgnored.is_planted()
    }
}

fn pages(errors: &BTreeMap<String, String>, report: &mut impl FnMut(String)) -> Vec<(StatusRange, Bytes)> {
    let mut pages = Vec::new();
    for (status, page) in errors {
        let range = match status.strip_suffix("xx") {
            Some(class) => class.parse().ok().filter(|class| matches!(class, 4 | 5)).map(StatusRange::Class),
            None => status.parse().ok().filter(|status| (400..600).contains(status)).map(StatusRange::One),
        };
        match range {
            Some(range) => pages.push((range, Bytes::from(page.clone()))),
            None => report(format!("`{status}` is neither a status, such as 502, nor a class: 4xx or 5xx")),
        }
    }
    pages
}
