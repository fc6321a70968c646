//! A connection's share of the memory budget (R8).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use isochrone_command::internal::{MEMORY_POLL, MemoryBudget, MemoryCharge, UNCHARGED_BYTES};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, sleep};

use crate::service::RedisService;

/// Each connection has this much without a charge, so that small requests always get through.
pub(crate) const FREE_BUFFER_BYTES: usize = 32 << 10;
/// While others lack memory, a client must transfer a tenth of what it holds within this time.
const STALL_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct ConnectionMemory {
    budget: Arc<MemoryBudget>,
    charge: MemoryCharge,
    /// One connection at a time may exceed the budget. Incomplete requests could otherwise fill it and wait for each other.
    overdrafts: Arc<Semaphore>,
    overdraft: Option<OwnedSemaphorePermit>,
    retry: Option<Pin<Box<Sleep>>>,
    stall: Option<StallCheck>,
}

struct StallCheck {
    timer: Pin<Box<Sleep>>,
    /// The budget's count when the interval began.
    shortages: u64,
    transferred_bytes: usize,
    was_paused: bool,
}

impl ConnectionMemory {
    pub(crate) fn new(service: &RedisService) -> Self {
        Self {
            budget: Arc::clone(&service.memory),
            charge: MemoryCharge::new(&service.memory),
            overdrafts: Arc::clone(&service.overdrafts),
            overdraft: None,
            retry: None,
            stall: None,
        }
    }

    pub(crate) fn charge(&mut self, buffer_bytes: usize) {
        self.charge.set(buffer_bytes.saturating_sub(FREE_BUFFER_BYTES));
    }

    /// Call it when a request or a message is complete.
    pub(crate) fn record_request(&mut self) {
        self.overdraft = None;
        self.stall = None;
    }

    pub(crate) fn record_transfer(&mut self, bytes: usize) {
        if let Some(stall) = &mut self.stall {
            stall.transferred_bytes += bytes;
        }
    }

    /// Ready once the buffers may grow by `bytes`.
    pub(crate) fn poll_room(&mut self, context: &mut Context<'_>, bytes: usize, may_overdraw: bool) -> Poll<()> {
        loop {
            if self.budget.has_room(bytes) {
                return Poll::Ready(());
            }
            if may_overdraw && self.overdraft.is_none() {
                self.overdraft = Arc::clone(&self.overdrafts).try_acquire_owned().ok();
            }
            if self.overdraft.is_some() {
                return Poll::Ready(());
            }
            if let Some(stall) = &mut self.stall {
                stall.was_paused = true;
            }
            ready!(self.retry.get_or_insert_with(|| Box::pin(sleep(MEMORY_POLL))).as_mut().poll(context));
            self.retry = None;
        }
    }

    /// Ready if the client must be disconnected.
    pub(crate) fn poll_stalled(&mut self, context: &mut Context<'_>, held_bytes: usize, has_unread_output: bool) -> Poll<()> {
        if held_bytes <= UNCHARGED_BYTES && self.overdraft.is_none() {
            self.stall = None;
            return Poll::Pending;
        }
        loop {
            let stall = self.stall.get_or_insert_with(|| StallCheck {
                timer: Box::pin(sleep(STALL_INTERVAL)),
                shortages: self.budget.shortages(),
                transferred_bytes: 0,
                was_paused: false,
            });
            ready!(stall.timer.as_mut().poll(context));
            let is_at_fault = stall.transferred_bytes < held_bytes / 10 && (has_unread_output || !stall.was_paused);
            if is_at_fault && self.budget.shortages() != stall.shortages {
                return Poll::Ready(());
            }
            self.stall = None;
        }
    }
}
