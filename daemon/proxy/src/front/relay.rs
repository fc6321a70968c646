//! Requests of HTTP/1.1 that are all there, and no hits at a glance. Nothing has to be read while they are answered, so the connection stays on the short way, and hyper is not set up for them.

use std::future::poll_fn;
use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::BufMut;
use futures_util::future::BoxFuture;
use http::header::{ALT_SVC, CONNECTION, CONTENT_LENGTH, DATE, EXPECT, TE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use httparse::Header;
use hyper::body::Body;
use hyper::ext::ReasonPhrase;
use isochrone_edge::serving::{Transport, Wire, begin, put_decimal, put_field};

use super::answerer::SimpleRequest;
use super::interim::WriteSide;
use super::limits::FrontLimits;
use super::refusal::FrontRefusal;
use super::session::VisitorConnection;
use crate::body::{RequestBody, ResponseBody, empty, whole};
use crate::copied_head::CopiedHead;
use crate::route::ADDED_FIELDS;
use crate::visitor::Visitor;

/// A request whose answer is being made.
pub(super) struct RelayedRequest {
    answer: BoxFuture<'static, Response<ResponseBody>>,
    is_head: bool,
    interims: Arc<WriteSide>,
}

/// How the visitor finds the end of an answer (RFC 9112 section 6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AnswerEnd {
    /// After so many more bytes.
    Length(u64),
    LastChunk,
}

impl RelayedRequest {
    /// Passes on a whole message that [`super::head::read`] has found sound. `None`: it takes the long way.
    pub(super) fn begin(message: &[u8], session: &VisitorConnection) -> Option<Self> {
        let mut room = [const { MaybeUninit::uninit() }; FrontLimits::FIELDS_MAX];
        let mut parsed = httparse::Request::new(&mut []);
        let Ok(httparse::Status::Complete(head_bytes)) = parsed.parse_with_uninit_headers(message, &mut room) else { return None };
        let target = parsed.path.filter(|target| target.starts_with('/') && parsed.version == Some(1))?;
        let method = Method::from_bytes(parsed.method?.as_bytes()).ok()?;
        Self::of(request_of(message, head_bytes, method, target, parsed.headers)?, session)
    }

    /// The same for a message that has been taken apart already.
    pub(super) fn begin_simple(message: &[u8], simple: &SimpleRequest<'_>, session: &VisitorConnection) -> Option<Self> {
        let method = if simple.is_head { Method::HEAD } else { Method::GET };
        Self::of(request_of(message, message.len(), method, simple.target, simple.fields)?, session)
    }

    fn of(mut request: Request<RequestBody>, session: &VisitorConnection) -> Option<Self> {
        session.check(&mut request).ok()?;
        let (is_head, interims) = (request.method() == Method::HEAD, Arc::<WriteSide>::default());
        let visitor = Visitor { interim: interims.open(), server_name: session.visitor.server_name.clone(), ..session.visitor };
        Some(Self { answer: session.front.answerer.answer_any(request, visitor), is_head, interims })
    }

    /// Sends its answer, each part as soon as it is there. Tells whether the connection goes on.
    pub(super) async fn finish<T: Transport>(mut self, wire: &mut Wire<'_, T>, session: &VisitorConnection) -> io::Result<bool> {
        let _working = session.activity.work();
        let (body, end, is_last) = {
            let mut response = self.response(wire).await?;
            if response.status().is_informational() {
                response = FrontRefusal::NotAsked.response();
            }
            let is_last = session.activity.is_draining() || says_close(response.headers());
            let out = wire.parts().1.room();
            put_head(out, &response, session, is_last);
            let end = put_end(out, &response, self.is_head);
            (response.into_body(), end, is_last)
        };
        let is_whole = put_body(wire, body, end).await?;
        wire.flush().await?;
        Ok(is_whole && !is_last)
    }

    /// Waits for the final answer, and sends the interim ones before it.
    async fn response<T: Transport>(&mut self, wire: &mut Wire<'_, T>) -> io::Result<Response<ResponseBody>> {
        loop {
            let response = poll_fn(|cx| {
                let (response, mut has_interim) = (self.answer.as_mut().poll(cx), false);
                while let Some(interim) = self.interims.first(cx) {
                    wire.parts().1.push(interim);
                    self.interims.has_sent_first();
                    has_interim = true;
                    if wire.is_full() {
                        break;
                    }
                }
                if has_interim && response.is_pending() { Poll::Ready(None) } else { response.map(Some) }
            });
            if let Some(response) = response.await {
                // A large file's further requests must not wait for a turn that never comes.
                self.interims.abandon();
                return Ok(response);
            }
            wire.flush().await?;
        }
    }
}

/// A fill outlives its visitor, and would wait for ever to have an interim answer sent.
impl Drop for RelayedRequest {
    fn drop(&mut self) {
        self.interims.abandon();
    }
}

