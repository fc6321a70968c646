//! The oracle: records the origin's responses and the purges, and checks each client's response against them.

use std::time::Duration;

use isochrone_proxy::cache::{Purge, PurgeWhat};
use rand::rngs::SmallRng;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3;

use super::page::{Page, Stamp};
use super::responses::{Behaviour, ENCODED, language};
use crate::rig::ClientResponse;

/// The site's stale window while the origin is unreachable.
pub(crate) const ON_DISCONNECT: Duration = Duration::from_secs(20);

/// A response from the origin, which may be a revalidation of an earlier one.
#[derive(Debug, Clone, Copy)]
struct OriginResponse {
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
pub(crate) struct ClientRequest {
    pub(crate) client: u16,
    pub(crate) page: usize,
    pub(crate) method: &'static str,
    pub(crate) headers: Vec<(&'static str, String)>,
    /// When it began.
    pub(crate) order: u64,
    pub(crate) at: Duration,
}

/// The history of a run. Events are sequential and numbered by `order`.
pub(crate) struct Records {
    pub(crate) pages: Vec<Page>,
    pub(crate) versions: Vec<u16>,
    pub(crate) behaviour: Behaviour,
    pub(crate) rng: SmallRng,
    pub(crate) violations: Vec<String>,
    pub(crate) requests: u64,
    pub(crate) hits: u64,
    pub(crate) is_shown: bool,
    responses: Vec<OriginResponse>,
    purges: Vec<Purged>,
    order: u64,
    began: Instant,
    trace: Xxh3,
}

impl ClientRequest {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(header, _)| *header == name).map(|(_, value)| &**value)
    }
}

fn number(got: &ClientResponse, header: &str) -> Option<usize> {
    got.header(header).parse().ok()
}

