//! A route's settings and their effect on one request, in words.

use std::collections::BTreeMap;

use http::header::{AUTHORIZATION, COOKIE};
use http::{HeaderMap, StatusCode};
use isochrone_config::{EsiMode, RouteSettings};

use crate::redaction::shown;
use crate::route::store_guards::StoreGuards;
use crate::route::visible_headers::cookie_name;
use crate::route::{Origin, RoutedRequest, Upgrade};

impl Origin {
    /// A rule's number, and its line in the cluster file.
    pub(crate) fn rule_name(&self, rule: usize) -> String {
        super::rule_name(self, Some(rule))
    }
}

impl RoutedRequest {
    /// The settings of its route.
    fn route_settings(&self) -> RouteSettings {
        self.origin.rules.settings(&self.origin.site, self.rule)
    }

    /// The settings that [`crate::route::Policy`] does not hold, one per line, as the cluster file spells them.
    pub(super) fn describe_extensions(&self) -> Vec<String> {
        let spec = self.route_settings();
        let list = |names: &Option<Vec<String>>| names.as_ref().filter(|names| !names.is_empty()).map(|names| names.join(", "));
        let table = |patterns: &Option<BTreeMap<String, String>>| {
            list(&patterns.as_ref().map(|patterns| patterns.iter().map(|(name, pattern)| format!("{name} = {pattern:?}")).collect()))
        };
        let word = |is_set: bool, word: &str| is_set.then(|| word.to_owned());
        let settings = [
            ("access", self.access().map(|access| format!("{}, which this explanation does not check", access.name()))),
            ("client_certificates", word(self.origin.client_certificates().is_some(), "required")),
            ("upstreams", list(&spec.backend.upstreams.as_ref().map(|all| all.iter().map(|upstream| upstream.url.clone()).collect()))),
            ("request.body_bytes", spec.body_bytes.map(|bytes| bytes.to_string())),
            ("cache.ignore_vary", list(&spec.ignore_vary)),
            ("cors.origins", list(&spec.cors.as_ref().map(|cors| cors.origins.clone()))),
            ("bypass.cookies", list(&spec.bypass_cookies)),
            ("key.cookies", list(&spec.key.cookies).or_else(|| word(spec.key.cookies.is_some(), "none"))),
            ("key.other_cookies", word(spec.forward_cookies == Some(true), "forward")),
            ("key.drop_cookies", list(&spec.drop_cookies)),
            ("key.variant_query", list(&spec.variant_query)),
            ("cache.statuses", list(&spec.statuses.as_ref().map(|statuses| statuses.iter().map(u16::to_string).collect()))),
            ("cache.store_if", table(&spec.store_if)),
            ("cache.store_unless", table(&spec.store_unless)),
            ("cache.echoed_headers", list(&spec.echoed_headers)),
            ("cache.browsers", word(self.settings.is_browser_no_store, "no-store")),
            ("stale.despite_s_maxage", word(self.settings.is_stale_despite_s_maxage, "true")),
            ("esi.mode", word(self.esi().is_some(), if spec.esi == Some(EsiMode::Always) { "always" } else { "on" })),
            ("esi.timeout", self.esi().map(|esi| format!("{:?}", esi.timeout))),
        ];
        settings.into_iter().filter_map(|(name, value)| Some(format!("{name}: {}", value?))).collect()
    }

    /// Whether the `key` settings replace a request header with one of few values.
    pub(crate) fn is_reduced_by_key(&self, name: &str) -> bool {
        self.settings.recipe.replaces(name)
    }

    /// Why the request does not use the cache. `sent` are the client's headers.
    pub(crate) fn bypass_reason(&self, sent: &HeaderMap) -> Option<String> {
        let cookies = sent.get_all(COOKIE).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let mut names = cookies.map(|cookie| cookie_name(cookie).trim_ascii());
        let reason = match () {
            () if self.uses_cache => return None,
            () if self.settings.respond.is_some() => "the route has `respond`",
            () if !self.policy.is_cached => "the route has `cache = \"off\"`",
            () if self.upgrade != Upgrade::None => "the request asks for a protocol upgrade",
            () if self.origin.site.maintenance => "the site is in maintenance mode",
            () if sent.contains_key(AUTHORIZATION) && !self.settings.caches_authorized => "the request has `Authorization`",
            () => match names.find(|name| self.settings.bypass.matches(name)) {
                Some(name) => return Some(format!("the cookie `{}` is in `bypass.cookies`", shown(&String::from_utf8_lossy(name)))),
                None => "the path or a repeated value is ambiguous, or the connection is authenticated with NTLM or Negotiate",
            },
        };
        Some(reason.to_owned())
    }

    /// Which part of [`RoutedRequest::check_storing`] rejects a response, and what to change.
    pub(crate) fn storing_obstacle(&self, status: StatusCode, response: &HeaderMap) -> Option<(&'static str, &'static str)> {
        if self.settings.recipe.cookies.changes_key(&self.head.headers, response) {
            return Some((
                "the response gives a cookie of `key.cookies` another value than the request had",
                "nothing; the client's next request has the new cookie, and its response can be stored",
            ));
        }
        let spec = self.route_settings();
        let fails = |copy: &dyn Fn(&mut RouteSettings)| {
            let mut one = RouteSettings::default();
            copy(&mut one);
            StoreGuards::new(&one, &mut drop).check(&self.head.headers, status, response).is_err()
        };
        Some(match () {
            () if fails(&|one| one.statuses.clone_from(&spec.statuses)) => {
                ("the status is not in `cache.statuses`", "add the status to `cache.statuses`")
            }
            () if fails(&|one| one.store_if.clone_from(&spec.store_if)) => {
                ("the response lacks a header that `cache.store_if` requires", "have the origin send it, or change `cache.store_if`")
            }
            () if fails(&|one| one.store_unless.clone_from(&spec.store_unless)) => {
                ("a response header matches `cache.store_unless`", "have the origin leave it out, or change `cache.store_unless`")
            }
            () if fails(&|one| one.echoed_headers.clone_from(&spec.echoed_headers)) => (
                "the response does not repeat a request header of `cache.echoed_headers`",
                "send the value that the origin responds with, or change `cache.echoed_headers`",
            ),
            () => return None,
        })
    }
}
