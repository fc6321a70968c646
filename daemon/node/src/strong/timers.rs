//! A timer queue. One task waits for the earliest timer, instead of one task per timer.

use std::collections::BTreeMap;
use std::collections::btree_map::OccupiedEntry;
use std::sync::Mutex;
use std::time::Duration;

use isochrone_ident::lock;
use isochrone_quorum::{Member, OperationId, Request, Timer};
use tokio::sync::Notify;
use tokio::time::Instant;

/// What to do when a timer fires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DueWork {
    /// A timer of the proposer.
    Timer(Timer),
    /// A hedged read, which is sent only if the nearer replicas have not responded by then (M8).
    Hedge {
        /// The replica to read from.
        to: Member,
        /// The read request.
        request: Box<Request>,
    },
    /// The deadline of an operation.
    Deadline(OperationId),
    /// A poll of the read leases.
    Leases,
}

/// Identifies a timer: its due time and a sequence number.
pub(crate) type TimerId = (Instant, u64);

/// The pending timers, ordered by due time and then by insertion.
#[derive(Debug, Default)]
pub(crate) struct QuorumTimers {
    queue: Mutex<TimerQueue>,
    earlier: Notify,
}

#[derive(Debug, Default)]
struct TimerQueue {
    due: BTreeMap<TimerId, DueWork>,
    last: u64,
    /// When the waiting task wakes by itself. `None` if it waits without a timeout.
    wakes_at: Option<Instant>,
}

impl QuorumTimers {
    /// Schedules `work` after `delay`.
    pub(crate) fn after(&self, delay: Duration, work: DueWork) {
        self.at(Instant::now() + delay, work);
    }

    /// Schedules `work` for a time.
    pub(crate) fn at(&self, time: Instant, work: DueWork) -> TimerId {
        let mut queue = lock(&self.queue);
        queue.last += 1;
        let id = (time, queue.last);
        queue.due.insert(id, work);
        if queue.wakes_at.is_none_or(|at| time < at) {
            queue.wakes_at = Some(time);
            drop(queue);
            self.earlier.notify_one();
        }
        id
    }

    /// Cancels a timer, unless it has fired.
    pub(crate) fn cancel(&self, id: TimerId) {
        lock(&self.queue).due.remove(&id);
    }

    /// Drops the earliest timers for as long as they are obsolete. `is_obsolete` must not schedule or cancel a timer.
    pub(crate) fn drop_obsolete(&self, is_obsolete: impl Fn(&DueWork) -> bool) {
        // Locked once for each timer, so that requests do not wait for all of them.
        while lock(&self.queue).due.first_entry().filter(|first| is_obsolete(first.get())).map(OccupiedEntry::remove).is_some() {}
    }

    /// Waits until at least one timer is due, and takes all that are.
    pub(crate) async fn due(&self) -> Vec<DueWork> {
        loop {
            let first = {
                let mut queue = lock(&self.queue);
                queue.wakes_at = queue.due.first_key_value().map(|((at, _), _)| *at);
                queue.wakes_at
            };
            let earlier = self.earlier.notified();
            match first {
                None => earlier.await,
                Some(at) if at <= Instant::now() => return self.take(Instant::now()),
                Some(at) => {
                    let _ = tokio::time::timeout_at(at, earlier).await;
                }
            }
        }
    }

    fn take(&self, now: Instant) -> Vec<DueWork> {
        let mut queue = lock(&self.queue);
        let later = queue.due.split_off(&(now, u64::MAX));
        std::mem::replace(&mut queue.due, later).into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use isochrone_quorum::{Requester, RoundId, Tag};

    use super::*;

    fn timer(number: u64) -> DueWork {
        DueWork::Timer(Timer::Step(Tag { round: RoundId::new(Requester::Proposer, number), step: 0 }))
    }

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[tokio::test(start_paused = true)]
    async fn timers_fire_in_order_even_if_an_earlier_one_is_added_while_waiting() {
        let timers = Arc::new(QuorumTimers::default());
        timers.after(ms(500), timer(1));
        let waiting = tokio::spawn({
            let timers = Arc::clone(&timers);
            async move { (timers.due().await, Instant::now()) }
        });
        let began = Instant::now();
        tokio::time::sleep(ms(100)).await;
        timers.after(ms(100), timer(2));
        let (due, at) = waiting.await.expect("it ends");
        assert_eq!((due, at - began), (vec![timer(2)], ms(200)));
        assert_eq!(timers.due().await, vec![timer(1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_and_obsolete_timers_do_not_fire() {
        let (timers, began) = (QuorumTimers::default(), Instant::now());
        let ids = [1, 2, 3, 4].map(|number| timers.at(began + ms(number), timer(number)));
        timers.cancel(ids[0]);
        timers.drop_obsolete(|work| *work != timer(3));
        assert_eq!((timers.due().await, began.elapsed()), (vec![timer(3)], ms(3)));
    }
}
