//! The hash of a run's observable events, which shows whether two runs were identical.

use std::time::Duration;

use xxhash_rust::xxh3::Xxh3;

/// A hash over all observable events in order: packets, responses to clients, and changes of the council's leader. Packets are encrypted
/// with fresh keys, so only their times, endpoints and lengths count.
pub struct Trace {
    hasher: Xxh3,
    events: u64,
    shown: bool,
}

impl Trace {
    /// An empty trace. With `shown`, every event is printed as well, for comparing two runs line by line.
    #[must_use]
    pub fn new(shown: bool) -> Self {
        Self { hasher: Xxh3::new(), events: 0, shown }
    }

    /// Adds an event.
    pub fn record(&mut self, at: Duration, event: std::fmt::Arguments<'_>) {
        let line = format!("{:>12} {event}\n", at.as_micros());
        self.events += 1;
        self.hasher.update(line.as_bytes());
        if self.shown {
            print!("{line}");
        }
    }

    /// Returns the hash and the number of events so far.
    #[must_use]
    pub fn digest(&self) -> (u64, u64) {
        (self.hasher.digest(), self.events)
    }
}