/// Of a message, and the target and fields that lie in it. `None` for those that ask something of the connection: its end, trailers, a 100.
fn request_of(message: &[u8], head_bytes: usize, method: Method, target: &str, lines: &[Header<'_>]) -> Option<Request<RequestBody>> {
    let copy = CopiedHead::of(message);
    let mut fields = HeaderMap::with_capacity(lines.len() + ADDED_FIELDS);
    for field in lines {
        match HeaderName::from_bytes(field.name.as_bytes()).ok()? {
            name if name == TE || name == EXPECT => return None,
            name if name == CONNECTION && !field.value.eq_ignore_ascii_case(b"keep-alive") => return None,
            name => fields.append(name, HeaderValue::from_maybe_shared(copy.part(field.value)).ok()?),
        };
    }
    let mut request = Request::new(if head_bytes == message.len() { empty() } else { whole(copy.part(&message[head_bytes..])) });
    *request.method_mut() = method;
    *request.uri_mut() = Uri::from_maybe_shared(copy.part(target.as_bytes())).ok()?;
    *request.headers_mut() = fields;
    Some(request)
}

fn says_close(fields: &HeaderMap) -> bool {
    let mut options = fields.get_all(CONNECTION).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    options.any(|option| option.trim_ascii().eq_ignore_ascii_case(b"close"))
}

/// The status line, and all fields but those that tell the end of the body.
fn put_head(out: &mut Vec<u8>, response: &Response<ResponseBody>, session: &VisitorConnection, is_last: bool) {
    let (status, fields) = (response.status(), response.headers());
    if fields.contains_key(DATE) {
        let own = response.extensions().get::<ReasonPhrase>().map(ReasonPhrase::as_bytes);
        let reason = own.unwrap_or_else(|| status.canonical_reason().unwrap_or("").as_bytes());
        [b"HTTP/1.1 ", status.as_str().as_bytes(), b" ", reason, b"\r\n"].into_iter().for_each(|part| out.put_slice(part));
    } else {
        begin(out, status, (session.front.wall)(), None);
    }
    let alternative = session.front.alternative.load();
    for (name, value) in fields {
        match name.as_str() {
            "content-length" | "transfer-encoding" | "connection" => {}
            "alt-svc" if alternative.is_some() => {}
            name => put_field(out, name, value.as_bytes()),
        }
    }
    if let Some(alternative) = alternative.as_deref() {
        put_field(out, ALT_SVC.as_str(), alternative.as_bytes());
    }
    if is_last {
        put_field(out, CONNECTION.as_str(), b"close");
    }
}

/// Tells how the body ends, and ends the head.
fn put_end(out: &mut Vec<u8>, response: &Response<ResponseBody>, is_head: bool) -> AnswerEnd {
    let said = || response.headers().get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok();
    let known = if response.body().is_end_stream() { Some(0) } else { response.body().size_hint().exact() };
    let (length, end) = match response.status() {
        StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED => (None, AnswerEnd::Length(0)),
        _ if is_head => (said().or(known.filter(|length| *length > 0)), AnswerEnd::Length(0)),
        _ => known.or_else(said).map_or((None, AnswerEnd::LastChunk), |length| (Some(length), AnswerEnd::Length(length))),
    };
    match (length, end) {
        (Some(length), _) => {
            out.put_slice(b"content-length: ");
            put_decimal(out, length);
            out.put_slice(b"\r\n\r\n");
        }
        (None, AnswerEnd::LastChunk) => out.put_slice(b"transfer-encoding: chunked\r\n\r\n"),
        (None, AnswerEnd::Length(_)) => out.put_slice(b"\r\n"),
    }
    end
}

/// What is at hand leaves in one write, and before anything is waited for. `false`: the body broke off, or is not as long as was said.
async fn put_body<T: Transport>(wire: &mut Wire<'_, T>, mut body: ResponseBody, mut end: AnswerEnd) -> io::Result<bool> {
    while end != AnswerEnd::Length(0) {
        if wire.is_full() {
            wire.flush().await?;
        }
        let frame = match poll_fn(|cx| Poll::Ready(Pin::new(&mut body).poll_frame(cx))).await {
            Poll::Ready(frame) => frame,
            Poll::Pending => {
                wire.flush().await?;
                body.frame().await
            }
        };
        let outbox = wire.parts().1;
        // Trailers are for those who ask for them with `TE`.
        match (frame.map(|frame| frame.map(|frame| frame.into_data().unwrap_or_default())), &mut end) {
            (Some(Ok(data)), _) if data.is_empty() => {}
            (Some(Ok(data)), AnswerEnd::Length(left)) if data.len() as u64 <= *left => {
                *left -= data.len() as u64;
                outbox.push(data);
            }
            (Some(Ok(data)), AnswerEnd::LastChunk) => {
                write!(outbox.room(), "{:x}\r\n", data.len())?;
                outbox.push(data);
                outbox.room().put_slice(b"\r\n");
            }
            (None, AnswerEnd::LastChunk) => {
                outbox.room().put_slice(b"0\r\n\r\n");
                break;
            }
            _ => return Ok(false),
        }
    }
    Ok(true)
}
