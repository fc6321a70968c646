//! The simulated origin's responses, correct or faulty.

use std::ops::Range;
use std::time::Duration;

use isochrone_test_origin::{OriginRequest, Reply};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use super::page::{Audience, Page, Stamp};
use super::records::Records;
use crate::rig::head;

/// Sent after the announced end of a body. A proxy that takes it for the next response would serve it to a client.
const SMUGGLED: &str = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\nx-smuggled: yes\r\ncache-control: max-age=600\r\n\r\nevil";

/// The number of bytes missing from a body whose announced length is too long.
const MISSING: u64 = 10;

/// A fault in a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    None,
    Error(u16),
    NoHead,
    HalfHead,
    InvalidBytes,
    Truncated,
    Stalled,
    TooShort,
    TooLong,
    Chunked,
    ChunkedTruncated,
    InvalidChunk,
    WrongNotModified,
    WrongPart,
}

impl Fault {
    const ALL: [Self; 14] = [
        Self::Error(500),
        Self::Error(503),
        Self::NoHead,
        Self::HalfHead,
        Self::InvalidBytes,
        Self::Truncated,
        Self::Stalled,
        Self::TooShort,
        Self::TooLong,
        Self::Chunked,
        Self::ChunkedTruncated,
        Self::InvalidChunk,
        Self::WrongNotModified,
        Self::WrongPart,
    ];
}

/// The origin's current behaviour.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Behaviour {
    /// The share of responses with a fault.
    pub(crate) faults: f64,
    /// Whether it responds slowly.
    pub(crate) is_slow: bool,
}

/// The response data for one edition of a page.
struct Edition<'a> {
    page: &'a Page,
    stamp: Stamp,
    /// The headers common to all its responses.
    headers: String,
}

/// The language that a request gets. It is part of [`Stamp::variant`].
pub(crate) fn language(header: Option<&str>) -> u8 {
    u8::from(header.is_some_and(|header| header.starts_with("de")))
}

/// Added to the variant if the origin has encoded the body.
pub(crate) const ENCODED: u8 = 2;

impl Records {
    /// The origin's response to a request.
    pub(crate) fn respond(&mut self, seen: &OriginRequest) -> Reply {
        let host = seen.find_header("host").unwrap_or_default();
        let Some(index) = self.pages.iter().position(|page| page.host == host && page.path == seen.target) else {
            return head(404, "content-length: 0");
        };
        if seen.method == "POST" {
            self.versions[index] += 1;
            let order = self.next_order();
            return head(200, &format!("content-length: 0\nx-posted: {order}"));
        }
        let fault =
            if self.rng.random_bool(self.behaviour.faults) { *Fault::ALL.choose(&mut self.rng).expect("some") } else { Fault::None };
        let delay = self.delay();
        let page = self.pages[index].clone();
        let stamp = Stamp { page: index as u8, version: self.versions[index], owner: owner(&page, seen), variant: variant(&page, seen) };
        let mut edition = Edition { page: &page, stamp, headers: page.cache_headers() };
        edition.headers += &page.validator_header(stamp).map(|(name, value)| format!("{name}: {value}\n")).unwrap_or_default();
        if page.audience == Audience::CookieOwner {
            edition.headers += &format!("set-cookie: owner={}\n", stamp.owner);
        }
        if stamp.variant & ENCODED != 0 {
            edition.headers += "content-encoding: gzip\n";
        }
        let script = self.respond_with(&edition, seen, fault, delay);
        script.after(delay)
    }

    fn delay(&mut self) -> Duration {
        let choices: &[u64] = if self.behaviour.is_slow { &[0, 0, 0, 5, 20, 100, 400, 400, 2500, 6000, 20_000] } else { &[0, 5, 20] };
        // The longest are rare.
        let most = if self.rng.random_bool(0.1) { choices.len() } else { choices.len().min(8) };
        Duration::from_millis(*choices[..most].choose(&mut self.rng).expect("some"))
    }

    fn respond_with(&mut self, edition: &Edition<'_>, seen: &OriginRequest, fault: Fault, delay: Duration) -> Reply {
        let (page, stamp) = (edition.page, edition.stamp);
        match fault {
            Fault::Error(status) => return head(status, "content-length: 5\nx-error: yes").then("error"),
            Fault::NoHead => return Reply::hang_up(),
            Fault::HalfHead => return Reply::raw("HTTP/1.1 200 OK\r\ncontent-le"),
            Fault::InvalidBytes => {
                let bytes: Vec<u8> = (0..self.rng.random_range(1..300)).map(|_| self.rng.random()).collect();
                return Reply::raw(bytes);
            }
            Fault::WrongNotModified => {
                // A 304 without a validator confirms whichever response was revalidated, even another variant.
                let has_validator = page.has_languages || page.has_encodings || self.rng.random();
                let headers = if has_validator { edition.headers.clone() } else { page.cache_headers() };
                let id = self.record_response(stamp, page.length, delay);
                return head(304, &format!("{headers}x-confirmed: {id}"));
            }
            Fault::None if is_confirmed(page, stamp, seen) => {
                let id = self.record_response(stamp, page.length, delay);
                return head(304, &format!("{}x-confirmed: {id}", edition.headers));
            }
            _ if seen.method == "HEAD" => {
                let id = self.record_response(stamp, page.length, delay);
                return head(200, &format!("{}content-length: {}\nx-confirmed: {id}", edition.headers, page.length));
            }
            _ => {}
        }
        let range = range(page, stamp, seen);
        let announced = match fault {
            _ if range.is_some() => page.length,
            Fault::TooShort => page.length / 2,
            Fault::TooLong => page.length + MISSING,
            _ => page.length,
        };
        let id = self.record_response(stamp, announced, delay);
        let mark = if fault == Fault::WrongPart { "x-error: yes".to_owned() } else { format!("x-made: {id}") };
        let headers = format!("{}{mark}\n", edition.headers);
        self.send(edition, &headers, range.as_ref(), fault)
    }

