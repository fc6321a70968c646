//! The cache key of the memory tier.

use std::hash::{Hash, Hasher};

use isochrone_ident::{Key, Kind, Namespace};
use xxhash_rust::xxh3::xxh3_64;

use crate::eventual::write_set::Changed;

/// A record's namespace, kind and key, borrowed so that a lookup does not allocate. Names sort like their rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BorrowedName<'a> {
    pub(crate) ns: &'a [u8],
    pub(crate) kind: u8,
    pub(crate) key: &'a [u8],
}

impl<'a> BorrowedName<'a> {
    pub(crate) fn new(ns: &'a Namespace, kind: Kind, key: &'a [u8]) -> Self {
        Self { ns: ns.as_str().as_bytes(), kind: kind.number(), key }
    }

    pub(crate) fn of(changed: &'a Changed) -> Self {
        Self::new(&changed.ns, changed.kind, changed.key.as_bytes())
    }

    /// Borrows the name from a record's row key.
    pub(crate) fn of_row(row: &'a [u8]) -> Option<Self> {
        let name = row.get(size_of::<u16>()..)?;
        let end = name.iter().position(|byte| Kind::of_number(*byte).is_some())?;
        Some(Self { ns: &name[..end], kind: name[end], key: &name[end + 1..] })
    }

    /// Returns the same name, borrowed from `buffer`.
    pub(crate) fn copy_into(self, buffer: &mut Vec<u8>) -> BorrowedName<'_> {
        buffer.clear();
        buffer.extend_from_slice(self.ns);
        buffer.extend_from_slice(self.key);
        let (ns, key) = buffer.split_at(self.ns.len());
        BorrowedName { ns, kind: self.kind, key }
    }

    pub(crate) fn namespace(self) -> Option<Namespace> {
        Namespace::new(std::str::from_utf8(self.ns).ok()?).ok()
    }

    /// Returns the key if the namespace and kind match.
    pub(crate) fn key_in(self, ns: &Namespace, kind: Kind) -> Option<&'a [u8]> {
        (self.ns == ns.as_str().as_bytes() && self.kind == kind.number()).then_some(self.key)
    }

    /// Converts to owned parts. Returns `None` if any part is invalid.
    pub(crate) fn parse(self) -> Option<(Namespace, Kind, Key)> {
        Some((self.namespace()?, Kind::of_number(self.kind)?, Key::long(self.key).ok()?))
    }

    /// Returns a short hash of the key, for fast comparisons.
    pub(crate) fn tag(self) -> u16 {
        (xxh3_64(self.key) & u64::from(u16::MAX)) as u16
    }

    pub(super) const fn bytes(self) -> usize {
        self.ns.len() + self.key.len()
    }

    /// Encodes the name, prefixed with the namespace's length, for [`BorrowedName::read`]. Returns `None` if the name is too long.
    pub(super) fn write(self) -> Option<Box<[u8]>> {
        let head = [u8::try_from(self.ns.len()).ok()?, self.kind];
        (self.key.len() <= Key::LONG_BYTES_MAX).then(|| [head.as_slice(), self.ns, self.key].concat().into())
    }

    /// Decodes what [`BorrowedName::write`] wrote.
    pub(super) fn read(bytes: &'a [u8]) -> Self {
        let (&[ns_bytes, kind], rest) = bytes.split_first_chunk().unwrap_or((&[0; 2], &[]));
        let (ns, key) = rest.split_at(usize::from(ns_bytes));
        Self { ns, kind, key }
    }
}

impl Hash for BorrowedName<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(self.ns);
        state.write_u8(self.kind);
        state.write(self.key);
    }
}
