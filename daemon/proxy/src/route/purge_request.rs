//! Parses the purge requests that CMS plugins send to Varnish, nginx and Fastly.

use std::net::IpAddr;
use std::sync::Arc;

use http::request::Parts;
use http::{HeaderMap, Method, Response, StatusCode};

use super::decision::refused;
use super::head::{Headers, RequestHead};
use super::purge_regex::{matches_all, prefix_of, tags_of};
use super::refusal::{PURGES, RouteRefusal, refuse};
use super::{ErrorFormat, Origin, PurgeError, PurgeRights, Table};
use crate::body::ResponseBody;
use crate::cache::{PurgeBatch, PurgeWhat, UrlPattern, typo3_tag};
use crate::client_info::ClientInfo;

/// Headers with tags separated by spaces or commas.
const TAG_LISTS: [&str; 6] = ["xkey", "xkey-purge", "xkey-softpurge", "surrogate-key", "x-ban-tags", "x-cache-tags"];
/// Drupal's tag headers, which may also use `|` as a separator.
const DRUPAL_TAG_LISTS: [&str; 2] = ["cache-tags", "purge-cache-tags"];
/// Headers with a regular expression over tags.
const TAG_REGEXES: [&str; 2] = ["x-magento-tags-pattern", "apiplatform-ban-regex"];
/// Headers that purge everything.
const EVERYTHING: [&str; 4] = ["varnish-ban-all", "x-ban-all", "clear-cache", "x-pool"];

/// How a request asks for a purge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PurgeForm {
    /// A plain purge.
    Purge,
    /// A GET whose cache entry is purged first.
    Refresh,
}

/// The target of a purge request, before hosts are resolved.
enum PurgeTarget {
    Everything,
    Tags(Vec<String>),
    Url(String),
    Prefix(String),
    Pattern(UrlPattern),
}

impl Origin {
    /// Whether a GET or POST for this site is a purge.
    pub(crate) fn purge_form(&self, head: &RequestHead<'_>, client: impl FnOnce() -> IpAddr) -> Option<PurgeForm> {
        let (headers, purge) = (head.headers, &self.spec.purge);
        let is_refresh = || headers.get("x-refresh").is_some() || headers.members("cache-control").any(|word| word == "no-cache");
        match *head.method {
            Method::POST => (purge.key.is_some() && headers.get("fastly-key").is_some()).then_some(PurgeForm::Purge),
            Method::GET if below_purge_path(self, head.path_and_query().0).is_some() => Some(PurgeForm::Purge),
            Method::GET => (purge.refresh && is_refresh() && self.may_purge(client())).then_some(PurgeForm::Refresh),
            _ => None,
        }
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
        let origins =
            named.map_or(self.origins(), std::slice::from_ref).iter().filter(|origin| origin.accepts_purges_from(client, headers));
        let rights = PurgeRights::of(origins).ok_or_else(|| reject(RouteRefusal::Purge, named))?;
        self.read_purge(head, &host, &rights).map_err(|error| match error {
            PurgeError::Forbidden(_) => reject(RouteRefusal::Purge, named),
            error => Box::new(refuse(StatusCode::BAD_REQUEST, "bad-purge", &error.to_string(), ErrorFormat::Problem, None)),
        })
    }

    fn read_purge(&self, head: &Parts, host: &str, rights: &PurgeRights) -> Result<PurgeBatch, PurgeError> {
        let (method, headers) = (head.method.as_str(), &head.headers);
        let soft = matches!(method, "REFRESH" | "SOFTPURGE")
            || headers.contains_key("xkey-softpurge")
            || text(headers, "fastly-soft-purge") == Some("1");
        let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
        let target = self.origin_of(host).and_then(|origin| below_purge_path(origin, target)).unwrap_or(target);
        let purge = match target_from_headers(method, headers)? {
            Some(purge) => purge,
            None => target_from_url(method, target, host, headers)?,
        };
        let is_hostless = |origin: &&Arc<Origin>| origin.spec.purge.hostless || method == "URIBAN" && self.named_origin_of(host).is_none();
        let hostless = PurgeRights::of(rights.origins.iter().filter(is_hostless)).filter(|_| matches!(purge, PurgeTarget::Url(_)));
        let rights = hostless.as_ref().unwrap_or(rights);
        let (targets, pattern) = match purge {
            PurgeTarget::Everything => (vec![PurgeWhat::All(true)], None),
            PurgeTarget::Tags(tags) => (tags.into_iter().map(PurgeWhat::Tag).collect(), None),
            PurgeTarget::Url(target) if hostless.is_some() => on_all_hosts(&target, rights),
            PurgeTarget::Url(target) => (vec![PurgeWhat::Url(format!("{host}{target}"))], None),
            PurgeTarget::Prefix(prefix) if prefix == "/" && self.origin_of(host).is_none() => (vec![PurgeWhat::All(true)], None),
            PurgeTarget::Prefix(prefix) => (vec![PurgeWhat::Prefix(format!("{host}{prefix}"))], None),
            PurgeTarget::Pattern(pattern) => simplified(pattern, rights)?,
        };
        Ok(PurgeBatch { pattern, ..self.resolve_purge(targets, soft, rights)? })
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    std::str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// The rest of the target after the origin's purge path.
fn below_purge_path<'a>(origin: &Origin, target: &'a str) -> Option<&'a str> {
    target.strip_prefix(origin.spec.purge.path.as_deref()?).filter(|rest| rest.starts_with('/'))
}

