//! The oracle: records the origin's responses and the purges, and checks each client's response against them.

use std::time::Duration;

use http::{HeaderMap, StatusCode};
use isochrone_proxy::cache::{Purge, PurgeWhat};
use rand::rngs::SmallRng;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3;

use super::answers::{ENCODED, Mood, language};
use super::page::{Page, Stamp};

/// The site's stale window while the origin is unreachable.
pub(crate) const ON_DISCONNECT: Duration = Duration::from_secs(20);

/// A response from the origin, which may be a revalidation of an earlier one.
#[derive(Debug, Clone, Copy)]
struct Answer {
    order: u64,
    /// When its headers were sent.
    at: Duration,
    stamp: Stamp,
    length: u64,
}

/// A completed purge, or a change that invalidates a page in the same way.
#[derive(Debug)]
struct Purged {
    purge: Purge,
    /// A request that starts after `returned` must not get a response generated before this.
    began: u64,
    returned: u64,
    at: Duration,
}

/// The parts of a request that its response depends on.
#[derive(Debug, Clone, Default)]
pub(crate) struct Visit {
    pub(crate) visitor: u16,
    pub(crate) page: usize,
    pub(crate) method: &'static str,
    pub(crate) fields: Vec<(&'static str, String)>,
    /// When it began.
    pub(crate) order: u64,
    pub(crate) at: Duration,
}

/// How reading a response ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum End {
    /// The body appeared complete.
    Whole,
    /// The body was truncated, and the client noticed.
    BrokenOff,
    /// The client disconnected.
    Left,
}

/// The response that a client received.
#[derive(Debug)]
pub(crate) struct Got {
    pub(crate) status: StatusCode,
    pub(crate) fields: HeaderMap,
    pub(crate) body: Vec<u8>,
    pub(crate) end: End,
}

/// The history of a run. Events are sequential and numbered by `order`.
pub(crate) struct Records {
    pub(crate) pages: Vec<Page>,
    pub(crate) versions: Vec<u16>,
    pub(crate) mood: Mood,
    pub(crate) chance: SmallRng,
    pub(crate) violations: Vec<String>,
    pub(crate) visits: u64,
    pub(crate) hits: u64,
    pub(crate) is_shown: bool,
    answers: Vec<Answer>,
    purges: Vec<Purged>,
    order: u64,
    began: Instant,
    trace: Xxh3,
}

impl Visit {
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|(field, _)| *field == name).map(|(_, value)| &**value)
    }
}

impl Got {
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.fields.get(name)?.to_str().ok()
    }

    /// The `Cache-Status` header.
    pub(crate) fn cache_status(&self) -> &str {
        self.field("cache-status").unwrap_or_default()
    }

    fn number(&self, name: &str) -> Option<usize> {
        self.field(name)?.parse().ok()
    }
}

impl Records {
    pub(crate) fn new(pages: Vec<Page>, mood: Mood, chance: SmallRng) -> Self {
        Self {
            versions: vec![1; pages.len()],
            pages,
            mood,
            chance,
            violations: Vec::new(),
            visits: 0,
            hits: 0,
            is_shown: false,
            answers: Vec::new(),
            purges: Vec::new(),
            order: 0,
            began: Instant::now(),
            trace: Xxh3::new(),
        }
    }

    pub(crate) fn next_order(&mut self) -> u64 {
        self.order += 1;
        self.order
    }

    /// Stamps a request as starting now.
    pub(crate) fn begin(&mut self, visit: Visit) -> Visit {
        Visit { order: self.next_order(), at: self.now(), ..visit }
    }

    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Adds an event to the trace, whose digest tells two runs apart.
    pub(crate) fn tell(&mut self, event: &str) {
        let line = format!("{:>7} {event}\n", self.now().as_millis());
        self.trace.update(line.as_bytes());
        if self.is_shown {
            print!("{line}");
        }
    }

    pub(crate) fn digest(&self) -> u64 {
        self.trace.digest()
    }

    /// Records an origin response whose headers are sent after `delay`. Returns its id.
    pub(crate) fn note_answer(&mut self, stamp: Stamp, length: u64, delay: Duration) -> usize {
        let answer = Answer { order: self.next_order(), at: self.now() + delay, stamp, length };
        self.tell(&format!("origin {}: {stamp:?} after {delay:?}", self.answers.len()));
        self.answers.push(answer);
        self.answers.len() - 1
    }

    /// Records a completed purge, which applies to responses generated before `began`.
    pub(crate) fn note_purge(&mut self, purge: Purge, began: u64, at: Duration) {
        self.tell(&format!("purged {purge:?}"));
        let returned = self.next_order();
        self.purges.push(Purged { purge, began, returned, at });
    }

