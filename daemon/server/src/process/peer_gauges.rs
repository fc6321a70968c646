//! Gauges about other daemons. They are removed with the daemon, whereas the exporter would show their last value forever.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use isochrone_ident::lock;
use metrics::{Gauge, Key, SharedString};
use metrics_exporter_prometheus::formatting::{write_help_line, write_type_line};

use super::recorder::labels;

/// The labels that name another daemon or its region.
const LABELS: [&str; 2] = ["peer", "peer_region"];

/// Gauges by key. Keys with the same name sort next to each other. The values are `f64` bits.
#[derive(Default)]
pub(super) struct PeerGauges(Mutex<BTreeMap<Key, Arc<AtomicU64>>>);

/// The daemons and regions that a gauge's labels name.
fn peers(key: &Key) -> impl Iterator<Item = &str> {
    key.labels().filter(|label| LABELS.contains(&label.key())).map(metrics::Label::value)
}

impl PeerGauges {
    /// Returns `None` for a gauge that is not about another daemon.
    pub(super) fn register(&self, key: &Key) -> Option<Gauge> {
        peers(key).next()?;
        Some(Gauge::from_arc(Arc::<AtomicU64>::clone(lock(&self.0).entry(key.clone()).or_default())))
    }

    /// Drops the gauges of daemons and regions that are gone.
    pub(super) fn retain(&self, exists: impl Fn(&str) -> bool) {
        lock(&self.0).retain(|key, _| peers(key).all(&exists));
    }

    pub(super) fn render(&self, described: &BTreeMap<String, SharedString>, text: &mut String) {
        let mut last = String::new();
        for (key, value) in &*lock(&self.0) {
            if key.name() != last {
                key.name().clone_into(&mut last);
                if let Some(description) = described.get(&last) {
                    write_help_line(text, &last, None, None, description);
                }
                write_type_line(text, &last, None, None, "gauge");
            }
            let _ = writeln!(text, "{last}{{{}}} {}", labels(key), f64::from_bits(value.load(Ordering::Relaxed)));
        }
    }
}
