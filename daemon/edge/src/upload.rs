//! Reads request bodies, and enforces their size limit and minimum rate.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderValue};
use http_body_util::BodyExt;
use hyper::body::Body;
use isochrone_command::Refusal;
use isochrone_http::limits::EdgeLimits;
use isochrone_listener::meter::refused;
use tokio::time::{Instant, timeout_at};

use crate::budget::{BodyBudget, HeldBytes};
use crate::problem::{ApiProblem, Kind};

/// The most memory that is preallocated for a body before it arrives.
const AHEAD_BYTES_MAX: usize = 256 << 10;

/// A request body that the API can read.
pub trait RequestBody: Body<Data = Bytes, Error: std::fmt::Display> + Send + Unpin + 'static {}

impl<B: Body<Data = Bytes, Error: std::fmt::Display> + Send + Unpin + 'static> RequestBody for B {}

/// A completely received body.
#[derive(Debug)]
pub(crate) struct WholeUpload {
    pub(crate) bytes: Bytes,
    /// Its reservation in the memory budget. Keep it for as long as the bytes are in use.
    pub(crate) held: HeldBytes,
}

/// Reads the whole body. A `Content-Length` over the limit is rejected before anything is read. The read also fails if the body exceeds the
/// limit or the memory budget as it arrives.
pub(crate) async fn whole<B: RequestBody>(
    headers: &HeaderMap,
    mut body: B,
    bytes_max: u64,
    limits: &EdgeLimits,
    budget: &BodyBudget,
) -> Result<WholeUpload, ApiProblem> {
    check_coding(headers)?;
    let announced = content_length(headers).or(body.size_hint().exact());
    check_length(announced, bytes_max)?;
    let mut held = budget.hold(0)?;
    let mut pace = UploadPace::start(limits);
    let Some(first) = next(&mut body, &mut pace).await? else { return Ok(WholeUpload { bytes: Bytes::new(), held }) };
    reserve_or_reject(&mut held, first.len() as u64, bytes_max)?;
    // An HTTP/2 stream may still be open after its last byte. Responding before it ends would reset it, so this waits for the end.
    if body.is_end_stream() {
        return Ok(WholeUpload { bytes: first, held });
    }
    let mut more = next(&mut body, &mut pace).await?;
    if more.is_none() {
        return Ok(WholeUpload { bytes: first, held });
    }
    let mut all = BytesMut::with_capacity(announced.map_or(first.len() * 2, |length| (length as usize).min(AHEAD_BYTES_MAX)));
    all.extend_from_slice(&first);
    while let Some(bytes) = more {
        reserve_or_reject(&mut held, (all.len() + bytes.len()) as u64, bytes_max)?;
        all.extend_from_slice(&bytes);
        more = next(&mut body, &mut pace).await?;
    }
    Ok(WholeUpload { bytes: all.freeze(), held })
}

/// Returns a 501 for a transfer coding other than `chunked`, which would otherwise be stored undecoded (RFC 9112 section 6.1).
pub(crate) fn check_coding(headers: &HeaderMap) -> Result<(), ApiProblem> {
    let codings = headers.get_all(TRANSFER_ENCODING).iter().flat_map(|field| field.as_bytes().split(|byte| *byte == b','));
    let unknown = codings.map(<[u8]>::trim_ascii).find(|coding| !coding.is_empty() && !coding.eq_ignore_ascii_case(b"chunked"));
    unknown.map_or(Ok(()), |coding| {
        Err(Kind::TransferCoding.because(format!("the transfer coding `{}` is not supported", coding.escape_ascii())))
    })
}

/// Returns a 413 if the length is known and exceeds the limit.
pub(crate) fn check_length(length: Option<u64>, bytes_max: u64) -> Result<(), ApiProblem> {
    if length.is_some_and(|length| length > bytes_max) { Err(too_large(bytes_max)) } else { Ok(()) }
}

/// Reserves memory for the bytes received so far. A declared length reserves nothing, so it cannot starve other clients.
fn reserve_or_reject(held: &mut HeldBytes, so_far: u64, bytes_max: u64) -> Result<(), ApiProblem> {
    check_length(Some(so_far), bytes_max)?;
    held.hold(so_far)
}

/// The next bytes of the body, or `None` at its end.
pub(crate) async fn next<B: RequestBody>(body: &mut B, pace: &mut UploadPace) -> Result<Option<Bytes>, ApiProblem> {
    loop {
        let frame = timeout_at(pace.deadline(), body.frame()).await.map_err(|_| too_slow())?;
        match frame.map(|frame| frame.map(hyper::body::Frame::into_data)) {
            None => return Ok(None),
            Some(Ok(Ok(bytes))) => {
                pace.record_received(bytes.len());
                return Ok(Some(bytes));
            }
            Some(Ok(Err(_trailers))) => {}
            Some(Err(error)) => return Err(ApiProblem::malformed(format!("the body is incomplete: {error}"))),
        }
    }
}

/// Computes the deadline for a body's next bytes.
#[derive(Debug)]
pub(crate) struct UploadPace {
    started: Instant,
    last: Instant,
    bytes: u64,
    idle: Duration,
    grace: Duration,
    /// The minimum rate in bytes per second. With 0, only the idle timeout applies.
    rate: u64,
}

impl UploadPace {
    pub(crate) fn start(limits: &EdgeLimits) -> Self {
        let now = Instant::now();
        Self { started: now, last: now, bytes: 0, idle: limits.body_idle, grace: limits.body_grace, rate: limits.body_rate }
    }

    /// For a body that the client generates as it goes. Only the idle timeout applies.
    pub(crate) fn of_stream(limits: &EdgeLimits) -> Self {
        Self { rate: 0, ..Self::start(limits) }
    }

    /// Restarts the idle timeout.
    pub(crate) fn restart_idle_timeout(&mut self) {
        self.last = Instant::now();
    }

    fn record_received(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        self.last = Instant::now();
    }

    fn deadline(&self) -> Instant {
        let silent = self.last + self.idle;
        match (self.bytes.saturating_mul(1000)).checked_div(self.rate) {
            Some(earned_ms) => silent.min(self.started + self.grace + Duration::from_millis(earned_ms)),
            None => silent,
        }
    }
}

/// The value of `Content-Length`.
pub(crate) fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// 413 for the body of a batch.
pub(crate) fn batch_too_large(bytes_max: u64) -> ApiProblem {
    too_large(bytes_max).with_body_limit("the batch", bytes_max, "split it, or raise `limits.batch_bytes_max`")
}

/// The 413 for a value.
fn too_large(bytes_max: u64) -> ApiProblem {
    refused("body_bytes");
    ApiProblem::from(Refusal::ValueTooLarge { bytes_max })
}

fn too_slow() -> ApiProblem {
    refused("body_slow");
    let detail = "the request body paused for longer than `http.body_timeout`, or arrived below the minimum rate; nothing was applied";
    Kind::TooSlow.because(detail).with_header(CONNECTION, HeaderValue::from_static("close"))
}
