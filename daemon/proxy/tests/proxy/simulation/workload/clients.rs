//! Simulated clients, which send varied requests, read slowly and disconnect.

use std::time::Duration;

use isochrone_proxy::front::SimpleRequest;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use super::Simulation;
use super::records::ClientRequest;
use crate::rig::memory::Site;
use crate::rig::{Client, ClientResponse, read, read_paced, request_to};

/// Every request ends within this time, whatever the origin does. The worst case waits on a cache lock, then fetches the longest body
/// itself.
const ENDED_WITHIN: Duration = Duration::from_secs(120);

/// Headers that exclude a request from the fast path.
const NOT_SIMPLE: [&str; 4] = ["authorization", "cache-control", "range", "if-range"];

/// How a response is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reading {
    /// As fast as it arrives.
    Quick,
    /// With this many milliseconds between chunks.
    Slow(u64),
    /// Only this many chunks.
    Leaves(usize),
    /// Not at all, unless it starts within this many milliseconds.
    GivesUp(u64),
}

impl Reading {
    fn any(rng: &mut SmallRng) -> Self {
        match rng.random_range(0..20) {
            0 => Self::Leaves(rng.random_range(0..3)),
            1 => Self::GivesUp(*[0, 5, 100, 1000].choose(rng).expect("some")),
            2 | 3 => Self::Slow(*[5, 50, 400].choose(rng).expect("some")),
            _ => Self::Quick,
        }
    }
}

impl Simulation {
    /// A client that keeps sending requests until `until`.
    pub(crate) async fn run_client(self, client: u16, mut rng: SmallRng, until: Duration) {
        let mut validators = vec![None; self.records().pages.len()];
        loop {
            sleep(Duration::from_millis(*[0, 5, 5, 100, 500, 1000, 3000].choose(&mut rng).expect("some"))).await;
            if self.records().now() >= until {
                return;
            }
            let planned = self.random_request(client, &mut rng, &validators);
            let reading = Reading::any(&mut rng);
            if let Some(got) = self.fetch(&planned, reading).await {
                let validator = [("etag", "if-none-match"), ("last-modified", "if-modified-since")];
                let validator = validator.into_iter().find_map(|(name, condition)| Some((condition, got.find_header(name)?.to_owned())));
                validators[planned.page] = validator.filter(|_| got.status == 200).or(validators[planned.page].take());
            }
        }
    }

