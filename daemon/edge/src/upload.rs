//! Taking in a request's body: never more than allowed, never slower than allowed.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderValue};
use http_body_util::BodyExt;
use hyper::body::Body;
use tokio::time::{Instant, timeout_at};

use crate::budget::{BodyBudget, HeldBytes};
use crate::command::Refusal;
use crate::limits::EdgeLimits;
use crate::meter::refused;
use crate::problem::{ApiProblem, Kind};

/// No more than this is set aside for a body before it has come.
const AHEAD_BYTES_MAX: usize = 256 << 10;

/// What the API needs of a body: hyper's own, or one in memory.
pub trait RequestBody: Body<Data = Bytes, Error: std::fmt::Display> + Send + Unpin + 'static {}

impl<B: Body<Data = Bytes, Error: std::fmt::Display> + Send + Unpin + 'static> RequestBody for B {}

/// A body that is all here.
#[derive(Debug)]
pub(crate) struct WholeUpload {
    pub(crate) bytes: Bytes,
    /// Its part of the memory for bodies; to be kept until nobody needs the bytes any more.
    pub(crate) held: HeldBytes,
}

/// The whole body. Refused as soon as it is known to be too large, by its `Content-Length`, without reading any of it; or when it finds no room while it comes.
pub(crate) async fn whole<B: RequestBody>(
    headers: &HeaderMap,
    mut body: B,
    bytes_max: u64,
    limits: &EdgeLimits,
    budget: &BodyBudget,
) -> Result<WholeUpload, ApiProblem> {
    check_coding(headers)?;
    let announced = announced(headers).or(body.size_hint().exact());
    check_length(announced, bytes_max)?;
    let mut held = budget.hold(0)?;
    let mut pace = UploadPace::start(limits);
    let Some(first) = next(&mut body, &mut pace).await? else { return Ok(WholeUpload { bytes: Bytes::new(), held }) };
    take_in(&mut held, first.len() as u64, bytes_max)?;
    // Over HTTP/2 a body may have no more bytes, and its stream still be open: whoever is answered then sees it reset.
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
        take_in(&mut held, (all.len() + bytes.len()) as u64, bytes_max)?;
        all.extend_from_slice(&bytes);
        more = next(&mut body, &mut pace).await?;
    }
    Ok(WholeUpload { bytes: all.freeze(), held })
}

/// 501 where the body would be taken as it was coded for the way (RFC 9112 section 6.1).
pub(crate) fn check_coding(headers: &HeaderMap) -> Result<(), ApiProblem> {
    let codings = headers.get_all(TRANSFER_ENCODING).iter().flat_map(|field| field.as_bytes().split(|byte| *byte == b','));
    let unknown = codings.map(<[u8]>::trim_ascii).find(|coding| !coding.is_empty() && !coding.eq_ignore_ascii_case(b"chunked"));
    unknown.map_or(Ok(()), |coding| Err(Kind::TransferCoding.because(format!("`{}` is not taken", coding.escape_ascii()))))
}

/// 413 where the length, so far as it is known, is more than allowed.
pub(crate) fn check_length(length: Option<u64>, bytes_max: u64) -> Result<(), ApiProblem> {
    if length.is_some_and(|length| length > bytes_max) { Err(too_large(bytes_max)) } else { Ok(()) }
}

/// Holds what has come so far. What was only announced takes no memory, and so no room from others.
fn take_in(held: &mut HeldBytes, so_far: u64, bytes_max: u64) -> Result<(), ApiProblem> {
    check_length(Some(so_far), bytes_max)?;
    held.hold(so_far)
}

/// The next bytes of the body; `None` at its end.
pub(crate) async fn next<B: RequestBody>(body: &mut B, pace: &mut UploadPace) -> Result<Option<Bytes>, ApiProblem> {
    loop {
        let frame = timeout_at(pace.deadline(), body.frame()).await.map_err(|_| too_slow())?;
        match frame.map(|frame| frame.map(hyper::body::Frame::into_data)) {
            None => return Ok(None),
            Some(Ok(Ok(bytes))) => {
                pace.took(bytes.len());
                return Ok(Some(bytes));
            }
            Some(Ok(Err(_trailers))) => {}
            Some(Err(error)) => return Err(ApiProblem::malformed(format!("the body broke off: {error}"))),
        }
    }
}

/// How late the next bytes may be.
#[derive(Debug)]
pub(crate) struct UploadPace {
    started: Instant,
    last: Instant,
    bytes: u64,
    idle: Duration,
    grace: Duration,
    /// Bytes a second; 0: only silences count.
    rate: u64,
}

impl UploadPace {
    pub(crate) fn start(limits: &EdgeLimits) -> Self {
        let now = Instant::now();
        Self { started: now, last: now, bytes: 0, idle: limits.body_idle, grace: limits.body_grace, rate: limits.body_rate }
    }

    /// For bodies that a client makes as it goes: only silences count.
    pub(crate) fn of_stream(limits: &EdgeLimits) -> Self {
        Self { rate: 0, ..Self::start(limits) }
    }

    /// The silence counts from now on.
    pub(crate) fn wait_anew(&mut self) {
        self.last = Instant::now();
    }

    fn took(&mut self, bytes: usize) {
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

/// The length that the header announces.
pub(crate) fn announced(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// 413 for the body of a batch.
pub(crate) fn batch_too_large(bytes_max: u64) -> ApiProblem {
    too_large(bytes_max).naming_limit("the batch", bytes_max, "split it, or raise `limits.batch_bytes_max`")
}

/// 413.
fn too_large(bytes_max: u64) -> ApiProblem {
    refused("body_bytes");
    ApiProblem::from(Refusal::ValueTooLarge { bytes_max })
}

fn too_slow() -> ApiProblem {
    refused("body_slow");
    let detail = "the body came too slowly (`body_idle`, `body_rate` of the listener's limits); nothing was applied";
    Kind::TooSlow.because(detail).with_field(CONNECTION, HeaderValue::from_static("close"))
}
