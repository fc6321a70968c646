//! Request rates and latencies of the last hour. They are derived from the metrics, so they add no cost to a request.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use isochrone_ident::WallMicros;
use serde_json::Value;
use tokio::time::Instant;

use super::messages::TrafficPoint;

pub(super) const POINT_SECONDS: u64 = 10;
const POINTS: usize = 3600 / POINT_SECONDS as usize;
/// Routes of operators and health checks, which are not counted. Neither are those that start with `admin_`.
const UNCOUNTED_ROUTES: [&str; 8] = ["page", "metrics", "livez", "readyz", "regions", "problems", "compat", "none"];
/// Routes that block by design, and are left out of the latencies.
const UNTIMED_ROUTES: [&str; 2] = ["locks", "watch"];

/// Counts since the daemon's start.
#[derive(Debug, Default)]
pub(super) struct RequestTotals {
    /// Holds counts, not rates.
    counts: TrafficPoint,
    /// Cumulative histogram of latencies, by upper bound in microseconds. `u64::MAX` is the `+Inf` bucket.
    within_micros: BTreeMap<u64, f64>,
}

impl RequestTotals {
    /// Parses the text of `/metrics` and the response of `/v1/admin/sites`.
    pub(super) fn read(metrics: &str, sites: &Value) -> Self {
        let mut totals = Self::default();
        for (series, count) in metrics.lines().filter_map(|line| line.strip_prefix("isochrone_")?.rsplit_once(' ')) {
            totals.add(series, count.parse().unwrap_or(0.0));
        }
        totals.counts.errors +=
            sites["origins"].as_array().into_iter().flatten().filter_map(|origin| origin["errors"].as_f64()).sum::<f64>();
        totals
    }

    fn add(&mut self, series: &str, count: f64) {
        let (name, labels) = series.trim_end_matches('}').split_once('{').unwrap_or((series, ""));
        let label =
            |name: &str| labels.split(',').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).unwrap_or("").trim_matches('"');
        let (counts, route) = (&mut self.counts, label("route"));
        match name {
            _ if route.starts_with("admin_") || UNCOUNTED_ROUTES.contains(&route) => {}
            "http_requests_total" => {
                counts.requests += count;
                counts.errors += if label("status").starts_with('5') { count } else { 0.0 };
            }
            "http_request_seconds_bucket" if !UNTIMED_ROUTES.contains(&route) => {
                let seconds: f64 = label("le").parse().unwrap_or(f64::INFINITY);
                *self.within_micros.entry((seconds * 1e6).round() as u64).or_default() += count;
            }
            "proxy_requests_total" => {
                counts.requests += count;
                match label("cache") {
                    "hit" | "updating" | "stale" | "revalidated" => counts.page_hits += count,
                    "miss" => counts.page_misses += count,
                    _ => {}
                }
            }
            "store_memory_hits_total" | "copies_hits_total" => counts.key_hits += count,
            "store_memory_misses_total" | "copies_misses_total" => counts.key_misses += count,
            "redis_commands_total" => counts.redis_commands += count,
            "redis_unsupported_total" | "redis_refusals_total" => counts.redis_refused += count,
            "store_refused_full_total" => counts.refused_full += count,
            _ => {}
        }
    }

    /// The latency quantile `share` of the requests since `before`, interpolated linearly within a bucket.
    fn quantile_ms(&self, before: &Self, share: f64) -> Option<f64> {
        let buckets = self.within_micros.iter().map(|(end, count)| (*end, count - before.within_micros.get(end).unwrap_or(&0.0)));
        let rank = Some(buckets.clone().next_back()?.1 * share).filter(|rank| *rank > 0.0)?;
        let (mut begin, mut below) = (0, 0.0);
        for (end, count) in buckets.filter(|(end, _)| *end < u64::MAX) {
            if count >= rank {
                return Some((begin as f64 + (end - begin) as f64 * (rank - below) / (count - below)).round() / 1e3);
            }
            (begin, below) = (end, count);
        }
        Some(begin as f64 / 1e3)
    }
}

