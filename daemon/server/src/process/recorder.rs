//! The metrics recorder. Counters and gauges go to the Prometheus exporter. Histograms, per-peer gauges and per-origin series are kept
//! here.
//!
//! The exporter stores every histogram sample with a timestamp until the next scrape, which takes tens of megabytes within seconds under
//! load. Here a sample only increments its bucket, and takes no memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use isochrone_ident::lock;
use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, SharedString, Unit};
use metrics_exporter_prometheus::formatting::{sanitize_label_value, write_help_line, write_type_line};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle, PrometheusRecorder};

use super::origin_series::OriginSeries;
use super::peer_gauges::PeerGauges;

/// Upper bucket bounds for durations. They apply to metrics whose name ends in `_seconds`.
const SECONDS: [f64; 16] = [0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];
/// Upper bucket bounds for all other histograms.
const COUNTS: [f64; 10] = [1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0, 16_384.0, 65_536.0, 262_144.0];

/// A shared handle to everything recorded since startup.
#[derive(Clone)]
pub(super) struct RecordedMetrics {
    exporter: PrometheusHandle,
    own: Arc<OwnMetrics>,
}

/// The metrics that are kept outside the exporter.
#[derive(Default)]
struct OwnMetrics {
    /// Help texts by metric name.
    described: Mutex<BTreeMap<String, SharedString>>,
    peers: PeerGauges,
    origins: OriginSeries,
    /// Keys with the same name sort next to each other.
    buckets: Mutex<BTreeMap<Key, Arc<HistogramBuckets>>>,
}

/// The process's global recorder.
struct MetricsRecorder {
    exporter: PrometheusRecorder,
    own: Arc<OwnMetrics>,
}

impl RecordedMetrics {
    /// Installs the global recorder.
    ///
    /// # Errors
    /// If one is already installed.
    pub(super) fn install() -> anyhow::Result<Self> {
        let (recorder, metrics) = new();
        metrics::set_global_recorder(recorder).map_err(|error| anyhow::anyhow!("cannot install the metrics recorder: {error}"))?;
        Ok(metrics)
    }

    /// Renders all metrics in the Prometheus text format. Series with the label `origin` are included only for `origins`.
    pub(super) fn render(&self, origins: &BTreeSet<Arc<str>>) -> String {
        let mut text = self.exporter.render();
        self.own.render(&mut text);
        self.own.origins.render(origins, &lock(&self.own.described), &mut text);
        text
    }

    /// Drops the metrics of daemons and regions that are gone.
    pub(super) fn retain_peers(&self, exists: impl Fn(&str) -> bool) {
        self.own.peers.retain(exists);
    }
}

fn new() -> (MetricsRecorder, RecordedMetrics) {
    let (exporter, own) = (PrometheusBuilder::new().build_recorder(), Arc::<OwnMetrics>::default());
    let metrics = RecordedMetrics { exporter: exporter.handle(), own: Arc::clone(&own) };
    (MetricsRecorder { exporter, own }, metrics)
}

impl metrics::Recorder for MetricsRecorder {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, description: SharedString) {
        lock(&self.own.described).insert(name.as_str().to_owned(), description.clone());
        self.exporter.describe_counter(name, unit, description);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, description: SharedString) {
        lock(&self.own.described).insert(name.as_str().to_owned(), description.clone());
        self.exporter.describe_gauge(name, unit, description);
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        lock(&self.own.described).insert(name.as_str().to_owned(), description);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        self.own.origins.counter(key).unwrap_or_else(|| self.exporter.register_counter(key, metadata))
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.own.peers.register(key).unwrap_or_else(|| self.exporter.register_gauge(key, metadata))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        self.own.origins.histogram(key).unwrap_or_else(|| {
            let mut buckets = lock(&self.own.buckets);
            Histogram::from_arc(Arc::<HistogramBuckets>::clone(
                buckets.entry(key.clone()).or_insert_with(|| Arc::new(HistogramBuckets::of(key))),
            ))
        })
    }
}

/// Formats a metric's labels, without the braces.
pub(super) fn labels(key: &Key) -> String {
    let labels: Vec<String> = key.labels().map(|label| format!("{}=\"{}\"", label.key(), sanitize_label_value(label.value()))).collect();
    labels.join(",")
}

