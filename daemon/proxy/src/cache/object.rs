//! A cached response in unpacked form.

use std::sync::Arc;

use http::{HeaderMap, StatusCode};
use isochrone_freshness::Stored;

use super::compression::{Encoding, describe};
use super::{OriginId, PurgeEpoch, StoredBody, Tag};

/// An immutable cached response. A 304 from the origin creates a new one that shares the body. In memory it is stored as a
/// [`super::PackedObject`].
#[derive(Debug, Clone)]
pub struct Object {
    /// The status code.
    pub status: StatusCode,
    /// The headers sent to clients, without `Age`, `Cache-Status` and `Content-Length`.
    pub fields: HeaderMap,
    /// The request headers that `Vary` names, normalised.
    pub asked_fields: HeaderMap,
    /// The freshness data.
    pub stored: Stored,
    /// The purge tags. See [`super::take_tags`].
    pub tags: Arc<[Tag]>,
    /// The purge epoch at the time the upstream request was sent.
    pub epoch: PurgeEpoch,
    /// The origin that it came from.
    pub origin: OriginId,
    /// The body.
    pub body: StoredBody,
}

impl Object {
    /// The copy in `encoding` with its headers, if one exists. See [`super::Cache::add_encoded`].
    #[must_use]
    pub fn encoded(&self, encoding: Encoding) -> Option<Self> {
        let body = self.body.encoded(encoding)?.clone();
        let mut fields = self.fields.clone();
        describe(&mut fields, encoding);
        Some(Self { fields, body, ..self.clone() })
    }
}
