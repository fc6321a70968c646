//! A complete body, in pieces, with its compressed copies.

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};

use super::compression::Encoding;
use super::counted::{COUNTED_BYTES_MIN, CountedBytes, MemoryCharge, MemoryLedger, PIECE_OVERHEAD_BYTES};
use super::disk::BodyOnDisk;
use super::slices::SliceSet;
use super::weight::{SHARED_BYTES, allocated};
use crate::body::{BodyError, ResponseBody};

/// No piece of a body is longer.
pub const PIECE_BYTES_MAX: usize = 64 << 10;

/// A complete body. Cloning shares the bytes.
#[derive(Debug, Clone)]
pub struct StoredBody {
    /// Its length in bytes.
    pub length: u64,
    /// Where its bytes are stored.
    pub content: Content,
    /// Its copies in the encodings that clients have requested.
    encoded: Option<Arc<[EncodedBody]>>,
    /// `None` for short bodies, which are the majority.
    backing: Option<Arc<BodyBacking>>,
}

/// What holds the bytes of a large body.
#[derive(Debug)]
enum BodyBacking {
    /// Memory that is counted until it is freed.
    Counted(Box<[Arc<MemoryCharge>]>),
    /// A segment of the disk tier.
    Disk(Arc<BodyOnDisk>),
}

/// Where the bytes of a body are.
#[derive(Debug, Clone)]
pub enum Content {
    /// In memory, in one piece.
    Whole(Bytes),
    /// In memory, in pieces of at most [`PIECE_BYTES_MAX`], none of them empty. There are none if it [is on disk](StoredBody::is_on_disk).
    Pieces(Arc<[Bytes]>),
    /// In slices that are stored one by one, as they are requested.
    Slices(Arc<SliceSet>),
}

/// A body in another encoding.
#[derive(Debug, Clone)]
pub struct EncodedBody {
    /// The content coding.
    pub encoding: Encoding,
    /// The encoded bytes.
    pub body: StoredBody,
}

impl StoredBody {
    /// A body of these bytes. They are kept as they are: a slice of a larger buffer keeps that whole buffer alive, so copy it with [`BodyWriter`].
    #[must_use]
    pub fn whole(bytes: Bytes) -> Self {
        Self { length: bytes.len() as u64, content: Content::Whole(bytes), encoded: None, backing: None }
    }

    /// A body of these pieces, kept as they are; the same warning applies.
    #[must_use]
    pub fn of_pieces(pieces: Vec<Bytes>) -> Self {
        let mut pieces: Vec<Bytes> = pieces.into_iter().filter(|piece| !piece.is_empty()).collect();
        match pieces.len() {
            0 => Self::whole(Bytes::new()),
            1 if pieces[0].len() <= PIECE_BYTES_MAX => Self::whole(pieces.remove(0)),
            _ => {
                let length = pieces.iter().map(|piece| piece.len() as u64).sum();
                let pieces = pieces.into_iter().flat_map(split_into_pieces).collect();
                Self { length, content: Content::Pieces(pieces), encoded: None, backing: None }
            }
        }
    }

    /// A body of counted pieces. One below 64 KiB is copied into a single allocation, which only its index entry counts.
    pub(crate) fn of_counted(pieces: Vec<CountedBytes>) -> Self {
        let (pieces, charges): (Vec<_>, Vec<_>) = pieces.into_iter().map(CountedBytes::into_parts).unzip();
        if pieces.iter().map(|piece| piece.len() as u64).sum::<u64>() < COUNTED_BYTES_MIN {
            return Self::whole(pieces.concat().into());
        }
        Self { backing: Some(Arc::new(BodyBacking::Counted(charges.into()))), ..Self::of_pieces(pieces) }
    }

    pub(super) fn on_disk(body: BodyOnDisk, length: u64) -> Self {
        Self { length, content: Content::Pieces(Arc::from([])), encoded: None, backing: Some(Arc::new(BodyBacking::Disk(Arc::new(body)))) }
    }

    /// Whether the bytes are on disk only. Lookups on disk return such a body when memory has no room for it.
    ///
    /// Use [`StoredBody::read`], which streams it in verified pieces of 64 KiB: `content` has no pieces, and [`StoredBody::joined`] returns
    /// `None`. After a revalidation it can be passed to [`super::Cache::store`] like any other body.
    #[must_use]
    pub fn is_on_disk(&self) -> bool {
        self.disk().is_some()
    }