    /// Checks a client's response against the records.
    pub(crate) fn check(&mut self, visit: &Visit, got: &Got) {
        self.visits += 1;
        self.hits += u64::from(got.cache_status().contains("; hit"));
        let page = &self.pages[visit.page];
        let told = format!(
            "visitor {} {} {}{} {:?} since {}: {} {} made={} confirmed={} {} bytes {:?}",
            visit.visitor,
            visit.method,
            page.host,
            page.path,
            visit.fields,
            visit.at.as_millis(),
            got.status.as_u16(),
            got.cache_status(),
            got.field("x-made").unwrap_or("-"),
            got.field("x-confirmed").unwrap_or("-"),
            got.body.len(),
            got.end
        );
        self.tell(&told);
        let faults =
            [self.check_head(visit, got), self.check_body(visit, got), self.check_purges(visit, got), self.check_freshness(visit, got)];
        for fault in faults.into_iter().filter_map(Result::err) {
            self.fail(&format!("{fault}\n      {told}"));
        }
    }

    /// Records a violation.
    pub(crate) fn fail(&mut self, fault: &str) {
        let text = format!("at {} ms: {fault}", self.now().as_millis());
        self.tell(&text);
        self.violations.push(text);
    }

    fn made(&self, got: &Got) -> Option<&Answer> {
        self.answers.get(got.number("x-made")?)
    }

    /// The origin's latest response that generated or validated it.
    fn vouched(&self, got: &Got) -> Option<&Answer> {
        let confirmed = got.number("x-confirmed").and_then(|id| self.answers.get(id));
        self.made(got).into_iter().chain(confirmed).max_by_key(|answer| answer.order)
    }

    fn check_head(&self, visit: &Visit, got: &Got) -> Result<(), String> {
        let page = &self.pages[visit.page];
        if got.fields.contains_key("x-smuggled") {
            return Err("the rest of one answer was given as another".to_owned());
        }
        if let Some(cookie) = got.field("set-cookie").filter(|cookie| *cookie != format!("owner={}", visit.visitor)) {
            return Err(format!("somebody else's cookie: {cookie}"));
        }
        let is_expected = match got.status.as_u16() {
            // An origin's faulty response may reach only the client that requested it.
            _ if got.fields.contains_key("x-error") => is_own_word(got),
            200 => got.fields.contains_key("x-made") || visit.method != "GET",
            206 => visit.field("range").is_some() && got.fields.contains_key("x-made"),
            // An unsolicited 304 may have come straight from the origin.
            304 => visit.field("if-none-match").is_some() || visit.field("if-modified-since").is_some() || is_own_word(got),
            416 => visit.field("range").is_some(),
            500 | 502 | 503 | 504 => true,
            _ => false,
        };
        if !is_expected {
            return Err(format!("an answer with {} that nothing explains", got.status));
        }
        let Some(Answer { stamp, .. }) = self.made(got) else { return Ok(()) };
        if usize::from(stamp.page) != visit.page {
            return Err(format!("another page: {stamp:?}"));
        }
        if stamp.owner != 0 && stamp.owner != visit.visitor {
            return Err(format!("somebody else's page: {stamp:?}"));
        }
        if page.has_languages && stamp.variant & 1 != language(visit.field("accept-language")) {
            return Err(format!("another language: {stamp:?}"));
        }
        let reads_gzip = visit.field("accept-encoding").is_some_and(|field| field.contains("gzip"));
        if stamp.variant & ENCODED != 0 && !reads_gzip {
            return Err(format!("an encoding that the visitor cannot read: {stamp:?}"));
        }
        Ok(())
    }

    fn check_body(&self, visit: &Visit, got: &Got) -> Result<(), String> {
        let (Some(made), true) = (self.made(got), visit.method == "GET" && got.status.is_success()) else { return Ok(()) };
        let is_copy = made.stamp.variant & ENCODED == 0 && got.fields.contains_key("content-encoding");
        let decoded = if is_copy { decode(got)? } else { None };
        if is_copy && decoded.is_none() {
            return Ok(());
        }
        let body = decoded.as_ref().unwrap_or(&got.body);
        let range = match got.field("content-range") {
            None => 0..made.length,
            Some(text) => {
                let parsed = text.strip_prefix("bytes ").and_then(|text| text.split_once('/'));
                let range = parsed.and_then(|(range, length)| Some((range.split_once('-')?, length.parse::<u64>().ok()?)));
                let Some(((first, last), length)) = range else { return Err(format!("content-range: {text}")) };
                if length != made.length {
                    return Err(format!("a part of {length} bytes, where the whole has {}", made.length));
                }
                let (first, last) = (first.parse::<u64>().unwrap_or(u64::MAX), last.parse::<u64>().unwrap_or(0));
                first..last + 1
            }
        };
        if let Some(foreign) = made.stamp.foreign(range.start, body) {
            return Err(format!("a mixture: {foreign}"));
        }
        let expected = range.end.saturating_sub(range.start);
        if got.end == End::Whole && body.len() as u64 != expected {
            return Err(format!("{} bytes of {expected} are told as whole", body.len()));
        }
        let announced = got.number("content-length");
        if got.end == End::Whole && announced.is_some_and(|announced| announced != got.body.len()) {
            return Err(format!("{announced:?} bytes announced, {} came", got.body.len()));
        }
        Ok(())
    }

