//! What an operator can ask of the caching proxy beside the API: the sites, why a page is answered as it is, and purges.
//!
//! The proxy has rooms of its own, which this one does not know, so questions and answers travel as JSON.

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use http::{HeaderMap, Response, request};
use serde_json::Value;

use crate::operator::OperatorRefusal;

/// Who answers operators for the caching proxy.
pub trait SiteOperator: Send + Sync + 'static {
    /// The origins in force, how they are, and what their requests came to.
    fn sites(&self) -> Value;

    /// Why a page is answered as it is: `{"url": ..., "fields": {...}}`.
    ///
    /// # Errors
    /// [`OperatorRefusal::Invalid`] when it is no such question, [`OperatorRefusal::NotFound`] when no origin has the host.
    fn why<'a>(&'a self, question: &'a [u8]) -> BoxFuture<'a, Result<Value, OperatorRefusal>>;

    /// Has every region fetch a page: `{"url": ...}`.
    ///
    /// # Errors
    /// As [`SiteOperator::why`].
    fn warm<'a>(&'a self, page: &'a [u8]) -> BoxFuture<'a, Result<Value, OperatorRefusal>>;

    /// Purges: `{"url" | "tag" | "prefix" | "host" | "all": ..., "soft": false}`. Tells each region as it confirms, and the receipt last.
    ///
    /// # Errors
    /// As [`SiteOperator::why`].
    fn purge(&self, purge: &[u8]) -> Result<BoxStream<'static, Value>, OperatorRefusal>;

    /// False while the daemon starts or stops, or is no member. A purge then gets 503.
    fn accepts_purges(&self) -> bool {
        true
    }

    /// Whether these fields have the purge key of an origin.
    fn has_purge_key(&self, fields: &HeaderMap) -> bool;

    /// Answers a call of Fastly's or Cloudflare's API: an operator's, or else one with a purge key.
    fn compat<'a>(&'a self, head: &'a request::Parts, body: &'a [u8], is_operator: bool) -> BoxFuture<'a, Response<Value>>;
}