impl OwnMetrics {
    fn render(&self, text: &mut String) {
        let (described, buckets) = (lock(&self.described), lock(&self.buckets));
        self.peers.render(&described, text);
        let mut last = "";
        for (key, buckets) in &*buckets {
            if key.name() != last {
                last = key.name();
                if let Some(description) = described.get(last) {
                    write_help_line(text, last, None, None, description);
                }
                write_type_line(text, last, None, None, "histogram");
            }
            buckets.render(last, &labels(key), text);
        }
    }
}

/// Each histogram is sharded by thread, to reduce contention on its cache lines.
const SHARDS: usize = 4;

thread_local! {
    static SHARD: usize = {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        THREADS.fetch_add(1, Ordering::Relaxed) % SHARDS
    };
}

/// The bucket counts of one histogram.
pub(super) struct HistogramBuckets {
    bounds: &'static [f64],
    shards: [HistogramShard; SHARDS],
}

/// The counts of the threads that map to one shard.
#[repr(align(64))]
struct HistogramShard {
    /// One count per bucket. The last is for values above all bounds.
    counts: Box<[AtomicU64]>,
    /// The sum of the values, as `f64` bits.
    sum: AtomicU64,
}

impl HistogramBuckets {
    /// Creates the buckets that suit the metric's unit.
    pub(super) fn of(key: &Key) -> Self {
        Self::new(if key.name().ends_with("_seconds") { &SECONDS } else { &COUNTS })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shards.iter().flat_map(|shard| &shard.counts).all(|count| count.load(Ordering::Relaxed) == 0)
    }

    fn new(bounds: &'static [f64]) -> Self {
        let counts = || (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Self { bounds, shards: std::array::from_fn(|_| HistogramShard { counts: counts(), sum: AtomicU64::new(0) }) }
    }

    /// Renders cumulative buckets, as Prometheus expects.
    pub(super) fn render(&self, name: &str, labels: &str, text: &mut String) {
        let separator = if labels.is_empty() { "" } else { "," };
        let upper_bounds = self.bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
        let mut count = 0;
        for (bucket, end) in upper_bounds.enumerate() {
            count += self.shards.iter().map(|shard| shard.counts[bucket].load(Ordering::Relaxed)).sum::<u64>();
            let _ = writeln!(text, "{name}_bucket{{{labels}{separator}le=\"{end}\"}} {count}");
        }
        let sum: f64 = self.shards.iter().map(|shard| f64::from_bits(shard.sum.load(Ordering::Relaxed))).sum();
        let labels = if labels.is_empty() { String::new() } else { format!("{{{labels}}}") };
        let _ = writeln!(text, "{name}_sum{labels} {sum}\n{name}_count{labels} {count}\n");
    }
}

impl HistogramFn for HistogramBuckets {
    fn record(&self, value: f64) {
        let shard = &self.shards[SHARD.with(|shard| *shard)];
        shard.counts[self.bounds.partition_point(|bound| *bound < value)].fetch_add(1, Ordering::Relaxed);
        let with_it = |sum| Some((f64::from_bits(sum) + value).to_bits());
        // Retries until it succeeds.
        let _ = shard.sum.try_update(Ordering::Relaxed, Ordering::Relaxed, with_it);
    }
}

#[cfg(test)]
mod tests {
    use metrics::{counter, describe_gauge, describe_histogram, gauge, histogram};

    use super::*;

