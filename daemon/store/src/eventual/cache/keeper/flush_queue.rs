//! When dirty entries are flushed and synced.
//!
//! An entry is examined [`IDLE`] after it was queued. If it has been written again, it is queued once more. So it is in its file at most
//! twice that long after its last write, and the next sync follows within [`SYNC_PERIOD`]. With the periods, that is under two seconds.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::STEPS_MIN;
use crate::eventual::cache::Cache;
use crate::eventual::cache::entries::Ticket;

/// The entries that are queued within this time are flushed together.
pub(super) const PERIOD: Duration = Duration::from_millis(50);
const IDLE: Duration = Duration::from_millis(650);
pub(super) const SYNC_PERIOD: Duration = Duration::from_millis(400);

struct FlushPeriod {
    began: Instant,
    tickets: VecDeque<Ticket>,
}

/// The dirty entries, oldest first.
#[derive(Default)]
pub(super) struct FlushQueue {
    /// None of them is empty.
    periods: VecDeque<FlushPeriod>,
    is_last_period_open: bool,
    len: usize,
}

impl FlushQueue {
    pub(super) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn push(&mut self, ticket: Ticket) {
        self.len += 1;
        match self.periods.back_mut() {
            Some(last) if self.is_last_period_open => last.tickets.push_back(ticket),
            _ => self.periods.push_back(FlushPeriod { began: Instant::now(), tickets: [ticket].into() }),
        }
        self.is_last_period_open = true;
    }

    /// Call this before each commit.
    pub(super) fn advance(&mut self, now: Instant) {
        self.is_last_period_open &= self.periods.back().is_some_and(|last| now < last.began + PERIOD);
    }

    /// When the first entry is due.
    pub(super) fn due(&self) -> Option<Instant> {
        Some(self.periods.front()?.began + IDLE)
    }

    pub(super) fn pop(&mut self) -> Option<Ticket> {
        let ticket = self.periods.front_mut()?.tickets.pop_front()?;
        self.periods.pop_front_if(|first| first.tickets.is_empty());
        self.len -= 1;
        Some(ticket)
    }

    pub(super) fn prefetch(&self, cache: &Cache) {
        cache.prefetch_tickets(self.periods.iter().flat_map(|period| &period.tickets));
    }

    /// Drops the tickets of removed entries, if they are the majority. Call this while nothing can be flushed.
    pub(super) fn purge(&mut self, cache: &Cache) {
        if self.len <= 2 * cache.usage().keys as usize + STEPS_MIN {
            return;
        }
        for period in &mut self.periods {
            period.tickets.retain(|ticket| cache.lock(ticket.slot).redeem(*ticket).is_some());
            period.tickets.shrink_to_fit();
        }
        self.periods.retain(|period| !period.tickets.is_empty());
        self.is_last_period_open = false;
        self.len = self.periods.iter().map(|period| period.tickets.len()).sum();
    }
}
