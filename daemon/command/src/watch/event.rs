//! A watch event. All watchers share it, along with its cached encoding.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use isochrone_ident::{Key, Version};

/// The approximate size of an event without its key and value, in bytes.
const OVERHEAD: usize = 256;

/// The kind of change to a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChangeKind {
    /// It was set to this value.
    Put(Bytes),
    /// It was deleted.
    Delete,
    /// Its value has expired.
    Expire,
}

/// A change to a key.
#[derive(Debug)]
pub struct WatchEvent {
    key: Key,
    version: Version,
    is_eviction: bool,
    happened: ChangeKind,
    cursor: Arc<str>,
    with_value: OnceLock<Bytes>,
    without: OnceLock<Bytes>,
}

impl WatchEvent {
    /// Creates an event. `cursor` resumes a watch after it.
    #[must_use]
    pub const fn new(key: Key, version: Version, happened: ChangeKind, cursor: Arc<str>) -> Self {
        Self { key, version, happened, is_eviction: false, cursor, with_value: OnceLock::new(), without: OnceLock::new() }
    }

    /// Creates the event for a key that a cache has evicted. Its kind is [`ChangeKind::Delete`].
    #[must_use]
    pub fn eviction(key: Key, version: Version, cursor: Arc<str>) -> Self {
        Self { is_eviction: true, ..Self::new(key, version, ChangeKind::Delete, cursor) }
    }

    /// Whether the key was evicted, and not deleted by a client.
    #[must_use]
    pub const fn is_eviction(&self) -> bool {
        self.is_eviction
    }

    /// The key.
    #[must_use]
    pub const fn key(&self) -> &Key {
        &self.key
    }

    /// The version that it has now, or had when its value expired.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }

    /// The kind of change.
    #[must_use]
    pub const fn happened(&self) -> &ChangeKind {
        &self.happened
    }

    /// The cursor that resumes a watch after this event.
    #[must_use]
    pub const fn cursor(&self) -> &Arc<str> {
        &self.cursor
    }

    /// Its approximate size in memory, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let value = if let ChangeKind::Put(value) = &self.happened { value.len() } else { 0 };
        OVERHEAD + self.key.as_bytes().len() + value
    }

    /// Returns the event as a server-sent event, with or without its value. `encode` runs once for each variant, and all watchers share
    /// the result. The cache belongs to the HTTP front end: do not use it for any other encoding.
    pub fn cached_sse_frame(&self, has_value: bool, encode: impl FnOnce() -> Bytes) -> &Bytes {
        let cached = if has_value { &self.with_value } else { &self.without };
        cached.get_or_init(encode)
    }
}
