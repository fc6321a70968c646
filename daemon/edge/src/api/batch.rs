//! Batches: NDJSON in, NDJSON out. Lines run concurrently, results are sent in order, and a bad line does not affect the others.
//!
//! ```text
//!   body --> BatchLines --> a future per line, `batch_ahead` or more --> ResultQueue (in order, bounded) --> ResultStream --> response
//! ```
//!
//! A batch with a `Content-Length` is rejected at once if it is too long or there is no memory for it. Without one, the response has
//! already started when that is detected, so the last result reports the error.
//!
//! Each batch runs in its own task, so that lines are consumed even while the client reads no results: many clients send everything first.
//! Results are buffered up to a limit, at which such a client's batch ends. While no results arrive, for example because the replicas of
//! many keys are unreachable, the number of concurrent lines grows.
//!
//! Gets have a much higher limit than writes, so that the keys of other regions cost a batch one round trip and not several.
//!
//! Lines for the same key run in order. Each one sees the effects of the earlier ones, even if different replicas serve them, because it
//! carries their session token (E9).
//!
//! A batch with an `Idempotency-Key` is applied only once. Each write uses that key plus its line number, unless it has its own key.
//!
//! A result's `session` covers the whole batch up to that line, so the client should keep the last one.

mod large_value;
mod line;
mod lines;
mod results;
mod time_budget;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesOrdered, StreamExt};
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use isochrone_command::{IdempotencyKey, SessionToken};
use tokio::sync::oneshot;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep_until};

use self::large_value::LargeValue;
pub(super) use self::line::text_or_base64;
use isochrone_http::limits::EdgeLimits;
use isochrone_listener::meter::refused;

use self::line::{LineKey, LineRequest, LineResult, LineWorker, parse};
use self::lines::{BatchLine, BatchLines};
use self::results::ResultQueue;
use self::time_budget::TimeBudget;
use super::typed::check_no_content_encoding;
use super::{Api, RoutedRequest};
use crate::body::ResponseBody;
use crate::headers;
use crate::problem::{ApiProblem, Kind};
use crate::route::{NDJSON, OCTETS};
use crate::upload::{self, RequestBody};

/// The accepted content types. The last is the default of `curl -d`.
const TYPES: [&str; 6] =
    [NDJSON, "application/ndjson", "application/jsonl", "application/json", OCTETS, "application/x-www-form-urlencoded"];

/// The longest `Idempotency-Key` of a batch. It leaves space for a slash and a line number.
const KEY_CHARS_MAX: usize = IdempotencyKey::CHARS_MAX - 12;

/// After this long without a result, another `batch_ahead` lines may run concurrently.
const GROW_AFTER: Duration = Duration::from_millis(100);
/// One batch may use at most one eighth of the limit on requests in flight.
const CONCURRENCY_SHARE: usize = 8;
/// Its gets may use another quarter.
const GETS_SHARE: usize = 4;

impl Api {
    pub(super) fn batch<B: RequestBody>(&self, request: RoutedRequest, body: B) -> Result<Response<ResponseBody>, ApiProblem> {
        check_type(request.parts.headers.get(CONTENT_TYPE))?;
        let level = headers::level(&request.parts.headers, request.query.text("consistency")?)?;
        let idempotency_key = headers::idempotency_key(&request.parts.headers)?;
        if idempotency_key.as_ref().is_some_and(|key| key.as_str().len() > KEY_CHARS_MAX) {
            let why = "because each line's number is appended to it";
            return Err(ApiProblem::malformed(format!(
                "the `Idempotency-Key` of a batch may have at most {KEY_CHARS_MAX} characters, {why}"
            )));
        }
        check_no_content_encoding(&request.parts.headers)?;
        let limits = self.0.limits.clone();
        upload::check_coding(&request.parts.headers)?;
        let announced = upload::content_length(&request.parts.headers).or(body.size_hint().exact());
        if announced.is_some_and(|length| length > limits.batch_bytes) {
            return Err(upload::batch_too_large(limits.batch_bytes));
        }
        // Only the lines in flight and one more are in memory at a time. Check that this much is free now, but reserve it as it arrives.
        let budget = self.0.bodies.of(&request.identity);
        let mut memory = budget.hold(announced.unwrap_or(0).min(limits.batch_ahead_bytes as u64))?;
        memory.hold(0)?;
        let results = ResultQueue::new(usize::try_from(limits.batch_bytes).unwrap_or(usize::MAX), budget.hold(0)?);
        let batch = RunningBatch {
            worker: LineWorker {
                api: self.clone(),
                identity: request.identity,
                level,
                session: request.session,
                time_budget: TimeBudget::new(limits.request_time),
            },
            idempotency_key,
            lines: BatchLines::new(body, &limits, memory),
            concurrency: limits.batch_ahead,
            last_progress: Instant::now(),
            limits,
            in_flight: FuturesOrdered::new(),
            in_flight_bytes: 0,
            in_flight_gets: 0,
            unsent_bytes: Arc::default(),
            last_of_key: BTreeMap::new(),
            session: None,
            count: 0,
            is_ended: false,
        };
        let mut response =
            Response::new(ResponseBody::stream_with_end(results.stream(|results| tokio::spawn(batch.run(results)).abort_handle())));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson"));
        Ok(response)
    }
}

