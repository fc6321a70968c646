//! Parses the purge requests that CMS plugins send to Varnish, nginx and Fastly.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use http::header::CONTENT_LENGTH;
use http::request::Parts;
use http::{Method, Response, StatusCode};
use regex::Regex;

use super::decision::refused;
use super::head::{Headers, RequestHead};
use super::purge_expression::for_keys;
use super::purge_headers::{PurgeHeaders, TargetSyntax};
use super::purge_regex::{matches_all, prefix_of};
use super::refusal::{PURGES, RouteRefusal, refuse};
use super::{ErrorFormat, Origin, PurgeError, PurgeRights, Table};
use crate::body::ResponseBody;
use crate::cache::{PurgeBatch, PurgeWhat, UrlPattern};
use crate::client_info::ClientInfo;

/// A path with one of these is a regular expression, even without `X-Purge-Method`. W3 Total Cache purges its sitemaps that way.
const REGEX_SIGNS: [&str; 7] = [".*", ".+", "]*", "]+", r"\.", r"\d", r"\w"];

/// How a request asks for a purge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PurgeForm {
    /// A plain purge.
    Purge,
    /// A GET whose cache entry is purged first.
    Refresh,
}

/// The target of a purge request, before hosts are resolved.
pub(super) enum PurgeTarget {
    Everything,
    Tag(String),
    Url(String),
    Prefix(String),
    Pattern(UrlPattern),
}

impl Origin {
    /// Whether a GET or POST for this site is a purge.
    pub(crate) fn purge_form(&self, head: &RequestHead<'_>, client: impl FnOnce() -> IpAddr) -> Option<PurgeForm> {
        let (headers, purge) = (head.headers, &self.site.purge);
        let is_refresh = || headers.get("x-refresh").is_some() || headers.members("cache-control").any(|word| word == "no-cache");
        match *head.method {
            Method::POST => (purge.key.is_some() && headers.get("fastly-key").is_some()).then_some(PurgeForm::Purge),
            Method::GET => match below_purge_path(self, head.path_and_query().0) {
                Some(rest) => (!self.may_be_page(rest, headers) || self.accepts_purges_from(client(), headers)).then_some(PurgeForm::Purge),
                None => (purge.refresh && is_refresh() && self.may_purge(client())).then_some(PurgeForm::Refresh),
            },
            _ => None,
        }
    }

    /// Whether a GET below the purge path, from a client that may not purge, goes to the origin: a post may be named "purge". The others
    /// get 405, so that a plugin with the wrong address notices.
    fn may_be_page(&self, rest: &str, headers: Headers<'_>) -> bool {
        let has_purgers = !self.site.purge_clients.is_empty() || self.site.purge.key.is_some();
        !has_purgers || rest == "/" || headers.members("accept").any(|kind| kind.starts_with("text/html"))
    }
}

impl Table {
    /// The client's address, seen through trusted proxies.
    pub(crate) fn client_of(&self, headers: Headers<'_>, client_info: &ClientInfo) -> IpAddr {
        self.client_path(headers, client_info).address
    }

    /// Whether a request is a purge.
    pub(crate) fn purge_form(&self, head: &Parts, client_info: &ClientInfo) -> Option<PurgeForm> {
        if !matches!(head.method, Method::GET | Method::POST) {
            return PURGES.contains(&head.method.as_str()).then_some(PurgeForm::Purge);
        }
        if !self.has_plain_purges {
            return None;
        }
        let head = &RequestHead::of(head);
        self.origin_of(&self.host_of(head, client_info).ok()?.name)?.purge_form(head, || self.client_of(head.headers, client_info))
    }

