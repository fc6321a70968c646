//! Fast-path hits: simple reads that are served from memory and written directly as HTTP/1.1 bytes.

use std::sync::LazyLock;

use bytes::{BufMut, Bytes};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, StatusCode};
use isochrone_command::{Object, Served};
use isochrone_http::http1::{Content, begin, end_with_length, put_field};
use isochrone_http::sendfile::FILE_BYTES_MIN;
use isochrone_ident::{Key, WallMicros};
use isochrone_listener::auth::{ClientIdentity, Right};
use tokio::time::Instant;

use super::Api;
use super::read::{ABSENT, KV, PREFIX, put_kind, put_source, put_validity, session_text};
use crate::budget::SMALL_BYTES;
use crate::byte_class::ByteClass;
use crate::cors;
use crate::headers::{self, HeaderSink};
use crate::http1_server::{SimpleClient, SimpleRead};
use crate::problem::{ApiProblem, Kind};

/// The response body for an absent key.
static NOT_FOUND: LazyLock<Bytes> = LazyLock::new(|| Kind::NotFound.because(ABSENT).line().into());

/// The path bytes that are neither an escape nor a delimiter (RFC 3986 section 3.3).
static LITERAL_BYTES: ByteClass = ByteClass::alphanumeric_and(b"-._~/:@+,=!$");

/// Extracts the namespace and key from a target, if they need no decoding.
pub(super) fn split_target(target: &str) -> Option<(&str, &str)> {
    let path = target.strip_prefix(PREFIX)?;
    let slash = path.bytes().position(|byte| byte == b'/')?;
    let key = &path[slash + 1..];
    let is_literal = (1..=Key::BYTES_MAX).contains(&key.len()) && key.bytes().all(|byte| LITERAL_BYTES.contains(byte));
    is_literal.then(|| (&path[..slash], key))
}

/// Whether a list of entity tags matches `object`. Usually it is exactly the tag that was sent earlier, so that is compared first.
fn matches_etag(tags: &[u8], object: &Object) -> bool {
    let mut etag = Vec::with_capacity(96);
    headers::put_etag(&mut etag, &object.version);
    tags == etag || headers::listed([tags].into_iter(), true, headers::version).matches(Some(&object.version))
}

/// The read's session token, if it has one. The outer `None` means an invalid token, which the slow path rejects.
fn session_in<'a>(read_request: &SimpleRead<'a>) -> Option<Option<&'a str>> {
    read_request.session.map_or(Some(None), |token| session_text(token).map(Some))
}

/// The status code for a read.
pub(super) fn status_of(served: &Served, if_none_match: Option<&[u8]>) -> StatusCode {
    match &served.object {
        None => StatusCode::NOT_FOUND,
        Some(object) if if_none_match.is_some_and(|tags| matches_etag(tags, object)) => StatusCode::NOT_MODIFIED,
        Some(_) => StatusCode::OK,
    }
}

/// Writes the remaining response headers and the blank line that ends them. Returns the body.
pub(super) fn put_served(out: &mut Vec<u8>, status: StatusCode, served: &Served, now: WallMicros) -> Bytes {
    put_source(out, served, now);
    let body = match &served.object {
        None => {
            out.add_fixed(CONTENT_TYPE, "application/problem+json");
            NOT_FOUND.clone()
        }
        Some(object) => {
            put_validity(out, object, &served.receipt, now);
            if status == StatusCode::NOT_MODIFIED {
                out.put_slice(b"\r\n");
                return Bytes::new();
            }
            put_kind(out, object);
            object.value.clone()
        }
    };
    end_with_length(out, body.len());
    body
}

impl Api {
    /// Authenticates the sender of a simple request. `None` if that needs the slow path, which also renders every refusal.
    pub(crate) fn identify_simple(&self, client: &SimpleClient<'_>) -> Option<ClientIdentity> {
        if client.has_traceparent && self.0.tracer.is_some() {
            return None;
        }
        if self.0.auth.is_none() {
            return (!client.has_unchecked_host).then_some(ClientIdentity::Anyone);
        }
        self.0.auth.identify_without_waiting(client.token?)
    }

    /// Writes the CORS headers for a request without `Origin`.
    pub(super) fn put_cors(&self, out: &mut Vec<u8>) {
        if self.0.limits.cors_origins.is_empty() {
            return;
        }
        cors::response_headers(&self.0.limits.cors_origins, None)
            .iter()
            .for_each(|(name, value)| put_field(out, name.as_str(), value.as_bytes()));
    }

    /// Charges the value to the outgoing budget until it is sent, if the response will include it.
    pub(super) fn charge_outgoing(
        &self,
        reader: &ClientIdentity,
        served: &mut Served,
        is_head: bool,
        if_none_match: Option<&[u8]>,
    ) -> Result<(), ApiProblem> {
        if let Some(object) = &mut served.object
            && object.value.len() as u64 > SMALL_BYTES
            && !is_head
            && !if_none_match.is_some_and(|tags| matches_etag(tags, object))
        {
            object.value = self.0.outgoing.count(reader, std::mem::take(&mut object.value))?;
        }
        Ok(())
    }

    /// Serves a read from memory: writes the response headers, and returns the body. On `None`, nothing is written.
    ///
    /// `sends_files` allows a body that is in a file.
    pub(crate) fn hit(
        &self,
        reader: &ClientIdentity,
        read_request: &SimpleRead<'_>,
        alt_svc: Option<&HeaderValue>,
        sends_files: bool,
        out: &mut Vec<u8>,
    ) -> Option<Content> {
        let started = Instant::now();
        let (ns, key) = split_target(read_request.target)?;
        if !reader.may(Right::Read, Some(ns)) {
            return None;
        }
        let mut served = self.read_from_memory(ns, key, session_in(read_request)?)?;
        self.charge_outgoing(reader, &mut served, read_request.is_head, read_request.if_none_match).ok()?;
        let (status, now) = (status_of(&served, read_request.if_none_match), self.now());
        begin(out, status, now, alt_svc);
        self.put_cors(out);
        let body = put_served(out, status, &served, now);
        let method = if read_request.is_head { Method::HEAD } else { Method::GET };
        self.0.meter.count(self.0.meter.index(Some(KV)), &method, status, started.elapsed());
        if read_request.is_head {
            return Some(Content::Bytes(Bytes::new()));
        }
        let file = match (&self.0.files, &served.object) {
            (Some(files), Some(object)) if sends_files && body.len() >= FILE_BYTES_MIN => {
                let name = format!("{ns}/{key} {}", object.version).into_boxed_str();
                files.of(name, body.len(), || [body.clone()])
            }
            _ => None,
        };
        Some(file.map_or(Content::Bytes(body), Content::File))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_used_undecoded_only_if_it_has_no_special_characters() {
        assert_eq!(split_target("/v1/kv/data/a/b.c"), Some(("data", "a/b.c")));
        for target in [
            "/v1/kv/data",
            "/v1/kv/data/",
            "/v1/kv/data/a%20",
            "/v1/kv/data/a?x=1",
            "/v1/kv/data/a#b",
            "/v1/kv/data/\u{e9}",
            "/v1/locks/a/b",
        ] {
            assert_eq!(split_target(target), None, "{target}");
        }
        assert_eq!(split_target(&format!("/v1/kv/data/{}", "k".repeat(Key::BYTES_MAX + 1))), None);
    }
}
