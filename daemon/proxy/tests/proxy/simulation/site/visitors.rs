//! Simulated clients, which send varied requests, read slowly and disconnect.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response, Version};
use http_body_util::BodyExt;
use isochrone_proxy::{NoInterim, ResponseBody, Visitor, body};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use super::Site;
use super::glance::glance;
use super::records::{End, Got, Visit};

/// Every request ends within this time, whatever the origin does. The worst case waits on a cache lock, then fetches the longest body
/// itself.
const ENDED_WITHIN: Duration = Duration::from_secs(120);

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
    fn any(chance: &mut SmallRng) -> Self {
        match chance.random_range(0..20) {
            0 => Self::Leaves(chance.random_range(0..3)),
            1 => Self::GivesUp(*[0, 5, 100, 1000].choose(chance).expect("some")),
            2 | 3 => Self::Slow(*[5, 50, 400].choose(chance).expect("some")),
            _ => Self::Quick,
        }
    }
}

impl Site {
    /// A client that keeps sending requests until `until`.
    pub(crate) async fn visit(self, visitor: u16, mut chance: SmallRng, until: Duration) {
        let mut validators = vec![None; self.records().pages.len()];
        loop {
            sleep(Duration::from_millis(*[0, 5, 5, 100, 500, 1000, 3000].choose(&mut chance).expect("some"))).await;
            if self.records().now() >= until {
                return;
            }
            let visit = self.any_visit(visitor, &mut chance, &validators);
            let reading = Reading::any(&mut chance);
            if let Some(got) = self.ask(&visit, reading).await {
                let validator = [("etag", "if-none-match"), ("last-modified", "if-modified-since")];
                let validator = validator.into_iter().find_map(|(name, condition)| Some((condition, got.field(name)?.to_owned())));
                validators[visit.page] = validator.filter(|_| got.status == 200).or(validators[visit.page].take());
            }
        }
    }

    fn any_visit(&self, visitor: u16, chance: &mut SmallRng, validators: &[Option<(&'static str, String)>]) -> Visit {
        // The first pages are requested more often.
        let page = chance.random_range(0..validators.len()).min(chance.random_range(0..validators.len()));
        let length = self.records().pages[page].length;
        let is_large = self.records().pages[page].is_large();
        let mut fields = vec![("cookie", format!("visitor={visitor}"))];
        let method = match chance.random_range(0..40) {
            0 => "POST",
            1 | 2 => "HEAD",
            _ => "GET",
        };
        if chance.random_bool(0.15) {
            fields.push(("authorization", format!("Bearer {visitor}")));
        }
        if let Some(languages) = ["de", "en", "de, en;q=0.5", ""].choose(chance).filter(|languages| !languages.is_empty()) {
            fields.push(("accept-language", (*languages).to_owned()));
        }
        if let Some(encodings) = ["gzip", "br, gzip", "zstd", "identity", ""].choose(chance).filter(|encodings| !encodings.is_empty()) {
            fields.push(("accept-encoding", (*encodings).to_owned()));
        }
        if let Some((name, validator)) = validators[page].clone().filter(|_| chance.random_bool(0.2)) {
            fields.push((name, validator));
        }
        if chance.random_bool(if is_large { 0.9 } else { 0.1 }) {
            let first = chance.random_range(0..length + 2);
            let last = first + chance.random_range(0..if is_large { 2 << 20 } else { length + 2 });
            fields.push((
                "range",
                [format!("bytes={first}-{last}"), format!("bytes={first}-"), format!("bytes=-{}", length / 9 + 1)]
                    [chance.random_range(0..3)]
                .clone(),
            ));
            let tag = validators[page].clone().filter(|(name, _)| *name == "if-none-match" && chance.random_bool(0.3));
            fields.extend(tag.map(|(_, tag)| ("if-range", tag)));
        }
        if let Some(directive) =
            ["no-cache", "max-age=0", "max-age=3", "min-fresh=1", "only-if-cached"].choose(chance).filter(|_| chance.random_bool(0.06))
        {
            fields.push(("cache-control", (*directive).to_owned()));
        }
        self.records().begin(Visit { visitor, page, method, fields, ..Visit::default() })
    }

    /// Sends a request and checks the response. `None` if the client disconnected before the response started.
    pub(crate) async fn ask(&self, visit: &Visit, reading: Reading) -> Option<Got> {
        let answered = timeout(ENDED_WITHIN, self.ask_and_read(visit, reading)).await;
        let mut records = self.records();
        // The timeout polls the request once more, so it may complete then even though a wake-up was lost.
        let is_late = records.now() >= visit.at + ENDED_WITHIN;
        match answered.ok().filter(|_| !is_late) {
            Some(Some((got, began))) => {
                records.check(visit, &got);
                if visit.method == "POST" && got.status.is_success() {
                    let page = &records.pages[visit.page];
                    let what = isochrone_proxy::cache::PurgeWhat::Url(format!("{}{}", page.host, page.path));
                    let now = records.now();
                    records.note_purge(isochrone_proxy::cache::Purge { what, soft: false }, began, now);
                }
                Some(got)
            }
            Some(None) => None,
            None => {
                records.fail(&format!("no end within {ENDED_WITHIN:?}: {visit:?}, {reading:?}"));
                None
            }
        }
    }

    /// The response, and when the origin accepted a POST.
    async fn ask_and_read(&self, visit: &Visit, reading: Reading) -> Option<(Got, u64)> {
        let (host, path) = {
            let page = &self.records().pages[visit.page];
            (page.host, page.path.clone())
        };
        let request = Request::builder().method(visit.method).uri(&path).header("host", host);
        let request = visit.fields.iter().fold(request, |request, (name, value)| request.header(*name, value));
        let client = IpAddr::V4(Ipv4Addr::new(192, 0, 2, visit.visitor as u8));
        let peer = SocketAddr::new(client, 40_000);
        let visitor = Visitor { peer, client, is_tls: false, server_name: None, version: Version::HTTP_11, interim: Arc::new(NoInterim) };
        if let Some(got) = glance(&self.proxy, visit, (host, &path), &visitor) {
            return Some((got, 0));
        }
        let answer = self.proxy.answer(request.body(body::empty()).expect("a request"), visitor);
        let response = match reading {
            Reading::GivesUp(millis) => timeout(Duration::from_millis(millis), answer).await.ok()?,
            _ => answer.await,
        };
        let got = read(response, reading).await;
        let posted = got.field("x-posted").and_then(|order| order.parse().ok()).unwrap_or_default();
        Some((got, posted))
    }
}

async fn read(response: Response<ResponseBody>, reading: Reading) -> Got {
    let (head, mut body) = response.into_parts();
    let mut got = Got { status: head.status, fields: head.headers, body: Vec::new(), end: End::Whole };
    let mut pieces = 0;
    loop {
        if reading == Reading::Leaves(pieces) {
            got.end = End::Left;
            return got;
        }
        match body.frame().await {
            None => return got,
            Some(Err(_)) => {
                got.end = End::BrokenOff;
                return got;
            }
            Some(Ok(frame)) => got.body.extend_from_slice(frame.data_ref().map_or(&[], |data| data)),
        }
        pieces += 1;
        if let Reading::Slow(millis) = reading {
            sleep(Duration::from_millis(millis)).await;
        }
    }
}
