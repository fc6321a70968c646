//! What tells a repeat of a request from another request under the same `Idempotency-Key`.

use xxhash_rust::xxh3::Xxh3;

use crate::command::{Fence, IdempotencyKey};

/// xxh3-128 over everything that says what is to be done, each part with its length, so that nothing can move from one part to the next.
pub(super) struct RequestFingerprint(Xxh3);

impl RequestFingerprint {
    /// The sum of the parts that `tell` adds. Zero without an `Idempotency-Key`, which nobody compares.
    pub(super) fn under(key: Option<&IdempotencyKey>, tell: impl FnOnce(&mut Self)) -> u128 {
        if key.is_none() {
            return 0;
        }
        let mut print = Self(Xxh3::new());
        tell(&mut print);
        print.0.digest128()
    }

    pub(super) fn part(&mut self, bytes: &[u8]) {
        self.0.update(&(bytes.len() as u64).to_le_bytes());
        self.0.update(bytes);
    }

    pub(super) fn fence(&mut self, fence: Option<&Fence>) {
        if let Some(fence) = fence {
            self.part(fence.lock.as_bytes());
            self.part(&fence.token.to_le_bytes());
        }
    }
}
