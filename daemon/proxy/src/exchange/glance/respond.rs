//! Hits at a glance for visitors whose connection does not speak HTTP/1.1.

use bytes::Bytes;
use http::header::{
    ACCEPT_ENCODING, AGE, AUTHORIZATION, CACHE_CONTROL, COOKIE, EXPECT, HOST, IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE,
    IF_UNMODIFIED_SINCE, PRAGMA, RANGE, UPGRADE,
};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response};
use hyper::body::Body;

use super::super::Proxy;
use super::super::notes::CACHE_STATUS;
use super::super::record::TRACEPARENT;
use super::{GlancedAnswer, SentRequest};
use crate::body::{self, RequestBody, ResponseBody};
use crate::front::{GlanceBody, SimpleRequest};
use crate::visitor::Visitor;

/// Requests with one of these ask for something out of the ordinary.
static UNUSUAL: [HeaderName; 9] = [AUTHORIZATION, CACHE_CONTROL, PRAGMA, RANGE, IF_RANGE, IF_MATCH, IF_UNMODIFIED_SINCE, UPGRADE, EXPECT];

impl Proxy {
    /// Answers a request whose page is ready, and short enough to be sent in one piece.
    pub(in super::super) fn answer_ready(
        &self,
        sent: &SentRequest,
        head: &Parts,
        upload: &RequestBody,
        visitor: &Visitor,
    ) -> Option<Response<ResponseBody>> {
        let is_head = head.method == Method::HEAD;
        if !upload.is_end_stream() || !sent.may_be_ready(&self.0) || head.headers.keys().any(|name| UNUSUAL.contains(name)) {
            return None;
        }
        let traceparent = head.headers.get(&TRACEPARENT).map(|value| httparse::Header { name: "traceparent", value: value.as_bytes() });
        let request = SimpleRequest {
            is_head,
            target: sent.target.as_str(),
            host: sent.host.as_bytes(),
            accept_encoding: only(&head.headers, &ACCEPT_ENCODING)?,
            cookie: head.headers.get(COOKIE).map(HeaderValue::as_bytes),
            if_none_match: only(&head.headers, &IF_NONE_MATCH)?,
            if_modified_since: only(&head.headers, &IF_MODIFIED_SINCE)?,
            fields: traceparent.as_slice(),
        };
        self.with_ready(&request, visitor, |glanced| respond(glanced, is_head))
    }
}

/// The host as it was sent; `None` where it was sent twice, with different names.
pub(super) fn host_of(head: &Parts) -> Option<HeaderValue> {
    let mut lines = head.headers.get_all(HOST).iter();
    match (lines.next(), lines.next(), head.uri.authority().map(Authority::as_str)) {
        (Some(host), None, authority) => authority.is_none_or(|authority| host == authority).then(|| host.clone()),
        (None, _, authority) => HeaderValue::from_str(authority?).ok(),
        (Some(_), Some(_), _) => None,
    }
}

/// The one value of a field, or that it is not there; `None` where it has several lines.
fn only<'a>(fields: &'a HeaderMap, name: &HeaderName) -> Option<Option<&'a [u8]>> {
    let mut lines = fields.get_all(name).iter().map(HeaderValue::as_bytes);
    let first = lines.next();
    lines.next().is_none().then_some(first)
}

fn respond(glanced: GlancedAnswer<'_>, is_head: bool) -> Option<Response<ResponseBody>> {
    let GlancedAnswer { text, body, status, age, ttl } = glanced;
    let GlanceBody::Whole(bytes) = body else { return None };
    let mut response = Response::new(if is_head { body::empty() } else { body::whole(bytes) });
    *response.status_mut() = status;
    let fields = response.headers_mut();
    read(text, fields);
    fields.insert(AGE, HeaderValue::from(age.as_secs()));
    fields.append(CACHE_STATUS, HeaderValue::try_from(format!("isochrone; hit; ttl={ttl}")).expect("digits and signs"));
    Some(response)
}

/// Reads the fields back that were written out. None has an end of line within.
fn read(text: &Bytes, fields: &mut HeaderMap) {
    for line in text.split(|byte| *byte == b'\n').skip(1) {
        if let Some(colon) = line.iter().position(|byte| *byte == b':') {
            let name = HeaderName::from_bytes(&line[..colon]).expect("it was the name of a field");
            let value = text.slice_ref(&line[colon + 2..line.len() - 1]);
            fields.append(name, HeaderValue::from_maybe_shared(value).expect("it was the value of a field"));
        }
    }
}
