//! Hits: plain reads of what is in memory, answered straight into the bytes of HTTP/1.1.

use std::sync::LazyLock;

use bytes::{BufMut, Bytes};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, StatusCode};
use isochrone_ident::{Key, WallMicros};
use tokio::time::Instant;

use super::Api;
use super::read::{ABSENT, KV, PREFIX, put_kind, put_source, put_validity, session_text};
use crate::auth::ClientIdentity;
use crate::budget::SMALL_BYTES;
use crate::command::{Object, Served};
use crate::cors;
use crate::fields::{self, FieldSink};
use crate::plain::{Content, SimpleRead, begin, end_with_length, put_field};
use crate::problem::{ApiProblem, Kind};
use crate::sendfile::FILE_BYTES_MIN;

/// What a read of an absent key is told.
static NOT_FOUND: LazyLock<Bytes> = LazyLock::new(|| Kind::NotFound.because(ABSENT).line().into());

/// Characters of a path that stand for themselves and end nothing (RFC 3986 section 3.3).
const fn is_itself(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~' | b'/' | b':' | b'@' | b'+' | b',' | b'=' | b'!' | b'$')
}

/// A namespace's name and a key that can be taken from a target as they stand there.
pub(super) fn name_in(target: &str) -> Option<(&str, &str)> {
    let (ns, key) = target.strip_prefix(PREFIX)?.split_once('/')?;
    ((1..=Key::BYTES_MAX).contains(&key.len()) && key.bytes().all(is_itself)).then_some((ns, key))
}

/// Whether a list of entity tags names what there is: mostly it is the one that was given out, letter by letter.
fn names(tags: &[u8], object: &Object) -> bool {
    let mut etag = Vec::with_capacity(96);
    fields::put_etag(&mut etag, &object.version);
    tags == etag || fields::listed([tags].into_iter(), true, fields::version).matches(Some(&object.version))
}

/// The token of a look, if it has one; `None`: one that the long way has to say no to.
fn session_in<'a>(look: &SimpleRead<'a>) -> Option<Option<&'a str>> {
    look.session.map_or(Some(None), |token| session_text(token).map(Some))
}

/// What came of a look into memory.
pub(crate) enum MemoryHit {
    /// The answer's header is written, and this is its body.
    Answered(Content),
    /// Nothing is written: the backend has to work on it.
    NotAtHand,
    /// Nothing is written, nor looked up.
    NotPlain,
}

/// What a read is told first.
pub(super) fn status_of(served: &Served, if_none_match: Option<&[u8]>) -> StatusCode {
    match &served.object {
        None => StatusCode::NOT_FOUND,
        Some(object) if if_none_match.is_some_and(|tags| names(tags, object)) => StatusCode::NOT_MODIFIED,
        Some(_) => StatusCode::OK,
    }
}

/// Writes the fields that follow on an answer's beginning, and the end of its header. Gives its body.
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
    /// Writes what browsers must know of an answer to one that asks for no page of another origin.
    pub(super) fn put_shared(&self, out: &mut Vec<u8>) {
        if self.0.limits.cors_origins.is_empty() {
            return;
        }
        cors::told(&self.0.limits.cors_origins, None).iter().for_each(|(name, value)| put_field(out, name.as_str(), value.as_bytes()));
    }

    /// Has the value that was read count until it is sent, if it is to be sent.
    pub(super) fn count_plainly(&self, served: &mut Served, is_head: bool, if_none_match: Option<&[u8]>) -> Result<(), ApiProblem> {
        if let Some(object) = &mut served.object
            && object.value.len() as u64 > SMALL_BYTES
            && !is_head
            && !if_none_match.is_some_and(|tags| names(tags, object))
        {
            object.value = self.0.outgoing.count(&ClientIdentity::Anyone, std::mem::take(&mut object.value))?;
        }
        Ok(())
    }

    /// Answers from memory, if it can, where neither tokens nor traces are on. `sends_files`: the body may lie in a file.
    pub(crate) fn hit(&self, look: &SimpleRead<'_>, alternative: Option<&HeaderValue>, sends_files: bool, out: &mut Vec<u8>) -> MemoryHit {
        let started = Instant::now();
        let name = name_in(look.target).filter(|_| self.0.takes_simple);
        let (Some((ns, key)), Some(session)) = (name, session_in(look)) else { return MemoryHit::NotPlain };
        let Some(mut served) = self.at_hand(ns, key, session) else { return MemoryHit::NotAtHand };
        if self.count_plainly(&mut served, look.is_head, look.if_none_match).is_err() {
            return MemoryHit::NotAtHand;
        }
        let (status, now) = (status_of(&served, look.if_none_match), self.now());
        begin(out, status, now, alternative);
        self.put_shared(out);
        let body = put_served(out, status, &served, now);
        let method = if look.is_head { Method::HEAD } else { Method::GET };
        self.0.meter.count(self.0.meter.index(Some(KV)), &method, status, started.elapsed());
        if look.is_head {
            return MemoryHit::Answered(Content::Bytes(Bytes::new()));
        }
        let file = match (&self.0.files, &served.object) {
            (Some(files), Some(object)) if sends_files && body.len() >= FILE_BYTES_MIN => {
                let name = format!("{ns}/{key} {}", object.version).into_boxed_str();
                files.of(name, body.len(), || [body.clone()])
            }
            _ => None,
        };
        MemoryHit::Answered(file.map_or(Content::Bytes(body), Content::File))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_taken_as_it_stands_only_where_no_character_means_anything_else() {
        assert_eq!(name_in("/v1/kv/data/a/b.c"), Some(("data", "a/b.c")));
        for target in [
            "/v1/kv/data",
            "/v1/kv/data/",
            "/v1/kv/data/a%20",
            "/v1/kv/data/a?x=1",
            "/v1/kv/data/a#b",
            "/v1/kv/data/\u{e9}",
            "/v1/locks/a/b",
        ] {
            assert_eq!(name_in(target), None, "{target}");
        }
        assert_eq!(name_in(&format!("/v1/kv/data/{}", "k".repeat(Key::BYTES_MAX + 1))), None);
    }
}
