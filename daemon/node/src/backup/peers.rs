//! The requests that the coordinating daemon sends to the members, including itself.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_gossip::Call;
use isochrone_ident::{Namespace, NodeId, Slot};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::images::LeasedImage;
use super::scan::{self, SlotScan};
use super::{BackupContext, BackupError, ClusterHistory, EntryPlace};
use crate::wire::{self, encode};

/// The upper limit for pausing strong writes, whatever the CLI requests.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The timeout for a page, as a multiple of the read deadline. It is longer because a page may hold the largest value.
const PAGE_DEADLINES: u32 = 8;

/// A request to a member. Variants are encoded by position, so add new ones only at the end.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum PeerRequest {
    /// Returns the member's latest timestamp, and the time up to which it has every member's writes.
    Probe,
    Pause {
        cut: u128,
        longest: Duration,
    },
    /// Takes the image, ends the pause, and returns the highest floor.
    Image {
        cut: u128,
        phases: u64,
    },
    /// Renews the lease on the image of this cut.
    Keep(u128),
    Release(u128),
    Scan(SlotScan),
    /// Reads one key from the given cut's image, or from the eventual store if there is no cut.
    Look(Option<u128>, Namespace, EntryPlace),
    Raise {
        floor: u64,
        phases: u64,
    },
    /// Merges the sender's history, and returns the result.
    History(ClusterHistory),
}

impl BackupContext<'_> {
    pub(super) async fn call<T: DeserializeOwned>(&self, node: NodeId, request: &PeerRequest) -> Result<T, BackupError> {
        if node == self.me.node {
            return Ok(postcard::from_bytes(&self.serve(request).await?)?);
        }
        let call = |deadline| Call::new(wire::BACKUP, encode(request), deadline);
        let page_call = || call(self.options.read_deadline * PAGE_DEADLINES).bulk();
        let call = match request {
            PeerRequest::Scan(SlotScan { cut: None, .. }) | PeerRequest::Look(None, ..) => {
                // The record of a collection can exceed a frame.
                let response = self.local.call_for_states(node, page_call()).await.map_err(|error| error.at(node))?;
                return Ok(wire::read(&response)?);
            }
            PeerRequest::Scan(_) | PeerRequest::Look(..) | PeerRequest::Raise { .. } => page_call(),
            // The other half is left for the next message to arrive.
            PeerRequest::Pause { longest, .. } => call(*longest / 2),
            _ => call(self.options.read_deadline),
        };
        Ok(wire::read(&self.mesh.ask(node, call).await.map_err(|error| BackupError::Peer(node, error))?)?)
    }

    /// Sends a request to all `nodes` concurrently. Returns the nodes that succeeded, in their original order, and their responses.
    pub(super) async fn call_each<T: DeserializeOwned>(&self, nodes: &[NodeId], request: &PeerRequest) -> (Vec<NodeId>, Vec<T>) {
        let responses = join_all(nodes.iter().map(|&node| self.call(node, request))).await;
        nodes.iter().zip(responses).filter_map(|(node, response)| Some((*node, response.ok()?))).unzip()
    }

    /// The members that can be reached, nearest first.
    pub(super) fn reachable(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> =
            self.view.load().members.keys().filter_map(|&node| Some((self.strong.round_trip_micros(node)?, node))).collect();
        nodes.sort_unstable();
        nodes.into_iter().map(|(_, node)| node).collect()
    }

    pub(super) async fn serve(&self, request: &PeerRequest) -> Result<Bytes, BackupError> {
        match *request {
            PeerRequest::Probe => return Ok(encode(&(self.stamps.last(), (self.complete_through)()))),
            PeerRequest::Image { cut, phases } => return Ok(encode(&self.take_image(cut, phases)?)),
            PeerRequest::Scan(ref slot_scan) => return Ok(encode(&scan::scan(self, slot_scan).await?)),
            PeerRequest::Look(cut, ref ns, ref place) => return Ok(encode(&scan::lookup(self, cut, ns, place)?)),
            PeerRequest::History(ref other) => return Ok(encode(&self.update_history(|own| own.merge(other.clone())).await?)),
            PeerRequest::Pause { cut, longest } => self.strong.pause_for(cut, longest.min(PAUSE_MAX)).ok_or(BackupError::NoCut)?,
            PeerRequest::Keep(cut) => drop(self.state.images.renew(cut)?),
            PeerRequest::Release(cut) => {
                self.strong.resume(cut);
                self.state.images.release(cut);
            }
            PeerRequest::Raise { floor, phases } => {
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
        self.state.images.hold(cut, LeasedImage { image, slots, me: self.me });
        Ok(floor)
    }
}