fn check_type(field: Option<&HeaderValue>) -> Result<(), ApiProblem> {
    let Some(field) = field else { return Ok(()) };
    let text = field.to_str().unwrap_or("");
    let essence = text.split(';').next().unwrap_or("").trim();
    if TYPES.iter().any(|own| own.eq_ignore_ascii_case(essence)) {
        return Ok(());
    }
    Err(Kind::UnsupportedMedia.because(format!("a batch must be `application/x-ndjson`, not `{}`", essence.escape_debug())))
}

/// A batch in progress.
struct RunningBatch<B> {
    worker: LineWorker,
    idempotency_key: Option<IdempotencyKey>,
    lines: BatchLines<B>,
    limits: EdgeLimits,
    in_flight: FuturesOrdered<BoxFuture<'static, FinishedLine>>,
    in_flight_bytes: usize,
    in_flight_gets: usize,
    /// The values of the results that wait for an earlier line.
    unsent_bytes: Arc<AtomicUsize>,
    /// For each key with a line in flight: the number of the latest such line, and a channel that signals its completion.
    last_of_key: BTreeMap<LineKey, (u64, oneshot::Receiver<Option<SessionToken>>)>,
    /// The session token that covers all results so far.
    session: Option<Arc<str>>,
    count: u64,
    is_ended: bool,
    /// The maximum number of lines in flight, apart from gets.
    concurrency: usize,
    /// When the last result arrived, or `concurrency` last grew.
    last_progress: Instant,
}

/// A completed line.
struct FinishedLine {
    result: LineResult,
    bytes: usize,
    number: u64,
    line_key: Option<LineKey>,
    is_get: bool,
}

impl<B: RequestBody> RunningBatch<B> {
    async fn run(mut self, results: ResultQueue) {
        let mut line = Vec::with_capacity(256);
        while let Some(mut result) = self.next_result(&results).await {
            line.clear();
            let counted = result.large.take().map(|value| self.worker.api.0.outgoing.count(&self.worker.identity, value));
            let large = counted.transpose().unwrap_or_else(|problem| {
                result.refuse(&problem);
                None
            });
            let large = large.map(LargeValue::new);
            put_result(&mut line, &result);
            match &large {
                Some(large) => large.begin(&mut line),
                None => line.push(b'\n'),
            }
            results.put(&line, large);
            // Yield to the thread's other connections, however fast the results arrive.
            consume_budget().await;
        }
        self.lines.discard_rest().await;
    }

    async fn next_result(&mut self, results: &ResultQueue) -> Option<LineResult> {
        loop {
            let (is_free, has_capacity) = (self.is_free(), results.has_capacity());
            let may_grow =
                !is_free && self.in_flight_writes() >= self.concurrency && self.concurrency < self.limits.requests / CONCURRENCY_SHARE;
            tokio::select! {
                biased;
                Some(done) = self.in_flight.next(), if !self.in_flight.is_empty() => return Some(self.finish(done)),
                line = self.lines.next(self.in_flight_bytes), if !self.is_ended && is_free && has_capacity => self.take(line),
                capacity = results.capacity(), if !self.is_ended && !has_capacity => if let Err(problem) = capacity {
                    self.take(Some(BatchLine::ReadFailed(problem)));
                },
                () = sleep_until(self.last_progress + GROW_AFTER), if !self.is_ended && may_grow => {
                    self.concurrency += self.limits.batch_ahead;
                    self.last_progress = Instant::now();
                }
                else => return None,
            }
        }
    }

