//! The way of a request through the table: who asks, which host, which page, which rule, which key, and what the origin gets to see.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use http::header::{ACCEPT_ENCODING, COOKIE, HOST, LOCATION, MAX_FORWARDS, SEC_WEBSOCKET_KEY};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, Version, header};
use xxhash_rust::xxh3::xxh3_128;

use super::client::ClientApproach;
use super::compiled::{CompiledRoute, OwnUrl};
use super::errand::{Errand, Upgrade};
use super::fields::{FieldKind, join_in_place, join_lines, remove_ended, set_upgrade, wanted_protocol};
use super::host::RequestHost;
use super::policy::apply;
use super::recipe::KeyRest;
use super::refusal::{RefusalForm, RouteRefusal, is_answered_here, refuse};
use super::rules::{RuleFound, RuleInput, cookie_name, cookies};
use super::target::TargetPath;
use super::{DirectAnswer, Origin, PageKey, Table};
use crate::visitor::Visitor;

const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
/// How many fields every request gets on its way.
pub(crate) const ADDED_FIELDS: usize = 6;
const X_FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");

/// A request whose site and page are known.
pub(super) struct LocatedRequest<'a> {
    pub(super) origin: &'a Arc<Origin>,
    pub(super) host: RequestHost,
    pub(super) path: TargetPath<'a>,
    pub(super) query: &'a str,
}

/// The rule for a page.
pub(super) struct RuledPage {
    pub(super) found: RuleFound,
    /// Whether servers may disagree on which page it is, though not on what to do with it.
    pub(super) is_doubtful: bool,
}

impl Table {
    /// Everything that [`Table::prepare`] does.
    pub(super) fn route(&self, mut head: Parts, visitor: &Visitor) -> Result<Box<Errand>, Box<DirectAnswer>> {
        let approach = ClientApproach::of(&head.headers, visitor, &self.trusted, self.uses_forwarded);
        let text = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
        let refuse = |refusal, origin, fields: &HeaderMap| refused(refusal, origin, approach.client, fields);
        let located = self.locate(&head, &text, visitor).map_err(|(refusal, origin)| refuse(refusal, origin, &head.headers))?;
        let origin = located.origin;
        if let Some(answer) = self.turn_back(&mut head, &approach, origin) {
            return Err(answer);
        }
        let protocol = wanted_protocol(&head.headers);
        let overrides = remove_ended(&mut head.headers, approach.is_proxied);
        // Each field that is added beyond the room there is would cost a copy of all.
        head.headers.reserve(ADDED_FIELDS);
        approach.tell(&mut head.headers, &located.host, self.uses_forwarded);

        let own = OwnUrl { approach: &approach, host: &located.host, path: &located.path.text, query: located.query };
        let ruled = located.rule(&head, &own).map_err(|refusal| refuse(refusal, Some(origin), &head.headers))?;
        let route = origin.route(ruled.found.rule);
        if let Some(answer) = answered_by_rule(origin, route, &ruled, &own, &head.headers) {
            return Err(answer);
        }
        let authority = authority_of(&head.headers, &located.host, approach.is_https);
        let mut request = OriginRequest { table: self, head, own, origin, route, authority, rest: KeyRest::default() };
        let uses_cache = protocol.is_none() && !ruled.is_doubtful && request.may_use_cache(&overrides);
        let is_by_target = uses_cache && ruled.found.is_by_target && request.is_by_target();
        request.settle_overrides(&overrides, uses_cache);
        let accept_encoding = request.settle_fields(uses_cache);
        let upgrade = request.settle_upgrade(protocol);
        let settled = request.settle_target(&text, uses_cache);
        let (page, target) = settled.map_err(|refusal| refuse(refusal, Some(origin), &request.head.headers))?;
        let (head, rest) = (request.head, request.rest.as_str().into());
        Ok(Box::new(Errand {
            origin: Arc::clone(origin),
            rule: ruled.found.rule,
            policy: Arc::clone(&route.policy),
            uses_cache,
            key: PageKey::of_parts(located.host.name, page, rest),
            target,
            client: approach.client,
            upgrade,
            is_by_target,
            accept_encoding,
            head,
            route: Arc::clone(route),
            port: located.host.port,
            mark: Arc::clone(&self.own_mark),
        }))
    }

