//! Compresses a response that has no compressed copy, while it streams. Whatever the origin has sent is flushed as soon as it pauses.

use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::ACCEPT_ENCODING;
use http::{HeaderMap, Method, StatusCode, response};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};

use crate::body::{BodyError, ResponseBody};
use crate::cache::{Cache, Encoding, Reservation, describe, has_compressible_type, vary_by_encoding, would_origin_compress};
use crate::pipeline::esi::is_template;
use crate::route::RoutedRequest;

/// A shorter body fits into one packet anyway.
const LENGTH_MIN: u64 = 1400;
/// After this much input the output is flushed, and other connections of the thread get their turn.
const BATCH_BYTES: usize = 128 << 10;

/// Compresses a body if the route, the response and the client allow it, and there is memory for an encoder. Adjusts the head to match.
/// An ESI template is left alone, because the page is compressed after it is assembled.
pub(in crate::pipeline) fn compress_stream(
    request: &RoutedRequest,
    cache: &Cache,
    head: &mut response::Parts,
    body: ResponseBody,
) -> ResponseBody {
    let has_body = request.head.method != Method::HEAD && !head.status.is_informational() && head.status != StatusCode::PARTIAL_CONTENT;
    let is_long = body.size_hint().exact().is_none_or(|length| length >= LENGTH_MIN);
    if !request.policy.is_compressed || !has_body || !is_long || is_template(&head.extensions) {
        return body;
    }
    let requested_identity = || request.head.headers.get(ACCEPT_ENCODING).is_some_and(|sent| sent == "identity");
    let is_wanted = has_compressible_type(&head.headers) || would_origin_compress(&head.headers) && requested_identity();
    if !is_wanted {
        return body;
    }
    vary_by_encoding(&mut head.headers);
    // gzip has the smallest encoder, and nearly every client accepts it.
    let accepted = request.accepted_encodings();
    let Some(encoding) = Encoding::ALL.into_iter().rev().find(|encoding| accepted.has(*encoding)) else { return body };
    let Some(memory) = cache.reserve(if encoding == Encoding::Gzip { 384 << 10 } else { 1 << 20 }) else { return body };
    let Some(encoder) = Encoder::new(encoding) else { return body };
    describe(&mut head.headers, encoding);
    CompressedBody { body, encoder: Some((Box::new(encoder), memory)), unflushed: 0, must_yield: false, trailers: None }.boxed_unsync()
}

enum Encoder {
    Gzip(flate2::write::GzEncoder<Vec<u8>>),
    Zstd(zstd::stream::write::Encoder<'static, Vec<u8>>),
    Brotli(Box<brotli::CompressorWriter<Vec<u8>>>),
}

impl Encoder {
    /// Fast levels and windows of at most 128 KiB, because this runs on a serving thread for every such response.
    fn new(encoding: Encoding) -> Option<Self> {
        Some(match encoding {
            Encoding::Gzip => Self::Gzip(flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::new(4))),
            Encoding::Brotli => Self::Brotli(Box::new(brotli::CompressorWriter::new(Vec::new(), 4096, 2, 17))),
            Encoding::Zstd => {
                let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), 1).ok()?;
                encoder.window_log(17).ok()?;
                Self::Zstd(encoder)
            }
        })
    }

    fn writer(&mut self) -> &mut dyn Write {
        match self {
            Self::Gzip(encoder) => encoder,
            Self::Zstd(encoder) => encoder,
            Self::Brotli(encoder) => encoder,
        }
    }

    /// The output for all input so far.
    fn flush(&mut self) -> std::io::Result<Vec<u8>> {
        self.writer().flush()?;
        Ok(std::mem::take(match self {
            Self::Gzip(encoder) => encoder.get_mut(),
            Self::Zstd(encoder) => encoder.get_mut(),
            Self::Brotli(encoder) => encoder.get_mut(),
        }))
    }

    fn finish(self) -> std::io::Result<Vec<u8>> {
        match self {
            Self::Gzip(encoder) => encoder.finish(),
            Self::Zstd(encoder) => encoder.finish(),
            Self::Brotli(encoder) => Ok(encoder.into_inner()),
        }
    }
}

struct CompressedBody {
    body: ResponseBody,
    /// `None` once the input has ended.
    encoder: Option<(Box<Encoder>, Reservation)>,
    unflushed: usize,
    must_yield: bool,
    trailers: Option<HeaderMap>,
}

impl CompressedBody {
    /// Compresses what is there without waiting. `Ready(None)` never comes from here.
    fn poll_output(&mut self, cx: &mut Context<'_>) -> Poll<Result<Vec<u8>, BodyError>> {
        let failed = |error: std::io::Error| BodyError::Store(format!("compression failed: {error}"));
        while let Some((encoder, _)) = &mut self.encoder {
            self.must_yield = self.unflushed >= BATCH_BYTES;
            let polled = if self.must_yield { Poll::Pending } else { Pin::new(&mut self.body).poll_frame(cx) };
            match polled.map(|frame| frame.transpose().map(|frame| frame.map(Frame::into_data))) {
                Poll::Pending if self.unflushed == 0 => return Poll::Pending,
                Poll::Pending => {
                    self.unflushed = 0;
                    return Poll::Ready(encoder.flush().map_err(failed));
                }
                Poll::Ready(Ok(Some(Ok(data)))) => {
                    self.unflushed += data.len();
                    encoder.writer().write_all(&data).map_err(failed)?;
                }
                Poll::Ready(end) => {
                    self.trailers = end?.and_then(|frame| frame.err()?.into_trailers().ok());
                    break;
                }
            }
        }
        Poll::Ready(self.encoder.take().map_or(Ok(Vec::new()), |(encoder, _)| encoder.finish().map_err(failed)))
    }
}

impl Body for CompressedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.encoder.is_none() {
            return Poll::Ready(self.trailers.take().map(|trailers| Ok(Frame::trailers(trailers))));
        }
        if std::mem::take(&mut self.must_yield) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.poll_output(cx).map(|output| Some(output.map(|bytes| Frame::data(bytes.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.encoder.is_none() && self.trailers.is_none()
    }
}