    pub(super) fn disk(&self) -> Option<&Arc<BodyOnDisk>> {
        match self.backing.as_deref()? {
            BodyBacking::Disk(body) => Some(body),
            BodyBacking::Counted(_) => None,
        }
    }

    /// Makes a large body that was allocated elsewhere count until it is freed, and likewise its encoded copies. Nothing is copied.
    pub(super) fn count_in(&mut self, ledger: &Arc<MemoryLedger>) {
        if self.copies().iter().any(|copy| copy.body.is_uncounted()) {
            let mut copies = self.copies().to_vec();
            copies.iter_mut().for_each(|copy| copy.body.count_in(ledger));
            self.encoded = Some(copies.into());
        }
        if !self.is_uncounted() {
            return;
        }
        // One charge for all pieces: they may be slices of one allocation.
        let charge = Arc::new(ledger.charge(self.bytes_outside()));
        match &mut self.content {
            Content::Whole(bytes) => *bytes = charge.attach(bytes.clone()),
            Content::Pieces(pieces) => *pieces = pieces.iter().map(|piece| charge.attach(piece.clone())).collect(),
            Content::Slices(_) => {}
        }
        self.backing = Some(Arc::new(BodyBacking::Counted([charge].into())));
    }

    fn is_uncounted(&self) -> bool {
        self.backing.is_none() && self.length >= COUNTED_BYTES_MIN && !self.pieces().is_empty()
    }

    /// The charges of the body and of its encoded copies.
    pub(super) fn charges(&self) -> impl Iterator<Item = &Arc<MemoryCharge>> {
        let bodies = std::iter::once(self).chain(self.copies().iter().map(|copy| &copy.body));
        bodies.flat_map(|body| match body.backing.as_deref() {
            Some(BodyBacking::Counted(charges)) => &charges[..],
            Some(BodyBacking::Disk(_)) | None => &[],
        })
    }

    /// A body whose slices are stored one by one.
    #[must_use]
    pub fn sliced(slices: SliceSet) -> Self {
        Self { length: slices.length, content: Content::Slices(Arc::new(slices)), encoded: None, backing: None }
    }

    /// Streams a range, which must be within the body. Nothing is copied. A sliced body yields an error: read it through [`super::Cache::slice`].
    #[must_use]
    pub fn read(&self, range: Range<u64>) -> ResponseBody {
        if let Content::Whole(bytes) = &self.content {
            return crate::body::whole(bytes.slice(place(range.start, bytes)..place(range.end, bytes)));
        }
        match self.disk() {
            Some(body) => body.clone().stream(range),
            None => PieceReader::new(self.pieces(), range).boxed_unsync(),
        }
    }

    /// Its copy in this encoding, if there is one.
    #[must_use]
    pub fn encoded(&self, encoding: Encoding) -> Option<&Self> {
        self.copies().iter().find(|copy| copy.encoding == encoding).map(|copy| &copy.body)
    }

    /// All copies in other encodings.
    #[must_use]
    pub fn copies(&self) -> &[EncodedBody] {
        self.encoded.as_deref().unwrap_or_default()
    }

    /// The same body with a copy in one more encoding.
    #[must_use]
    pub fn with_copy(&self, copy: &EncodedBody) -> Self {
        let others = self.copies().iter().filter(|other| other.encoding != copy.encoding).cloned();
        Self { encoded: Some(others.chain([copy.clone()]).collect()), ..self.clone() }
    }

    /// All bytes in one piece, copied unless they already are. `None` if they are not in memory.
    #[must_use]
    pub fn joined(&self) -> Option<Bytes> {
        match &self.content {
            Content::Whole(bytes) => Some(bytes.clone()),
            Content::Pieces(pieces) => (!self.is_on_disk()).then(|| pieces.concat().into()),
            Content::Slices(_) => None,
        }
    }

    /// Its pieces in memory. A sliced body has none.
    pub(crate) fn pieces(&self) -> &[Bytes] {
        match &self.content {
            Content::Whole(bytes) => std::slice::from_ref(bytes),
            Content::Pieces(pieces) => pieces,
            Content::Slices(_) => &[],
        }
    }

