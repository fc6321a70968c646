//! Channels: bidirectional frame streams on one QUIC stream, with backpressure from QUIC flow control.

use std::sync::Arc;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, watch};

use crate::ServiceId;
use crate::activity::LinkUse;
use crate::links::PeerLink;
use crate::shared::MeshCore;
use crate::wire::{FrameError, PeerBytes, ResponseFrame, Traffic, WireVersion, frame_of, length_of, read_frame, read_header};

/// A bidirectional stream of frames. Dropping it closes it: cleanly if [`ChannelSender::finish`] was called, otherwise with a reset.
#[derive(Debug)]
pub struct Channel {
    sender: ChannelSender,
    receiver: ChannelReceiver,
}

/// The sending half of a [`Channel`].
#[derive(Debug)]
pub struct ChannelSender {
    stream: quinn::SendStream,
    frame_bytes_max: usize,
    finished: bool,
    hold: Arc<ChannelHold>,
}

/// The receiving half of a [`Channel`].
#[derive(Debug)]
pub struct ChannelReceiver {
    stream: quinn::RecvStream,
    version: WireVersion,
    frame_bytes_max: usize,
    /// Whether the peer's response to the opening frame has yet to be read.
    awaiting_response: bool,
    hold: Arc<ChannelHold>,
}

/// What a channel holds until both of its halves are dropped.
#[derive(Debug)]
pub(crate) struct ChannelHold {
    link: LinkUse,
    /// Its place among the inbound channels, if the peer opened it.
    _permit: Option<OwnedSemaphorePermit>,
    on_linger: OnLinger,
}

/// What becomes of a channel when its connection starts to linger (see `linger`).
#[derive(Debug)]
enum OnLinger {
    /// A foreground connection never does.
    NotApplicable,
    Fail(watch::Receiver<bool>),
    Continue,
}

impl ChannelHold {
    pub(crate) fn new(core: &MeshCore, link: &PeerLink, service: ServiceId, permit: Option<OwnedSemaphorePermit>) -> Self {
        let on_linger = match link.traffic {
            Traffic::Foreground => OnLinger::NotApplicable,
            Traffic::Bulk if core.service.is_lasting(service) => OnLinger::Continue,
            Traffic::Bulk => OnLinger::Fail(link.is_lingering.subscribe()),
        };
        let link = match on_linger {
            OnLinger::Continue => link.activity.begin_lasting_channel(core.now()),
            OnLinger::NotApplicable | OnLinger::Fail(_) => link.activity.begin_channel(core.now()),
        };
        Self { link, _permit: permit, on_linger }
    }

    /// Completes when the channel must fail.
    async fn interrupted(&self) -> FrameError {
        if let OnLinger::Fail(is_lingering) = &self.on_linger
            && is_lingering.clone().wait_for(|is_lingering| *is_lingering).await.is_ok()
        {
            return FrameError::Broken("one of the two daemons is restarting".to_owned());
        }
        std::future::pending().await
    }
}

/// Why a channel failed. It is unknown whether the last frames arrived.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChannelError {
    /// The peer rejected the channel because it has too many open.
    #[error("the peer is busy")]
    Busy,
    /// The peer rejected the channel.
    #[error("the peer refused: {0}")]
    Refused(String),
    /// A frame could not be sent or read. No part of an oversized frame is sent or read.
    #[error(transparent)]
    Frame(#[from] FrameError),
}

impl Channel {
    /// Wraps a stream that this node opened. The peer's response header precedes its first frame.
    pub(crate) fn opened(
        send: quinn::SendStream,
        receive: quinn::RecvStream,
        version: WireVersion,
        frame_bytes_max: usize,
        hold: ChannelHold,
    ) -> Self {
        Self::new(send, receive, version, frame_bytes_max, true, Arc::new(hold))
    }

    /// Accepts a stream that a peer opened, and confirms that to the peer.
    pub(crate) async fn accept(
        mut send: quinn::SendStream,
        receive: quinn::RecvStream,
        version: WireVersion,
        frame_bytes_max: usize,
        hold: ChannelHold,
    ) -> Result<Self, FrameError> {
        send.write_all(&frame_of(&ResponseFrame::Open)).await.map_err(|e| FrameError::Broken(e.to_string()))?;
        Ok(Self::new(send, receive, version, frame_bytes_max, false, Arc::new(hold)))
    }