    /// Parses a purge request. Its host selects the origin. If the host names this daemon instead, the purge applies to every origin that
    /// the sender may purge.
    ///
    /// # Errors
    /// The refusal: 405 for an unauthorized client, or 400 with a reason for a malformed request. The request never goes to an origin.
    pub fn purge_request(&self, head: &Parts, client_info: &ClientInfo) -> Result<PurgeBatch, Box<Response<ResponseBody>>> {
        let (client, headers) = (self.client_of(Headers::Map(&head.headers), client_info), &head.headers);
        let reject = |refusal, origin| Box::new(refused(refusal, origin, client, Headers::Map(headers)).response);
        let host = self.host_of(&RequestHead::of(head), client_info).map_err(|refusal| reject(refusal, None))?.name;
        let named = self.named_origin_of(&host);
        let origins = named
            .map_or(self.origins(), std::slice::from_ref)
            .iter()
            .filter(|origin| origin.accepts_purges_from(client, Headers::Map(headers)));
        let rights = PurgeRights::of(origins).ok_or_else(|| reject(RouteRefusal::Purge, named))?;
        self.read_purge(head, &host, &rights).map_err(|error| match error {
            PurgeError::Forbidden(_) => reject(RouteRefusal::Purge, named),
            error => {
                // Many plugins never read the response.
                tracing::warn!(%client, reason = ?error.to_string(), "refused a purge");
                Box::new(refuse(StatusCode::BAD_REQUEST, "bad-purge", &error.to_string(), ErrorFormat::Problem, None))
            }
        })
    }

    fn read_purge(&self, head: &Parts, host: &str, rights: &PurgeRights) -> Result<PurgeBatch, PurgeError> {
        let (method, target) = (head.method.as_str(), head.uri.path_and_query().map_or("/", |target| target.as_str()));
        let below = self.origin_of(host).and_then(|origin| below_purge_path(origin, target));
        let PurgeHeaders { mut targets, syntax, soft } = match method {
            // A refresh is an ordinary request, whose other headers are meant for the origin.
            "GET" if below.is_none() => {
                PurgeHeaders { targets: vec![PurgeTarget::Url(target.to_owned())], syntax: TargetSyntax::Url, soft: false }
            }
            _ => PurgeHeaders::read(method, &head.headers)?,
        };
        let is_hostless = |origin: &&Arc<Origin>| origin.site.purge.hostless || method == "URIBAN" && self.named_origin_of(host).is_none();
        let hostless = PurgeRights::of(rights.origins.iter().filter(is_hostless));
        if targets.is_empty() {
            check_target_suffices(head, target, hostless.is_some())?;
        }
        if targets.is_empty() || syntax == TargetSyntax::Regex {
            // `PURGE /purge/` may come from a plugin for nginx, or name a post.
            for target in below.into_iter().chain((below.is_none() || method != "GET").then_some(target)) {
                targets.extend(read_target(method, target, host, syntax));
            }
        }
        let soft = soft || matches!(method, "REFRESH" | "SOFTPURGE");
        match hostless.filter(|_| targets.iter().all(|target| matches!(target, PurgeTarget::Url(_)))) {
            Some(rights) => self.resolve_targets(on_all_hosts(targets, method, &rights), "", soft, &rights),
            None => self.resolve_targets(targets, host, soft, rights),
        }
    }

    /// URLs and prefixes are on `host`, or start with their own if that is empty.
    fn resolve_targets(&self, targets: Vec<PurgeTarget>, host: &str, soft: bool, rights: &PurgeRights) -> Result<PurgeBatch, PurgeError> {
        let (mut written, mut pattern) = (Vec::new(), None::<UrlPattern>);
        for target in targets {
            match target {
                PurgeTarget::Everything => written.push(PurgeWhat::All(true)),
                PurgeTarget::Tag(tag) => written.push(PurgeWhat::Tag(tag)),
                PurgeTarget::Url(url) => written.push(PurgeWhat::Url(format!("{host}{url}"))),
                PurgeTarget::Prefix(prefix) if prefix == "/" && self.origin_of(host).is_none() => written.push(PurgeWhat::All(true)),
                PurgeTarget::Prefix(prefix) => written.push(PurgeWhat::Prefix(format!("{host}{prefix}"))),
                PurgeTarget::Pattern(next) => pattern = Some(either(pattern, next)),
            }
        }
        let (prefixes, pattern) = pattern.map(|pattern| resolve_pattern(&pattern, rights)).transpose()?.unwrap_or_default();
        written.extend(prefixes);
        if written.contains(&PurgeWhat::All(true)) {
            return self.resolve_purge(vec![PurgeWhat::All(true)], soft, rights);
        }
        Ok(PurgeBatch { pattern, ..self.resolve_purge(written, soft, rights)? })
    }
}