    #[test]
    fn histograms_are_rendered_as_cumulative_buckets() {
        let (recorder, metrics) = new();
        metrics::with_local_recorder(&recorder, || {
            describe_histogram!("took_seconds", "How long it took");
            let read = histogram!("took_seconds", "op" => "a \"read\"");
            [0.000_05, 0.3, 0.5, 11.0].into_iter().for_each(|value| read.record(value));
            histogram!("took_seconds", "op" => "write").record(0.1);
            histogram!("rows").record(5.0);
            counter!("answers").increment(2);
        });
        let text = metrics.render(&BTreeSet::new());
        for line in [
            "# HELP took_seconds How long it took\n# TYPE took_seconds histogram\n",
            "took_seconds_bucket{op=\"a \\\"read\\\"\",le=\"0.00005\"} 1\n",
            "took_seconds_bucket{op=\"a \\\"read\\\"\",le=\"0.25\"} 1\n",
            "took_seconds_bucket{op=\"a \\\"read\\\"\",le=\"0.5\"} 3\n",
            "took_seconds_bucket{op=\"a \\\"read\\\"\",le=\"+Inf\"} 4\n",
            "took_seconds_sum{op=\"a \\\"read\\\"\"} 11.80005\ntook_seconds_count{op=\"a \\\"read\\\"\"} 4\n",
            "took_seconds_count{op=\"write\"} 1\n",
            "rows_bucket{le=\"4\"} 0\nrows_bucket{le=\"16\"} 1\n",
            "rows_sum 5\nrows_count 1\n",
            "answers 2\n",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
        assert_eq!(text.matches("# TYPE took_seconds").count(), 1, "{text}");
    }

    #[test]
    fn the_gauges_of_a_removed_daemon_are_dropped() {
        let (recorder, metrics) = new();
        metrics::with_local_recorder(&recorder, || {
            describe_gauge!("trip_seconds", "The round trip");
            gauge!("members").set(2.0);
            for peer in ["aa", "bb"] {
                gauge!("trip_seconds", "peer" => peer, "traffic" => "bulk").set(0.25);
            }
            gauge!("divergent", "region" => "us-east", "peer_region" => "eu-west").set(3.0);
        });
        let text = metrics.render(&BTreeSet::new());
        let one = "# HELP trip_seconds The round trip\n# TYPE trip_seconds gauge\ntrip_seconds{peer=\"aa\",traffic=\"bulk\"} 0.25\n";
        assert!(text.contains(one) && text.contains("\ntrip_seconds{peer=\"bb\"") && text.contains("members 2\n"), "{text}");
        assert!(text.contains("\ndivergent{region=\"us-east\",peer_region=\"eu-west\"} 3\n"), "{text}");
        metrics.retain_peers(|peer| peer == "aa");
        let text = metrics.render(&BTreeSet::new());
        assert!(text.contains(one) && text.contains("members 2\n"), "{text}");
        assert!(!text.contains("bb") && !text.contains("divergent"), "{text}");
    }

    #[test]
    fn the_series_of_a_site_appear_with_its_first_use_and_disappear_with_it() {
        let (recorder, metrics) = new();
        let render = |active: &[&str]| metrics.render(&active.iter().map(|&name| name.into()).collect());
        let register = |origin: &'static str| {
            metrics::with_local_recorder(&recorder, || {
                metrics::describe_counter!("requests_total", "Requests");
                let _ = counter!("failures_total", "origin" => origin);
                (counter!("requests_total", "origin" => origin), histogram!("took_seconds", "origin" => origin))
            })
        };
        let ((requests, took), _idle) = (register("shop"), register("blog"));
        assert!(!render(&["shop", "blog"]).contains("origin="));
        requests.increment(1);
        took.record(0.1);
        let text = render(&["shop", "blog"]);
        assert!(
            text.contains("# HELP requests_total Requests\n# TYPE requests_total counter\nrequests_total{origin=\"shop\"} 1\n"),
            "{text}"
        );
        assert!(text.contains("failures_total{origin=\"shop\"} 0\n") && text.contains("took_seconds_count{origin=\"shop\"} 1\n"), "{text}");
        assert!(!text.contains("blog"), "{text}");

        assert!(!render(&["blog"]).contains("origin="));
        requests.increment(1);
        assert!(render(&["shop"]).contains("requests_total{origin=\"shop\"} 2\n"), "a handle that outlived the removal still counts");
        drop((requests, took));
        render(&[]);
        assert!(!render(&["shop"]).contains("origin="), "the series were freed");
    }

    #[test]
    fn no_value_is_lost_between_threads() {
        let buckets = HistogramBuckets::new(&COUNTS);
        // More concurrent threads than shards.
        let (threads, start) = (2 * SHARDS, std::sync::Barrier::new(2 * SHARDS));
        let record = || {
            start.wait();
            (0..500_000).for_each(|_| buckets.record(1.0));
        };
        std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(record))));
        let mut text = String::new();
        buckets.render("all", "", &mut text);
        assert!(text.contains("all_sum 4000000\nall_count 4000000\n"), "{text}");
    }
}
