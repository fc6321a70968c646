//! Who fills what, and who waits for it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use foldhash::fast::FixedState;
use http::{HeaderMap, HeaderName};
use isochrone_freshness::selecting_fields;
use isochrone_ident::{WallMicros, lock};
use tokio::sync::watch;
use tokio::time::timeout;

use super::FillHead;
use crate::cache::{PurgeEpoch, Tag};

/// So long does anybody wait for the head of an answer to somebody else's request.
const HEAD_WAIT: Duration = Duration::from_secs(5);

/// So many wait at a time; the others ask for themselves.
const WAITERS_MAX: usize = 10_000;

/// So many fills of one page run at a time, for requests whose `Vary` fields differ.
const FILLS_OF_A_PAGE_MAX: usize = 64;

/// The fills under way.
#[derive(Debug, Default)]
pub(crate) struct RunningFills {
    pages: Mutex<HashMap<u128, Vec<Arc<RunningFill>>, FixedState>>,
    waiting: AtomicUsize,
}

#[derive(Debug)]
struct RunningFill {
    /// The fields of the request that leads it.
    asked_fields: HeaderMap,
    /// The fields that told the page's stored answers apart.
    vary: Vec<HeaderName>,
    epoch: PurgeEpoch,
    head: watch::Sender<FillHead>,
}

/// What a request for a page that has to be fetched does.
pub(crate) enum FillPlace {
    /// It asks the origin for everybody.
    Lead(FillLead),
    /// It waits for somebody else's answer.
    Wait(FillWait),
    /// It asks for itself.
    Alone,
}

/// The duty to tell those who wait. Giving it up sends them on by themselves.
#[derive(Debug)]
pub(crate) struct FillLead {
    fills: Arc<RunningFills>,
    page: u128,
    fill: Arc<RunningFill>,
}

/// A wait for somebody else's answer.
#[derive(Debug)]
pub(crate) struct FillWait {
    fills: Arc<RunningFills>,
    head: watch::Receiver<FillHead>,
}

impl RunningFills {
    /// Joins the fill that suits the request, or begins one. `vary` names the fields that told the page's answers apart so far.
    /// `is_overtaken` tells whether a purge rules out an answer with those tags that was asked for under that epoch.
    pub(crate) fn place(
        self: &Arc<Self>,
        page: u128,
        fields: &HeaderMap,
        vary: &[HeaderName],
        epoch: PurgeEpoch,
        now: WallMicros,
        is_overtaken: impl Fn(&[Tag], PurgeEpoch) -> bool,
    ) -> FillPlace {
        let mut pages = self.pages();
        let fills = pages.entry(page).or_default();
        let is_current = |fill: &RunningFill| match &*fill.head.borrow() {
            FillHead::Arrived(arrival) => !is_overtaken(&arrival.tags, fill.epoch),
            _ => !is_overtaken(&[], fill.epoch),
        };
        if let Some(fill) = fills.iter().rev().find(|fill| is_current(fill) && fill.suits(fields, now)) {
            return self.wait(fill);
        }
        if fills.len() >= FILLS_OF_A_PAGE_MAX {
            return FillPlace::Alone;
        }
        let head = watch::Sender::new(FillHead::Waiting);
        let fill = Arc::new(RunningFill { asked_fields: fields.clone(), vary: vary.to_vec(), epoch, head });
        fills.push(fill.clone());
        FillPlace::Lead(FillLead { fills: self.clone(), page, fill })
    }

    /// Begins a fill unless there is one for the page already.
    pub(crate) fn lead(self: &Arc<Self>, page: u128, fields: &HeaderMap, vary: &[HeaderName], epoch: PurgeEpoch) -> Option<FillLead> {
        let mut pages = self.pages();
        let fills = pages.entry(page).or_default();
        if !fills.is_empty() {
            return None;
        }
        let head = watch::Sender::new(FillHead::Waiting);
        let fill = Arc::new(RunningFill { asked_fields: fields.clone(), vary: vary.to_vec(), epoch, head });
        fills.push(fill.clone());
        Some(FillLead { fills: self.clone(), page, fill })
    }

    /// Leaves the fills of a page to those who wait already, since something has changed it.
    pub(crate) fn leave(&self, page: u128) {
        self.pages().remove(&page);
    }

    fn wait(self: &Arc<Self>, fill: &RunningFill) -> FillPlace {
        if self.waiting.fetch_add(1, Ordering::Relaxed) >= WAITERS_MAX {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            return FillPlace::Alone;
        }
        FillPlace::Wait(FillWait { fills: self.clone(), head: fill.head.subscribe() })
    }

    fn pages(&self) -> MutexGuard<'_, HashMap<u128, Vec<Arc<RunningFill>>, FixedState>> {
        lock(&self.pages)
    }
}

impl RunningFill {
    fn suits(&self, fields: &HeaderMap, now: WallMicros) -> bool {
        match &*self.head.borrow() {
            FillHead::Waiting => selecting_fields(fields, &self.vary) == selecting_fields(&self.asked_fields, &self.vary),
            FillHead::Arrived(arrival) => arrival.suits(fields) && arrival.may_be_given(now),
            FillHead::Valid(_) | FillHead::Failed(_) | FillHead::Alone => false,
        }
    }
}

impl FillLead {
    /// Tells everybody who waits.
    pub(crate) fn tell(&self, head: FillHead) {
        self.fill.head.send_replace(head);
    }
}

impl Drop for FillLead {
    fn drop(&mut self) {
        let mut pages = self.fills.pages();
        if let Some(fills) = pages.get_mut(&self.page) {
            fills.retain(|fill| !Arc::ptr_eq(fill, &self.fill));
            if fills.is_empty() {
                pages.remove(&self.page);
            }
        }
        drop(pages);
        self.fill.head.send_if_modified(|head| {
            let is_waiting = matches!(head, FillHead::Waiting);
            if is_waiting {
                *head = FillHead::Alone;
            }
            is_waiting
        });
    }
}

impl FillWait {
    /// The head of the answer, or that everybody asks for themselves.
    pub(crate) async fn head(mut self) -> FillHead {
        let told = timeout(HEAD_WAIT, self.head.wait_for(|head| !matches!(head, FillHead::Waiting))).await;
        match told {
            Ok(Ok(head)) => head.clone(),
            Ok(Err(_)) | Err(_) => FillHead::Alone,
        }
    }
}

impl Drop for FillWait {
    fn drop(&mut self) {
        self.fills.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}
