//! Keys whose state must be asked for before they can be told: one read a key at a time, some keys side by side.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use isochrone_ident::{Key, Namespace};
use isochrone_quorum::Revision;
use isochrone_replica::{Noted, Session};

use super::history::UntoldWrites;
use super::shown::ShownState;
use super::told::ToldKeys;
use crate::watch::WatchService;

/// Reads side by side.
const READS_MAX: usize = 64;

/// A key that is being read, or waits for it.
struct KeyRead {
    /// The latest that was noted of it.
    noted: Noted,
    /// Whether that was noted after the read had begun.
    is_again: bool,
    /// Since which turn it is wanted.
    turn: u64,
    /// The turn at which its read began.
    read_at: u64,
    untold: UntoldWrites,
}

/// What was found of a key.
pub(super) struct FoundKey {
    pub(super) key: Key,
    /// What watchers were known to have been shown elsewhere when the read began.
    pub(super) brought: Arc<Session>,
    /// `None`: there is nothing to tell.
    pub(super) shown: Option<ShownState>,
}

/// All reads of a hub.
#[derive(Default)]
pub(super) struct HubReads {
    wanted: BTreeMap<Key, KeyRead>,
    waiting: VecDeque<Key>,
    asked: FuturesUnordered<BoxFuture<'static, FoundKey>>,
    turn: u64,
}

impl HubReads {
    /// A key has changed: it is read from now on, or once more.
    pub(super) fn want(&mut self, noted: Noted) {
        self.turn += 1;
        if let Some(wanted) = self.wanted.get_mut(&noted.key) {
            // The first says where untold writes begin; the register's ring lists the others.
            if wanted.untold.accepted.is_empty() && !noted.is_expiry {
                wanted.untold.note(&noted);
            }
            if noted.version > wanted.noted.version || noted.is_expiry {
                wanted.noted = noted;
                wanted.is_again = true;
            }
            return;
        }
        self.waiting.push_back(noted.key.clone());
        let mut untold = UntoldWrites::default();
        if !noted.is_expiry {
            untold.note(&noted);
        }
        self.wanted.insert(noted.key.clone(), KeyRead { noted, is_again: false, turn: self.turn, read_at: 0, untold });
    }

    /// Begins as many reads as may run. `brought` is what watchers were shown elsewhere.
    pub(super) fn begin(&mut self, context: &Arc<WatchService>, ns: &Namespace, brought: &Arc<Session>, told: &ToldKeys) {
        while self.asked.len() < READS_MAX
            && let Some(key) = self.waiting.pop_front()
        {
            let Some(wanted) = self.wanted.get_mut(&key) else { continue };
            (wanted.is_again, wanted.read_at) = (false, self.turn);
            let untold = UntoldWrites { after: told.version(&key).map(|told| Revision(told.hlc.0)), ..std::mem::take(&mut wanted.untold) };
            let (context, ns, noted, brought) = (Arc::clone(context), ns.clone(), wanted.noted.clone(), Arc::clone(brought));
            self.asked.push(Box::pin(async move {
                let shown = context.show(ns, noted, untold, Arc::clone(&brought)).await.unwrap_or_default();
                FoundKey { key, brought, shown }
            }));
        }
    }

    /// What is found next. Waits for ever when nothing is asked for.
    pub(super) async fn next(&mut self) -> FoundKey {
        if self.asked.is_empty() {
            return std::future::pending().await;
        }
        match self.asked.next().await {
            Some(found) => found,
            None => std::future::pending().await,
        }
    }

    /// A read has ended. What was noted since it began, and it does not show, is read again.
    pub(super) fn ended(&mut self, found: &FoundKey) {
        let Some(wanted) = self.wanted.get_mut(&found.key) else { return };
        let is_shown = found.shown.as_ref().is_some_and(|shown| shown.version >= wanted.noted.version) && !wanted.noted.is_expiry;
        if wanted.is_again && !is_shown {
            // What was wanted before the read began is told now: a key that is written without pause holds no cursor back.
            if found.shown.as_ref().is_some_and(ShownState::is_strong) {
                wanted.turn = wanted.read_at + 1;
            }
            self.waiting.push_back(found.key.clone());
        } else {
            self.wanted.remove(&found.key);
        }
    }

    /// Keys that were noted and not yet told.
    pub(super) fn len(&self) -> usize {
        self.wanted.len()
    }

    /// The last turn that was given out.
    pub(super) const fn turn(&self) -> u64 {
        self.turn
    }

    /// Whether everything was told that was wanted up to that turn.
    pub(super) fn is_done(&self, turn: u64) -> bool {
        self.wanted.values().all(|wanted| wanted.turn > turn)
    }

    /// Gives everything up.
    pub(super) fn clear(&mut self) {
        let turn = self.turn;
        *self = Self { turn, ..Self::default() };
    }
}
