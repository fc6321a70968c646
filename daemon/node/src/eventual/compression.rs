//! Compresses replication batches with zstd, where that pays.

use std::cell::RefCell;

use bytes::Bytes;
use zstd::bulk::{Compressor, Decompressor};

use crate::wire::error::ExchangeError;
use crate::wire::{self, ReplicationMessage};

const LEVEL: i32 = 1;
const BATCH_BYTES_MIN: usize = 256;
/// A batch is sent compressed if that saves its size divided by this.
const SAVED_SHARE_MIN: usize = 8;
/// Each batch that does not shrink doubles the number that are not tried, up to this.
const SKIPPED_BATCHES_MAX: u32 = 32;

thread_local! {
    /// Their memory does not grow with the number of peers. No state is carried from one batch to the next.
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = RefCell::new(Compressor::new(LEVEL).ok());
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Decides for one stream which batches to compress.
#[derive(Default)]
pub(super) struct BatchCompression {
    skipped_batches: u32,
    batches_to_skip: u32,
}

impl BatchCompression {
    /// Returns the message to send for an encoded batch. One that is longer than a frame stays as it is.
    pub(super) fn apply(&mut self, batch: Bytes, frame_bytes: usize) -> Bytes {
        if !(BATCH_BYTES_MIN..=frame_bytes).contains(&batch.len()) {
            return batch;
        }
        if self.batches_to_skip > 0 {
            self.batches_to_skip -= 1;
            return batch;
        }
        let compressed = COMPRESSOR.with_borrow_mut(|compressor| compressor.as_mut()?.compress(&batch).ok());
        let Some(compressed) = compressed.filter(|compressed| compressed.len() <= batch.len() - batch.len() / SAVED_SHARE_MIN) else {
            self.skipped_batches = (2 * self.skipped_batches).clamp(1, SKIPPED_BATCHES_MAX);
            self.batches_to_skip = self.skipped_batches;
            return batch;
        };
        self.skipped_batches = 0;
        metrics::counter!("isochrone_node_feed_compression_saved_bytes_total").increment((batch.len() - compressed.len()) as u64);
        wire::encode(&ReplicationMessage::Compressed { length: batch.len() as u64, bytes: compressed.into() })
    }
}

/// Returns the encoded batch in a [`ReplicationMessage::Compressed`].
pub(super) fn decompress(bytes: &[u8], length: u64, frame_bytes: usize) -> Result<Bytes, ExchangeError> {
    let length = usize::try_from(length).ok().filter(|length| *length <= frame_bytes);
    let length = length.ok_or(ExchangeError::Protocol("a compressed batch is longer than `peer.frame_bytes_max`"))?;
    let batch = DECOMPRESSOR.with_borrow_mut(|decompressor| decompressor.decompress(bytes, length));
    batch.map(Bytes::from).map_err(|_| ExchangeError::Protocol("a compressed batch is invalid"))
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const FRAME_BYTES: usize = 1 << 20;

    fn text() -> Bytes {
        "<li>an item</li>".repeat(1000).into()
    }

    #[test]
    fn a_batch_decompresses_only_within_its_stated_length_and_a_frame() {
        let sent = BatchCompression::default().apply(text(), FRAME_BYTES);
        let Ok(ReplicationMessage::Compressed { length, bytes }) = wire::decode(&sent) else { panic!("it is not compressed") };
        assert_eq!(decompress(&bytes, length, FRAME_BYTES).ok(), Some(text()));
        assert!(decompress(&bytes, length - 1, FRAME_BYTES).is_err());
        assert!(decompress(&bytes, u64::MAX, FRAME_BYTES).is_err());
        assert!(decompress(&bytes[1..], length, FRAME_BYTES).is_err());
    }

    #[test]
    fn random_bytes_are_sent_as_they_are_and_compression_resumes_after_them() {
        let mut random = StdRng::seed_from_u64(1);
        let noise: Bytes = (0..4000).map(|_| random.random::<u8>()).collect();
        let mut compression = BatchCompression::default();
        for _ in 0..100 {
            assert_eq!(compression.apply(noise.clone(), FRAME_BYTES), noise);
        }
        let skipped = (0..100).take_while(|_| compression.apply(text(), FRAME_BYTES) == text()).count();
        assert!((1..=SKIPPED_BATCHES_MAX as usize).contains(&skipped), "{skipped}");
    }
}