    /// Finds site and page.
    pub(super) fn locate<'a>(
        &'a self,
        head: &Parts,
        text: &'a PathAndQuery,
        visitor: &Visitor,
    ) -> Result<LocatedRequest<'a>, (RouteRefusal, Option<&'a Arc<Origin>>)> {
        let host = self.host_of(head, visitor).map_err(|refusal| (refusal, None))?;
        let origin = self.origin_of(&host.name).ok_or((RouteRefusal::UnknownHost, None))?;
        let path = match text.path() {
            "*" if head.method == Method::OPTIONS => TargetPath { text: Cow::Borrowed("*"), lenient: None },
            path if path.starts_with('/') || path.is_empty() => TargetPath::parse(path).map_err(|fault| (fault.into(), Some(origin)))?,
            _ => return Err((RouteRefusal::Target, Some(origin))),
        };
        Ok(LocatedRequest { origin, host, path, query: text.query().unwrap_or_default() })
    }

    /// The host that a request is for (RFC 9112 section 3.2, RFC 9113 section 8.3.1).
    pub(super) fn host_of(&self, head: &Parts, visitor: &Visitor) -> Result<RequestHost, RouteRefusal> {
        let mut lines = head.headers.get_all(HOST).into_iter();
        let field = lines.next();
        if lines.next().is_some() {
            return Err(RouteRefusal::Host);
        }
        let parse = |text: &[u8]| RequestHost::parse(text).ok_or(RouteRefusal::Host);
        let field = field.map(|field| parse(field.as_bytes())).transpose()?;
        if let Some(authority) = head.uri.authority() {
            let host = parse(authority.as_str().as_bytes())?;
            if !matches!(head.uri.scheme_str(), None | Some("http" | "https")) {
                return Err(RouteRefusal::Target);
            }
            // Over HTTP/1.1 the target counts alone; later versions have no second opinion to begin with.
            let is_conflict = head.version > Version::HTTP_11 && field.is_some_and(|field| field != host);
            return if is_conflict { Err(RouteRefusal::HostConflict) } else { Ok(host) };
        }
        match field {
            Some(host) => Ok(host),
            // Health checks of load balancers ask so.
            None if head.version < Version::HTTP_11 => self.host_unasked(visitor).ok_or(RouteRefusal::Host),
            None => Err(RouteRefusal::Host),
        }
    }

    /// The host where HTTP/1.0 names none: the one that TLS was asked for, or the upstream's own where one origin takes all hosts.
    fn host_unasked(&self, visitor: &Visitor) -> Option<RequestHost> {
        let by_tls = visitor.server_name.as_ref().and_then(|name| RequestHost::parse(name.as_bytes()));
        by_tls.or_else(|| self.any_origin()?.inner.first_host().cloned())
    }

    /// What no rule decides: loops, methods that are for this daemon, maintenance.
    fn turn_back(&self, head: &mut Parts, approach: &ClientApproach, origin: &Arc<Origin>) -> Option<Box<DirectAnswer>> {
        let refusal = match () {
            () if self.own_mark.is_in(&head.headers) => RouteRefusal::Loop,
            () if is_answered_here(&head.method) => RouteRefusal::Method,
            () if origin.is_closed_for(approach.client) => RouteRefusal::Maintenance,
            () => return answer_options(head, origin, approach.client),
        };
        Some(refused(refusal, Some(origin), approach.client, &head.headers))
    }
}

/// `Max-Forwards` of OPTIONS (RFC 9110 section 7.6.2): the last one allowed answers for itself.
fn answer_options(head: &mut Parts, origin: &Arc<Origin>, client: IpAddr) -> Option<Box<DirectAnswer>> {
    if head.method != Method::OPTIONS {
        return None;
    }
    let left: u64 = head.headers.get(MAX_FORWARDS)?.to_str().ok()?.trim().parse().ok()?;
    if let Some(left) = left.checked_sub(1) {
        head.headers.insert(MAX_FORWARDS, left.into());
        return None;
    }
    let mut response = refuse(StatusCode::NO_CONTENT, "", "", RefusalForm::Either, None);
    response.headers_mut().insert(header::ALLOW, super::refusal::ALLOWED);
    Some(Box::new(DirectAnswer { response, reason: "max-forwards", client, origin: Some(Arc::clone(origin)), rule: None }))
}

pub(super) fn refused(refusal: RouteRefusal, origin: Option<&Arc<Origin>>, client: IpAddr, fields: &HeaderMap) -> Box<DirectAnswer> {
    let (status, word, detail, form) = (refusal.status(), refusal.word(), refusal.to_string(), RefusalForm::of(fields));
    let response = origin.map_or_else(|| refuse(status, word, &detail, form, None), |origin| origin.refuse(status, word, &detail, form));
    Box::new(DirectAnswer { response, reason: word, client, origin: origin.cloned(), rule: None })
}