    fn check_purges(&self, visit: &Visit, got: &Got) -> Result<(), String> {
        let (Some(made), Some(vouched)) = (self.made(got), self.vouched(got)) else { return Ok(()) };
        let page = &self.pages[visit.page];
        let concerning = self.purges.iter().filter(|purged| purged.returned < visit.order && concerns(&purged.purge.what, page));
        let (soft, hard): (Vec<_>, Vec<_>) = concerning.partition(|purged| purged.purge.soft);
        if let Some(purged) = hard.iter().find(|purged| made.order < purged.began) {
            return Err(format!("made before {purged:?}"));
        }
        // The stale windows start at the last soft purge.
        let last = soft.iter().filter(|purged| vouched.order < purged.began).max_by_key(|purged| purged.at);
        match last {
            Some(purged) if stale_window(page, got).is_none_or(|window| visit.at >= purged.at + window) => {
                Err(format!("given as fresh, or for too long, since {purged:?}"))
            }
            _ => Ok(()),
        }
    }

    fn check_freshness(&self, visit: &Visit, got: &Got) -> Result<(), String> {
        let Some(vouched) = self.vouched(got).filter(|vouched| vouched.order < visit.order) else { return Ok(()) };
        let page = &self.pages[visit.page];
        let stale_since = vouched.at + page.lifetime;
        let is_allowed = visit.at < stale_since + stale_window(page, got).unwrap_or_default();
        if is_allowed { Ok(()) } else { Err(format!("stale since {} ms, and given", stale_since.as_millis())) }
    }
}

/// Whether the origin sent this response for this request only.
fn is_own_word(got: &Got) -> bool {
    let status = got.cache_status();
    status.contains("; fwd=") && !status.contains("; collapsed") && !status.contains("; stored")
}

/// How long past its lifetime a response may be served, given its `Cache-Status`. `None` if it is reported as fresh.
fn stale_window(page: &Page, got: &Got) -> Option<Duration> {
    let status = got.cache_status();
    let detail = status.split_once("detail=").map_or("", |(_, detail)| detail);
    let window = match detail {
        // A request that joins an in-flight response also triggers a refresh.
        _ if status.contains("; collapsed") => page.while_revalidate,
        "updating" => page.while_revalidate,
        "origin-error" | "origin-full" => page.if_error,
        detail if detail.starts_with("origin-") => page.if_error.max(ON_DISCONNECT),
        _ => return None,
    };
    Some(if page.must_revalidate { Duration::ZERO } else { window })
}

/// Whether a purge matches a page.
fn concerns(what: &PurgeWhat, page: &Page) -> bool {
    let url = format!("{}{}", page.host, page.path);
    match what {
        PurgeWhat::Url(other) => *other == url,
        PurgeWhat::Prefix(prefix) => url.starts_with(prefix),
        PurgeWhat::Host(host) => host == page.host,
        PurgeWhat::Tag(tag) => *tag == page.tag || tag == "all-pages",
        PurgeWhat::All(is_all) => *is_all,
    }
}

/// Decodes the body of a copy that the proxy compressed. `None` if it is incomplete.
fn decode(got: &Got) -> Result<Option<Vec<u8>>, String> {
    if got.end != End::Whole {
        return Ok(None);
    }
    let mut body = Vec::new();
    let read = match got.field("content-encoding").unwrap_or_default() {
        "gzip" => std::io::Read::read_to_end(&mut flate2::read::GzDecoder::new(&*got.body), &mut body).map(drop),
        "zstd" => zstd::stream::copy_decode(&*got.body, &mut body),
        "br" => brotli::BrotliDecompress(&mut &*got.body, &mut body),
        other => return Err(format!("an encoding that nobody made: {other}")),
    };
    read.map(|()| Some(body)).map_err(|error| format!("a copy that cannot be read: {error}"))
}
