//! Batches: NDJSON in, NDJSON out. Lines are worked on side by side, answers go out in order, and one bad line fails alone.
//!
//! ```text
//!   body --> Lines --> one future a line, `batch_ahead` or more --> Answers in order ═ bounded ═ AnswerStream --> body of the response
//! ```
//!
//! A batch whose length is announced is refused at once where it is too long or finds no room. Where it is not, the answers have begun by then,
//! so the last line's answer says it.
//!
//! A task of its own works on a batch, so that lines are taken while their client reads no answers: many a one sends everything first. Answers wait up to a bound, and for such a
//! client the batch ends there. Where answers stay away, as when the replicas of many keys can't be reached, more and more lines are worked on at a time.
//!
//! Lines for one key run one after the other, and each sees what those before it did, also where the backend's answers come from several replicas: it is asked with their session token (E9).
//!
//! A batch that carries an `Idempotency-Key` is applied once as well: its writes have that key with their line's number, unless they name one of their own.
//!
//! An answer's `session` stands for the whole batch up to it, so that the last one's is the one to keep.

mod answers;
mod large;
mod line;
mod lines;
mod patience;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesOrdered, StreamExt};
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use tokio::sync::oneshot;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep_until};

use self::answers::BatchAnswers;
use self::large::LargeValue;
pub(super) use self::line::text_or_base64;
use self::line::{LineAnswer, LineKey, LineRequest, LineWorker, parse};
use self::lines::{BatchLine, BatchLines};
use self::patience::BatchPatience;
use super::typed::check_uncoded;
use super::{Api, RoutedRequest};
use crate::body::ResponseBody;
use crate::command::IdempotencyKey;
use crate::fields;
use crate::limits::EdgeLimits;
use crate::meter::refused;
use crate::problem::{ApiProblem, Kind};
use crate::session::SessionToken;
use crate::upload::{self, RequestBody};

/// The last is what `curl -d` calls whatever it sends.
const TYPES: [&str; 5] =
    ["application/x-ndjson", "application/ndjson", "application/jsonl", "application/json", "application/x-www-form-urlencoded"];

/// The longest `Idempotency-Key` of a batch: a slash and a line's number follow on it.
const KEY_CHARS_MAX: usize = IdempotencyKey::CHARS_MAX - 12;

/// When no answer has come for so long, as many lines more are worked on at a time.
const WIDER_AFTER: Duration = Duration::from_millis(100);
/// No batch has more lines worked on at a time than this part of all that may be: one in 8.
const WIDTH_SHARE: usize = 8;

impl Api {
    pub(super) fn batch<B: RequestBody>(&self, asked: RoutedRequest, body: B) -> Result<Response<ResponseBody>, ApiProblem> {
        check_type(asked.parts.headers.get(CONTENT_TYPE))?;
        let level = fields::level(&asked.parts.headers, asked.query.text("consistency")?)?;
        let idempotency_key = fields::idempotency_key(&asked.parts.headers)?;
        if idempotency_key.as_ref().is_some_and(|key| key.as_str().len() > KEY_CHARS_MAX) {
            let why = "since each line's number is added to it";
            return Err(ApiProblem::malformed(format!("the `Idempotency-Key` of a batch has at most {KEY_CHARS_MAX} characters, {why}")));
        }
        check_uncoded(&asked.parts.headers)?;
        let limits = self.0.limits.clone();
        upload::check_coding(&asked.parts.headers)?;
        let announced = upload::announced(&asked.parts.headers).or(body.size_hint().exact());
        if announced.is_some_and(|length| length > limits.batch_bytes) {
            return Err(upload::batch_too_large(limits.batch_bytes));
        }
        // No more of a batch is in memory at a time than what is worked on and one line. There must be room for that now; it is taken as it comes.
        let budget = self.0.bodies.of(&asked.identity);
        let mut memory = budget.hold(announced.unwrap_or(0).min(limits.batch_ahead_bytes as u64))?;
        memory.hold(0)?;
        let answers = BatchAnswers::new(usize::try_from(limits.batch_bytes).unwrap_or(usize::MAX), budget.hold(0)?);
        let batch = RunningBatch {
            worker: LineWorker {
                api: self.clone(),
                identity: asked.identity,
                level,
                session: asked.session,
                patience: BatchPatience::new(limits.request_time),
            },
            idempotency_key,
            lines: BatchLines::new(body, &limits, memory),
            width: limits.batch_ahead,
            answered: Instant::now(),
            limits,
            ahead: FuturesOrdered::new(),
            ahead_bytes: 0,
            last_of_key: BTreeMap::new(),
            session: None,
            count: 0,
            is_ended: false,
        };
        let mut response =
            Response::new(ResponseBody::stream_with_end(answers.stream(|answers| tokio::spawn(batch.run(answers)).abort_handle())));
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
    Err(Kind::UnsupportedMedia.because(format!("a batch is `application/x-ndjson`, not `{}`", essence.escape_debug())))
}

/// A batch that is being worked on.
struct RunningBatch<B> {
    worker: LineWorker,
    idempotency_key: Option<IdempotencyKey>,
    lines: BatchLines<B>,
    limits: EdgeLimits,
    ahead: FuturesOrdered<BoxFuture<'static, AnsweredLine>>,
    ahead_bytes: usize,
    /// For each key that a line ahead is about: the newest such line's number, and its end.
    last_of_key: BTreeMap<LineKey, (u64, oneshot::Receiver<Option<SessionToken>>)>,
    /// What the answers given so far stand for.
    session: Option<Arc<str>>,
    count: u64,
    is_ended: bool,
    /// So many lines are worked on at a time.
    width: usize,
    /// When the last answer came, or `width` grew.
    answered: Instant,
}

/// A line that has been answered.
struct AnsweredLine {
    answer: LineAnswer,
    bytes: usize,
    number: u64,
    place: Option<LineKey>,
}

impl<B: RequestBody> RunningBatch<B> {
    async fn run(mut self, answers: BatchAnswers) {
        let mut line = Vec::with_capacity(256);
        while let Some(mut answer) = self.next_answer(&answers).await {
            line.clear();
            let counted = answer.large.take().map(|value| self.worker.api.0.outgoing.count(&self.worker.identity, value));
            let large = counted.transpose().unwrap_or_else(|problem| {
                answer.refuse(&problem);
                None
            });
            let large = large.map(LargeValue::new);
            put_answer(&mut line, &answer);
            match &large {
                Some(large) => large.begin(&mut line),
                None => line.push(b'\n'),
            }
            answers.put(&line, large);
            // Other connections of the thread have their turn, however fast the answers come.
            consume_budget().await;
        }
        self.lines.read_away().await;
    }

