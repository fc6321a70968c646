//! The fill tokens that a coordinator has issued. They are kept only in memory, so a restart ends them.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use isochrone_command::Refusal;
use isochrone_ident::{Hlc, lock};
use isochrone_replica::internal::FillOrder;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::KeyName;
use super::messages::FinishedFill;
use crate::cluster::stable_holds::StableHold;

/// The most open tokens of one daemon.
pub(super) const TOKENS_MAX: usize = 16_384;
/// How long a key remembers that a fill has ended. A read that began before that may have missed its value.
const ENDED_KEPT_FOR: Duration = Duration::from_secs(1);
/// A token has lost if one read catches up with more time than this. The members that were absent may have forgotten a delete (C11).
const CATCH_UP_MICROS_MAX: u64 = 5_000_000;

/// What a coordinator knew of a key when it issued a token.
#[derive(Clone, Copy)]
pub(super) struct MissState {
    pub(super) order: FillOrder,
    /// The sequence number of the table of invalidations.
    pub(super) invalidations: u64,
}

pub(super) struct OpenFill {
    pub(super) id: Hlc,
    pub(super) miss: MissState,
    pub(super) issued_at: Instant,
    pub(super) expires_at: Instant,
    pub(super) hold: Option<StableHold>,
    /// Whether the key has changed since the miss. The token then only brings its value to the clients that have waited longest.
    pub(super) is_lost: bool,
    /// Whether its put has arrived.
    pub(super) is_ending: bool,
    pub(super) has_waiters: bool,
}

#[derive(Default)]
struct KeyFills {
    /// The oldest first. Only the last may be neither lost nor expired.
    open: Vec<OpenFill>,
    /// The last one that has stored or offered a value, and when.
    ended: Option<(Hlc, Instant)>,
    finished: Option<FinishedFill>,
}

#[derive(Default)]
struct TokenTable {
    keys: BTreeMap<KeyName, KeyFills>,
    open_count: usize,
}

#[derive(Default)]
pub(crate) struct FillTokens {
    table: Mutex<TokenTable>,
    /// Notified when a token is issued.
    pub(super) issued: Notify,
}

/// Why no token was issued.
pub(super) enum NotIssued {
    Busy { latest: Hlc, finished: Option<Box<FinishedFill>> },
    Refused(Refusal),
}

/// A token whose put has arrived. Dropping this ends it.
pub(super) struct EndingFill<'a> {
    tokens: &'a FillTokens,
    name: &'a KeyName,
    id: Hlc,
    pub(super) miss: MissState,
    pub(super) is_lost: bool,
    pub(super) hold: Option<StableHold>,
    /// The value for the clients that wait.
    pub(super) finished: Option<FinishedFill>,
}

fn count(outcome: &'static str, fills: usize) {
    metrics::counter!("isochrone_fills_total", "outcome" => outcome).increment(fills as u64);
}

impl FillTokens {
    /// Issues `fill`, unless another token is still valid. The key was missing in a read that began at `read_at`.
    pub(super) fn issue(&self, name: &KeyName, fill: OpenFill, read_at: Instant) -> Result<(), NotIssued> {
        let TokenTable { keys, open_count } = &mut *lock(&self.table);
        if let Some(fills) = keys.get_mut(name) {
            let finished = fills.finished.clone().map(Box::new);
            let now = Instant::now();
            if let Some(valid) = fills.open.last_mut().filter(|last| !last.is_lost && (last.is_ending || now < last.expires_at)) {
                valid.has_waiters = true;
                return Err(NotIssued::Busy { latest: valid.id, finished });
            }
            if let Some((ended, _)) = fills.ended.filter(|(_, ended_at)| *ended_at >= read_at) {
                return Err(NotIssued::Busy { latest: fills.open.last().map_or(ended, |last| last.id.max(ended)), finished });
            }
        }
        if *open_count >= TOKENS_MAX {
            let queue = format!("{TOKENS_MAX} open fill tokens").into();
            return Err(NotIssued::Refused(Refusal::Overloaded { queue, retry_after: Duration::from_secs(1) }));
        }
        *open_count += 1;
        keys.entry(name.clone()).or_default().open.push(fill);
        self.issued.notify_one();
        Ok(())
    }

