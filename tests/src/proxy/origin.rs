//! The origin server. It speaks HTTP/1.1 and logs every request with its response.

use std::fmt;
use std::io::{self, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use isochrone_ident::lock;
use isochrone_node::WallClock;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};

use super::content::Content;
use super::http1::{BodyReader, read_head, render_head};
use super::message::{FETCH_ID, Headers, REQUEST_ID, RequestHead};
use super::resource::{Condition, Framing, Kind, Reply, Resource, State};

/// The reason phrase of every response.
pub(super) const REASON: &str = "Test Reason";

/// A point in a run. `order` sorts events that the clock cannot tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Moment {
    order: usize,
    /// Since the Unix epoch.
    pub(super) time: Duration,
}

/// A request that reached the origin, and its response.
#[derive(Debug, Clone)]
pub(super) struct Fetch {
    pub(super) id: usize,
    pub(super) resource: usize,
    /// The client request that caused it.
    pub(super) cause: Option<usize>,
    pub(super) upstream: usize,
    pub(super) arrived: Moment,
    pub(super) request: RequestHead,
    pub(super) upload: Vec<u8>,
    /// The NTLM credentials that an earlier request sent over the same connection.
    pub(super) connection_login: Option<String>,
    pub(super) state: State,
    pub(super) reply: Reply,
}

impl Fetch {
    /// Whether the origin closes the connection in the middle of the body.
    pub(super) fn is_cut_short(&self) -> bool {
        self.state.condition == Condition::Dying && self.request.method == "GET" && !self.reply.range.is_empty()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.reply.status == 503 || self.is_cut_short()
    }
}

impl fmt::Display for Fetch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, upstream, request, reply, .. } = self;
        let end = if self.is_cut_short() { ", cut short" } else { "" };
        write!(f, "fetch {id} at upstream {upstream}: {request}\n  -> {}{end}{}", reply.status, reply.headers)
    }
}

/// The state that all upstreams share.
pub(super) struct Origin {
    pub(super) resources: Vec<Resource>,
    states: Mutex<Vec<State>>,
    fetches: Mutex<Vec<Fetch>>,
    wall: WallClock,
    events: AtomicUsize,
    body_bytes: AtomicUsize,
}

impl Origin {
    pub(super) fn new(resources: Vec<Resource>, wall: WallClock) -> Arc<Self> {
        let states = Mutex::new(vec![State::default(); resources.len()]);
        Arc::new(Self { resources, states, fetches: Mutex::default(), wall, events: 0.into(), body_bytes: 0.into() })
    }

    pub(super) fn now(&self) -> Moment {
        Moment { order: self.events.fetch_add(1, Ordering::Relaxed), time: Duration::from_micros((self.wall)().0) }
    }

    pub(super) fn state(&self, resource: usize) -> State {
        lock(&self.states)[resource]
    }

    /// Publishes a new version of a resource.
    pub(super) fn change(&self, resource: usize, condition: Condition) {
        let state = &mut lock(&self.states)[resource];
        *state = State { version: state.version + 1, condition, ..*state };
    }