impl LocatedRequest<'_> {
    /// The rule that holds, whichever way servers read the path.
    pub(super) fn rule(&self, head: &Parts, own: &OwnUrl<'_>) -> Result<RuledPage, RouteRefusal> {
        let input = RuleInput {
            path: &self.path.text,
            query: self.query,
            method: &head.method,
            fields: &head.headers,
            client: own.approach.client,
        };
        let found = self.origin.find_rule(&input, own);
        let Some(lenient) = &self.path.lenient else { return Ok(RuledPage { found, is_doubtful: false }) };
        let other = self.origin.find_rule(&RuleInput { path: &lenient.path, ..input }, own);
        match other.rule == found.rule {
            true => Ok(RuledPage { found, is_doubtful: false }),
            false if lenient.has_hidden_slash => Err(RouteRefusal::HiddenSlash),
            // Links with a doubled slash are common and have to work. The lenient reading keeps what a rule protects protected, and nothing is stored under the wrong rule.
            false => Ok(RuledPage { found: other, is_doubtful: true }),
        }
    }
}

/// A redirect, or a status that a rule gives.
fn answered_by_rule(
    origin: &Arc<Origin>,
    route: &CompiledRoute,
    ruled: &RuledPage,
    own: &OwnUrl<'_>,
    fields: &HeaderMap,
) -> Option<Box<DirectAnswer>> {
    let (mut response, reason) = if let Some((status, location)) = route.redirect(own) {
        let mut response = refuse(status, "redirect", &location, RefusalForm::of(fields), None);
        response.headers_mut().insert(LOCATION, HeaderValue::from_str(&location).expect("a URL in normal form is ASCII"));
        (response, "redirect")
    } else {
        let status = route.respond?;
        (origin.refuse(status, "rule", "a rule of this site answers so", RefusalForm::of(fields)), "rule")
    };
    route.policy.apply_response_fields(response.headers_mut());
    Some(Box::new(DirectAnswer { response, reason, client: own.approach.client, origin: Some(Arc::clone(origin)), rule: ruled.found.rule }))
}

/// A request on its way to becoming the one that the origin gets.
struct OriginRequest<'a> {
    table: &'a Table,
    head: Parts,
    own: OwnUrl<'a>,
    origin: &'a Arc<Origin>,
    route: &'a CompiledRoute,
    /// The host as the visitor's URL has it.
    authority: HeaderValue,
    rest: KeyRest,
}