/// The purge target named by the headers, or `None` if the request target names it.
fn target_from_headers(method: &str, headers: &HeaderMap) -> Result<Option<PurgeTarget>, PurgeError> {
    let regexes = TAG_REGEXES.into_iter().chain((method == "BAN").then_some("x-cache-tags"));
    if let Some((name, regex)) = regexes.filter_map(|name| Some((name, text(headers, name)?))).next() {
        let error = || PurgeError::Malformed(format!("{name} is neither `.*` nor alternatives of whole tags, such as `(^|,)(a|b)(,|$)`"));
        let is_for_all = !regex.is_empty() && matches_all(regex);
        return Ok(Some(if is_for_all { PurgeTarget::Everything } else { PurgeTarget::Tags(tags_of(regex).ok_or_else(error)?) }));
    }
    let (mut tags, mut has_list) = (Vec::new(), false);
    for name in TAG_LISTS.into_iter().chain(DRUPAL_TAG_LISTS) {
        let separates = |sign| matches!(sign, ' ' | '\t' | ',') || sign == '|' && DRUPAL_TAG_LISTS.contains(&name);
        for line in headers.get_all(name) {
            has_list = true;
            tags.extend(String::from_utf8_lossy(line.as_bytes()).split(separates).filter(|tag| !tag.is_empty()).map(str::to_owned));
        }
    }
    tags.extend(text(headers, "varnish-ban-typo3-pid").map(|page| typo3_tag(page, text(headers, "varnish-ban-typo3-sitename"))));
    let regexes =
        [text(headers, "x-host"), text(headers, "x-url").or_else(|| text(headers, "x-ban-regex")), text(headers, "x-content-type")];
    let [host, path, content_type] = regexes.map(|regex| regex.unwrap_or_default().to_owned());
    match () {
        () if EVERYTHING.iter().any(|name| headers.contains_key(*name)) => Ok(Some(PurgeTarget::Everything)),
        () if !tags.is_empty() => Ok(Some(PurgeTarget::Tags(tags))),
        () if has_list => Err(PurgeError::Malformed("the list of tags is empty".to_owned())),
        () if method == "BAN" && regexes != [None; 3] => Ok(Some(PurgeTarget::Pattern(UrlPattern { host, path, content_type }))),
        () => Ok(None),
    }
}

fn target_from_url(method: &str, target: &str, host: &str, headers: &HeaderMap) -> Result<PurgeTarget, PurgeError> {
    let path = target.split('?').next().unwrap_or_default();
    let on_host = |path: &str| PurgeTarget::Pattern(UrlPattern { host: whole(host), path: format!("^{path}"), ..UrlPattern::default() });
    if matches!(method, "PURGEKEYS" | "PURGETAGS") || method == "BAN" && target == "/" {
        return Err(PurgeError::Malformed(format!(
            "{method} needs the purge target in a header, such as Cache-Tags, X-Cache-Tags, xkey or X-Url"
        )));
    }
    if text(headers, "x-purge-method") == Some("regex") || path.ends_with(".*") {
        let regex = if path.ends_with(".*") { path } else { target };
        return Ok(prefix_of(regex).map_or_else(|| on_host(regex), PurgeTarget::Prefix));
    }
    Ok(match target.split_once('*') {
        Some((prefix, "")) => PurgeTarget::Prefix(prefix.to_owned()),
        Some(_) if method == "BAN" => on_host(&target.split('*').map(regex::escape).collect::<Vec<_>>().join(".*")),
        _ => PurgeTarget::Url(target.to_owned()),
    })
}

/// A regular expression that matches exactly `text`.
fn whole(text: &str) -> String {
    format!("^{}$", regex::escape(text))
}

/// All hosts of these origins, or `None` if one is a wildcard.
fn hosts_of(rights: &PurgeRights) -> Option<Vec<&String>> {
    rights.origins.iter().flat_map(|origin| &origin.spec.hosts).map(|host| (!host.starts_with('*')).then_some(host)).collect()
}

fn on_all_hosts(target: &str, rights: &PurgeRights) -> (Vec<PurgeWhat>, Option<UrlPattern>) {
    // A cache key may have its query in another order, so the pattern matches any query.
    let path = || format!(r"^{}(\?|$)", regex::escape(target.split('?').next().unwrap_or_default()));
    match hosts_of(rights) {
        _ if target == "/" => (vec![PurgeWhat::All(true)], None),
        Some(hosts) => (hosts.iter().map(|host| PurgeWhat::Url(format!("{host}{target}"))).collect(), None),
        None => (Vec::new(), Some(UrlPattern { path: path(), ..UrlPattern::default() })),
    }
}

/// Replaces a pattern with equivalent prefixes, if there are any.
fn simplified(pattern: UrlPattern, rights: &PurgeRights) -> Result<(Vec<PurgeWhat>, Option<UrlPattern>), PurgeError> {
    let matcher = pattern.compile().map_err(|error| PurgeError::Malformed(format!("the pattern cannot be used: {error}")))?;
    let prefix = if matches_all(&pattern.path) { Some("/".to_owned()) } else { pattern.path.strip_prefix('^').and_then(prefix_of) };
    Ok(match (prefix.filter(|_| matches_all(&pattern.content_type)), hosts_of(rights)) {
        (Some(prefix), _) if prefix == "/" && matches_all(&pattern.host) => (vec![PurgeWhat::All(true)], None),
        (Some(prefix), Some(hosts)) => {
            let hosts = hosts.iter().filter(|host| matcher.host.is_match(host.as_bytes()));
            let prefixes: Vec<_> = hosts.map(|host| PurgeWhat::Prefix(format!("{host}{prefix}"))).collect();
            if prefixes.is_empty() {
                return Err(PurgeError::UnknownHost(pattern.host));
            }
            (prefixes, None)
        }
        _ => (Vec::new(), Some(pattern)),
    })
}
