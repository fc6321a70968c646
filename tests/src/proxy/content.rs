//! Response bodies. Each byte follows from the resource, its version, the audience and the position.

use std::fmt;
use std::ops::Range;
use std::sync::LazyLock;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

/// Bodies are slices of one block, so that large ones cost nothing to make. Its length is prime, so misplaced ranges do not match.
const BLOCK_BYTES: usize = 65_521;

static BLOCK: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut state = 1_u32;
    let letter = |_| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        b"etaoin shrdlucm\n"[(state >> 28) as usize]
    };
    (0..BLOCK_BYTES).map(letter).collect()
});

/// The properties of a request that a response was personalised by. Those that the resource ignores are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Audience {
    pub(super) user: String,
    pub(super) language: String,
    pub(super) scheme: String,
    pub(super) query: String,
    /// Whether a rule sent the request to the trial version of the site.
    pub(super) is_beta: bool,
}

impl fmt::Display for Audience {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { user, language, scheme, query, is_beta } = self;
        write!(f, "user={user} language={language} scheme={scheme} query={query} beta={is_beta}")
    }
}

/// One representation of a resource. Its body begins with a line that says so.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Content {
    pub(super) resource: usize,
    pub(super) version: u32,
    pub(super) audience: Audience,
}

impl Content {
    /// A range of the body, in chunks of at most 64 KiB.
    pub(super) fn chunks(&self, range: Range<usize>) -> Vec<Bytes> {
        let label = Bytes::from(format!("{self}\n"));
        let shift = xxh3_64(&label) as usize % BLOCK_BYTES;
        let (mut chunks, mut at) = (Vec::new(), range.start);
        while at < range.end {
            let rest = if at < label.len() { label.slice(at..) } else { Bytes::from_static(&BLOCK[(at + shift) % BLOCK_BYTES..]) };
            let length = rest.len().min(range.end - at);
            chunks.push(rest.slice(..length));
            at += length;
        }
        chunks
    }

    /// Whether the body has these bytes at that offset.
    pub(super) fn has(&self, offset: usize, mut bytes: &[u8]) -> bool {
        self.chunks(offset..offset + bytes.len()).iter().all(|chunk| bytes.split_off(..chunk.len()) == Some(&chunk[..]))
    }
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{} version {} for {}", self.resource, self.version, self.audience)
    }
}
