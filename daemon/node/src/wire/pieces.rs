//! What is longer than a frame travels in pieces. Each write is bounded before it is taken, but what several regions wrote at once to one register or map is merged whatever its size.

use std::sync::Arc;

use bytes::Bytes;
use isochrone_gossip::{ANSWER_TOO_LONG, Call, CallError, Channel, PeerBytes, ServiceId, Traffic};
use isochrone_ident::NodeId;
use tokio::time::{Instant, timeout};

use crate::core::Core;
use crate::wire::{self, Feed};

/// Small enough for the smallest frame, and to cross a slow link within a deadline.
const PIECE_BYTES: usize = 32 << 10;
/// All pieces together are at most so many frames long.
const FRAMES_MAX: usize = 64;

fn pieces(whole: &Bytes) -> impl ExactSizeIterator<Item = Bytes> {
    whole.chunks(PIECE_BYTES).map(|piece| whole.slice_ref(piece))
}

/// The frames that carry an encoded batch.
pub(crate) fn feed_frames(batch: Bytes, frame_bytes: usize) -> Vec<Bytes> {
    if batch.len() <= frame_bytes {
        return vec![batch];
    }
    let last = pieces(&batch).len() - 1;
    pieces(&batch).enumerate().map(|(number, bytes)| wire::encode(&Feed::Piece { bytes, is_last: number == last })).collect()
}

/// Puts a piece behind those that have come.
pub(crate) fn gather(whole: &mut Vec<u8>, piece: &[u8], frame_bytes: usize) -> Result<(), String> {
    if whole.len() + piece.len() > frame_bytes.saturating_mul(FRAMES_MAX) {
        return Err(format!("a state is more than {FRAMES_MAX} times as long as `peer.frame_bytes_max`"));
    }
    whole.extend_from_slice(piece);
    Ok(())
}

impl Core {
    /// Makes a call that reads states. Where the answer is too long for a frame, or a bulk one for its deadline, it is asked for again in pieces, each with the deadline.
    pub(crate) async fn call_for_states(&self, peer: NodeId, call: Call) -> Result<PeerBytes, String> {
        let (service, body, is_bulk) = (call.service, call.body.clone(), call.class == Traffic::Bulk);
        match self.mesh.ask(peer, call).await {
            Err(CallError::Refused(reason)) if reason == ANSWER_TOO_LONG => {}
            Err(CallError::Deadline { sent: true })
                if is_bulk && self.mesh.peers().get(peer).is_some_and(|peer| peer.link.is_healthy()) => {}
            answer => return answer.map_err(|error| error.to_string()),
        }
        let (mut out, mut answer) = self.mesh.open(peer, wire::PIECES, Traffic::Bulk).await.map_err(|error| error.to_string())?.split();
        out.send(wire::encode(&(service, body))).await.map_err(|error| error.to_string())?;
        let mut whole = Vec::new();
        loop {
            match timeout(self.options.read_deadline, answer.message()).await {
                Ok(Ok(Some(piece))) if piece.is_empty() => return Ok(piece.with(whole.into())),
                Ok(Ok(Some(piece))) => gather(&mut whole, &piece, self.options.frame_bytes)?,
                _ => return Err("a long answer broke off".to_owned()),
            }
        }
    }

    /// Answers such a call. An empty piece ends the answer; a stream that ends without one is a refusal.
    pub(crate) async fn answer_in_pieces(self: Arc<Self>, from: NodeId, channel: Channel) -> Option<()> {
        let (mut out, mut asked) = channel.split();
        let ask = timeout(self.options.read_deadline, asked.message()).await.ok()?.ok()??;
        let answer = match wire::read::<(ServiceId, Bytes)>(&ask).ok()? {
            (wire::READ, body) => self.answer_read(from, &ask.with(body), Instant::now() + self.options.read_deadline).await.ok()?,
            (wire::FETCH, body) => self.answer_fetch(&ask.with(body)).ok()?,
            (wire::PULL, body) => self.answer_pull(&ask.with(body)).ok()?,
            _ => return None,
        };
        for piece in pieces(&answer).collect::<Vec<_>>().into_iter().chain([Bytes::new()]) {
            out.send(piece).await.ok()?;
        }
        // The stream stays until the asker has all of it.
        asked.recv().await.ok().map(drop)
    }
}
