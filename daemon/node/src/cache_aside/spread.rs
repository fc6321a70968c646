//! Sends invalidations to each member until it has confirmed them (F5).
//!
//! The daemon that accepted one sends it to all at once, and holds back its stable time until they have it. The others pass it on to
//! their neighbors a moment later, in case that daemon has failed or a member is new.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::{FuturesOrdered, FuturesUnordered};
use isochrone_gossip::Call;
use isochrone_ident::{NodeId, StoreId, lock};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::Invalidator;
use super::messages::InvalidationRequest;
use crate::cluster::peers::wait_for_peer;
use crate::cluster::stable_holds::StableHold;
use crate::cluster::watermarks::MemberWatermarks;
use crate::options::Mutation;
use crate::wire;

const PAGE_INVALIDATIONS: usize = 1024;
/// The most calls in flight to one member. An invalidation thus need not wait for the previous one's round trip.
const CALLS_MAX: usize = 16;
/// How long another daemon's invalidation waits before it is passed on.
const RELAY_DELAY: Duration = Duration::from_secs(1);
/// Further invalidations share the last hold.
const HOLDS_MAX: usize = 16;

/// Sequence numbers of the table of invalidations.
#[derive(Clone, Copy, Default)]
struct TableProgress {
    latest: u64,
    /// The latest that this daemon must send to all members.
    own: u64,
}

pub(crate) struct SpreadState {
    progress: watch::Sender<TableProgress>,
    /// The sequence number up to which each member has this daemon's table on disk.
    pub(super) confirmed: watch::Sender<BTreeMap<StoreId, u64>>,
    /// Each is kept until all members have confirmed its sequence number. The oldest is first.
    holds: Mutex<VecDeque<(u64, StableHold)>>,
}

impl SpreadState {
    /// An earlier run may have accepted any invalidation that is later than its last promise.
    pub(crate) fn new(watermarks: &MemberWatermarks) -> Self {
        let state = Self { progress: watch::Sender::default(), confirmed: watch::Sender::default(), holds: Mutex::default() };
        let table = watermarks.local.flushes.invalidations.table();
        state.record_update(table.sequence());
        let promised = watermarks.delivered_through();
        if table.pending().any(|(_, latest)| latest.time > promised) {
            state.record_own(table.sequence(), Some(watermarks.holds.hold(promised)));
        }
        state
    }

    pub(super) fn record_update(&self, sequence: u64) {
        self.progress.send_if_modified(|progress| {
            let is_new = sequence > progress.latest;
            progress.latest = progress.latest.max(sequence);
            is_new
        });
    }

    /// Has the table sent to all members up to `sequence`.
    pub(super) fn record_own(&self, sequence: u64, hold: Option<StableHold>) {
        if let Some(hold) = hold {
            let mut holds = lock(&self.holds);
            let is_full = holds.len() >= HOLDS_MAX;
            match holds.back_mut() {
                Some((last, earlier)) if is_full => {
                    *last = sequence.max(*last);
                    earlier.keep_earlier(hold);
                }
                _ => holds.push_back((sequence, hold)),
            }
        }
        self.progress.send_modify(|progress| progress.own = progress.own.max(sequence));
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<impl Sized + use<>> {
        self.progress.subscribe()
    }
}

impl Invalidator {
    /// Runs forever.
    pub(crate) async fn spread(self: Arc<Self>) {
        let mut view_changed = self.local.view_changed.subscribe();
        let mut confirmed = self.spread.confirmed.subscribe();
        let mut progress = self.spread.progress.subscribe();
        let mut senders = FuturesUnordered::new();
        let mut peers: BTreeMap<StoreId, AbortHandle> = BTreeMap::new();
        loop {
            if progress.borrow_and_update().latest > 0 {
                let view = self.local.view.load_full();
                let others = view.members.values().filter(|member| member.node != self.local.id());
                let others = BTreeMap::from_iter(others.map(|member| (member.store, member.node)));
                for (store, sender) in peers.extract_if(.., |store, _| !others.contains_key(store)) {
                    sender.abort();
                    self.spread.confirmed.send_if_modified(|confirmed| confirmed.remove(&store).is_some());
                }
                for (&store, &node) in &others {
                    peers.entry(store).or_insert_with(|| {
                        let (sender, handle) = abortable(self.send_to(node, store));
                        senders.push(sender);
                        handle
                    });
                }
                let confirmed = confirmed.borrow_and_update();
                let by_all = others.keys().map(|store| confirmed.get(store).copied().unwrap_or(0)).min().unwrap_or(u64::MAX);
                lock(&self.spread.holds).retain(|(sequence, _)| *sequence > by_all || view.members.is_empty());
                metrics::gauge!("isochrone_invalidations_pending").set(self.local.flushes.invalidations.table().pending_count() as f64);
            }
            tokio::select! {
                biased;
                _ = senders.next(), if !senders.is_empty() => {}
                _ = view_changed.changed() => {}
                _ = confirmed.changed() => {}
                _ = progress.changed() => {}
            }
        }
    }

    /// Keeps one member up to date. Runs forever.
    async fn send_to(&self, peer: NodeId, store: StoreId) {
        let mut progress = self.spread.progress.subscribe();
        let mut pauses = self.local.options.resend_pauses();
        let mut calls = FuturesOrdered::new();
        let mut sent = 0;
        let mut received = 0;
        let mut is_unfinished = false;
        // A member that this daemon has not seen before may be new.
        let mut relay_at = Some(Instant::now());
        loop {
            let TableProgress { latest, own } = *progress.borrow_and_update();
            let is_relayed = latest > sent && self.local.mesh.is_neighbor(peer);
            relay_at = if is_relayed { relay_at.or_else(|| Some(Instant::now() + RELAY_DELAY)) } else { None };
            let has_capacity = calls.len() < CALLS_MAX && !self.local.options.has_planted_bug(Mutation::KeepFlushLocal);
            if has_capacity && (own > sent || is_unfinished || relay_at.is_some_and(|at| at <= Instant::now())) {
                let (page, through, is_last) = {
                    let table = self.local.flushes.invalidations.table();
                    let (page, through) = table.page_after(sent, PAGE_INVALIDATIONS);
                    (page, through, through == table.sequence())
                };
                let body = wire::encode(&InvalidationRequest::Merge(page));
                let call = Call::new(wire::INVALIDATIONS, body, self.local.options.write_deadline);
                calls.push_back(async move { self.local.mesh.ask(peer, call).await.map(|_| (through, is_last)) });
                is_unfinished = !is_last;
                sent = through;
                continue;
            }
            tokio::select! {
                biased;
                Some(result) = calls.next(), if !calls.is_empty() => match result {
                    Ok((through, is_last)) => {
                        received = through;
                        pauses = self.local.options.resend_pauses();
                        if is_last {
                            self.spread.confirmed.send_modify(|all| _ = all.insert(store, through));
                        }
                    }
                    Err(error) => {
                        tracing::debug!(%peer, %error, "cannot send invalidations; trying again");
                        calls = FuturesOrdered::new();
                        sent = received;
                        // The pages that have arrived count only with the last one.
                        is_unfinished = self.spread.confirmed.borrow().get(&store).copied().unwrap_or(0) < received;
                        wait_for_peer(&self.local, peer, pauses.next_pause()).await;
                        relay_at = Some(Instant::now());
                    }
                },
                _ = progress.changed() => {}
                () = sleep_until(relay_at.unwrap_or_else(Instant::now)), if has_capacity && relay_at.is_some() => {}
            }
        }
    }
}
