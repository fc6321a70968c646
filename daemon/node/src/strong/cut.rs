//! What backups need of the acceptor: a pause, an image taken during it (B1), and raised floors (B4).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::lock;
use isochrone_quorum::{Ask, Asker, Configuration, Request, RoundId, Tag, Told};
use isochrone_store::StrongImage;

use super::moves::AskerLine;
use super::{PARKED_MAX, QuorumEngine, QuorumWork, ReplyTo};

/// Keeps requests that write away from the acceptor for a moment. To their askers it is a slow network.
#[derive(Default)]
pub(super) struct AcceptorPause {
    /// Spares requests the lock.
    is_on: AtomicBool,
    /// The cut that it is for, and what waits.
    held: Mutex<Option<(u128, Vec<QuorumWork>)>>,
}

impl AcceptorPause {
    /// Gives the request back, unless it has to wait. What finds no room is dropped, and its asker asks again.
    pub(super) fn pass(&self, to: ReplyTo, request: Request) -> Option<(ReplyTo, Request)> {
        if !self.is_on.load(Ordering::SeqCst) || request.ask.is_read_only() {
            return Some((to, request));
        }
        let mut held = lock(&self.held);
        let Some((_, waiting)) = held.as_mut() else { return Some((to, request)) };
        if waiting.len() < PARKED_MAX {
            waiting.push(QuorumWork::Ask { to, request });
        }
        None
    }
}

impl QuorumEngine {
    /// Every slot's configuration, and a digest that is equal at daemons that have the same.
    pub(crate) fn phases(&self) -> (Vec<Arc<Configuration>>, u64) {
        let configurations = self.configurations.load();
        (configurations.iter().cloned().collect(), configurations.digest())
    }

    /// Pauses the acceptor, for so long at most. False: it is paused for another cut.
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

    /// Ends the pause, and tells whether it had lasted until now.
    pub(crate) fn resume(&self, cut: u128) -> bool {
        let mut held = lock(&self.pause.held);
        let Some((_, waiting)) = held.take_if(|(own, _)| *own == cut) else { return false };
        self.pause.is_on.store(false, Ordering::SeqCst);
        drop(held);
        self.run(waiting);
        true
    }

    /// Takes an image and ends the pause. `None`: the pause had run out, or slots are in other phases than the asker's.
    pub(crate) fn image_and_resume(&self, cut: u128, phases: u64) -> Option<StrongImage> {
        let image = self.store.image();
        let is_in_phase = self.configurations.load().digest() == phases;
        (self.resume(cut) && is_in_phase && !self.store.is_failed()).then_some(image)
    }

    /// Raises the floors of this daemon's slots durably (Q16c). False: one of them moves, or the disk was not done in time.
    pub(crate) async fn raise_floors(&self, slots: &[Arc<Configuration>], floor: u64, patience: Duration) -> bool {
        let mut line = AskerLine::open(self, Asker::Collector);
        let tag = Tag { round: RoundId::new(Asker::Collector, line.number), step: 0 };
        let own: Vec<_> = slots.iter().filter(|slot| slot.joined(self.me).is_some()).map(|slot| slot.scope()).collect();
        for scopes in own.chunks(self.options.page_keys.max(1)) {
            scopes.iter().for_each(|&scope| self.ask_in_bulk(self.me, Request { scope, tag, ask: Ask::SetFloor { floor } }));
            for _ in scopes {
                let answer = tokio::time::timeout(patience, line.answers.recv()).await.ok().flatten();
                if !answer.is_some_and(|answer| matches!(answer.told, Told::Done { .. })) {
                    return false;
                }
            }
        }
        true
    }
}
