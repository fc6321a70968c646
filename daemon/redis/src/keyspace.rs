//! What commands need from the caller.

use bytes::Bytes;

use crate::value::{Entry, ValueType};

/// The keyspace does not have the requested data in memory. It remembers what was requested, so that the caller can load it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the command needs data that is not loaded")]
pub struct NotLoaded;

/// A part of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPage {
    /// Keys that exist and have not expired.
    pub keys: Vec<(Bytes, ValueType)>,
    /// Where the listing continues, or 0 at its end.
    pub cursor: u64,
}

/// One database, to which a [`Batch`](crate::Batch) has exclusive access. No method may block.
///
/// A batch changes entries in place, so listings must reflect those changes.
pub trait Keyspace {
    /// The entry of `key`, expired or not. Once this has succeeded for a key, it must succeed until the batch ends.
    fn entry(&mut self, key: &[u8]) -> Result<&mut Option<Entry>, NotLoaded>;

    /// Like [`entry`](Self::entry), for a key that is about to be deleted. The value may be wrong, if that saves loading it.
    #[doc(hidden)]
    fn entry_to_delete(&mut self, key: &[u8]) -> Result<&mut Option<Entry>, NotLoaded> {
        self.entry(key)
    }

    /// Whether all writes of a key are ordered, so that none has to win over a concurrent one.
    #[doc(hidden)]
    fn is_strong(&self, _key: &[u8]) -> bool {
        false
    }

    /// Why a key may not hold a list or be waited for, if that is so.
    #[doc(hidden)]
    fn list_refusal(&self, _key: &[u8]) -> Option<&'static str> {
        None
    }

    /// The size of a loaded key's record before the batch changed it.
    #[doc(hidden)]
    fn stored_bytes(&self, _key: &[u8]) -> usize {
        0
    }

    /// Called when a command fails because Isochrone lacks it.
    #[doc(hidden)]
    fn report_unsupported(&self, _command: &'static str, _error: &str) {}

    /// Called when a command fails because of a limit that Redis does not have.
    #[doc(hidden)]
    fn report_refusal(&self, _command: &'static str, _error: &str) {}

    /// Called after each write that Redis would have made too. It may still be undone.
    #[doc(hidden)]
    fn report_change(&mut self, _key: &[u8]) {}

    /// Called when a small value creates a key on condition that it was missing. That is how a lock is acquired.
    #[doc(hidden)]
    fn report_claim(&self, _key: &[u8]) {}

    /// Called when a command removes a key that exists.
    #[doc(hidden)]
    fn report_removal(&self, _key: &[u8]) {}

    /// Called when a script calls a name that Redis 7.0 does not have either.
    #[doc(hidden)]
    fn report_unknown(&self, _name: &[u8]) {}

    /// Tries to replace a loaded [remote string](crate::Value::RemoteString) with its bytes. It succeeds if they cannot be had.
    #[doc(hidden)]
    fn load_bytes(&mut self, _key: &[u8]) -> Result<(), NotLoaded> {
        Ok(())
    }

    /// Is not called.
    #[deprecated(since = "0.6.0", note = "evictions are replicated")]
    fn may_have_lost(&self, _key: &[u8]) -> bool {
        false
    }

    /// Up to `count` keys that start with `prefix`, from `cursor` on. A listing starts at cursor 0.
    fn scan(&mut self, prefix: &[u8], cursor: u64, count: usize, now_ms: i64) -> Result<ScanPage, NotLoaded>;

    /// Like [`scan`](Self::scan), for a caller that ignores the types. They may be wrong, if that saves reading each key.
    fn scan_names(&mut self, prefix: &[u8], cursor: u64, count: usize, now_ms: i64) -> Result<ScanPage, NotLoaded> {
        self.scan(prefix, cursor, count, now_ms)
    }

    /// Like [`scan_names`](Self::scan_names). It may leave out keys that do not match `pattern`, which count all the same.
    #[doc(hidden)]
    fn scan_matching(&mut self, pattern: &[u8], cursor: u64, count: usize, now_ms: i64) -> Result<ScanPage, NotLoaded> {
        self.scan_names(crate::glob::literal_prefix(pattern), cursor, count, now_ms)
    }

    /// The number of keys.
    fn key_count(&mut self, now_ms: i64) -> Result<u64, NotLoaded>;

    /// A key that `random` selects, or `None` if there is no key.
    fn random_key(&mut self, random: u64, now_ms: i64) -> Result<Option<Bytes>, NotLoaded>;

    /// The number of subscriptions that `PUBLISH` reports for `channel`.
    fn subscriber_count(&self, channel: &[u8]) -> usize;
}
