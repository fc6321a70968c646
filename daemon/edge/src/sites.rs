//! The admin interface of the caching proxy: site reports, cache explanations and purges.
//!
//! This crate does not depend on the proxy's crates, so requests and responses are passed as JSON.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use http::{HeaderMap, Response, request};
use serde_json::Value;

use crate::operator::OperatorRefusal;

/// Serves admin requests for the caching proxy.
pub trait SiteOperator: Send + Sync + 'static {
    /// The active origins, with their health and request statistics.
    fn sites(&self) -> Value;

    /// Explains how the cache handles a URL: `{"url": ..., "fields": {...}}`.
    ///
    /// # Errors
    /// [`OperatorRefusal::Invalid`] if the request is invalid, and [`OperatorRefusal::NotFound`] if no origin has the host.
    fn why<'a>(&'a self, question: &'a [u8]) -> BoxFuture<'a, Result<Value, OperatorRefusal>>;

    /// Warms the cache of every region with a URL: `{"url": ...}`.
    ///
    /// # Errors
    /// As [`SiteOperator::why`].
    fn warm<'a>(&'a self, page: &'a [u8]) -> BoxFuture<'a, Result<Value, OperatorRefusal>>;

    /// Purges: `{"url" | "tag" | "prefix" | "host" | "all": ..., "soft": false}`. Yields each region as it confirms, and then the receipt.
    ///
    /// # Errors
    /// As [`SiteOperator::why`].
    fn purge(&self, purge: &[u8]) -> Result<BoxStream<'static, Value>, OperatorRefusal>;

    /// The same for a caller that the audit log calls `actor`.
    ///
    /// # Errors
    /// As [`SiteOperator::why`].
    fn purge_as(&self, _actor: &str, purge: &[u8]) -> Result<BoxStream<'static, Value>, OperatorRefusal> {
        self.purge(purge)
    }

    /// Streams the requests of all daemons that match a filter, as JSON lines.
    ///
    /// # Errors
    /// [`OperatorRefusal::Invalid`] if the filter is invalid, and [`OperatorRefusal::Conflict`] if there are too many watchers.
    fn tail(&self, _filter: &[u8]) -> Result<BoxStream<'static, Bytes>, OperatorRefusal> {
        Err(OperatorRefusal::NotFound("this proxy does not stream its requests".to_owned()))
    }

    /// False while the daemon is starting, stopping or not a member. A purge then gets a 503.
    fn accepts_purges(&self) -> bool {
        true
    }

    /// Whether these headers carry an origin's purge key.
    fn has_purge_key(&self, fields: &HeaderMap) -> bool;

    /// Handles a call of the Fastly- or Cloudflare-compatible API, authenticated by an admin token (`is_operator`) or a purge key.
    fn compat<'a>(&'a self, head: &'a request::Parts, body: &'a [u8], is_operator: bool) -> BoxFuture<'a, Response<Value>>;
}
