//! Request fingerprints, which distinguish a retry from a different request with the same `Idempotency-Key`.

use isochrone_command::{Fence, IdempotencyKey};
use xxhash_rust::xxh3::Xxh3;

/// xxh3-128 over everything that defines the operation. Each part is length-prefixed, so that the boundaries are unambiguous.
pub(super) struct RequestFingerprint(Xxh3);

impl RequestFingerprint {
    /// Hashes the parts that `add_parts` adds. Returns zero without an `Idempotency-Key`, because nothing compares it then.
    pub(super) fn compute(key: Option<&IdempotencyKey>, add_parts: impl FnOnce(&mut Self)) -> u128 {
        if key.is_none() {
            return 0;
        }
        let mut hasher = Self(Xxh3::new());
        add_parts(&mut hasher);
        hasher.0.digest128()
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
