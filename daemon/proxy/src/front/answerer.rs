//! Who answers the visitors of a listener.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use httparse::Header;

use crate::Proxy;
use crate::body::{RequestBody, ResponseBody};
use crate::visitor::Visitor;

/// Answers requests. Cloning shares it.
pub trait Answerer: Clone + Send + Sync + 'static {
    /// Answers any request. Dropping the future says that the visitor went away.
    fn answer(&self, request: Request<RequestBody>, visitor: Visitor) -> BoxFuture<'static, Response<ResponseBody>>;

    /// Answers a simple request of HTTP/1.1 from memory, where that takes no waiting; it is asked before [`Answerer::answer`] is. It runs for every hit, so it should neither
    /// allocate nor lock.
    ///
    /// It appends to `head` the status line and all fields of the answer, `Content-Length` among them, each with its end of line, but not the empty line after the last one;
    /// and gives the body. `None`: the request takes the long way; what was appended is thrown away.
    fn glance(&self, request: &SimpleRequest<'_>, visitor: &Visitor, head: &mut Vec<u8>) -> Option<GlanceBody> {
        let _ = (request, visitor, head);
        None
    }
}

/// An [`Answerer`] whose type is forgotten, so that the protocols are in the binary once and not once for each.
pub(super) trait AnyAnswerer: Send + Sync {
    fn answer_any(&self, request: Request<RequestBody>, visitor: Visitor) -> BoxFuture<'static, Response<ResponseBody>>;

    fn glance_any(&self, request: &SimpleRequest<'_>, visitor: &Visitor, head: &mut Vec<u8>) -> Option<GlanceBody>;
}

impl<A: Answerer> AnyAnswerer for A {
    fn answer_any(&self, request: Request<RequestBody>, visitor: Visitor) -> BoxFuture<'static, Response<ResponseBody>> {
        self.answer(request, visitor)
    }

    fn glance_any(&self, request: &SimpleRequest<'_>, visitor: &Visitor, head: &mut Vec<u8>) -> Option<GlanceBody> {
        self.glance(request, visitor, head)
    }
}

/// A GET or HEAD of HTTP/1.1 without a body, which asks for nothing out of the ordinary: it has none of `Authorization`, `Cache-Control`, `Pragma`, `Range`, `If-Range`, `If-Match`,
/// `If-Unmodified-Since`, `Upgrade` and `Expect`, and each field that has a place of its own here once at most.
#[derive(Debug, Clone, Copy)]
pub struct SimpleRequest<'a> {
    /// HEAD: the body is not sent, and need not be given.
    pub is_head: bool,
    /// Path and query as they were sent. Begins with `/`.
    pub target: &'a str,
    /// `Host` as it was sent.
    pub host: &'a [u8],
    /// `Accept-Encoding`.
    pub accept_encoding: Option<&'a [u8]>,
    /// `Cookie`.
    pub cookie: Option<&'a [u8]>,
    /// `If-None-Match`.
    pub if_none_match: Option<&'a [u8]>,
    /// `If-Modified-Since`.
    pub if_modified_since: Option<&'a [u8]>,
    /// All fields in their order, those above among them.
    pub fields: &'a [Header<'a>],
}

/// The body of an answer that was there at a glance.
#[derive(Debug, Clone)]
pub enum GlanceBody {
    /// In one piece, or none at all.
    Whole(Bytes),
    /// In several.
    Pieces(Arc<[Bytes]>),
}

impl Answerer for Proxy {
    fn answer(&self, request: Request<RequestBody>, visitor: Visitor) -> BoxFuture<'static, Response<ResponseBody>> {
        let proxy = self.clone();
        Box::pin(async move { Self::answer(&proxy, request, visitor).await })
    }

    fn glance(&self, request: &SimpleRequest<'_>, visitor: &Visitor, head: &mut Vec<u8>) -> Option<GlanceBody> {
        Self::glance(self, request, visitor, head)
    }
}
