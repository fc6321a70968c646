//! The values of `{request_id}`.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use sha2::{Digest, Sha256};

/// Identifies one request. It is shown as 32 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestId([u8; 16]);

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// Issues request ids. They reveal neither the seed nor the number of requests.
#[derive(Debug, Default)]
pub(super) struct RequestIds {
    seed: u64,
    issued: AtomicU64,
}

impl RequestIds {
    pub(super) const fn new(seed: u64) -> Self {
        Self { seed, issued: AtomicU64::new(0) }
    }

    pub(super) fn issue(&self) -> RequestId {
        let number = self.issued.fetch_add(1, Ordering::Relaxed);
        let digest = Sha256::digest([self.seed.to_le_bytes(), number.to_le_bytes()].as_flattened());
        RequestId(std::array::from_fn(|index| digest[index]))
    }
}