/// The rest of the target after the origin's purge path.
fn below_purge_path<'a>(origin: &Origin, target: &'a str) -> Option<&'a str> {
    target.strip_prefix(origin.site.purge.path.as_deref()?).filter(|rest| rest.starts_with('/'))
}

/// Refuses a request without known headers whose target is only a placeholder. Shopware's `BAN /` does mean everything.
fn check_target_suffices(head: &Parts, target: &str, is_hostless: bool) -> Result<(), PurgeError> {
    let (method, has_body) = (head.method.as_str(), head.headers.get(CONTENT_LENGTH).is_some_and(|length| length != "0"));
    if matches!(method, "PURGEKEYS" | "PURGETAGS") || target == "/" && (method == "BAN" && !is_hostless || has_body) {
        let body = if has_body { "; the body is not read" } else { "" };
        return Err(PurgeError::Malformed(format!(
            "{method} needs the purge target in a header, such as Cache-Tags, X-Cache-Tags, xkey or X-Url{body}"
        )));
    }
    Ok(())
}

/// What a request target purges. Plugins do not escape URLs that they put into expressions, so a target may have several readings.
fn read_target(method: &str, target: &str, host: &str, syntax: TargetSyntax) -> Vec<PurgeTarget> {
    let path = target.split('?').next().unwrap_or_default();
    // Nginx Helper appends this to the site's URL.
    if method == "PURGE" && path.ends_with("/purgeall") {
        return vec![PurgeTarget::Everything];
    }
    let on_host = |path: &str| PurgeTarget::Pattern(UrlPattern { host: whole(host), path: format!("^{path}"), ..UrlPattern::default() });
    let glob = || on_host(&target.split('*').map(regex::escape).collect::<Vec<_>>().join(".*"));
    if syntax == TargetSyntax::Url && !REGEX_SIGNS.iter().any(|sign| path.contains(sign)) && !path.ends_with('$') {
        return vec![match target.split_once('*') {
            Some((prefix, "")) => PurgeTarget::Prefix(prefix.to_owned()),
            Some(_) if method == "BAN" || path.contains('*') => glob(),
            _ => PurgeTarget::Url(target.to_owned()),
        }];
    }
    let regex = if path.ends_with(".*") { path } else { target };
    if let Some(prefix) = prefix_of(regex) {
        return vec![PurgeTarget::Prefix(prefix)];
    }
    let literal = match regex.strip_suffix(".*").filter(|start| !start.contains(['*', '\\'])) {
        Some(start) => PurgeTarget::Prefix(start.to_owned()),
        None if syntax == TargetSyntax::Url && target.contains('*') => glob(),
        None => PurgeTarget::Url(target.to_owned()),
    };
    vec![literal, on_host(regex)]
}

/// A regular expression that matches exactly `text`.
fn whole(text: &str) -> String {
    format!("^{}$", regex::escape(text))
}

/// A pattern that matches at least what both match. A purge carries only one.
fn either(one: Option<UrlPattern>, other: UrlPattern) -> UrlPattern {
    let Some(one) = one else { return other };
    let join = |one: String, other: String| if one == other { one } else { format!("(?:{one})|(?:{other})") };
    UrlPattern {
        host: join(one.host, other.host),
        path: join(one.path, other.path),
        content_type: join(one.content_type, other.content_type),
    }
}

/// All hosts of these origins, or `None` if one is a wildcard.
fn hosts_of(rights: &PurgeRights) -> Option<Vec<&String>> {
    rights.origins.iter().flat_map(|origin| &origin.site.hosts).map(|host| (!host.starts_with('*')).then_some(host)).collect()
}

