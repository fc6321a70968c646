//! Puts a template's text and its fragments in order, while later fragments are already being fetched.

use std::collections::VecDeque;
use std::io::Write;
use std::sync::Arc;

use bytes::Bytes;
use flate2::write::GzDecoder;
use futures_util::stream::{self, StreamExt};
use http::HeaderValue;
use http_body_util::BodyExt;
use tokio::task::JoinHandle;

use super::error::{EsiCause, EsiError};
use super::include::{Fragment, Includer};
use super::parser::{IncludeTag, Parser, Segment};
use crate::body::ResponseBody;

/// The most fragments of one template that are being fetched or wait for their turn.
const PARALLEL_MAX: usize = 16;
/// While a fragment is awaited, the template is read ahead until this much text is queued.
const READ_AHEAD_BYTES: usize = 256 << 10;
/// What a queued piece of text costs besides its bytes.
const PIECE_OVERHEAD_BYTES: usize = 64;
/// Compressed input is decoded in steps of this size, each of which gives at most 1 MiB.
const DECODE_STEP_BYTES: usize = 1 << 10;

/// A body without its content encoding. Some origins compress whatever the request says.
pub(super) struct DecodedBody {
    body: ResponseBody,
    encoding: Option<HeaderValue>,
    gzip: Option<Box<GzDecoder<Vec<u8>>>>,
    undecoded: Bytes,
}

impl DecodedBody {
    pub(super) fn new(body: ResponseBody, encoding: Option<HeaderValue>) -> Self {
        Self { body, encoding: encoding.filter(|encoding| encoding != "identity"), gzip: None, undecoded: Bytes::new() }
    }

    pub(super) fn into_stream(self) -> Fragment {
        stream::try_unfold(self, |mut body| async move { Ok(body.read().await?.map(|piece| (piece, body))) }).boxed()
    }

    /// The next bytes, which may be none. `None` at the end. It is safe to cancel.
    async fn read(&mut self) -> Result<Option<Bytes>, EsiError> {
        if self.undecoded.is_empty() {
            let Some(frame) = self.body.frame().await else {
                return Ok(self.gzip.take().map(|gzip| gzip.finish()).transpose().map_err(|_| EsiCause::Encoding)?.map(Bytes::from));
            };
            self.undecoded = frame?.into_data().unwrap_or_default();
        }
        let Some(encoding) = &self.encoding else { return Ok(Some(std::mem::take(&mut self.undecoded))) };
        if encoding != "gzip" {
            return Err(EsiCause::Encoding.into());
        }
        let gzip = self.gzip.get_or_insert_with(|| Box::new(GzDecoder::new(Vec::new())));
        let step = self.undecoded.split_to(self.undecoded.len().min(DECODE_STEP_BYTES));
        gzip.write_all(&step).and_then(|()| gzip.flush()).map_err(|_| EsiCause::Encoding)?;
        Ok(Some(std::mem::take(gzip.get_mut()).into()))
    }
}

/// A fetch that is cancelled when its page is dropped.
struct FragmentTask(JoinHandle<Result<Fragment, EsiError>>);

impl Drop for FragmentTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// One template on its way to becoming a page or a fragment.
pub(super) struct Assembly {
    includer: Arc<Includer>,
    /// `None` once it has ended.
    template: Option<DecodedBody>,
    parser: Parser,
    /// The fragment that is being sent.
    current: Option<Fragment>,
    /// The output after that, in order. `None` stands for the next fragment in `running`.
    queue: VecDeque<Option<Bytes>>,
    queued_bytes: usize,
    running: VecDeque<FragmentTask>,
    /// The includes that follow those in `running`.
    waiting: VecDeque<IncludeTag>,
}

impl Assembly {
    pub(super) fn new(includer: Arc<Includer>, template: ResponseBody, encoding: Option<HeaderValue>) -> Self {
        Self {
            includer,
            template: Some(DecodedBody::new(template, encoding)),
            parser: Parser::default(),
            current: None,
            queue: VecDeque::new(),
            queued_bytes: 0,
            running: VecDeque::new(),
            waiting: VecDeque::new(),
        }
    }

    pub(super) fn into_stream(self) -> Fragment {
        stream::try_unfold(self, |mut assembly| async move { Ok(assembly.next().await?.map(|piece| (piece, assembly))) }).boxed()
    }

    /// The next piece, which is never empty. `None` at the end. It is safe to cancel.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, EsiError> {
        loop {
            while self.running.len() < PARALLEL_MAX
                && let Some(tag) = self.waiting.pop_front()
            {
                self.running.push_back(FragmentTask(tokio::spawn(self.includer.clone().include(tag))));
            }
            while let Some(fragment) = &mut self.current {
                match fragment.next().await.transpose()? {
                    Some(piece) if piece.is_empty() => {}
                    Some(piece) => return Ok(Some(piece)),
                    None => self.current = None,
                }
            }
            if let Some(text) = self.queue.pop_front_if(|piece| piece.is_some()).flatten() {
                self.queued_bytes -= text.len() + PIECE_OVERHEAD_BYTES;
                return Ok(Some(text));
            }
            let task = self.running.front_mut();
            let may_read_ahead = self.queued_bytes < READ_AHEAD_BYTES && self.waiting.len() < PARALLEL_MAX;
            let template = if may_read_ahead { self.template.as_mut() } else { None };
            tokio::select! {
                biased;
                Some(fragment) = async { Some((&mut task?.0).await) } => {
                    self.running.pop_front();
                    self.queue.pop_front();
                    self.current = Some(fragment.map_err(|_| EsiCause::Body)??);
                }
                Some(piece) = async { Some(template?.read().await) } => self.parse(piece?)?,
                else => return Ok(None),
            }
        }
    }

    fn parse(&mut self, piece: Option<Bytes>) -> Result<(), EsiError> {
        self.template.take_if(|_| piece.is_none());
        for segment in self.parser.feed(piece.unwrap_or_default(), self.template.is_none()) {
            match segment {
                Segment::Text(text) => {
                    self.queued_bytes += text.len() + PIECE_OVERHEAD_BYTES;
                    self.queue.push_back(Some(text));
                }
                Segment::Include(tag) => match self.includer.count_include() {
                    Ok(()) => {
                        self.waiting.push_back(tag);
                        self.queue.push_back(None);
                    }
                    Err(cause) => self.includer.tolerate(cause.into())?,
                },
                Segment::Invalid(error) => self.includer.tolerate(error)?,
            }
        }
        Ok(())
    }
}