/// The last hour's data points, oldest first.
#[derive(Default)]
pub(super) struct LastHour {
    points: VecDeque<TrafficPoint>,
    last: Option<(RequestTotals, Instant)>,
}

impl LastHour {
    /// Records and returns the data point since the previous call, with its duration. The first call only sets the baseline.
    pub(super) fn add(&mut self, totals: RequestTotals, wall: WallMicros, now: Instant) -> (TrafficPoint, Duration) {
        let ended = self.last.take().map(|(before, began)| (point(&before, &totals, now - began, wall), now - began));
        self.last = Some((totals, now));
        let Some((point, took)) = ended else { return Default::default() };
        // The wall clock may have been set back.
        self.points.retain(|earlier| earlier.at < point.at);
        if self.points.len() == POINTS {
            self.points.pop_front();
        }
        self.points.push_back(point.clone());
        (point, took)
    }

    pub(super) fn newest(&self) -> Option<&TrafficPoint> {
        self.points.back()
    }

    pub(super) fn since(&self, seconds: u64) -> Vec<TrafficPoint> {
        self.points.iter().filter(|point| point.at > seconds).cloned().collect()
    }
}

fn point(before: &RequestTotals, after: &RequestTotals, took: Duration, end: WallMicros) -> TrafficPoint {
    let rate = |count: fn(&TrafficPoint) -> f64| per_second((count(&after.counts) - count(&before.counts)).max(0.0), took);
    TrafficPoint {
        at: (end.millis() / 1000 + POINT_SECONDS / 2) / POINT_SECONDS * POINT_SECONDS,
        requests: rate(|counts| counts.requests),
        errors: rate(|counts| counts.errors),
        refused_full: rate(|counts| counts.refused_full),
        key_hits: rate(|counts| counts.key_hits),
        key_misses: rate(|counts| counts.key_misses),
        page_hits: rate(|counts| counts.page_hits),
        page_misses: rate(|counts| counts.page_misses),
        redis_commands: rate(|counts| counts.redis_commands),
        redis_refused: rate(|counts| counts.redis_refused),
        p50_ms: after.quantile_ms(before, 0.5),
        p99_ms: after.quantile_ms(before, 0.99),
    }
}

/// The rate, rounded to two decimals.
pub(super) fn per_second(count: f64, took: Duration) -> f64 {
    (count / took.as_secs_f64().max(1e-3) * 100.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_covers_client_traffic_since_the_previous_one_and_an_hour_is_kept() {
        let series = [
            (r#"http_requests_total{route="kv",method="GET",status="200"}"#, 90),
            (r#"http_requests_total{route="kv",method="PUT",status="503"}"#, 10),
            (r#"http_requests_total{route="readyz",method="GET",status="503"}"#, 70),
            (r#"http_request_seconds_bucket{route="kv",le="0.001"}"#, 40),
            (r#"http_request_seconds_bucket{route="kv",le="0.005"}"#, 80),
            (r#"http_request_seconds_bucket{route="kv",le="+Inf"}"#, 100),
            (r#"http_request_seconds_bucket{route="locks",le="+Inf"}"#, 900),
            (r#"proxy_requests_total{origin="shop",cache="hit"}"#, 30),
            ("copies_misses_total", 5),
        ];
        let (mut hour, began) = (LastHour::default(), Instant::now());
        for n in 1..=400 {
            let text: String = series.iter().map(|(name, count)| format!("isochrone_{name} {}\n", count * n)).collect();
            let totals = RequestTotals::read(&text, &serde_json::json!({ "origins": [{ "errors": 2 * n }] }));
            hour.add(totals, WallMicros(n * 10_000_000 - 900), began + Duration::from_secs(n * 10));
        }
        let timed = TrafficPoint { at: 4000, p50_ms: Some(2.0), p99_ms: Some(5.0), ..TrafficPoint::default() };
        assert_eq!(hour.since(3990), [TrafficPoint { requests: 13.0, errors: 1.2, page_hits: 3.0, key_misses: 0.5, ..timed }]);
        assert_eq!(hour.since(0).len(), 360);
    }
}
