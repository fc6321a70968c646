//! What the daemon that a command talks to asks of the members, itself included.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_gossip::Call;
use isochrone_ident::{Namespace, NodeId, Slot};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::images::HeldImage;
use super::scan::{self, SlotScan};
use super::{BackupContext, BackupError, ClusterHistory, EntryPlace};
use crate::wire::{self, encode};

/// No command pauses strong writes for longer.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// A page may hold the largest value, and gets so many times the deadline of a read.
const PAGE_DEADLINES: u32 = 8;

/// Numbered in order on the wire.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum BackupAsk {
    /// Answers the latest time that it has given to a write, and up to when it has everybody's writes.
    Probe,
    Pause {
        cut: u128,
        longest: Duration,
    },
    /// Ends the pause, and answers the highest floor.
    Image {
        cut: u128,
        phases: u64,
    },
    Keep(u128),
    Release(u128),
    Scan(SlotScan),
    /// One key: of an image, or else of the eventual store.
    Look(Option<u128>, Namespace, EntryPlace),
    Raise {
        floor: u64,
        phases: u64,
    },
    /// Merges the sender's history, and returns the result. Older releases refuse it.
    History(ClusterHistory),
}

impl BackupContext<'_> {
    pub(super) async fn ask<T: DeserializeOwned>(&self, node: NodeId, ask: &BackupAsk) -> Result<T, BackupError> {
        if node == self.me.node {
            return Ok(postcard::from_bytes(&self.answer(ask).await?)?);
        }
        let call = |deadline| Call::new(wire::BACKUP, encode(ask), deadline);
        let call = match ask {
            BackupAsk::Scan(_) | BackupAsk::Look(..) | BackupAsk::Raise { .. } => call(self.options.read_deadline * PAGE_DEADLINES).bulk(),
            // The other half is for the way of the next message.
            BackupAsk::Pause { longest, .. } => call(*longest / 2),
            _ => call(self.options.read_deadline),
        };
        Ok(wire::read(&self.mesh.ask(node, call).await.map_err(|error| BackupError::Peer(node, error))?)?)
    }

    /// Asks side by side. Gives those who agreed, in the same order, and their answers.
    pub(super) async fn ask_each<T: DeserializeOwned>(&self, nodes: &[NodeId], ask: &BackupAsk) -> (Vec<NodeId>, Vec<T>) {
        let answers = join_all(nodes.iter().map(|&node| self.ask(node, ask))).await;
        nodes.iter().zip(answers).filter_map(|(node, answer)| Some((*node, answer.ok()?))).unzip()
    }

    /// The members that can be reached, nearest first.
    pub(super) fn reachable(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> = self.view.load().members.keys().filter_map(|&node| Some((self.strong.micros_to(node)?, node))).collect();
        nodes.sort_unstable();
        nodes.into_iter().map(|(_, node)| node).collect()
    }

    pub(super) async fn answer(&self, ask: &BackupAsk) -> Result<Bytes, BackupError> {
        match *ask {
            BackupAsk::Probe => return Ok(encode(&(self.stamps.last(), (self.shown_through)()))),
            BackupAsk::Image { cut, phases } => return Ok(encode(&self.take_image(cut, phases)?)),
            BackupAsk::Scan(ref asked) => return Ok(encode(&scan::scan(self, asked).await?)),
            BackupAsk::Look(cut, ref ns, ref place) => return Ok(encode(&scan::look(self, cut, ns, place)?)),
            BackupAsk::History(ref other) => return Ok(encode(&self.update_history(|own| own.merge(other.clone())).await?)),
            BackupAsk::Pause { cut, longest } => {
                self.strong.pause_for(cut, longest.min(PAUSE_MAX)).then_some(()).ok_or(BackupError::NoCut)?
            }
            BackupAsk::Keep(cut) => drop(self.state.images.renew(cut)?),
            BackupAsk::Release(cut) => {
                self.strong.resume(cut);
                self.state.images.release(cut);
            }
            BackupAsk::Raise { floor, phases } => {
                let (slots, own) = self.strong.phases();
                if own != phases || !self.strong.raise_floors(&slots, floor, self.options.write_deadline).await {
                    return Err(BackupError::Moving);
                }
            }
        }
        Ok(Bytes::new())
    }

    fn take_image(&self, cut: u128, phases: u64) -> Result<u64, BackupError> {
        let (slots, own) = self.strong.phases();
        let image = self.strong.image_and_resume(cut, phases).filter(|_| own == phases).ok_or(BackupError::NoCut)?;
        let floor = Slot::all().filter_map(|slot| image.slot(slot)).map(|state| state.floor).max().unwrap_or(0);
        self.state.images.hold(cut, HeldImage { image, slots, me: self.me });
        Ok(floor)
    }
}
