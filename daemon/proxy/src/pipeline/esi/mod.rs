//! Edge Side Includes (ESI 1.0): a body filter that replaces `<esi:include>` tags with other responses of the site.
//!
//! The cache stores the *template* as the origin sent it, and each *fragment* as an entry of its own. A page is assembled for every
//! request and never stored, so a private fragment cannot reach another client (I1).
//!
//! ```text
//!   template ─> parser ─> text ──────────────────────────────┬─> assembly, in order ─> compression ─> client
//!                     └─> include ─> route ... respond ─> fragment
//! ```

mod assembly;
mod error;
mod include;
mod parser;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use http::header::{ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, EXPIRES, LAST_MODIFIED};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, response};
use hyper::body::Frame;
use tokio::time::{Instant, timeout_at};

use super::Proxy;
use super::cache_status::CacheStatus;
use super::context::{FetchContext, is_condition_or_range};
use super::delivery::stream_body;
use super::filters::compress_stream;
use super::log::RequestLog;
use super::phases::Served;
use super::respond::refusal;
use crate::body::{self, BodyError, ResponseBody};
use crate::client_info::{ClientInfo, NoInterim};
use crate::route::{EsiSettings, Headers, RoutedRequest, remove_targeted_headers};
use assembly::Assembly;
use error::EsiError;
use include::Includer;

/// The response headers wait this long for the page. A page that fails by then gives the client a 502 instead of a truncated body.
const HEAD_WAIT: Duration = Duration::from_millis(100);
/// They wait for at most this much of it.
const HEAD_WAIT_BYTES: usize = 256 << 10;

/// In a response's extensions: its body is a template.
#[derive(Debug, Clone, Copy)]
struct TemplateMark;

/// A request on a route with ESI.
pub(super) struct EsiRequest {
    /// As the client sent it. Fragments have their own routes, so they start from the same headers.
    pub(super) sent: Parts,
    pub(super) routed: Box<RoutedRequest>,
    pub(super) client_info: ClientInfo,
    pub(super) settings: EsiSettings,
}

/// A response that has yet to be assembled.
pub(super) struct Template {
    pub(super) request: Box<EsiRequest>,
    pub(super) served: Served,
    pub(super) log: RequestLog,
}

/// Whether `Surrogate-Control` has `content="ESI/1.0"`.
pub(crate) fn declares_esi(headers: &HeaderMap) -> bool {
    Headers::Map(headers).members("surrogate-control").any(|directive| directive.contains("ESI/1.0"))
}

impl EsiSettings {
    /// Whether a response is a template.
    pub(super) fn applies_to(self, declares_esi: bool, content_type: Option<&[u8]>) -> bool {
        let is_html =
            |kind: &[u8]| kind.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii().eq_ignore_ascii_case(b"text/html");
        declares_esi || self.is_for_all_html && content_type.is_some_and(is_html)
    }
}

/// Marks a response if it is a template. A cache entry keeps `Surrogate-Control` apart from its headers, in `surrogate`.
pub(super) fn mark_template(context: &FetchContext, head: &mut response::Parts, surrogate: Option<&HeaderMap>) {
    let Some(esi) = context.request.esi().filter(|_| !context.role.is_for_peer) else { return };
    if esi.applies_to(declares_esi(surrogate.unwrap_or(&head.headers)), head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes)) {
        head.extensions.insert(TemplateMark);
    }
}

pub(super) fn is_template(extensions: &http::Extensions) -> bool {
    extensions.get::<TemplateMark>().is_some()
}

