//! Transfers a durable collection that is larger than a few pages, without decoding all of it at once (R16).
//!
//! ```text
//!   a pull or a fetch names it ──> a stream of one snapshot's parts ──┬──> a joining replica stores each part
//!                                                                     └──> another collects what it lacks, for one commit
//! ```

use std::sync::Arc;
use std::time::Duration;

use isochrone_gossip::{Channel, ChannelReceiver, ChannelSender, Traffic};
use isochrone_ident::{NodeId, Slot};
use isochrone_replica::internal::part_beyond;
use isochrone_replica::{Entry, Record};
use isochrone_store::ReadError;
use isochrone_store::internal::{Access, Lookup, StoredKey};
use tokio::sync::MutexGuard;
use tokio::task::yield_now;
use tokio::time::timeout;

use super::find::join;
use super::merge::StateExchange;
use super::pull::RecordName;
use crate::cluster::pieces::{receive_pieces, send_pieces};
use crate::cluster::view::ClusterView;
use crate::wire;
use crate::wire::error::ExchangeError;

/// A smaller collection is sent whole, because a stream costs a round trip of its own.
const WHOLE_PAGES_MAX: usize = 4;
/// How long a part may take to be sent or received. It may have the largest value, and the receiver may be pacing a move.
const PART_TIMEOUT: Duration = Duration::from_secs(60);

fn slot_of((ns, _, key): &RecordName) -> Slot {
    ClusterView::slot(ns, key.as_bytes())
}

pub(super) fn stored_key(name @ (ns, kind, key): &RecordName) -> StoredKey<'_> {
    StoredKey { slot: slot_of(name), ns, kind: *kind, key: key.as_bytes() }
}

/// The receiving end of a stream.
pub(super) struct CollectionParts<'a> {
    states: &'a StateExchange,
    name: &'a RecordName,
    source: NodeId,
    incoming: ChannelReceiver,
    /// Closing it would end the stream.
    _out: ChannelSender,
    _turn: MutexGuard<'a, ()>,
    pub(super) received_bytes: usize,
}

impl CollectionParts<'_> {
    /// The next part, or `None` after the last. If the key is no longer a large collection, its record is the only part.
    pub(super) async fn next(&mut self) -> Result<Option<Entry>, ExchangeError> {
        let receive = receive_pieces(&mut self.incoming, self.states.local.options.frame_bytes);
        let message =
            timeout(PART_TIMEOUT, receive).await.unwrap_or(Err(ExchangeError::Deadline)).map_err(|error| error.at(self.source))?;
        self.received_bytes += message.len();
        let part: Option<Record> = wire::read(&message)?;
        self.states.observe_latest(part.as_ref().map(Record::latest))?;
        let (ns, kind, key) = self.name.clone();
        Ok(part.map(|record| Entry { ns, kind, key, record }))
    }
}

impl StateExchange {
    pub(super) fn whole_collection_bytes_max(&self) -> usize {
        WHOLE_PAGES_MAX * self.local.options.page_bytes
    }

    /// Whether this daemon serves no reads of a key, so that it may have it in part.
    pub(super) fn may_store_parts(&self, name: &RecordName) -> bool {
        !self.local.view.load().is_full(self.local.id(), &name.0, slot_of(name))
    }

    /// Waits until no other collection is being received.
    pub(super) async fn open_collection<'a>(&'a self, source: NodeId, name: &'a RecordName) -> Result<CollectionParts<'a>, ExchangeError> {
        let turn = self.collection_turn.lock().await;
        tracing::debug!(%source, ns = %name.0, key = %name.2, "receiving a collection in parts");
        let (mut out, incoming) = self.local.mesh.open(source, wire::COLLECTION, Traffic::Bulk).await?.split();
        send_pieces(&mut out, &wire::encode(name)).await?;
        Ok(CollectionParts { states: self, name, source, incoming, _out: out, _turn: turn, received_bytes: 0 })
    }

    /// Returns what this daemon lacks of a collection at `source`, and the bytes received. Stores nothing.
    pub(super) async fn pull_collection(&self, source: NodeId, name: &RecordName) -> Result<(Option<Entry>, usize), ExchangeError> {
        match self.pull_parts(source, name, true).await {
            Err(ExchangeError::Read(ReadError::Corrupt { .. })) => self.pull_parts(source, name, false).await,
            pulled => pulled,
        }
    }

    async fn pull_parts(&self, source: NodeId, name: &RecordName, omits_own: bool) -> Result<(Option<Entry>, usize), ExchangeError> {
        let mut parts = self.open_collection(source, name).await?;
        let mut lacking = None;
        while let Some(Entry { mut record, .. }) = parts.next().await? {
            if omits_own
                && let Lookup::Indexed(own) = self.store.lookup(stored_key(name), Access::Peek, true)?
                && !own.is_damaged()
            {
                record = part_beyond(record, |kind, element| own.get(kind, element))?;
            }
            lacking = join(lacking, Some(record));
            yield_now().await;
        }
        let (ns, kind, key) = name.clone();
        Ok((lacking.map(|record| Entry { ns, kind, key, record }), parts.received_bytes))
    }

    /// Serves [`wire::COLLECTION`]. A stream that ends without its last message has failed.
    pub(crate) async fn serve_collection(self: Arc<Self>, channel: Channel) -> Result<(), ExchangeError> {
        let (mut out, mut incoming) = channel.split();
        let request = timeout(self.local.options.read_deadline, receive_pieces(&mut incoming, self.local.options.frame_bytes));
        let name: RecordName = wire::read(&request.await.map_err(|_| ExchangeError::Deadline)??)?;
        match self.store.lookup(stored_key(&name), Access::Peek, true)? {
            Lookup::Indexed(collection) => {
                for part in collection.parts(self.local.options.page_bytes) {
                    send_part(&mut out, Some(part?)).await?;
                    yield_now().await;
                }
            }
            Lookup::Hit(record) => send_part(&mut out, Some(record)).await?,
            // It may have been swept after a move, which the receiver must not take for a delete.
            Lookup::Miss | Lookup::OnDisk => return Err(ExchangeError::NotReplica),
        }
        send_part(&mut out, None).await?;
        // Closing the stream now could discard what the receiver has not read yet.
        let _ = timeout(PART_TIMEOUT, incoming.recv()).await;
        Ok(())
    }
}

async fn send_part(out: &mut ChannelSender, part: Option<Record>) -> Result<(), ExchangeError> {
    let message = wire::encode(&part);
    timeout(PART_TIMEOUT, send_pieces(out, &message)).await.map_err(|_| ExchangeError::Deadline)?
}
