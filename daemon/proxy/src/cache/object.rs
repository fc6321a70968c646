//! One stored answer, as code works with it.

use std::sync::Arc;

use http::{HeaderMap, StatusCode};
use isochrone_freshness::Stored;

use super::encode::{Encoding, describe};
use super::{OriginId, PurgeEpoch, StoredBody, Tag};

/// A stored answer. Never changes; a 304 of the origin makes another one that shares the body. Memory keeps it as a [`super::PackedObject`].
#[derive(Debug, Clone)]
pub struct Object {
    /// Its status.
    pub status: StatusCode,
    /// Its fields as visitors get them, without `Age`, `Cache-Status` and `Content-Length`.
    pub fields: HeaderMap,
    /// The request's fields that its `Vary` names, normalised.
    pub asked_fields: HeaderMap,
    /// Its freshness.
    pub stored: Stored,
    /// Its tags: see [`super::take_tags`].
    pub tags: Arc<[Tag]>,
    /// The purges that were applied when its request left.
    pub epoch: PurgeEpoch,
    /// The origin that it came from.
    pub origin: OriginId,
    /// Its body.
    pub body: StoredBody,
}

impl Object {
    /// The answer in that encoding, with the fields that belong to it, if somebody has made it: see [`super::Cache::add_encoded`].
    #[must_use]
    pub fn encoded(&self, encoding: Encoding) -> Option<Self> {
        let body = self.body.encoded(encoding)?.clone();
        let mut fields = self.fields.clone();
        describe(&mut fields, encoding);
        Some(Self { fields, body, ..self.clone() })
    }
}
