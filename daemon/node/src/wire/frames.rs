//! A cancel-safe queue of a channel's frames, for use in `select!`.

use isochrone_gossip::{ChannelReceiver, PeerBytes};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::wire::error::ExchangeError;

/// The queue's capacity in frames. When it is full, QUIC flow control slows the peer down.
const QUEUE: usize = 8;

/// The frames received on one channel. Receiving from a channel is not cancel-safe, so a dedicated task does it.
pub(crate) struct FrameQueue {
    queue: mpsc::Receiver<Result<PeerBytes, ExchangeError>>,
    task: JoinHandle<()>,
}

impl FrameQueue {
    /// Starts receiving.
    pub(crate) fn of(mut receiver: ChannelReceiver) -> Self {
        let (put, queue) = mpsc::channel(QUEUE);
        let task = tokio::spawn(async move {
            loop {
                let frame = match receiver.message().await {
                    Ok(Some(frame)) => Ok(frame),
                    Ok(None) => return,
                    Err(e) => Err(e.into()),
                };
                let ended = frame.is_err();
                if put.send(frame).await.is_err() || ended {
                    return;
                }
            }
        });
        Self { queue, task }
    }

    /// Whether frames arrive faster than they are taken.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.queue.len() >= QUEUE / 2
    }

    /// Returns the next frame, `None` at a clean end of the stream, or the error that broke it. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Result<PeerBytes, ExchangeError>> {
        self.queue.recv().await
    }
}

impl Drop for FrameQueue {
    fn drop(&mut self) {
        self.task.abort();
    }
}
