//! Pins the encoding of the eventual path's messages (M3).

use bytes::Bytes;
use isochrone_gossip::ServiceId;
use isochrone_pins::MessagePins;
use isochrone_pins::StreamKind::{Call, Channel};

use super::cache::messages::CacheRequest;
use super::cache::previous_release::{RevalidationRequest, VersionPage};
use super::cache::recovery::CacheProgress;
use super::cache::uses::SlotUses;
use super::count::CountRequest;
use super::repair::messages::{CompareRequest, CompareResponse};
use super::write::IdempotencyRecord;
use super::write_leases::{LeaseRequest, LeaseResponse};
use crate::wire::*;

#[test]
fn m3_messages_keep_their_bytes() {
    MessagePins::default()
        .exchange::<ReadRequest, ReadResponse>("read", Call(READ.0))
        .exchange::<ReplicationMessage, ReplicationResponse>("replicate", Channel(REPLICATE.0))
        .exchange::<ListRequest, ListResponse>("list", Call(LIST.0))
        .exchange::<FetchRequest, FetchResponse>("fetch", Call(FETCH.0))
        .exchange::<FilledRequest, FilledResponse>("filled", Call(FILLED.0))
        .exchange::<PullRequest, PullResponse>("pull", Call(PULL.0))
        .exchange::<ReadRepairRequest, ()>("mend", Call(READ_REPAIR.0))
        .exchange::<CompareRequest, CompareResponse>("compare", Call(COMPARE.0))
        .exchange::<CopyStreamRequest, CopyStreamResponse>("copies", Channel(COPIES.0))
        .message::<(ServiceId, Bytes)>("pieces-ask", [])
        .message::<IdempotencyRecord>("kept-answer", [])
        .check("eventual");
    MessagePins::default()
        .message::<RevalidationRequest>("request", [])
        .message::<VersionPage>("version-page", [])
        .message::<CacheProgress>("progress", [])
        .check("revalidation");
    MessagePins::default().message::<CacheRequest>("request", []).message::<SlotUses>("uses", []).check("evictable");
    MessagePins::default().message::<HedgeResponse>("response", []).check("hedge");
    MessagePins::default()
        .exchange::<super::pull::RecordName, Option<isochrone_replica::Record>>("parts", Channel(crate::wire::COLLECTION.0))
        .check("collection");
    MessagePins::default().message::<LeaseRequest>("request", []).message::<LeaseResponse>("response", []).check("write-lease");
    MessagePins::default().message::<crate::cluster::layout::TableNamespaces>("namespaces", []).check("fetch-table");
    MessagePins::default().exchange::<CountRequest, Option<u64>>("count", Call(COUNT.0)).check("count");
}