impl OriginRequest<'_> {
    fn is_read(&self) -> bool {
        matches!(self.head.method, Method::GET | Method::HEAD)
    }

    /// Whether the cache takes part. Methods that write go on unreduced, so that where reading is reduced their answers cannot stand for pages.
    fn may_use_cache(&self, overrides: &[HeaderName]) -> bool {
        let bypasses =
            || !self.route.bypass.is_empty() && cookies(&self.head.headers).any(|cookie| self.route.bypass.matches(cookie_name(cookie)));
        let is_overridden = || overrides.iter().any(|name| FieldKind::of(name.as_str()) == FieldKind::Method);
        let is_reduced = self.is_read() || !self.route.recipe.leaves_out() && !is_overridden();
        self.route.policy.is_cached && is_reduced && !self.origin.spec.maintenance && !bypasses()
    }

    /// Whether requests for the same target have the same route and key, as far as the route's settings go.
    fn is_by_target(&self) -> bool {
        self.is_read() && !self.own.approach.is_proxied && self.route.recipe.is_by_target() && self.route.bypass.is_empty()
    }

    /// Fields that could tell the origin another target or method than the key's. A trusted proxy's go on and are in the key; others go on only where the route's key names them.
    fn settle_overrides(&mut self, overrides: &[HeaderName], uses_cache: bool) {
        for name in overrides {
            let is_method = FieldKind::of(name.as_str()) == FieldKind::Method;
            if self.route.recipe.counts(name) || is_method && !(uses_cache && self.is_read()) {
                continue;
            }
            if is_method || !self.own.approach.is_proxied {
                self.head.headers.remove(name);
            } else if uses_cache && !self.says_nothing_new(name) {
                let value = join_lines(&self.head.headers, name, b", ").expect("it was found among the fields");
                self.rest.add(name.as_str(), value.as_bytes());
            }
        }
        if !self.head.headers.contains_key(X_FORWARDED_HOST) {
            self.head.headers.insert(X_FORWARDED_HOST, self.authority.clone());
        }
    }

    /// Whether a proxy's field only repeats what the key has, or leaves out on purpose.
    fn says_nothing_new(&self, name: &HeaderName) -> bool {
        let value = self.head.headers.get(name).map_or(&b""[..], HeaderValue::as_bytes);
        *name == X_FORWARDED_HOST && value.eq_ignore_ascii_case(self.authority.as_bytes())
            || *name == X_FORWARDED_PORT && matches!(value, b"80" | b"443")
    }

    /// What the origin gets beside the target. Gives back what the visitor accepts as encodings.
    fn settle_fields(&mut self, uses_cache: bool) -> Option<HeaderValue> {
        // HTTP/2 sends cookies in several lines, HTTP/1.1 servers read one.
        join_in_place(&mut self.head.headers, &COOKIE, b"; ");
        if uses_cache && self.is_read() {
            self.route.recipe.reduce(&mut self.head.headers, &mut self.rest);
        }
        let fields = &mut self.head.headers;
        let accept_encoding = join_lines(fields, &ACCEPT_ENCODING, b", ");
        if uses_cache && self.route.policy.is_compressed {
            fields.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        } else if let Some(value) = &accept_encoding {
            fields.insert(ACCEPT_ENCODING, value.clone());
        }
        fields.insert(HOST, self.origin.told_host.as_ref().unwrap_or(&self.authority).clone());
        self.table.own_mark.sign_request(fields, self.head.version);
        if uses_cache && self.route.policy.is_pure_rfc {
            fields.append("surrogate-capability", HeaderValue::from_static("isochrone=\"Surrogate/1.0\""));
        }
        apply(&self.route.request_fields, fields);
        accept_encoding
    }

    fn settle_upgrade(&mut self, protocol: Option<HeaderValue>) -> Upgrade {
        let Some(protocol) = protocol else { return Upgrade::None };
        set_upgrade(&mut self.head.headers, protocol);
        if self.head.version <= Version::HTTP_11 {
            return Upgrade::Http1;
        }
        self.head.headers.entry(SEC_WEBSOCKET_KEY).or_insert_with(|| websocket_key(self.own.approach.client, &self.head.uri));
        Upgrade::ExtendedConnect
    }

    /// The page in its key, the public target, and the target that the origin gets.
    fn settle_target(&mut self, text: &PathAndQuery, uses_cache: bool) -> Result<(Box<str>, Uri), RouteRefusal> {
        let OwnUrl { path, query, host, approach } = self.own;
        if let Some(port) = host.odd_port(approach.is_https) {
            self.rest.add("port", itoa::Buffer::new().format(port).as_bytes());
        }
        if self.route.recipe.has_scheme {
            self.rest.add("scheme", approach.scheme().as_bytes());
        }
        let chosen = self.route.recipe.query.choose(query);
        let page = with_query(path, &chosen.key).into();

        let is_as_written = text.path() == path && text.as_str().len() == path.len() + query.len() + usize::from(!query.is_empty());
        let public = if is_as_written { text.clone() } else { parse_target(&with_query(path, query))? };
        let sent = if uses_cache && self.is_read() { &chosen.sent } else { query };
        let inner = match self.route.paths.inward(OwnUrl { query: sent, ..self.own }.values()) {
            Some(inner) => parse_target(&inner)?,
            None if sent == query => public.clone(),
            None => parse_target(&with_query(path, sent))?,
        };
        self.head.uri = Uri::from(inner);
        let authority = Authority::try_from(self.authority.as_bytes()).expect("a host and a port");
        let scheme = if approach.is_https { Scheme::HTTPS } else { Scheme::HTTP };
        let mut parts = http::uri::Parts::default();
        (parts.scheme, parts.authority, parts.path_and_query) = (Some(scheme), Some(authority), Some(public));
        Ok((page, Uri::from_parts(parts).expect("a URL with all its parts")))
    }
}

/// The key that HTTP/2 has no use for and HTTP/1.1 asks for (RFC 6455 section 4.1): 16 bytes in base64. It keeps old answers of caches from being taken for new ones, and is no secret.
fn websocket_key(client: IpAddr, target: &Uri) -> HeaderValue {
    let bits = xxh3_128(format!("{client} {target}").as_bytes());
    // Digits are letters of base64 too; the last one has to end in four zero bits.
    HeaderValue::from_str(&format!("{:021x}A==", bits >> 44)).expect("digits are ASCII")
}

/// The host as the visitor's URL has it: mostly `Host` as it came.
fn authority_of(fields: &HeaderMap, host: &RequestHost, is_https: bool) -> HeaderValue {
    let written = fields.get(HOST).filter(|value| host.is_written(value.as_bytes(), is_https));
    written.cloned().unwrap_or_else(|| HeaderValue::from_str(&host.authority(is_https)).expect("a host is ASCII"))
}

/// Only its length can be wrong with a text that was made of a valid target.
fn parse_target(text: &str) -> Result<PathAndQuery, RouteRefusal> {
    PathAndQuery::try_from(text).map_err(|_| RouteRefusal::TooLong)
}

pub(super) fn with_query<'a>(path: &'a str, query: &str) -> Cow<'a, str> {
    if query.is_empty() {
        return Cow::Borrowed(path);
    }
    let mut text = String::with_capacity(path.len() + 1 + query.len());
    text.extend([path, "?", query]);
    Cow::Owned(text)
}
