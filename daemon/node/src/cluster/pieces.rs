//! Splits messages that exceed the frame size into pieces.
//!
//! The size of each write is checked before it is accepted. But concurrent writes to one register or map from several regions are merged
//! without a size limit.

use bytes::Bytes;
use isochrone_gossip::{Call, CallError, ChannelReceiver, ChannelSender, PeerBytes, Traffic};
use isochrone_ident::NodeId;
use tokio::time::timeout;

use crate::cluster::local::LocalNode;
use crate::wire::error::ExchangeError;
use crate::wire::refusal::PeerRefusal;
use crate::wire::{self, ReplicationMessage};

/// Small enough to fit the smallest frame, and to cross a slow link within a deadline.
const PIECE_BYTES: usize = 32 << 10;
/// The maximum size of a reassembled message, in frames.
const FRAMES_MAX: usize = 64;

pub(crate) fn pieces(whole: &Bytes) -> impl ExactSizeIterator<Item = Bytes> {
    whole.chunks(PIECE_BYTES).map(|piece| whole.slice_ref(piece))
}

/// The frames that carry an encoded batch.
pub(crate) fn replication_frames(batch: Bytes, frame_bytes: usize) -> Vec<Bytes> {
    if batch.len() <= frame_bytes {
        return vec![batch];
    }
    let last = pieces(&batch).len() - 1;
    pieces(&batch).enumerate().map(|(number, bytes)| wire::encode(&ReplicationMessage::Piece { bytes, is_last: number == last })).collect()
}

/// Appends a piece to the message being reassembled.
pub(crate) fn gather(whole: &mut Vec<u8>, piece: &[u8], frame_bytes: usize) -> Result<(), ExchangeError> {
    if whole.len() + piece.len() > frame_bytes.saturating_mul(FRAMES_MAX) {
        return Err(ExchangeError::TooLong(FRAMES_MAX));
    }
    whole.extend_from_slice(piece);
    Ok(())
}

/// Sends a message in pieces. An empty one ends it.
pub(crate) async fn send_pieces(out: &mut ChannelSender, whole: &Bytes) -> Result<(), ExchangeError> {
    for piece in Vec::from_iter(pieces(whole)).into_iter().chain([Bytes::new()]) {
        out.send(piece).await?;
    }
    Ok(())
}

/// Receives what [`send_pieces`] sends.
pub(crate) async fn receive_pieces(incoming: &mut ChannelReceiver, frame_bytes: usize) -> Result<PeerBytes, ExchangeError> {
    let mut whole = Vec::new();
    loop {
        match incoming.message().await? {
            Some(piece) if piece.is_empty() => return Ok(piece.with(whole.into())),
            Some(piece) => gather(&mut whole, &piece, frame_bytes)?,
            None => return Err(ExchangeError::Protocol("a multi-frame message was interrupted")),
        }
    }
}

impl LocalNode {
    /// Makes a call that reads key states. If the response exceeds a frame, or a bulk call times out on a healthy link, fetches it again in
    /// pieces. Each piece has its own deadline.
    pub(crate) async fn call_for_states(&self, peer: NodeId, call: Call) -> Result<PeerBytes, ExchangeError> {
        let service = call.service;
        let body = call.body.clone();
        let is_bulk = call.class == Traffic::Bulk;
        let piece_timeout = call.deadline.max(self.options.read_deadline);
        match self.mesh.ask(peer, call).await {
            Err(error) if PeerRefusal::of(&error) == Some(PeerRefusal::ResponseTooLong) => {}
            Err(CallError::Deadline { sent: true })
                if is_bulk && self.mesh.peers().get(peer).is_some_and(|peer| peer.link.is_healthy()) => {}
            response => return response.map_err(ExchangeError::from),
        }
        let (mut out, mut response) = self.mesh.open(peer, wire::PIECES, Traffic::Bulk).await?.split();
        out.send(wire::encode(&(service, body))).await?;
        let mut whole = Vec::new();
        loop {
            match timeout(piece_timeout, response.message()).await {
                Ok(Ok(Some(piece))) if piece.is_empty() => return Ok(piece.with(whole.into())),
                Ok(Ok(Some(piece))) => gather(&mut whole, &piece, self.options.frame_bytes)?,
                _ => return Err(ExchangeError::Protocol("a multi-frame response was interrupted")),
            }
        }
    }
}
