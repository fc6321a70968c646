//! The sources of scripts, by SHA-1 digest.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use sha1::{Digest, Sha1};

/// What an entry costs besides its source.
const ENTRY_OVERHEAD_BYTES: usize = 256;

pub(super) fn digest_of(bytes: &[u8]) -> String {
    Sha1::digest(bytes).iter().flat_map(|byte| [byte >> 4, byte & 15]).filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

/// The scripts that `EVALSHA` can run. Interpreters share it, so a script that one connection loads is known on all.
///
/// When it is full, the oldest script is dropped. Clients respond to `NOSCRIPT` by sending the source again.
#[derive(Debug)]
pub struct ScriptCache {
    capacity_bytes: usize,
    scripts: Mutex<Scripts>,
}

#[derive(Debug, Default)]
struct Scripts {
    sources: BTreeMap<String, Bytes>,
    oldest_first: VecDeque<String>,
    bytes: usize,
}

impl ScriptCache {
    /// An empty cache.
    pub fn new(capacity_bytes: usize) -> Self {
        Self { capacity_bytes, scripts: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Scripts> {
        self.scripts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, digest: &str) -> Option<Bytes> {
        self.lock().sources.get(digest).cloned()
    }

    /// Returns the stored copy of `source`.
    pub(super) fn insert(&self, digest: &str, source: &[u8]) -> Bytes {
        let mut scripts = self.lock();
        if let Some(stored) = scripts.sources.get(digest) {
            return stored.clone();
        }
        scripts.bytes += source.len() + ENTRY_OVERHEAD_BYTES;
        while scripts.bytes > self.capacity_bytes
            && let Some(oldest) = scripts.oldest_first.pop_front()
        {
            scripts.bytes -= scripts.sources.remove(&oldest).map_or(0, |source| source.len() + ENTRY_OVERHEAD_BYTES);
        }
        scripts.oldest_first.push_back(digest.to_owned());
        scripts.sources.entry(digest.to_owned()).or_insert(Bytes::copy_from_slice(source)).clone()
    }

    pub(super) fn clear(&self) {
        *self.lock() = Scripts::default();
    }
}