    /// The body bytes that all upstreams have written so far.
    pub(super) fn body_bytes(&self) -> usize {
        self.body_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn fetches(&self) -> Vec<Fetch> {
        lock(&self.fetches).clone()
    }

    /// The replies for a resource so far.
    pub(super) fn replies<T>(&self, resource: usize, select: impl Fn(&Fetch) -> Option<T>) -> Vec<T> {
        lock(&self.fetches).iter().filter(|fetch| fetch.resource == resource).filter_map(select).collect()
    }

    /// Serves one connection until either side closes it.
    pub(super) async fn serve(self: Arc<Self>, upstream: usize, io: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
        let (mut io, mut login) = (BufReader::new(io), None);
        loop {
            let ([method, target, _], headers) = read_head(&mut io).await?;
            let (mut body, mut upload) = (BodyReader::of(&headers).unwrap_or(BodyReader::Length(0)), Vec::new());
            while let Some(bytes) = body.next(&mut io).await? {
                upload.extend_from_slice(&bytes);
            }
            if method == "OPTIONS" {
                io.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
                continue;
            }
            let fetch = self.handle(RequestHead { method, target, headers }, upload, upstream, login.clone())?;
            login = fetch.request.headers.get("Authorization").filter(|value| value.starts_with("NTLM")).map(str::to_owned).or(login);
            if let Some(time) = self.resources[fetch.resource].poll_time_of(&fetch.request) {
                tokio::time::sleep(time).await;
                return io.shutdown().await;
            }
            if fetch.state.condition == Condition::Restarting || !self.send(&fetch, &mut io).await? {
                return io.shutdown().await;
            }
        }
    }

    fn handle(&self, request: RequestHead, upload: Vec<u8>, upstream: usize, connection_login: Option<String>) -> io::Result<Fetch> {
        let resource = Resource::id_in(request.path()).and_then(|id| self.resources.get(id)).ok_or(io::ErrorKind::NotFound)?;
        let state = self.state(resource.id);
        let mut reply = resource.respond(&request, state, upstream);
        if !request.is_read() && reply.status == 204 {
            self.change(resource.id, state.condition);
        }
        lock(&self.states)[resource.id].is_ticket_used = resource.kind == Kind::Ticket;
        let mut fetches = lock(&self.fetches);
        let (id, cause) = (fetches.len(), request.headers.get(REQUEST_ID).and_then(|id| id.parse().ok()));
        if reply.status != 304 || !resource.sends_bare_304 {
            reply.headers.add(FETCH_ID, id);
        }
        let fetch =
            Fetch { id, resource: resource.id, cause, upstream, arrived: self.now(), request, upload, connection_login, state, reply };
        fetches.push(fetch.clone());
        Ok(fetch)
    }

    /// Writes the response. Returns whether the connection stays open.
    async fn send(&self, fetch: &Fetch, io: &mut (impl AsyncWrite + Unpin)) -> io::Result<bool> {
        let (resource, reply) = (&self.resources[fetch.resource], &fetch.reply);
        if resource.sends_early_hints && reply.status == 200 {
            io.write_all(b"HTTP/1.1 103 Early Hints\r\nLink: </style.css>; rel=preload\r\n\r\n").await?;
        }
        if !resource.delay.is_zero() {
            tokio::time::sleep(resource.delay).await;
        }
        let chunks = reply.content.as_ref().map(|content| body_of(reply, content)).unwrap_or_default();
        let length = chunks.iter().map(Bytes::len).sum::<usize>();
        let framing = match resource.framing {
            _ if length == 0 => Framing::Length,
            // Nobody could tell that such a body was cut short.
            Framing::UntilClose if fetch.is_cut_short() => Framing::Chunked,
            framing => framing,
        };
        let mut headers = reply.headers.clone();
        headers.add("Date", httpdate::fmt_http_date(UNIX_EPOCH + self.now().time));
        match reply.status {
            204 if reply.content.is_some() => headers.add("Content-Length", resource.length),
            204 | 304 => {}
            _ => add_framing_headers(framing, length, &mut headers),
        }
        io.write_all(&render_head(&format!("HTTP/1.1 {} {REASON}", reply.status), &headers)).await?;
        if fetch.request.method == "HEAD" {
            return Ok(framing != Framing::UntilClose);
        }
        let is_chunked = matches!(framing, Framing::Chunked | Framing::LengthBesideChunks);
        let mut left = if fetch.is_cut_short() { length / 2 } else { length };
        for chunk in chunks {
            if is_chunked {
                io.write_all(format!("{:x}\r\n", chunk.len()).as_bytes()).await?;
            }
            io.write_all(&chunk[..chunk.len().min(left)]).await?;
            self.body_bytes.fetch_add(chunk.len().min(left), Ordering::Relaxed);
            let Some(rest) = left.checked_sub(chunk.len()) else { return Ok(false) };
            left = rest;
            if is_chunked {
                io.write_all(b"\r\n").await?;
            }
        }
        if is_chunked {
            io.write_all(b"0\r\n\r\n").await?;
        }
        Ok(framing != Framing::UntilClose)
    }
}

fn body_of(reply: &Reply, content: &Content) -> Vec<Bytes> {
    let chunks = content.chunks(reply.range.clone());
    if !reply.headers.has("Content-Encoding") {
        return chunks;
    }
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    vec![encoder.write_all(&chunks.concat()).and_then(|()| encoder.finish()).expect("writing to memory succeeds").into()]
}

fn add_framing_headers(framing: Framing, length: usize, headers: &mut Headers) {
    match framing {
        Framing::Length => headers.add("Content-Length", length),
        Framing::DoubledLength => (0..2).for_each(|_| headers.add("Content-Length", length)),
        Framing::Chunked => headers.add("Transfer-Encoding", "chunked"),
        Framing::LengthBesideChunks => {
            headers.add("Content-Length", length * 3);
            headers.add("Transfer-Encoding", "chunked");
        }
        Framing::UntilClose => headers.add("Connection", "close"),
    }
}