    /// The value of the key's last fill, if clients waited for it.
    pub(super) fn finished(&self, name: &KeyName) -> Option<FinishedFill> {
        lock(&self.table).keys.get(name)?.finished.clone()
    }

    /// Records a read of the key. `has_lost` judges each token by it. It has every write up to `complete_through`.
    pub(super) fn record_read(&self, name: &KeyName, complete_through: Hlc, has_lost: impl Fn(&MissState) -> bool) {
        let mut table = lock(&self.table);
        for fill in table.keys.get_mut(name).into_iter().flat_map(|fills| &mut fills.open).filter(|fill| !fill.is_ending) {
            let caught_up_micros = fill.hold.as_ref().map_or(0, |hold| complete_through.wall().0.saturating_sub(hold.time().wall().0));
            fill.is_lost = fill.is_lost || caught_up_micros > CATCH_UP_MICROS_MAX || has_lost(&fill.miss);
            if fill.is_lost {
                fill.hold = None;
            } else if let Some(hold) = &mut fill.hold {
                hold.advance(complete_through);
            }
        }
    }

    /// `None` if the token is unknown, expired or used.
    pub(super) fn begin_put<'a>(&'a self, name: &'a KeyName, id: Hlc) -> Option<EndingFill<'a>> {
        let mut table = lock(&self.table);
        let fill = table.keys.get_mut(name)?.open.iter_mut().find(|fill| fill.id == id)?;
        if fill.is_ending || fill.expires_at <= Instant::now() {
            return None;
        }
        fill.is_ending = true;
        Some(EndingFill { tokens: self, name, id, miss: fill.miss, is_lost: fill.is_lost, hold: fill.hold.take(), finished: None })
    }

    pub(super) fn release(&self, name: &KeyName, id: Hlc) {
        let TokenTable { keys, open_count } = &mut *lock(&self.table);
        let Some(fills) = keys.get_mut(name) else { return };
        let released = fills.open.extract_if(.., |fill| fill.id == id && !fill.is_ending).count();
        *open_count -= released;
        count("released", released);
        if fills.open.is_empty() && fills.ended.is_none() {
            keys.remove(name);
        }
    }

    /// Drops what has expired. Returns the keys with a valid token that was issued before `issued_before`, or `None` if nothing is left.
    pub(super) fn expire(&self, issued_before: Instant) -> Option<Vec<KeyName>> {
        let TokenTable { keys, open_count } = &mut *lock(&self.table);
        let now = Instant::now();
        let mut slow = Vec::new();
        keys.retain(|name, fills| {
            let expired = fills.open.extract_if(.., |fill| fill.expires_at <= now && !fill.is_ending).count();
            if expired > 0 {
                *open_count -= expired;
                count("expired", expired);
            }
            if fills.ended.is_some_and(|(_, at)| at + ENDED_KEPT_FOR <= now) {
                fills.ended = None;
                fills.finished = None;
            }
            if fills.open.iter().any(|fill| fill.hold.is_some() && fill.issued_at < issued_before) {
                slow.push(name.clone());
            }
            !fills.open.is_empty() || fills.ended.is_some()
        });
        (!keys.is_empty()).then_some(slow)
    }

    /// No open token needs to know of an invalidation up to this time.
    pub(super) fn oldest_miss(&self) -> Option<Hlc> {
        let table = lock(&self.table);
        table.keys.values().flat_map(|fills| &fills.open).filter(|fill| !fill.is_lost).map(|fill| fill.miss.order.safe()).min()
    }
}

impl Drop for EndingFill<'_> {
    fn drop(&mut self) {
        let TokenTable { keys, open_count } = &mut *lock(&self.tokens.table);
        let Some(fills) = keys.get_mut(self.name) else { return };
        let Some(position) = fills.open.iter().position(|fill| fill.id == self.id) else { return };
        let fill = fills.open.remove(position);
        *open_count -= 1;
        fills.ended = Some((self.id, Instant::now()));
        if fill.has_waiters && self.finished.is_some() {
            fills.finished = self.finished.take();
        }
        count(if self.is_lost { "lost" } else { "stored" }, 1);
    }
}
