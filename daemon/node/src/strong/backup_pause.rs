//! Backup support in the acceptor: pausing it, taking a store image during the pause (B1), and raising floors (B4).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::lock;
use isochrone_quorum::{AcceptorRequest, AcceptorResponse, Request, Requester, RoundId, SlotTables, Tag};
use isochrone_store::StrongImage;

use super::moves::ResponseChannel;
use super::{PARKED_MAX, QuorumEngine, QuorumWork, ReplyTo};

/// Briefly holds back the requests that would make the acceptor write. To their senders it looks like network delay.
#[derive(Default)]
pub(super) struct AcceptorPause {
    /// Lets requests skip the lock when there is no pause.
    is_on: AtomicBool,
    /// The id of the backup cut that paused the acceptor, and the held requests.
    held: Mutex<Option<(u128, Vec<QuorumWork>)>>,
}

impl AcceptorPause {
    /// Returns the request unless it must wait. If the queue is full, the request is dropped and its sender retries.
    pub(super) fn admit(&self, to: ReplyTo, request: Request) -> Option<(ReplyTo, Request)> {
        if !self.is_on.load(Ordering::SeqCst) || request.ask.is_read_only() {
            return Some((to, request));
        }
        let mut held = lock(&self.held);
        let Some((_, waiting)) = held.as_mut() else { return Some((to, request)) };
        if waiting.len() < PARKED_MAX {
            waiting.push(QuorumWork::Request { to, request });
        }
        None
    }
}

impl QuorumEngine {
    /// Every slot's configuration, and a digest that is equal on daemons with the same configurations.
    pub(crate) fn phases(&self) -> (Vec<Arc<SlotTables>>, u64) {
        let configurations = self.configurations.load();
        (configurations.iter().cloned().collect(), configurations.digest())
    }

    /// Pauses the acceptor for at most `longest`. Returns `false` if it is already paused for another cut.
    pub(crate) fn pause_for(self: &Arc<Self>, cut: u128, longest: Duration) -> bool {
        let mut held = lock(&self.pause.held);
        if held.is_some() {
            return false;
        }
        *held = Some((cut, Vec::new()));
        self.pause.is_on.store(true, Ordering::SeqCst);
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(longest).await;
            this.upgrade().map(|this| this.resume(cut))
        });
        true
    }

    /// Ends the pause. Returns whether it was still active.
    pub(crate) fn resume(&self, cut: u128) -> bool {
        let mut held = lock(&self.pause.held);
        let Some((_, waiting)) = held.take_if(|(own, _)| *own == cut) else { return false };
        self.pause.is_on.store(false, Ordering::SeqCst);
        drop(held);
        self.run(waiting);
        true
    }

    /// Takes a store image and ends the pause. Returns `None` if the pause had timed out, the slots' phases differ from the caller's, or
    /// the store has failed.
    pub(crate) fn image_and_resume(&self, cut: u128, phases: u64) -> Option<StrongImage> {
        let image = self.store.image();
        let is_in_phase = self.configurations.load().digest() == phases;
        (self.resume(cut) && is_in_phase && !self.store.is_failed()).then_some(image)
    }

    /// Durably raises the floors of this daemon's slots (Q16c). Returns `false` if a slot is moving or the disk write times out.
    pub(crate) async fn raise_floors(&self, slots: &[Arc<SlotTables>], floor: u64, timeout: Duration) -> bool {
        let mut line = ResponseChannel::open(self, Requester::Collector);
        let tag = Tag { round: RoundId::new(Requester::Collector, line.number), step: 0 };
        // The tables of a slot share its floor.
        let own_scope = |tables: &Arc<SlotTables>| tables.iter().find(|table| table.joined(self.me).is_some()).map(|table| table.scope());
        let own = Vec::from_iter(slots.iter().filter_map(own_scope));
        for scopes in own.chunks(self.options.page_keys.max(1)) {
            scopes.iter().for_each(|&scope| self.send_bulk(self.me, Request { scope, tag, ask: AcceptorRequest::SetFloor { floor } }));
            for _ in scopes {
                let response = tokio::time::timeout(timeout, line.responses.recv()).await.ok().flatten();
                if !response.is_some_and(|response| matches!(response.told, AcceptorResponse::Done { .. })) {
                    return false;
                }
            }
        }
        true
    }
}