    async fn next_answer(&mut self, answers: &BatchAnswers) -> Option<LineAnswer> {
        loop {
            let (is_free, has_room) = (self.is_free(), answers.has_room());
            let may_widen = !is_free && self.ahead.len() >= self.width && self.width < self.limits.requests / WIDTH_SHARE;
            tokio::select! {
                biased;
                Some(done) = self.ahead.next(), if !self.ahead.is_empty() => return Some(self.finish(done)),
                line = self.lines.next(self.ahead_bytes), if !self.is_ended && is_free && has_room => self.take(line),
                room = answers.room(), if !self.is_ended && !has_room => if let Err(problem) = room {
                    self.take(Some(BatchLine::Broken(problem)));
                },
                () = sleep_until(self.answered + WIDER_AFTER), if !self.is_ended && may_widen => {
                    self.width += self.limits.batch_ahead;
                    self.answered = Instant::now();
                }
                else => return None,
            }
        }
    }

    fn is_free(&self) -> bool {
        self.ahead.is_empty() || (self.ahead.len() < self.width && self.ahead_bytes < self.limits.batch_ahead_bytes)
    }

    fn take(&mut self, line: Option<BatchLine>) {
        let (bytes, parsed) = match line {
            None => return self.is_ended = true,
            Some(BatchLine::Text(text)) => (text.len(), parse(&text)),
            Some(BatchLine::TooLong) => (0, Err(too_long(self.limits.batch_line_bytes))),
            Some(BatchLine::Broken(problem)) => {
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
        self.ahead_bytes += bytes;
        let number = self.count;
        match parsed {
            Ok(request) => self.begin(request.within(self.idempotency_key.as_ref(), number), bytes, number),
            Err(problem) => {
                let done = AnsweredLine { answer: LineAnswer::refused("unknown", &problem), bytes, number, place: None };
                self.ahead.push_back(std::future::ready(done).boxed());
            }
        }
    }

    fn begin(&mut self, request: LineRequest, bytes: usize, number: u64) {
        let place = request.place();
        let (end, ended) = oneshot::channel();
        let before = self.last_of_key.insert(place.clone(), (number, ended)).map(|(_, ended)| ended);
        self.worker.identity = self.worker.api.0.auth.renewed(&self.worker.identity);
        let worker = self.worker.clone();
        let work = async move {
            let seen = match before {
                // An error only says that the line before is done and dropped.
                Some(before) => before.await.ok().flatten(),
                None => None,
            };
            let answer = worker.answer(request, seen.clone()).await;
            let own = answer.session.as_ref().and_then(|text| SessionToken::new(Arc::clone(text)).ok());
            // Nobody may wait for it.
            let _ = end.send(own.or(seen));
            AnsweredLine { answer, bytes, number, place: Some(place) }
        };
        self.ahead.push_back(work.boxed());
    }

    fn finish(&mut self, mut done: AnsweredLine) -> LineAnswer {
        self.ahead_bytes -= done.bytes;
        (self.width, self.answered) = (self.limits.batch_ahead, Instant::now());
        if let Some(place) = done.place
            && self.last_of_key.get(&place).is_some_and(|(number, _)| *number == done.number)
        {
            self.last_of_key.remove(&place);
        }
        if let Some(newer) = &done.answer.session {
            let joined = self.session.as_ref().map(|held| self.worker.api.0.backend.join_sessions(held, newer));
            self.session = Some(joined.unwrap_or_else(|| Arc::clone(newer)));
        }
        done.answer.session = self.session.clone();
        done.answer
    }
}

fn put_answer(chunk: &mut Vec<u8>, answer: &LineAnswer) {
    let start = chunk.len();
    if let Err(error) = serde_json::to_writer(&mut *chunk, answer) {
        chunk.truncate(start);
        let problem = Kind::Internal.because(format!("the answer is no JSON: {error}"));
        chunk.extend_from_slice(serde_json::json!({ "status": 500, "problem": problem.to_json() }).to_string().as_bytes());
    }
}

fn too_long(bytes_max: usize) -> ApiProblem {
    refused("batch_line_bytes");
    Kind::TooLarge.because(format!("a line of a batch has at most {bytes_max} bytes"))
}

fn too_many(lines_max: usize) -> ApiProblem {
    refused("batch_lines");
    Kind::TooLarge.because(format!("a batch has at most {lines_max} lines; this one and those after it were not carried out"))
}
