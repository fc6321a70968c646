//! The membership datagram format: one kind byte, followed by foca's bytes or a `postcard` message. Each datagram fits in the path MTU.

use bytes::{BufMut, Bytes, BytesMut};
use isochrone_ident::{Incarnation, NodeId, Region};
use serde::{Deserialize, Serialize};

use super::directory::MemberRecord;
use super::identity::PoolIdentity;
use super::reachability::RegionReachability;
use crate::health::Heartbeat;

const LOCAL_POOL: u8 = 1;
// Kind 2 was the pool between regions of 0.4.0 and earlier. Do not reuse it.
const MESSAGE: u8 = 3;

/// The bytes reserved for a page's header: kinds, author, edition, a region name and counts.
pub(crate) const PAGE_OVERHEAD: usize = 128;

/// A datagram that is malformed, or claims something that its sender may not claim. It was discarded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MalformedDatagram {
    /// The bytes cannot be decoded.
    #[error("malformed {0}")]
    Bytes(&'static str),
    /// The sender named in the datagram does not match the connection's certificate.
    #[error("the datagram's sender does not match the connection's certificate")]
    NotFromSender,
    /// A datagram for a local pool names a member of another region.
    #[error("a member of another region in a local pool")]
    WrongRegion,
    /// foca rejected the datagram.
    #[error("refused by the pool: {0}")]
    Pool(String),
}

/// Orders one author's messages: by incarnation, then by sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub(crate) struct MessageVersion {
    /// The author's incarnation.
    pub(crate) incarnation: Incarnation,
    /// The message's sequence number within that incarnation.
    pub(crate) number: u64,
}

/// The author and version of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct MessageStamp {
    pub(crate) author: NodeId,
    pub(crate) edition: MessageVersion,
}

/// A publisher's report of which regions it can reach.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReachReport {
    pub(crate) by: MessageStamp,
    pub(crate) regions: Vec<(Region, RegionReachability)>,
}

/// Round trips from the author's region to others, in microseconds (M6).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoundTripRow {
    pub(crate) by: MessageStamp,
    pub(crate) region: Region,
    /// A row that exceeds one datagram is split into parts. Each part is usable on its own.
    pub(crate) part: u8,
    pub(crate) cells: Vec<(Region, u32)>,
}

/// The pool of a suspicion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PoolScope {
    /// All members of one region.
    Local,
    /// The pool between regions of 0.4.0 and earlier. It is ignored.
    Wide,
}

/// The messages that are not part of foca's protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum GossipMessage {
    /// One page of member records. Each record carries its own version, so pages may arrive in any order.
    Summary(Vec<MemberRecord>),
    /// What a publisher can reach.
    Reach(ReachReport),
    /// A row of the round-trip matrix.
    Row(RoundTripRow),
    /// A link heartbeat.
    Beat(Heartbeat),
    /// A request for the receiver's member list.
    Ask,
    /// The sender is leaving the cluster, and this is its final record.
    Leave(MemberRecord),
    /// The receiver is suspected in a pool, at this identity and SWIM incarnation number.
    Suspected { scope: PoolScope, identity: PoolIdentity, swim: u16 },
    /// The sender's mesh is sparse (M16).
    Sparse,
    /// A publisher's digest of the active members: of its region if the receiver is in another one, and otherwise of all other regions.
    Digest(u32),
    /// The response to a digest that differs: a hash of each region's name, with the sender's digest of that region.
    Repair(Vec<(u32, u32)>),
}

/// A decoded datagram.
pub(crate) enum ParsedDatagram<'a> {
    Pool(&'a [u8]),
    Message(GossipMessage),
}

impl<'a> ParsedDatagram<'a> {
    /// Decodes a datagram from a peer.
    pub(crate) fn decode(bytes: &'a [u8]) -> Result<Self, MalformedDatagram> {
        match bytes.split_first() {
            Some((&LOCAL_POOL, rest)) => Ok(Self::Pool(rest)),
            Some((&MESSAGE, rest)) => match postcard::take_from_bytes(rest) {
                Ok((message, [])) => Ok(Self::Message(message)),
                _ => Err(MalformedDatagram::Bytes("message")),
            },
            _ => Err(MalformedDatagram::Bytes("datagram kind")),
        }
    }
}

/// Wraps foca's bytes in a datagram.
pub(crate) fn pool_datagram(data: &[u8]) -> Bytes {
    tagged(LOCAL_POOL, data)
}

/// Encodes a message as a datagram. Encoding plain values into a `Vec` cannot fail.
pub(crate) fn message_datagram(message: &GossipMessage) -> Bytes {
    tagged(MESSAGE, &postcard::to_vec(message).unwrap_or_default())
}

fn tagged(kind: u8, data: &[u8]) -> Bytes {
    let mut datagram = BytesMut::with_capacity(1 + data.len());
    datagram.put_u8(kind);
    datagram.put_slice(data);
    datagram.freeze()
}

/// Splits items into pages that each fit in a datagram. An item that is too large for any page is dropped.
pub(crate) fn pages<T: Serialize>(items: impl IntoIterator<Item = T>, datagram_bytes_max: usize) -> Vec<Vec<T>> {
    let capacity = datagram_bytes_max.saturating_sub(PAGE_OVERHEAD);
    let (mut pages, mut page, mut used) = (Vec::new(), Vec::new(), 0);
    for item in items {
        let bytes = postcard::to_vec(&item).map_or(usize::MAX, |encoded| encoded.len());
        if bytes > capacity {
            continue;
        }
        if used + bytes > capacity {
            pages.push(std::mem::take(&mut page));
            used = 0;
        }
        page.push(item);
        used += bytes;
    }
    if !page.is_empty() {
        pages.push(page);
    }
    pages
}