    /// Sends a body in several chunks, complete or truncated.
    fn send(&mut self, edition: &Edition<'_>, headers: &str, range: Option<&Range<u64>>, fault: Fault) -> Reply {
        let length = edition.page.length;
        let (status, part) = match range {
            Some(range) if fault == Fault::WrongPart => (206, format!("content-range: bytes {}-{}/{length}\n", range.start, range.end)),
            Some(range) => (206, format!("content-range: bytes {}-{}/{length}\n", range.start, range.end - 1)),
            None if fault == Fault::WrongPart => (206, format!("content-range: bytes 3-{length}/{length}\n")),
            None => (200, String::new()),
        };
        let body = edition.stamp.bytes(range.cloned().unwrap_or(0..length));
        let headers = format!("{headers}{part}");
        let announced = |length: usize| head(status, &format!("content-length: {length}\n{headers}"));
        let half = &body[..body.len() / 2];
        match fault {
            Fault::Truncated => announced(body.len()).append(self.pieces(half)).close(),
            Fault::Stalled => announced(body.len()).append(self.pieces(half)).pause(Duration::from_secs(40)).close(),
            Fault::TooLong => announced(body.len() + MISSING as usize).append(self.pieces(&body)).close(),
            // A range that is shorter than announced is truncated too.
            Fault::TooShort if range.is_some() => announced(body.len()).append(self.pieces(half)).close(),
            Fault::TooShort => announced(half.len()).then([half, SMUGGLED.as_bytes()].concat()),
            Fault::Chunked | Fault::ChunkedTruncated | Fault::InvalidChunk => {
                let script = head(status, &format!("transfer-encoding: chunked\n{headers}"));
                let chunk = |bytes: &[u8]| [format!("{:x}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat();
                let script = if half.is_empty() { script } else { script.then(chunk(half)).pause(Duration::from_millis(5)) };
                match fault {
                    Fault::ChunkedTruncated => script.close(),
                    Fault::InvalidChunk => script.then("xyz\r\nevil").close(),
                    _ if half.len() == body.len() => script.then("0\r\n\r\n"),
                    _ => script.then(chunk(&body[half.len()..])).then("0\r\n\r\n"),
                }
            }
            _ => announced(body.len()).append(self.pieces(&body)),
        }
    }

    fn pieces(&mut self, body: &[u8]) -> Reply {
        let count = if self.behaviour.is_slow { self.rng.random_range(1..5) } else { 1 };
        let size = body.len().div_ceil(count).max(1);
        body.chunks(size).fold(Reply::default(), |script, piece| {
            let wait = if count == 1 { 0 } else { *[0, 5, 100, 900].choose(&mut self.rng).expect("some") };
            script.then(piece).pause(Duration::from_millis(wait))
        })
    }
}

/// The client that a response is for.
fn owner(page: &Page, seen: &OriginRequest) -> u16 {
    let client =
        |header: Option<&str>, before: &str| header.and_then(|header| header.strip_prefix(before)?.parse().ok()).unwrap_or_default();
    match page.audience {
        Audience::All => 0,
        Audience::One | Audience::CookieOwner => client(seen.find_header("cookie"), "client="),
        Audience::Authorized => client(seen.find_header("authorization"), "Bearer "),
    }
}

fn variant(page: &Page, seen: &OriginRequest) -> u8 {
    let is_encoded = page.has_encodings && seen.find_header("accept-encoding").is_some_and(|header| header.contains("gzip"));
    (if page.has_languages { language(seen.find_header("accept-language")) } else { 0 }) + if is_encoded { ENCODED } else { 0 }
}

fn is_confirmed(page: &Page, stamp: Stamp, seen: &OriginRequest) -> bool {
    match page.validator_header(stamp) {
        Some(("etag", tag)) => seen.find_header("if-none-match").is_some_and(|tags| tags.contains(tag.trim_start_matches("W/"))),
        Some((_, date)) => seen.find_header("if-none-match").is_none() && seen.find_header("if-modified-since") == Some(&date),
        None => false,
    }
}

/// The requested range, if it applies.
fn range(page: &Page, stamp: Stamp, seen: &OriginRequest) -> Option<Range<u64>> {
    let is_same = |tag: &str| page.validator_header(stamp).is_some_and(|(_, own)| own == tag);
    if seen.find_header("if-range").is_some_and(|tag| !is_same(tag)) {
        return None;
    }
    let (first, last) = seen.find_header("range")?.strip_prefix("bytes=")?.split_once('-')?;
    let length = page.length;
    let range = match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first), Ok(last)) => first..(last + 1).min(length),
        (Ok(first), Err(_)) => first..length,
        (Err(_), Ok(last)) => length.saturating_sub(last)..length,
        (Err(_), Err(_)) => return None,
    };
    (range.start < range.end).then_some(range)
}

/// A seeded random generator for one part of the simulation.
pub(crate) fn seeded_rng(seed: u64, part: u64) -> SmallRng {
    rand::SeedableRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ part)
}