    /// The heap memory that it takes, without its copies.
    pub(super) fn bytes_outside(&self) -> u64 {
        let overhead = SHARED_BYTES as u64 + if self.backing.is_some() { PIECE_OVERHEAD_BYTES } else { 0 };
        let shared = |bytes: &Bytes| allocated(bytes.len()) + overhead;
        match &self.content {
            Content::Whole(bytes) if bytes.is_empty() => 0,
            Content::Whole(bytes) => shared(bytes),
            Content::Pieces(pieces) => pieces.iter().map(shared).sum::<u64>() + allocated(SHARED_BYTES + size_of_val(&**pieces)),
            Content::Slices(_) => allocated(SHARED_BYTES + size_of::<SliceSet>()),
        }
    }

    /// Whether both share their bytes. Short bodies are copied when they are stored, so their content is compared.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        let address = |piece: &Bytes| (piece.as_ptr(), piece.len());
        match (&self.content, &other.content) {
            (Content::Slices(one), Content::Slices(two)) => one == two,
            (Content::Slices(_), _) | (_, Content::Slices(_)) => false,
            (Content::Whole(one), Content::Whole(two)) if one.len() <= super::packed::SHORT_BODY_BYTES_MAX => one == two,
            _ => {
                let file = |body: &Self| body.disk().map(Arc::as_ptr);
                file(self) == file(other) && self.pieces().iter().map(address).eq(other.pieces().iter().map(address))
            }
        }
    }
}

fn place(at: u64, bytes: &Bytes) -> usize {
    usize::try_from(at).map_or(bytes.len(), |at| at.min(bytes.len()))
}

/// Splits bytes into pieces of the maximum length, without copying.
fn split_into_pieces(mut piece: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || (!piece.is_empty()).then(|| piece.split_to(piece.len().min(PIECE_BYTES_MAX))))
}

/// Collects a body as it arrives, in pieces without spare capacity.
#[derive(Debug, Default)]
pub struct BodyWriter {
    done: Vec<Bytes>,
    last: BytesMut,
}

impl BodyWriter {
    /// Adds a copy of these bytes.
    pub fn push(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (fits, rest) = bytes.split_at(bytes.len().min(PIECE_BYTES_MAX - self.last.len()));
            self.last.extend_from_slice(fits);
            bytes = rest;
            if self.last.len() == PIECE_BYTES_MAX {
                self.done.push(exact(&self.last));
                self.last.clear();
            }
        }
    }

    /// Bytes that were added.
    #[must_use]
    pub fn length(&self) -> u64 {
        (self.done.len() * PIECE_BYTES_MAX + self.last.len()) as u64
    }

    /// The complete body.
    #[must_use]
    pub fn finish(mut self) -> StoredBody {
        if !self.last.is_empty() {
            self.done.push(exact(&self.last));
        }
        StoredBody::of_pieces(self.done)
    }
}

/// A copy without spare capacity.
fn exact(bytes: &[u8]) -> Bytes {
    Bytes::from(Box::<[u8]>::from(bytes))
}

/// Reads a range of a body in pieces. It holds only the pieces that it has yet to return.
struct PieceReader {
    pieces: std::vec::IntoIter<Bytes>,
    left: u64,
}

impl PieceReader {
    fn new(pieces: &[Bytes], range: Range<u64>) -> Self {
        let (mut wanted, mut start) = (Vec::new(), 0);
        for piece in pieces {
            let end = start + piece.len() as u64;
            if range.start.max(start) < range.end.min(end) {
                wanted.push(piece.slice(place(range.start.saturating_sub(start), piece)..place(range.end - start, piece)));
            }
            start = end;
        }
        Self { pieces: wanted.into_iter(), left: range.end.saturating_sub(range.start) }
    }
}

impl Body for PieceReader {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = &mut *self;
        if this.left == 0 {
            return Poll::Ready(None);
        }
        let Some(piece) = this.pieces.next() else {
            this.left = 0;
            return Poll::Ready(Some(Err(BodyError::Store("the range extends past the stored body".to_owned()))));
        };
        this.left -= piece.len() as u64;
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}
