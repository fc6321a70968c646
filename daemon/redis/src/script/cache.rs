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

    /// Prepares a command to run with another cache: `EVALSHA` becomes `EVAL` if its script is here. A source that the command carries
    /// is added to this cache, because the client expects it here afterwards.
    pub fn with_source(&self, command: &[Bytes]) -> Vec<Bytes> {
        let is = |argument: &Bytes, name: &str| argument.eq_ignore_ascii_case(name.as_bytes());
        let mut command = command.to_vec();
        let carried = match &mut command[..] {
            [name, digest, ..] if is(name, "evalsha") || is(name, "evalsha_ro") => {
                if let Some(source) = self.get(&String::from_utf8_lossy(digest).to_lowercase()) {
                    (*name, *digest) = (Bytes::from(if is(name, "evalsha") { "eval" } else { "eval_ro" }), source);
                }
                None
            }
            [name, source, ..] if is(name, "eval") || is(name, "eval_ro") => Some(source),
            [name, subcommand, source] if is(name, "script") && is(subcommand, "load") => Some(source),
            _ => None,
        };
        if let Some(source) = carried.filter(|source| source.len() <= crate::Limits::default().script_bytes) {
            self.insert(&digest_of(source), source);
        }
        command
    }

    pub(super) fn clear(&self) {
        *self.lock() = Scripts::default();
    }
}