    fn is_free(&self) -> bool {
        let has_memory = self.in_flight_bytes + self.unsent_bytes.load(Ordering::Relaxed) < self.limits.batch_ahead_bytes;
        let has_capacity = self.in_flight_writes() < self.concurrency && self.in_flight_gets < self.limits.requests / GETS_SHARE;
        self.in_flight.is_empty() || (has_memory && has_capacity)
    }

    fn in_flight_writes(&self) -> usize {
        self.in_flight.len() - self.in_flight_gets
    }

    fn take(&mut self, line: Option<BatchLine>) {
        let (bytes, parsed) = match line {
            None => return self.is_ended = true,
            Some(BatchLine::Text(text)) => (text.len(), parse(&text)),
            Some(BatchLine::TooLong) => (0, Err(too_long(self.limits.batch_line_bytes))),
            Some(BatchLine::ReadFailed(problem)) => {
                self.is_ended = true;
                (0, Err(problem))
            }
        };
        self.count += 1;
        let (bytes, parsed) = if self.count > self.limits.batch_lines as u64 {
            self.is_ended = true;
            (0, Err(too_many(self.limits.batch_lines)))
        } else {
            (bytes, parsed)
        };
        self.in_flight_bytes += bytes;
        let number = self.count;
        match parsed {
            Ok(request) => self.begin(request.within(self.idempotency_key.as_ref(), number), bytes, number),
            Err(problem) => {
                let done = FinishedLine { result: LineResult::refused("unknown", &problem), bytes, number, line_key: None, is_get: false };
                self.in_flight.push_back(std::future::ready(done).boxed());
            }
        }
    }

    fn begin(&mut self, request: LineRequest, bytes: usize, number: u64) {
        let line_key = request.line_key();
        let (end, ended) = oneshot::channel();
        let before = self.last_of_key.insert(line_key.clone(), (number, ended)).map(|(_, ended)| ended);
        self.worker.identity = self.worker.api.0.auth.refresh(&self.worker.identity);
        let worker = self.worker.clone();
        let is_get = request.is_get();
        self.in_flight_gets += usize::from(is_get);
        let unsent_bytes = Arc::clone(&self.unsent_bytes);
        let work = async move {
            let seen = match before {
                // An error means only that the previous line has finished and was dropped.
                Some(before) => before.await.ok().flatten(),
                None => None,
            };
            let result = worker.execute(request, seen.clone()).await;
            let own = result.session.as_ref().and_then(|text| SessionToken::new(Arc::clone(text)).ok());
            // There may be no later line that waits for this one.
            let _ = end.send(own.or(seen));
            unsent_bytes.fetch_add(result.value_bytes(), Ordering::Relaxed);
            FinishedLine { result, bytes, number, line_key: Some(line_key), is_get }
        };
        self.in_flight.push_back(work.boxed());
    }

    fn finish(&mut self, mut done: FinishedLine) -> LineResult {
        self.in_flight_bytes -= done.bytes;
        self.in_flight_gets -= usize::from(done.is_get);
        self.unsent_bytes.fetch_sub(done.result.value_bytes(), Ordering::Relaxed);
        (self.concurrency, self.last_progress) = (self.limits.batch_ahead, Instant::now());
        if let Some(line_key) = done.line_key
            && self.last_of_key.get(&line_key).is_some_and(|(number, _)| *number == done.number)
        {
            self.last_of_key.remove(&line_key);
        }
        if let Some(newer) = &done.result.session {
            let joined = self.session.as_ref().map(|held| self.worker.api.0.backend.join_sessions(held, newer));
            self.session = Some(joined.unwrap_or_else(|| Arc::clone(newer)));
        }
        done.result.session = self.session.clone();
        done.result
    }
}

fn put_result(chunk: &mut Vec<u8>, result: &LineResult) {
    let start = chunk.len();
    if let Err(error) = serde_json::to_writer(&mut *chunk, result) {
        chunk.truncate(start);
        let problem = Kind::Internal.because(format!("cannot serialize the result as JSON: {error}"));
        chunk.extend_from_slice(serde_json::json!({ "status": 500, "problem": problem.to_json() }).to_string().as_bytes());
    }
}

fn too_long(bytes_max: usize) -> ApiProblem {
    refused("batch_line_bytes");
    Kind::TooLarge.because(format!("a batch line may have at most {bytes_max} bytes"))
}

fn too_many(lines_max: usize) -> ApiProblem {
    refused("batch_lines");
    Kind::TooLarge.because(format!("a batch may have at most {lines_max} lines; this line and the following ones were not executed"))
}
