//! One copy of a message's head that all its fields share, so that the connection's buffer is free for the next message.

use bytes::Bytes;

/// A copy, and the bytes that it was made of.
pub(crate) struct CopiedHead<'a> {
    original: &'a [u8],
    copy: Bytes,
}

impl<'a> CopiedHead<'a> {
    pub(crate) fn of(original: &'a [u8]) -> Self {
        Self { original, copy: Bytes::copy_from_slice(original) }
    }

    /// The copy of a part, which has to be empty or lie within the original.
    pub(crate) fn part(&self, part: &[u8]) -> Bytes {
        let at = if part.is_empty() { 0 } else { part.as_ptr().addr() - self.original.as_ptr().addr() };
        self.copy.slice(at..at + part.len())
    }
}