    fn new(
        send: quinn::SendStream,
        receive: quinn::RecvStream,
        version: WireVersion,
        frame_bytes_max: usize,
        awaiting_response: bool,
        hold: Arc<ChannelHold>,
    ) -> Self {
        Self {
            sender: ChannelSender { stream: send, frame_bytes_max, finished: false, hold: hold.clone() },
            receiver: ChannelReceiver { stream: receive, version, frame_bytes_max, awaiting_response, hold },
        }
    }

    /// Sends a frame; see [`ChannelSender::send`].
    ///
    /// # Errors
    /// [`ChannelError`].
    pub async fn send(&mut self, frame: Bytes) -> Result<(), ChannelError> {
        self.sender.send(frame).await
    }

    /// Receives a frame; see [`ChannelReceiver::recv`].
    ///
    /// # Errors
    /// [`ChannelError`].
    pub async fn recv(&mut self) -> Result<Option<Bytes>, ChannelError> {
        self.receiver.recv().await
    }

    /// Closes the sending half cleanly.
    pub fn finish(&mut self) {
        self.sender.finish();
    }

    /// Splits the channel into halves that different tasks can use.
    #[must_use]
    pub fn split(self) -> (ChannelSender, ChannelReceiver) {
        (self.sender, self.receiver)
    }
}

impl ChannelSender {
    /// Sends a frame, waiting while the peer has too much unread data. Not cancel-safe: a partial write corrupts the stream.
    ///
    /// # Errors
    /// [`FrameError::TooLong`] sends nothing and leaves the channel usable. After any other error the channel is unusable.
    pub async fn send(&mut self, frame: Bytes) -> Result<(), ChannelError> {
        if frame.len() > self.frame_bytes_max {
            return Err(FrameError::TooLong { bytes: frame.len(), bytes_max: self.frame_bytes_max }.into());
        }
        let length = Bytes::copy_from_slice(&length_of(&frame));
        let mut chunks = [length, frame];
        tokio::select! {
            biased;
            error = self.hold.interrupted() => Err(error.into()),
            sent = self.stream.write_all_chunks(&mut chunks) => Ok(sent.map_err(|e| FrameError::Broken(e.to_string()))?),
        }
    }

    /// Closes the sending half cleanly. The peer receives `None` after the last frame.
    pub fn finish(&mut self) {
        self.finished = self.stream.finish().is_ok();
    }
}

impl Drop for ChannelSender {
    /// Resets the stream unless [`ChannelSender::finish`] was called, so that the peer cannot mistake a truncated stream for a complete
    /// one.
    fn drop(&mut self) {
        if !self.finished {
            let _ = self.stream.reset(crate::wire::CloseCode::Malformed.code());
        } else if let (OnLinger::Continue, Ok(runtime)) = (&self.hold.on_linger, Handle::try_current()) {
            // A lingering connection must not close before the peer has the last frames.
            let link = self.hold.link.clone();
            let acknowledged = self.stream.stopped();
            runtime.spawn(async move {
                drop(acknowledged.await);
                drop(link);
            });
        }
    }
}

impl ChannelReceiver {
    /// Like [`ChannelReceiver::recv`], but also returns the wire version with which to decode the frame (M3).
    ///
    /// # Errors
    /// [`ChannelError`]. The channel is then unusable.
    pub async fn message(&mut self) -> Result<Option<PeerBytes>, ChannelError> {
        Ok(self.recv().await?.map(|bytes| PeerBytes { version: self.version, bytes }))
    }

    /// Returns the next frame, or `None` once the peer has closed its half cleanly. Not cancel-safe.
    ///
    /// # Errors
    /// [`ChannelError`]. The channel is then unusable.
    pub async fn recv(&mut self) -> Result<Option<Bytes>, ChannelError> {
        let read = async {
            if self.awaiting_response {
                match read_header(&mut self.stream, "response").await? {
                    ResponseFrame::Open => self.awaiting_response = false,
                    ResponseFrame::Busy => return Err(ChannelError::Busy),
                    ResponseFrame::Refused(reason) => return Err(ChannelError::Refused(reason)),
                    ResponseFrame::Done | ResponseFrame::Late | ResponseFrame::Overran => {
                        return Err(FrameError::Malformed("response").into());
                    }
                }
            }
            Ok(read_frame(&mut self.stream, self.frame_bytes_max).await?)
        };
        tokio::select! {
            biased;
            error = self.hold.interrupted() => Err(error.into()),
            frame = read => frame,
        }
    }
}
