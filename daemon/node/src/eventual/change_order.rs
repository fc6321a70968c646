//! Keeps the changes of a large Redis object in the order of their replication stream (C2, C5).
//!
//! A stream's batches are committed concurrently, and one of them may wait for a pull. Changes claim all earlier writes of their sender. If
//! they overtook those, the object would lack writes that its version includes, and a `DEL` would remove members that it never had.

use std::collections::BTreeMap;

use isochrone_replica::internal::ObjectChanges;
use tokio::sync::watch;

use super::batch_builder::WHOLE_BYTES_MAX;
use super::pull::RecordName;
use crate::wire::error::ExchangeError;
use crate::wire::{ItemBody, ReplicationItem};

/// Becomes `true` once a batch is stored. It is closed before that if the batch fails.
type BatchStored = watch::Receiver<bool>;

/// The last batch in flight for each large object.
#[derive(Default)]
pub(super) struct ChangeOrder {
    last: BTreeMap<RecordName, BatchStored>,
}

/// A batch's place in the order.
#[derive(Default)]
pub(super) struct BatchTurn {
    /// The changes that must wait, each with the batch that it follows.
    deferred: Vec<(ReplicationItem, BatchStored)>,
    stored: Option<watch::Sender<bool>>,
}

impl ChangeOrder {
    /// Takes from a batch the changes that must wait. Call it for each batch, in stream order.
    pub(super) fn enter(&mut self, items: &mut Vec<ReplicationItem>) -> BatchTurn {
        let is_large = |item: &&ReplicationItem| match &item.what {
            ItemBody::State(record) => record.as_object().is_some_and(|object| !object.is_small() || object.bytes() > WHOLE_BYTES_MAX),
            _ => is_changes(item),
        };
        let names = Vec::from_iter(items.iter().filter(is_large).map(name_of));
        if names.is_empty() {
            return BatchTurn::default();
        }
        self.last.retain(|_, stored| !*stored.borrow());
        let mut deferred = Vec::new();
        for item in items.extract_if(.., |item| is_changes(item) && self.last.contains_key(&name_of(item))) {
            let earlier = self.last[&name_of(&item)].clone();
            deferred.push((item, earlier));
        }
        let stored = watch::Sender::new(false);
        self.last.extend(names.into_iter().map(|name| (name, stored.subscribe())));
        BatchTurn { deferred, stored: Some(stored) }
    }
}

impl BatchTurn {
    /// Returns the deferred changes once the batches that they follow are stored.
    pub(super) async fn deferred(&mut self) -> Result<Vec<ReplicationItem>, ExchangeError> {
        let mut items = Vec::new();
        for (item, mut earlier) in std::mem::take(&mut self.deferred) {
            if earlier.wait_for(|is_stored| *is_stored).await.is_err() {
                return Err(ExchangeError::Unavailable("an earlier batch has failed"));
            }
            items.push(item);
        }
        Ok(items)
    }

    /// Call this once the whole batch is stored.
    pub(super) fn finish(self) {
        if let Some(stored) = self.stored {
            stored.send_replace(true);
        }
    }
}

fn is_changes(item: &ReplicationItem) -> bool {
    matches!(&item.what, ItemBody::Delta { delta, .. } if ObjectChanges::of(delta).is_some())
}

fn name_of(item: &ReplicationItem) -> RecordName {
    (item.ns.clone(), item.kind, item.key.clone())
}
