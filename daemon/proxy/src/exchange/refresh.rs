//! Refreshes behind the scenes: of stale pages that were given, and of hot pages before they expire.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isochrone_freshness::Stored;
use isochrone_ident::WallMicros;

use super::ProxyInner;
use super::ask::{OriginAsker, OriginQuestion};
use super::keep::HeldAnswers;
use super::quest::FillErrand;

/// Pages that live shorter are never refreshed ahead: a tenth of it is no time for that.
const HOT_LIFETIME_MIN: Duration = Duration::from_secs(10);

/// Whether an answer is too old to pass for a new one at a daemon that refreshes its own.
pub(super) fn is_near_its_end(stored: &Stored, now: WallMicros) -> bool {
    stored.age(now) >= stored.lifetime / 5 * 4
}

impl ProxyInner {
    /// From when on hits of an answer count towards its being hot: the last tenth of its lifetime. `None` for one that came old, as the next would.
    pub(super) fn hot_from(&self, quest: &FillErrand, stored: &Stored) -> Option<WallMicros> {
        let is_wanted = self.cluster.get()?.options.hot_hits > 0 && !quest.errand.policy.is_pure_rfc && stored.lifetime >= HOT_LIFETIME_MIN;
        let left = u64::try_from((stored.lifetime / 10 * 9).saturating_sub(stored.initial_age).as_millis()).ok()?;
        (is_wanted && !is_near_its_end(stored, stored.received)).then(|| stored.received.plus_millis(left))
    }

    /// Counts a hit, and tells whether it is one at which the page is refreshed.
    pub(super) fn is_hot(&self, quest: &FillErrand, stored: &Stored, now: WallMicros) -> bool {
        let hits = || self.uses.count(quest.errand.key.hash ^ u128::from(stored.received.0).rotate_right(40));
        self.hot_from(quest, stored).is_some_and(|from| now >= from)
            && self.cluster.get().is_some_and(|cluster| hits().is_multiple_of(cluster.options.hot_hits))
    }

    /// Refreshes a page whose stored answer was given, unless somebody does, it failed just now, or too many are being refreshed.
    pub(super) fn refresh_behind(self: &Arc<Self>, quest: &Arc<FillErrand>, held: &HeldAnswers) {
        let (page, most) = (quest.errand.key.hash, self.cluster.get().map_or(usize::MAX, |cluster| cluster.options.refreshes));
        if self.pauses.failure(page).is_some() {
            return;
        }
        let counted = RefreshCount(self.clone());
        if self.refreshes.fetch_add(1, Ordering::Relaxed) >= most {
            return;
        }
        let vary = held.first().map_or(&[][..], |object| &object.stored.vary);
        let Some(lead) = self.fills.lead(page, quest.whole_fields(), vary, held.since.epoch) else { return };
        let (quest, held) = (quest.clone(), held.clone());
        tokio::spawn(async move {
            drop(counted.0.ask(OriginQuestion { quest: &quest, held: &held, asker: OriginAsker::Background }, Some(lead)).await)
        });
    }
}

/// One of the refreshes under way, until it is dropped.
struct RefreshCount(Arc<ProxyInner>);

impl Drop for RefreshCount {
    fn drop(&mut self) {
        self.0.refreshes.fetch_sub(1, Ordering::Relaxed);
    }
}
