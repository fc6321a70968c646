//! Metrics with the label `origin`. A site's series appear with its first use and disappear with the site.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use isochrone_ident::lock;
use metrics::{Counter, Histogram, Key, SharedString};
use metrics_exporter_prometheus::formatting::{write_help_line, write_type_line};

use super::recorder::{HistogramBuckets, labels};

/// Series by key. Keys with the same name sort next to each other.
type SeriesMap<T> = Mutex<BTreeMap<Key, Arc<T>>>;

/// The counters and histograms of all sites.
#[derive(Default)]
pub(super) struct OriginSeries {
    counters: SeriesMap<AtomicU64>,
    histograms: SeriesMap<HistogramBuckets>,
}

fn origin(key: &Key) -> Option<&str> {
    key.labels().find(|label| label.key() == "origin").map(metrics::Label::value)
}

impl OriginSeries {
    /// Returns `None` for a key without the label.
    pub(super) fn counter(&self, key: &Key) -> Option<Counter> {
        origin(key)?;
        Some(Counter::from_arc(Arc::<AtomicU64>::clone(lock(&self.counters).entry(key.clone()).or_default())))
    }

    /// Returns `None` for a key without the label.
    pub(super) fn histogram(&self, key: &Key) -> Option<Histogram> {
        origin(key)?;
        let buckets = Arc::clone(lock(&self.histograms).entry(key.clone()).or_insert_with(|| Arc::new(HistogramBuckets::of(key))));
        Some(Histogram::from_arc(buckets))
    }

    /// Renders the series of the `active` sites. All counters of a site appear together, so that `rate()` sees its first failure.
    pub(super) fn render(&self, active: &BTreeSet<Arc<str>>, described: &BTreeMap<String, SharedString>, text: &mut String) {
        let mut last = String::new();
        let mut begin = |key: &Key, kind: &str, text: &mut String| {
            if key.name() != last {
                key.name().clone_into(&mut last);
                if let Some(description) = described.get(&last) {
                    write_help_line(text, &last, None, None, description);
                }
                write_type_line(text, &last, None, None, kind);
            }
        };
        let counters = snapshot(&self.counters, active);
        let used: BTreeSet<_> =
            counters.iter().filter(|(_, count)| count.load(Ordering::Relaxed) > 0).map(|(key, _)| origin(key)).collect();
        for (key, count) in counters.iter().filter(|(key, _)| used.contains(&origin(key))) {
            begin(key, "counter", text);
            let _ = writeln!(text, "{}{{{}}} {}", key.name(), labels(key), count.load(Ordering::Relaxed));
        }
        for (key, buckets) in snapshot(&self.histograms, active).iter().filter(|(_, buckets)| !buckets.is_empty()) {
            begin(key, "histogram", text);
            buckets.render(key.name(), &labels(key), text);
        }
    }
}

/// Copies the series of the active sites, so that rendering holds no lock that a request may need. Frees those of removed sites once no
/// handle is left: an upstream pool outlives its site for some minutes, and counts on if the site comes back.
fn snapshot<T>(series: &SeriesMap<T>, active: &BTreeSet<Arc<str>>) -> Vec<(Key, Arc<T>)> {
    let mut shown = Vec::new();
    lock(series).retain(|key, value| {
        if origin(key).is_some_and(|name| active.contains(name)) {
            shown.push((key.clone(), Arc::clone(value)));
        }
        Arc::strong_count(value) > 1
    });
    shown
}