/// Puts the URLs of a request without a usable `Host` on all hosts.
fn on_all_hosts(targets: Vec<PurgeTarget>, method: &str, rights: &PurgeRights) -> Vec<PurgeTarget> {
    let anywhere = |path| vec![PurgeTarget::Pattern(UrlPattern { path, ..UrlPattern::default() })];
    let spread = |target| match (target, hosts_of(rights)) {
        (PurgeTarget::Url(url), _) if url == "/" => vec![PurgeTarget::Everything],
        // Shopware's Varnish configuration bans every URL that contains the target.
        (PurgeTarget::Url(url), _) if method == "BAN" => anywhere(regex::escape(&url)),
        (PurgeTarget::Url(url), Some(hosts)) => hosts.iter().map(|host| PurgeTarget::Url(format!("{host}{url}"))).collect(),
        (PurgeTarget::Url(url), None) => anywhere(format!(r"^{}(\?|$)", regex::escape(url.split('?').next().unwrap_or_default()))),
        (other, _) => vec![other],
    };
    targets.into_iter().flat_map(spread).collect()
}

/// Converts a pattern to prefixes if that is possible, and otherwise to a pattern over cache keys.
fn resolve_pattern(written: &UrlPattern, rights: &PurgeRights) -> Result<(Vec<PurgeWhat>, Option<UrlPattern>), PurgeError> {
    let unusable = |error: regex::Error| PurgeError::Malformed(format!("the pattern cannot be used: {error}"));
    written.compile().map_err(unusable)?;
    check_matches_paths(&written.path)?;
    let content_type = if matches_all(&written.content_type) { String::new() } else { format!("(?i){}", written.content_type) };
    let mut pattern = UrlPattern { host: host_expression(&written.host), path: String::new(), content_type };
    let matcher = pattern.compile().map_err(unusable)?;
    let hosts = hosts_of(rights).map(|hosts| hosts.into_iter().filter(|host| matcher.host.is_match(host.as_bytes())).collect::<Vec<_>>());
    let prefix = if matches_all(&written.path) { Some("/".to_owned()) } else { written.path.strip_prefix('^').and_then(prefix_of) };
    match (prefix.filter(|_| pattern.content_type.is_empty()), hosts) {
        (Some(prefix), _) if prefix == "/" && pattern.host.is_empty() => return Ok((vec![PurgeWhat::All(true)], None)),
        (_, Some(hosts)) if hosts.is_empty() => return Err(PurgeError::UnknownHost(written.host.clone())),
        (Some(prefix), Some(hosts)) => return Ok((hosts.iter().map(|host| PurgeWhat::Prefix(format!("{host}{prefix}"))).collect(), None)),
        _ => {}
    }
    // If the rewritten expression is too large, every path is purged.
    let path = for_keys(&written.path, &rights.query_recipes());
    let compiles = |path: &String| UrlPattern { path: path.clone(), ..UrlPattern::default() }.compile().is_ok();
    pattern.path = path.filter(compiles).unwrap_or_else(|| ".*".to_owned());
    Ok((Vec::new(), Some(pattern)))
}

/// Refuses an expression that is written for whole URLs or relative paths, because it would match nothing.
fn check_matches_paths(expression: &str) -> Result<(), PurgeError> {
    static NOT_A_PATH: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"^(?:\^?\(?https?\??\\?:|\^[a-zA-Z0-9]{2}[^|]*$)").expect("a valid expression"));
    if NOT_A_PATH.is_match(expression) {
        return Err(PurgeError::Malformed(format!("{expression:?} matches no path; write it for path and query, as in `^/news/`")));
    }
    Ok(())
}

/// Keys have their host in lower case and without a port.
fn host_expression(written: &str) -> String {
    static PORT: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"([^?\\:])\\?:[0-9]+([$|)]|$)").expect("a valid expression"));
    if matches_all(written) { String::new() } else { format!("(?i){}", PORT.replace_all(written, "${1}${2}")) }
}
