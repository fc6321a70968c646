//! The interface between a listener and the request pipeline.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use httparse::Header;

use crate::Proxy;
use crate::body::{RequestBody, ResponseBody};
use crate::client_info::ClientInfo;

/// Responds to requests. Clones share their state.
pub trait RequestHandler: Clone + Send + Sync + 'static {
    /// Handles any request. The future is dropped if the client goes away.
    fn answer(&self, request: Request<RequestBody>, client_info: ClientInfo) -> BoxFuture<'static, Response<ResponseBody>>;

    /// The fast path: responds to a simple HTTP/1.1 request from memory, without waiting. It is tried before [`RequestHandler::answer`] and runs
    /// for every hit, so it should neither allocate nor lock.
    ///
    /// It appends the status line and all header lines to `head`, including `Content-Length` but not the final empty line, and returns the
    /// body. If it returns `None`, what it appended is discarded and the request takes the slow path.
    fn try_fast_path(&self, request: &SimpleRequest<'_>, client_info: &ClientInfo, head: &mut Vec<u8>) -> Option<FastPathBody> {
        #[allow(deprecated)]
        self.glance(request, client_info, head)
    }

    /// Whether [`RequestHandler::try_fast_path`] also gets requests with `Authorization`.
    fn accepts_authorization(&self) -> bool {
        false
    }

    /// Whether another process has replaced this one. A draining HTTP/1 connection is then closed before its next request.
    #[doc(hidden)]
    fn is_replaced(&self) -> bool {
        false
    }

    /// The former name of [`RequestHandler::try_fast_path`], whose default calls this one.
    #[deprecated(note = "renamed to `try_fast_path`")]
    fn glance(&self, request: &SimpleRequest<'_>, client_info: &ClientInfo, head: &mut Vec<u8>) -> Option<FastPathBody> {
        let _ = (request, client_info, head);
        None
    }
}

/// A type-erased [`RequestHandler`], so that the protocol code is compiled only once.
pub(super) trait DynHandler: Send + Sync {
    fn handle_dyn(&self, request: Request<RequestBody>, client_info: ClientInfo) -> BoxFuture<'static, Response<ResponseBody>>;

    fn try_fast_path_dyn(&self, request: &SimpleRequest<'_>, client_info: &ClientInfo, head: &mut Vec<u8>) -> Option<FastPathBody>;

    fn accepts_authorization_dyn(&self) -> bool;

    fn is_replaced_dyn(&self) -> bool;
}

impl<A: RequestHandler> DynHandler for A {
    fn handle_dyn(&self, request: Request<RequestBody>, client_info: ClientInfo) -> BoxFuture<'static, Response<ResponseBody>> {
        self.answer(request, client_info)
    }

    fn try_fast_path_dyn(&self, request: &SimpleRequest<'_>, client_info: &ClientInfo, head: &mut Vec<u8>) -> Option<FastPathBody> {
        self.try_fast_path(request, client_info, head)
    }

    fn accepts_authorization_dyn(&self) -> bool {
        self.accepts_authorization()
    }

    fn is_replaced_dyn(&self) -> bool {
        self.is_replaced()
    }
}

/// An HTTP/1.1 GET or HEAD without a body. It has none of `Cache-Control`, `Pragma`, `Range`, `If-Range`, `If-Match`,
/// `If-Unmodified-Since`, `Upgrade` and `Expect`, and at most one of each header that has a field here. It has `Authorization` only
/// for a handler that [accepts it](RequestHandler::accepts_authorization).
#[derive(Debug, Clone, Copy)]
pub struct SimpleRequest<'a> {
    /// The method is HEAD, so the body is not sent and may be omitted.
    pub is_head: bool,
    /// The path and query as sent. Starts with `/`.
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
    /// All headers in order, including those above.
    pub fields: &'a [Header<'a>],
}

/// The body of a fast-path response.
#[derive(Debug, Clone)]
pub enum FastPathBody {
    /// One piece, which may be empty.
    Whole(Bytes),
    /// Several pieces.
    Pieces(Arc<[Bytes]>),
}

impl RequestHandler for Proxy {
    fn answer(&self, request: Request<RequestBody>, client_info: ClientInfo) -> BoxFuture<'static, Response<ResponseBody>> {
        let proxy = self.clone();
        Box::pin(async move { Self::handle(&proxy, request, client_info).await })
    }

    fn try_fast_path(&self, request: &SimpleRequest<'_>, client_info: &ClientInfo, head: &mut Vec<u8>) -> Option<FastPathBody> {
        Self::try_fast_path(self, request, client_info, head)
    }

    fn accepts_authorization(&self) -> bool {
        true
    }

    fn is_replaced(&self) -> bool {
        Self::is_replaced(self)
    }

    fn glance(&self, request: &SimpleRequest<'_>, client_info: &ClientInfo, head: &mut Vec<u8>) -> Option<FastPathBody> {
        Self::try_fast_path(self, request, client_info, head)
    }
}
