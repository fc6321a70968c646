//! What a link is being used for, and whether its peer still responds (M16).
//!
//! A *quiet* connection sends almost no keep-alives, so QUIC's idle timeout cannot tell a dead peer from an idle one. A peer
//! counts as dead instead when packets that it has to acknowledge stay unacknowledged.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::lock;

/// After a datagram or the end of a stream, retransmissions may go on for this long before the link's statistics show them.
const SETTLE: Duration = Duration::from_secs(1);

/// The use of one link. Times are since the mesh started.
#[derive(Debug)]
pub(crate) struct LinkActivity {
    /// Each open call or channel holds a clone.
    streams: Arc<()>,
    /// Each open channel holds a clone.
    channels: Arc<()>,
    /// Each open lasting channel holds a clone.
    lasting_channels: Arc<()>,
    /// When a stream was last seen open, in milliseconds.
    used_ms: AtomicU64,
    /// When a datagram was last sent, in milliseconds.
    datagram_ms: AtomicU64,
    acks: Mutex<AckWatch>,
    is_closed_as_idle: AtomicBool,
}

/// Marks a link as in use until it is dropped.
#[derive(Debug, Clone)]
pub(crate) struct LinkUse {
    _stream: Arc<()>,
    _channel: Option<Arc<()>>,
    _lasting: Option<Arc<()>>,
}

/// The totals of a connection's frames.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FrameCounts {
    /// Sent frames that the peer must acknowledge.
    pub(crate) eliciting: u64,
    /// Received acknowledgements.
    pub(crate) acks: u64,
}

#[derive(Debug, Default)]
struct AckWatch {
    counts: FrameCounts,
    /// When frames were first seen unacknowledged, and the count of sent frames at that time.
    waiting: Option<(Duration, u64)>,
}

fn millis(now: Duration) -> u64 {
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

impl LinkActivity {
    pub(crate) fn new(now: Duration) -> Self {
        let [used_ms, datagram_ms] = [millis(now); 2].map(AtomicU64::new);
        Self {
            streams: Arc::default(),
            channels: Arc::default(),
            lasting_channels: Arc::default(),
            used_ms,
            datagram_ms,
            acks: Mutex::default(),
            is_closed_as_idle: false.into(),
        }
    }

    /// Records the start of a call.
    pub(crate) fn begin_call(&self, now: Duration) -> LinkUse {
        self.used_ms.store(millis(now), Ordering::Relaxed);
        LinkUse { _stream: Arc::clone(&self.streams), _channel: None, _lasting: None }
    }

    /// Records the start of a channel.
    pub(crate) fn begin_channel(&self, now: Duration) -> LinkUse {
        LinkUse { _channel: Some(Arc::clone(&self.channels)), ..self.begin_call(now) }
    }

    /// Records the start of a lasting channel.
    pub(crate) fn begin_lasting_channel(&self, now: Duration) -> LinkUse {
        LinkUse { _lasting: Some(Arc::clone(&self.lasting_channels)), ..self.begin_channel(now) }
    }

    pub(crate) fn has_lasting_channels(&self) -> bool {
        Arc::strong_count(&self.lasting_channels) > 1
    }

    pub(crate) fn sent_datagram(&self, now: Duration) {
        self.datagram_ms.store(millis(now), Ordering::Relaxed);
    }

    pub(crate) fn has_channels(&self) -> bool {
        Arc::strong_count(&self.channels) > 1
    }

    /// How long the link has had no stream. Call it regularly, because the end of a stream is not recorded.
    pub(crate) fn idle_time(&self, now: Duration) -> Duration {
        if Arc::strong_count(&self.streams) > 1 {
            self.used_ms.store(millis(now), Ordering::Relaxed);
        }
        now.saturating_sub(Duration::from_millis(self.used_ms.load(Ordering::Relaxed)))
    }

    /// Records that this end closes the link because it is idle, which says nothing against the peer.
    pub(crate) fn close_as_idle(&self) {
        self.is_closed_as_idle.store(true, Ordering::Relaxed);
    }

    pub(crate) fn was_closed_as_idle(&self) -> bool {
        self.is_closed_as_idle.load(Ordering::Relaxed)
    }

    /// Whether the link's statistics may have changed.
    pub(crate) fn is_worth_sampling(&self, now: Duration) -> bool {
        let since_datagram = now.saturating_sub(Duration::from_millis(self.datagram_ms.load(Ordering::Relaxed)));
        self.idle_time(now).min(since_datagram) <= SETTLE || lock(&self.acks).waiting.is_some()
    }

    /// Takes a sample. Returns how long the peer has acknowledged nothing, although frames were sent and then sent again.
    pub(crate) fn unacknowledged_time(&self, now: Duration, counts: FrameCounts) -> Duration {
        let mut watch = lock(&self.acks);
        let before = std::mem::replace(&mut watch.counts, counts);
        if counts.acks > before.acks {
            watch.waiting = None;
        } else if counts.eliciting > before.eliciting {
            watch.waiting.get_or_insert((now, counts.eliciting));
        }
        // One frame proves nothing: a lost probe for the path's MTU is not sent again.
        watch.waiting.filter(|(_, eliciting)| counts.eliciting > *eliciting).map_or(Duration::ZERO, |(since, _)| now.saturating_sub(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn m16_only_repeated_frames_without_an_acknowledgement_count() {
        let activity = LinkActivity::new(s(0));
        let sample = |now, eliciting, acks| activity.unacknowledged_time(s(now), FrameCounts { eliciting, acks });
        assert_eq!([sample(1, 1, 0), sample(9, 1, 0)], [s(0); 2], "one frame");
        assert_eq!(sample(10, 2, 1), s(0), "acknowledged");
        assert_eq!([sample(20, 3, 1), sample(21, 4, 1), sample(23, 4, 1)], [s(0), s(1), s(3)]);
    }

    #[test]
    fn m16_a_link_is_idle_from_the_end_of_its_last_stream() {
        let activity = LinkActivity::new(s(0));
        let channel = activity.begin_channel(s(1));
        assert_eq!((activity.idle_time(s(50)), activity.has_channels()), (s(0), true));
        drop(channel);
        assert_eq!((activity.idle_time(s(60)), activity.has_channels()), (s(10), false));
    }
}
