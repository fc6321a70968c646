//! The pages of the simulated site. Their bodies encode their own edition and offset throughout.

use std::ops::Range;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

/// The hosts of the site.
pub(crate) const HOSTS: [&str; 2] = ["site.example", "shop.example"];

/// Large enough, with a margin, for a file to be stored in slices.
const LARGE_BYTES: u64 = 9 << 20;

/// Which clients a page's responses are for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    /// All clients.
    All,
    /// One client, marked with `Cache-Control: private`.
    One,
    /// One client, indicated only by `Set-Cookie`.
    CookieOwner,
    /// Each client with credentials gets its own response, and all others share one. Only `Authorization` indicates this.
    Authorized,
}

/// The kind of validator that the origin uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Validator {
    StrongTag,
    WeakTag,
    Date,
    None,
}

/// A page as the origin defines it.
#[derive(Debug, Clone)]
pub(crate) struct Page {
    pub(crate) host: &'static str,
    pub(crate) path: String,
    pub(crate) tag: String,
    pub(crate) audience: Audience,
    pub(crate) validator: Validator,
    pub(crate) length: u64,
    pub(crate) lifetime: Duration,
    pub(crate) while_revalidate: Duration,
    pub(crate) if_error: Duration,
    pub(crate) must_revalidate: bool,
    pub(crate) has_languages: bool,
    pub(crate) has_encodings: bool,
}

impl Page {
    /// A random page, or a large file if `is_large`.
    pub(crate) fn any(index: usize, is_large: bool, rng: &mut SmallRng) -> Self {
        let seconds = |among: &[u64], rng: &mut SmallRng| Duration::from_secs(*among.choose(rng).expect("some"));
        let audiences =
            [Audience::All, Audience::All, Audience::All, Audience::All, Audience::One, Audience::CookieOwner, Audience::Authorized];
        let validators = [Validator::StrongTag, Validator::StrongTag, Validator::WeakTag, Validator::Date, Validator::None];
        let lengths = [0, 1, 7, 100, 1000, 5000, 40_000, 200_000];
        let audience = if is_large { Audience::All } else { *audiences.choose(rng).expect("some") };
        Self {
            host: HOSTS.choose(rng).expect("some"),
            path: format!("/{}/{index}", ["news", "media"][index % 2]),
            tag: format!("group-{}", index % 3),
            audience,
            validator: if is_large { Validator::StrongTag } else { *validators.choose(rng).expect("some") },
            length: if is_large { LARGE_BYTES + 4321 } else { *lengths.choose(rng).expect("some") },
            lifetime: seconds(&[1, 2, 5, 20, 60], rng),
            while_revalidate: seconds(&[0, 0, 3, 10], rng),
            if_error: seconds(&[0, 0, 5, 30], rng),
            // `must-revalidate` would allow sharing the response to a request with credentials (RFC 9111 section 3.5).
            must_revalidate: audience != Audience::Authorized && rng.random_bool(0.2),
            has_languages: !is_large && rng.random_bool(0.25),
            has_encodings: !is_large && rng.random_bool(0.25),
        }
    }

    pub(crate) fn is_large(&self) -> bool {
        self.length >= LARGE_BYTES
    }

    /// The page's caching headers, one per line.
    pub(crate) fn cache_headers(&self) -> String {
        let mut control = format!("max-age={}", self.lifetime.as_secs());
        for (name, window) in [("stale-while-revalidate", self.while_revalidate), ("stale-if-error", self.if_error)] {
            if !window.is_zero() {
                control += &format!(", {name}={}", window.as_secs());
            }
        }
        if self.must_revalidate {
            control += ", must-revalidate";
        }
        if self.audience == Audience::One {
            control += ", private";
        }
        let vary: Vec<_> = [(self.has_languages, "accept-language"), (self.has_encodings, "accept-encoding")]
            .into_iter()
            .filter_map(|(is_named, name)| is_named.then_some(name))
            .collect();
        let vary = if vary.is_empty() { String::new() } else { format!("vary: {}\n", vary.join(", ")) };
        format!("cache-control: {control}\n{vary}surrogate-key: {} all-pages\ncontent-type: text/plain\n", self.tag)
    }

    /// The validator header of this edition.
    pub(crate) fn validator_header(&self, stamp: Stamp) -> Option<(&'static str, String)> {
        let tag = format!("\"{}-{}-{}-{}\"", stamp.page, stamp.version, stamp.owner, stamp.variant);
        match self.validator {
            Validator::StrongTag => Some(("etag", tag)),
            Validator::WeakTag => Some(("etag", format!("W/{tag}"))),
            Validator::Date => {
                let (hours, minutes) = (stamp.version / 60 % 24, stamp.version % 60);
                Some(("last-modified", format!("Mon, 01 Dec 2025 {hours:02}:{minutes:02}:00 GMT")))
            }
            Validator::None => None,
        }
    }
}

/// Identifies an edition of a page. Every cell of the body contains it, with the cell's index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// Which page.
    pub(crate) page: u8,
    /// How often the page had changed.
    pub(crate) version: u16,
    /// The client that it is for, or 0 for all clients.
    pub(crate) owner: u16,
    /// The language, and whether it is encoded by the origin.
    pub(crate) variant: u8,
}

/// The size of a cell. Its first eight bytes carry the data.
const CELL: u64 = 32;

impl Stamp {
    fn first_cell(self) -> u64 {
        u64::from(self.page) << 58 | u64::from(self.version) << 44 | u64::from(self.owner) << 32 | u64::from(self.variant) << 28
    }

    fn of_cell(cell: u64) -> (Self, u64) {
        let bits = |from: u32, count: u32| cell >> from & ((1 << count) - 1);
        let stamp = Self { page: bits(58, 6) as u8, version: bits(44, 14) as u16, owner: bits(32, 12) as u16, variant: bits(28, 4) as u8 };
        (stamp, bits(0, 28) * CELL)
    }

    /// These bytes of the body.
    pub(crate) fn bytes(self, range: Range<u64>) -> Vec<u8> {
        let (first, last) = (range.start / CELL, range.end.div_ceil(CELL));
        let mut bytes = vec![b'.'; ((last - first) * CELL) as usize];
        let base = self.first_cell();
        for (cell, index) in bytes.as_chunks_mut::<{ CELL as usize }>().0.iter_mut().zip(first..) {
            cell[..8].copy_from_slice(&(base | index).to_be_bytes());
        }
        bytes.truncate((range.end - first * CELL) as usize);
        bytes.drain(..(range.start - first * CELL) as usize);
        bytes
    }

    /// Describes where `bytes`, at offset `start`, differ from this body. `None` if they match.
    pub(crate) fn foreign(self, start: u64, bytes: &[u8]) -> Option<String> {
        let own = self.bytes(start..start + bytes.len() as u64);
        if own == bytes {
            return None;
        }
        let at = own.iter().zip(bytes).position(|(own, came)| own != came)?;
        let cell = (start + at as u64) / CELL * CELL;
        let there = cell.checked_sub(start).and_then(|from| bytes.get(from as usize..from as usize + 8));
        let there = there.map(|cell| Self::of_cell(u64::from_be_bytes(cell.try_into().expect("eight bytes"))));
        Some(format!("byte {} is not of {self:?} but of {there:?}", start + at as u64))
    }
}