    fn random_request(&self, client: u16, rng: &mut SmallRng, validators: &[Option<(&'static str, String)>]) -> ClientRequest {
        // The first pages are requested more often.
        let page = rng.random_range(0..validators.len()).min(rng.random_range(0..validators.len()));
        let length = self.records().pages[page].length;
        let is_large = self.records().pages[page].is_large();
        let mut headers = vec![("cookie", format!("client={client}"))];
        let method = match rng.random_range(0..40) {
            0 => "POST",
            1 | 2 => "HEAD",
            _ => "GET",
        };
        if rng.random_bool(0.15) {
            headers.push(("authorization", format!("Bearer {client}")));
        }
        if let Some(languages) = ["de", "en", "de, en;q=0.5", ""].choose(rng).filter(|languages| !languages.is_empty()) {
            headers.push(("accept-language", (*languages).to_owned()));
        }
        if let Some(encodings) = ["gzip", "br, gzip", "zstd", "identity", ""].choose(rng).filter(|encodings| !encodings.is_empty()) {
            headers.push(("accept-encoding", (*encodings).to_owned()));
        }
        if let Some((name, validator)) = validators[page].clone().filter(|_| rng.random_bool(0.2)) {
            headers.push((name, validator));
        }
        if rng.random_bool(if is_large { 0.9 } else { 0.1 }) {
            let first = rng.random_range(0..length + 2);
            let last = first + rng.random_range(0..if is_large { 2 << 20 } else { length + 2 });
            headers.push((
                "range",
                [format!("bytes={first}-{last}"), format!("bytes={first}-"), format!("bytes=-{}", length / 9 + 1)][rng.random_range(0..3)]
                    .clone(),
            ));
            let tag = validators[page].clone().filter(|(name, _)| *name == "if-none-match" && rng.random_bool(0.3));
            headers.extend(tag.map(|(_, tag)| ("if-range", tag)));
        }
        if let Some(directive) =
            ["no-cache", "max-age=0", "max-age=3", "min-fresh=1", "only-if-cached"].choose(rng).filter(|_| rng.random_bool(0.06))
        {
            headers.push(("cache-control", (*directive).to_owned()));
        }
        self.records().begin(ClientRequest { client, page, method, headers, ..ClientRequest::default() })
    }

    /// Sends a request and checks the response. `None` if the client disconnected before the response started.
    pub(crate) async fn fetch(&self, planned: &ClientRequest, reading: Reading) -> Option<ClientResponse> {
        let result = timeout(ENDED_WITHIN, self.send_and_read(planned, reading)).await;
        let mut records = self.records();
        // The timeout polls the request once more, so it may complete then even though a wake-up was lost.
        let is_timed_out = records.now() >= planned.at + ENDED_WITHIN;
        match result.ok().filter(|_| !is_timed_out) {
            Some(Some((got, began))) => {
                records.check(planned, &got);
                if planned.method == "POST" && got.status.is_success() {
                    let page = &records.pages[planned.page];
                    let what = isochrone_proxy::cache::PurgeWhat::Url(format!("{}{}", page.host, page.path));
                    let now = records.now();
                    records.record_purge(isochrone_proxy::cache::Purge { what, soft: false }, began, now);
                }
                Some(got)
            }
            Some(None) => None,
            None => {
                records.fail(&format!("no end within {ENDED_WITHIN:?}: {planned:?}, {reading:?}"));
                None
            }
        }
    }

    /// The response, and when the origin accepted a POST.
    async fn send_and_read(&self, planned: &ClientRequest, reading: Reading) -> Option<(ClientResponse, u64)> {
        let (host, path) = {
            let page = &self.records().pages[planned.page];
            (page.host, page.path.clone())
        };
        let site = self.site.for_address(&format!("192.0.2.{}", planned.client));
        if let Some(got) = fast_path(&site, planned, host, &path) {
            return Some((got, 0));
        }
        let headers: String = planned.headers.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
        let pending = site.open(request_to(host, planned.method, &path, &headers));
        let response = match reading {
            Reading::GivesUp(millis) => timeout(Duration::from_millis(millis), pending).await.ok()?,
            _ => pending.await,
        };
        let got = match reading {
            Reading::Slow(millis) => read_paced(response, Duration::from_millis(millis), usize::MAX).await,
            Reading::Leaves(frames) => read_paced(response, Duration::ZERO, frames).await,
            Reading::Quick | Reading::GivesUp(_) => read(response).await,
        };
        let posted = got.find_header("x-posted").and_then(|order| order.parse().ok()).unwrap_or_default();
        Some((got, posted))
    }
}

/// Tries the fast path if the request is simple, as the listener does.
fn fast_path(site: &Site, planned: &ClientRequest, host: &str, target: &str) -> Option<ClientResponse> {
    if planned.method == "POST" || NOT_SIMPLE.iter().any(|name| planned.header(name).is_some()) {
        return None;
    }
    let header = |name| planned.header(name).map(str::as_bytes);
    let mut headers = vec![httparse::Header { name: "host", value: host.as_bytes() }];
    headers.extend(planned.headers.iter().map(|(name, value)| httparse::Header { name, value: value.as_bytes() }));
    site.fast_path(&SimpleRequest {
        is_head: planned.method == "HEAD",
        target,
        host: host.as_bytes(),
        accept_encoding: header("accept-encoding"),
        cookie: header("cookie"),
        if_none_match: header("if-none-match"),
        if_modified_since: header("if-modified-since"),
        fields: &headers,
    })
}
