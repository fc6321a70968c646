//! A FIFO queue of tickets that knows the size of their entries.

use std::collections::VecDeque;

use super::STEPS_MIN;
use crate::eventual::cache::Cache;
use crate::eventual::cache::entries::Ticket;
use crate::eventual::cached_read::PREFETCH_KEYS;

/// The sizes are those that the entries had when they were queued.
#[derive(Default)]
pub(super) struct SizedQueue {
    tickets: VecDeque<Ticket>,
    /// The sum of the sizes, and that of their squares.
    pub(super) units: u64,
    pub(super) square_units: u64,
}

impl SizedQueue {
    pub(super) fn len(&self) -> usize {
        self.tickets.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Ticket> {
        self.tickets.iter()
    }

    /// A full queue grows by an eighth, because a ring buffer comes to touch all of its memory.
    pub(super) fn push(&mut self, ticket: Ticket) {
        if self.tickets.len() == self.tickets.capacity() {
            self.tickets.reserve_exact(self.tickets.len() / 8 + STEPS_MIN);
        }
        self.units += ticket.size.units();
        self.square_units += ticket.size.units().pow(2);
        self.tickets.push_back(ticket);
    }

    pub(super) fn pop(&mut self) -> Option<Ticket> {
        let ticket = self.tickets.pop_front()?;
        self.units -= ticket.size.units();
        self.square_units -= ticket.size.units().pow(2);
        Some(ticket)
    }

    /// Takes the first ticket that has no pass left to skip. Those before it go round again.
    pub(super) fn pop_unskipped(&mut self) -> Option<Ticket> {
        while let Some(mut ticket) = self.tickets.pop_front_if(|first| first.size.skips() > 0) {
            ticket.size = ticket.size.with_skips(ticket.size.skips() - 1);
            self.tickets.push_back(ticket);
        }
        self.pop()
    }

    /// Drops tickets of removed entries if they are the majority. The other tickets keep their cyclic order.
    pub(super) fn purge(&mut self, cache: &Cache, steps: usize) {
        let count_max = 2 * cache.usage().keys as usize + STEPS_MIN;
        for step in 0..steps {
            if step.is_multiple_of(PREFETCH_KEYS) {
                if self.len() <= count_max {
                    break;
                }
                cache.prefetch_tickets(&self.tickets);
            }
            let Some(ticket) = self.pop() else { break };
            if cache.lock(ticket.slot).redeem(ticket).is_some() {
                self.push(ticket);
            }
        }
        if self.len() < self.tickets.capacity() / 4 {
            self.tickets.shrink_to((2 * self.len()).max(STEPS_MIN));
        }
    }
}