impl Records {
    pub(crate) fn new(pages: Vec<Page>, behaviour: Behaviour, rng: SmallRng) -> Self {
        Self {
            versions: vec![1; pages.len()],
            pages,
            behaviour,
            rng,
            violations: Vec::new(),
            requests: 0,
            hits: 0,
            is_shown: false,
            responses: Vec::new(),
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
    pub(crate) fn begin(&mut self, planned: ClientRequest) -> ClientRequest {
        ClientRequest { order: self.next_order(), at: self.now(), ..planned }
    }

    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Adds an event to the trace, whose digest tells two runs apart.
    pub(crate) fn log_event(&mut self, event: &str) {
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
    pub(crate) fn record_response(&mut self, stamp: Stamp, length: u64, delay: Duration) -> usize {
        let response = OriginResponse { order: self.next_order(), at: self.now() + delay, stamp, length };
        self.log_event(&format!("origin {}: {stamp:?} after {delay:?}", self.responses.len()));
        self.responses.push(response);
        self.responses.len() - 1
    }

    /// Records a completed purge, which applies to responses generated before `began`.
    pub(crate) fn record_purge(&mut self, purge: Purge, began: u64, at: Duration) {
        self.log_event(&format!("purged {purge:?}"));
        let returned = self.next_order();
        self.purges.push(Purged { purge, began, returned, at });
    }

    /// Checks a client's response against the records.
    pub(crate) fn check(&mut self, planned: &ClientRequest, got: &ClientResponse) {
        self.requests += 1;
        self.hits += u64::from(got.cache_status().contains("; hit"));
        let page = &self.pages[planned.page];
        let summary = format!(
            "client {} {} {}{} {:?} since {}: {} {} made={} confirmed={} {} bytes {:?}",
            planned.client,
            planned.method,
            page.host,
            page.path,
            planned.headers,
            planned.at.as_millis(),
            got.status.as_u16(),
            got.cache_status(),
            got.find_header("x-made").unwrap_or("-"),
            got.find_header("x-confirmed").unwrap_or("-"),
            got.body.len(),
            got.end
        );
        self.log_event(&summary);
        let faults = [
            self.check_head(planned, got),
            self.check_body(planned, got),
            self.check_purges(planned, got),
            self.check_freshness(planned, got),
        ];
        for fault in faults.into_iter().filter_map(Result::err) {
            self.fail(&format!("{fault}\n      {summary}"));
        }
    }

    /// Records a violation.
    pub(crate) fn fail(&mut self, fault: &str) {
        let text = format!("at {} ms: {fault}", self.now().as_millis());
        self.log_event(&text);
        self.violations.push(text);
    }

    fn made(&self, got: &ClientResponse) -> Option<&OriginResponse> {
        self.responses.get(number(got, "x-made")?)
    }

    /// The origin's latest response that generated or validated it.
    fn last_validated(&self, got: &ClientResponse) -> Option<&OriginResponse> {
        let confirmed = number(got, "x-confirmed").and_then(|id| self.responses.get(id));
        self.made(got).into_iter().chain(confirmed).max_by_key(|response| response.order)
    }

    fn check_head(&self, planned: &ClientRequest, got: &ClientResponse) -> Result<(), String> {
        let page = &self.pages[planned.page];
        if got.headers.contains_key("x-smuggled") {
            return Err("the excess bytes of one response were served as another".to_owned());
        }
        if let Some(cookie) = got.find_header("set-cookie").filter(|cookie| *cookie != format!("owner={}", planned.client)) {
            return Err(format!("another client's cookie: {cookie}"));
        }
        let is_expected = match got.status.as_u16() {
            // An origin's faulty response may reach only the client that requested it.
            _ if got.headers.contains_key("x-error") => is_passed_through(got),
            200 => got.headers.contains_key("x-made") || planned.method != "GET",
            206 => planned.header("range").is_some() && got.headers.contains_key("x-made"),
            // An unsolicited 304 may have come straight from the origin.
            304 => planned.header("if-none-match").is_some() || planned.header("if-modified-since").is_some() || is_passed_through(got),
            416 => planned.header("range").is_some(),
            500 | 502 | 503 | 504 => true,
            _ => false,
        };
        if !is_expected {
            return Err(format!("unexpected status {}", got.status));
        }
        let Some(OriginResponse { stamp, .. }) = self.made(got) else { return Ok(()) };
        if usize::from(stamp.page) != planned.page {
            return Err(format!("another page: {stamp:?}"));
        }
        if stamp.owner != 0 && stamp.owner != planned.client {
            return Err(format!("another client's page: {stamp:?}"));
        }
        if page.has_languages && stamp.variant & 1 != language(planned.header("accept-language")) {
            return Err(format!("another language: {stamp:?}"));
        }
        let reads_gzip = planned.header("accept-encoding").is_some_and(|header| header.contains("gzip"));
        if stamp.variant & ENCODED != 0 && !reads_gzip {
            return Err(format!("an encoding that the client does not accept: {stamp:?}"));
        }
        Ok(())
    }

    fn check_body(&self, planned: &ClientRequest, got: &ClientResponse) -> Result<(), String> {
        let (Some(made), true) = (self.made(got), planned.method == "GET" && got.status.is_success()) else { return Ok(()) };
        let is_copy = made.stamp.variant & ENCODED == 0 && got.headers.contains_key("content-encoding");
        if is_copy && !got.is_whole() {
            return Ok(());
        }
        let body = if is_copy { got.decoded().map_err(|error| format!("a copy that cannot be read: {error}"))? } else { got.body.clone() };
        let range = match got.find_header("content-range") {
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
        if let Some(foreign) = made.stamp.foreign(range.start, &body) {
            return Err(format!("mixed bodies: {foreign}"));
        }
        let expected = range.end.saturating_sub(range.start);
        if got.is_whole() && body.len() as u64 != expected {
            return Err(format!("{} bytes of {expected} were delivered as a complete body", body.len()));
        }
        let announced = number(got, "content-length");
        if got.is_whole() && announced.is_some_and(|announced| announced != got.body.len()) {
            return Err(format!("{announced:?} bytes announced, {} came", got.body.len()));
        }
        Ok(())
    }

    fn check_purges(&self, planned: &ClientRequest, got: &ClientResponse) -> Result<(), String> {
        let (Some(made), Some(last_validated)) = (self.made(got), self.last_validated(got)) else { return Ok(()) };
        let page = &self.pages[planned.page];
        let matching = self.purges.iter().filter(|purged| purged.returned < planned.order && purge_matches(&purged.purge.what, page));
        let (soft, hard): (Vec<_>, Vec<_>) = matching.partition(|purged| purged.purge.soft);
        if let Some(purged) = hard.iter().find(|purged| made.order < purged.began) {
            return Err(format!("generated before {purged:?}"));
        }
        // The stale windows start at the last soft purge.
        let last = soft.iter().filter(|purged| last_validated.order < purged.began).max_by_key(|purged| purged.at);
        match last {
            Some(purged) if stale_window(page, got).is_none_or(|window| planned.at >= purged.at + window) => {
                Err(format!("served as fresh, or stale for too long, since {purged:?}"))
            }
            _ => Ok(()),
        }
    }

    fn check_freshness(&self, planned: &ClientRequest, got: &ClientResponse) -> Result<(), String> {
        let Some(last_validated) = self.last_validated(got).filter(|last_validated| last_validated.order < planned.order) else {
            return Ok(());
        };
        let page = &self.pages[planned.page];
        let stale_since = last_validated.at + page.lifetime;
        let is_allowed = planned.at < stale_since + stale_window(page, got).unwrap_or_default();
        if is_allowed { Ok(()) } else { Err(format!("stale since {} ms, but served", stale_since.as_millis())) }
    }
}

/// Whether the origin sent this response for this request only.
fn is_passed_through(got: &ClientResponse) -> bool {
    let status = got.cache_status();
    status.contains("; fwd=") && !status.contains("; collapsed") && !status.contains("; stored")
}

/// How long past its lifetime a response may be served, given its `Cache-Status`. `None` if it is reported as fresh.
fn stale_window(page: &Page, got: &ClientResponse) -> Option<Duration> {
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
fn purge_matches(what: &PurgeWhat, page: &Page) -> bool {
    let url = format!("{}{}", page.host, page.path);
    match what {
        PurgeWhat::Url(other) => *other == url,
        PurgeWhat::Prefix(prefix) => url.starts_with(prefix),
        PurgeWhat::Host(host) => host == page.host,
        PurgeWhat::Tag(tag) => *tag == page.tag || tag == "all-pages",
        PurgeWhat::All(is_all) => *is_all,
    }
}
