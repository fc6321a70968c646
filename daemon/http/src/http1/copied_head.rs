//! One copy of a message's head that all its header values share, which frees the connection's buffer for the next message.

use bytes::Bytes;
use http::Extensions;
use httparse::Header;

use super::HeaderCase;

/// The copy, followed in the same allocation by the header names for [`HeaderCase`].
pub(super) struct CopiedHead<'a> {
    original: &'a [u8],
    copy: Bytes,
}

impl<'a> CopiedHead<'a> {
    pub(super) fn new(original: &'a [u8], headers: &[Header<'_>]) -> Self {
        let name_bytes: usize = headers.iter().map(|header| 1 + header.name.len()).sum();
        let mut copy = Vec::with_capacity(original.len() + name_bytes);
        copy.extend_from_slice(original);
        headers.iter().for_each(|header| HeaderCase::pack(header.name.as_bytes(), &mut copy));
        Self { original, copy: copy.into() }
    }

    /// The copy of a part, which must be empty or a subslice of the original.
    pub(super) fn part(&self, part: &[u8]) -> Bytes {
        let start = if part.is_empty() { 0 } else { part.as_ptr().addr() - self.original.as_ptr().addr() };
        self.copy.slice(start..start + part.len())
    }

    /// Adds the [`HeaderCase`], unless all names are in lower case.
    pub(super) fn keep_case(mut self, extensions: &mut Extensions) {
        if self.copy.len() > self.original.len() {
            bytes::Buf::advance(&mut self.copy, self.original.len());
            extensions.insert(HeaderCase::from_packed(self.copy));
        }
    }
}