impl Proxy {
    /// Assembles a page for a client.
    pub(super) async fn assemble(&self, Template { request, mut served, log }: Template) -> Response<ResponseBody> {
        let is_partial =
            |status| matches!(status, StatusCode::PARTIAL_CONTENT | StatusCode::NOT_MODIFIED | StatusCode::RANGE_NOT_SATISFIABLE);
        if is_partial(served.0.status()) && matches!(request.sent.method, Method::GET | Method::HEAD) {
            drop(served);
            served = Box::pin(self.serve_unconditionally(&request)).await;
        }
        let (response, status) = served;
        if !is_template(response.extensions()) || is_partial(response.status()) {
            return log.finish(response, status);
        }
        let (mut head, template) = response.into_parts();
        let encoding = head.headers.remove(CONTENT_ENCODING);
        describe_page(&mut head);
        if request.sent.method == Method::HEAD || head.status == StatusCode::NO_CONTENT {
            return log.finish(Response::from_parts(head, template), status);
        }
        let includer = Arc::new(Includer::for_page(self.clone(), *request));
        match start(Assembly::new(includer.clone(), template, encoding)).await {
            Ok(page) => {
                head.headers.extend(hyper::body::Body::size_hint(&page).exact().map(|length| (CONTENT_LENGTH, length.into())));
                let page = compress_stream(&includer.request.routed, &self.0.storage.cache, &mut head, page);
                log.finish(Response::from_parts(head, page), status)
            }
            Err(error) => {
                let (response, refused) = refusal(&includer.request.routed, StatusCode::BAD_GATEWAY, "esi", &error.for_client());
                log.finish_failed(response, CacheStatus { tries: status.tries, ..refused }, &error.to_string())
            }
        }
    }

    /// The template's validators and length say nothing about the page, so conditions and ranges are ignored.
    async fn serve_unconditionally(&self, request: &EsiRequest) -> Served {
        let mut routed = request.routed.clone();
        request.sent.headers.keys().filter(|name| is_condition_or_range(name)).for_each(|name| drop(routed.head.headers.remove(name)));
        match routed.uses_cache {
            true => self.0.serve_cacheable(&FetchContext::for_client(routed, Arc::new(NoInterim))).await,
            false => Box::pin(self.0.pass(routed, body::empty(), &request.client_info)).await,
        }
    }
}

/// [`parser::outline`], or `None` for an invalid template.
pub(crate) fn outline_template(template: &[u8], piece_bytes: usize) -> Option<Vec<u8>> {
    parser::outline(template, piece_bytes).ok()
}

/// Turns the template's headers into the page's. Its fragments may be private or short-lived, so no other cache may reuse it.
fn describe_page(head: &mut response::Parts) {
    head.extensions.remove::<TemplateMark>();
    let headers = &mut head.headers;
    [CONTENT_LENGTH, ACCEPT_RANGES, ETAG, LAST_MODIFIED, EXPIRES].iter().for_each(|name| drop(headers.remove(name)));
    remove_targeted_headers(headers);
    ["content-md5", "content-digest", "repr-digest"].iter().for_each(|name| drop(headers.remove(*name)));
    let has = |wanted: &str| Headers::Map(headers).members("cache-control").any(|directive| directive.eq_ignore_ascii_case(wanted));
    if !has("no-store") {
        let value = if has("no-transform") { "private, no-cache, no-transform" } else { "private, no-cache" };
        headers.insert(CACHE_CONTROL, HeaderValue::from_static(value));
    }
}

/// Reads the start of a page, and returns all of it as a body. Its length is known if it ended within [`HEAD_WAIT`].
async fn start(mut assembly: Assembly) -> Result<ResponseBody, EsiError> {
    let (deadline, mut pieces, mut length, mut is_complete) = (Instant::now() + HEAD_WAIT, Vec::<Bytes>::new(), 0, false);
    while length < HEAD_WAIT_BYTES && !is_complete {
        let Ok(piece) = timeout_at(deadline, assembly.next()).await else { break };
        match piece? {
            Some(piece) => {
                length += piece.len();
                pieces.push(piece);
            }
            None => is_complete = true,
        }
    }
    let rest = assembly.into_stream().map(|piece| piece.map_err(|error| BodyError::Origin(error.to_string())));
    let frames = stream::iter(pieces).map(Ok).chain(rest).map(|piece| piece.map(Frame::data));
    Ok(stream_body(frames.fuse().boxed(), is_complete.then_some(length as u64)))
}
