//! The bounded send queue of one channel. Messages are appended to the frame that will carry them, each with a four-byte length prefix.

use std::collections::VecDeque;
use std::sync::Mutex;

use bytes::Bytes;
use isochrone_ident::lock;
use tokio::sync::Notify;

/// A frame takes no message that would make it larger than this. A larger message gets its own frame.
const FRAME_BYTES: usize = 64 << 10;
/// A frame's initial capacity. Most frames fit in a packet.
const FRAME_CAPACITY_BYTES: usize = 2 << 10;
const PREFIX_BYTES: usize = 4;

/// A channel's send queue. A message that does not fit is dropped: its sender retries, or another replica responds.
#[derive(Debug)]
pub(crate) struct LinkOutbox {
    queue: Mutex<OutboxQueue>,
    not_empty: Notify,
    messages_max: usize,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct OutboxQueue {
    /// Each frame with its number of messages.
    frames: VecDeque<(Vec<u8>, usize)>,
    messages: usize,
    bytes: usize,
    is_closed: bool,
}

impl LinkOutbox {
    /// Creates an empty queue.
    pub(crate) fn new(messages_max: usize, bytes_max: usize) -> Self {
        Self { queue: Mutex::default(), not_empty: Notify::new(), messages_max, bytes_max }
    }

    /// Queues an encoded message. Returns `false` if it was dropped because the queue is full or closed.
    pub(crate) fn push(&self, message: &[u8]) -> bool {
        let bytes = PREFIX_BYTES + message.len();
        let mut queue = lock(&self.queue);
        let is_first = queue.messages == 0;
        let fits = queue.messages < self.messages_max && (queue.bytes + bytes <= self.bytes_max || is_first);
        if queue.is_closed || !fits {
            return false;
        }
        let last = queue.frames.pop_back_if(|(frame, _)| frame.len() + bytes <= FRAME_BYTES);
        let (mut frame, messages) = last.unwrap_or_else(|| (Vec::with_capacity(bytes.max(FRAME_CAPACITY_BYTES)), 0));
        frame.extend_from_slice(&u32::try_from(message.len()).unwrap_or(u32::MAX).to_le_bytes());
        frame.extend_from_slice(message);
        queue.frames.push_back((frame, messages + 1));
        queue.messages += 1;
        queue.bytes += bytes;
        drop(queue);
        if is_first {
            self.not_empty.notify_one();
        }
        true
    }

    /// Waits for a message, and takes the oldest frame. Returns `None` once the queue is closed.
    pub(crate) async fn take(&self) -> Option<Bytes> {
        loop {
            {
                let mut queue = lock(&self.queue);
                if let Some((frame, messages)) = queue.frames.pop_front() {
                    queue.messages -= messages;
                    queue.bytes -= frame.len();
                    return Some(frame.into());
                }
                if queue.is_closed {
                    return None;
                }
            }
            self.not_empty.notified().await;
        }
    }

    /// Drops the queued messages and rejects further ones.
    pub(crate) fn close(&self) {
        let mut queue = lock(&self.queue);
        *queue = OutboxQueue { is_closed: true, ..OutboxQueue::default() };
        drop(queue);
        self.not_empty.notify_one();
    }
}

/// Splits the first message off a frame. Returns `None` if the frame is truncated.
pub(crate) fn split_message(frame: &[u8]) -> Option<(&[u8], &[u8])> {
    let (prefix, rest) = frame.split_first_chunk::<PREFIX_BYTES>()?;
    rest.split_at_checked(usize::try_from(u32::from_le_bytes(*prefix)).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_share_frames_in_order_up_to_the_frame_size() {
        let outbox = LinkOutbox::new(10, usize::MAX);
        for bytes in [10, 20, FRAME_BYTES, 30] {
            assert!(outbox.push(&vec![7; bytes]));
        }
        let frames = [outbox.take().await, outbox.take().await, outbox.take().await].map(|frame| frame.expect("it is open"));
        assert_eq!(frames.each_ref().map(Bytes::len), [38, FRAME_BYTES + 4, 34]);
        let (first, rest) = split_message(&frames[0]).expect("a message");
        assert_eq!((first, split_message(rest)), (&[7; 10][..], Some((&[7; 20][..], &[][..]))));
        assert_eq!([split_message(&rest[..3]), split_message(&rest[..23])], [None, None]);
    }

    #[tokio::test]
    async fn a_full_or_closed_outbox_drops_messages() {
        let outbox = LinkOutbox::new(2, 100);
        assert!(outbox.push(&[7; 500]), "one message may be larger than the bound");
        assert!(!outbox.push(&[7]));
        assert!(outbox.take().await.is_some());
        assert!(outbox.push(&[7]) && outbox.push(&[7]) && !outbox.push(&[7]));
        outbox.close();
        assert_eq!((outbox.push(&[7]), outbox.take().await), (false, None));
    }
}
