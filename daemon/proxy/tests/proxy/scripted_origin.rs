//! A scripted origin that sends exact bytes over in-memory connections.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use isochrone_proxy::upstream::{Io, Net, Resolved};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::{Instant, sleep};

/// A request as the origin saw it.
#[derive(Debug, Clone)]
pub(crate) struct OriginRequest {
    /// Its method.
    pub(crate) method: String,
    /// Its target.
    pub(crate) target: String,
    /// Its headers, with lower-case names.
    pub(crate) headers: Vec<(String, String)>,
    /// Its body.
    pub(crate) body: Vec<u8>,
    /// When it arrived.
    pub(crate) at: Instant,
}

impl OriginRequest {
    /// The first value of a header.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(header, _)| header == name).map(|(_, value)| value.as_str())
    }
}

/// One thing that the origin does.
#[derive(Debug, Clone)]
enum Step {
    Send(Vec<u8>),
    Wait(Duration),
    Close,
}

/// What the origin does for a request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Script(VecDeque<Step>);

impl Script {
    /// Sends these bytes.
    pub(crate) fn send(mut self, bytes: impl AsRef<[u8]>) -> Self {
        self.0.push_back(Step::Send(bytes.as_ref().to_vec()));
        self
    }

    /// Waits.
    pub(crate) fn wait(mut self, time: Duration) -> Self {
        self.0.push_back(Step::Wait(time));
        self
    }

    /// Continues with another script.
    pub(crate) fn then(mut self, next: Self) -> Self {
        self.0.extend(next.0);
        self
    }

    /// Closes the connection.
    pub(crate) fn close(mut self) -> Self {
        self.0.push_back(Step::Close);
        self
    }
}

/// A response with these headers, one per line, and this body.
pub(crate) fn respond(status: u16, headers: &str, body: impl AsRef<[u8]>) -> Script {
    let body = body.as_ref();
    head(status, &format!("content-length: {}\n{headers}", body.len())).send(body)
}

/// A response's status line and headers. The script supplies the body.
pub(crate) fn head(status: u16, headers: &str) -> Script {
    let lines: String = headers.lines().filter(|line| !line.trim().is_empty()).map(|line| format!("{}\r\n", line.trim())).collect();
    Script::default().send(format!("HTTP/1.1 {status} Scripted\r\n{lines}\r\n"))
}

type Handler = dyn Fn(&OriginRequest) -> Script + Send + Sync;

/// The origin, which is a network with one server.
#[derive(Clone)]
pub(crate) struct ScriptedOrigin {
    handler: Arc<Mutex<Arc<Handler>>>,
    seen: Arc<Mutex<Vec<OriginRequest>>>,
    is_down: Arc<Mutex<bool>>,
}

impl ScriptedOrigin {
    /// An origin that responds with `handler`.
    pub(crate) fn new(handler: impl Fn(&OriginRequest) -> Script + Send + Sync + 'static) -> Self {
        Self { handler: Arc::new(Mutex::new(Arc::new(handler))), seen: Arc::default(), is_down: Arc::default() }
    }

    /// Replaces the script for later requests.
    pub(crate) fn change(&self, handler: impl Fn(&OriginRequest) -> Script + Send + Sync + 'static) {
        *self.handler.lock().unwrap() = Arc::new(handler);
    }

    /// While it is down, it accepts no connections and sends no responses.
    pub(crate) fn set_down(&self, is_down: bool) {
        *self.is_down.lock().unwrap() = is_down;
    }

    /// The requests received so far.
    pub(crate) fn seen(&self) -> Vec<OriginRequest> {
        self.seen.lock().unwrap().clone()
    }

    async fn serve(self, mut stream: DuplexStream) -> io::Result<()> {
        let mut buffer = Vec::new();
        while let Some(seen) = read_request(&mut stream, &mut buffer).await? {
            if *self.is_down.lock().unwrap() {
                return Ok(());
            }
            self.seen.lock().unwrap().push(seen.clone());
            let handler = self.handler.lock().unwrap().clone();
            for step in handler(&seen).0 {
                match step {
                    Step::Send(bytes) => stream.write_all(&bytes).await?,
                    Step::Wait(time) => sleep(time).await,
                    Step::Close => return Ok(()),
                }
            }
        }
        Ok(())
    }
}

impl Net for ScriptedOrigin {
    fn resolve(&self, _name: &str) -> BoxFuture<'static, io::Result<Resolved>> {
        let found = Resolved { addresses: vec![IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1))], ttl: Duration::from_secs(60) };
        Box::pin(std::future::ready(Ok(found)))
    }

    fn connect(&self, _to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        if *self.is_down.lock().unwrap() {
            return Box::pin(std::future::ready(Err(io::ErrorKind::ConnectionRefused.into())));
        }
        let (ours, theirs) = duplex(64 << 10);
        tokio::spawn(self.clone().serve(theirs));
        Box::pin(std::future::ready(Ok(Box::new(ours) as Box<dyn Io>)))
    }
}

/// Reads one request with its body, which may be chunked. `None` if the connection closes first.
async fn read_request(stream: &mut DuplexStream, buffer: &mut Vec<u8>) -> io::Result<Option<OriginRequest>> {
    loop {
        if let Some((mut seen, length)) = parse(buffer) {
            let at = Instant::now();
            buffer.drain(..length);
            let is_chunked = seen.header("transfer-encoding").is_some();
            let length: usize = seen.header("content-length").map_or(0, |length| length.parse().unwrap());
            while if is_chunked { !buffer.ends_with(b"0\r\n\r\n") } else { buffer.len() < length } {
                if stream.read_buf(buffer).await? == 0 {
                    return Ok(None);
                }
            }
            seen.body = if is_chunked { std::mem::take(buffer) } else { buffer.drain(..length).collect() };
            seen.at = at;
            return Ok(Some(seen));
        }
        if stream.read_buf(buffer).await? == 0 {
            return Ok(None);
        }
    }
}

fn parse(buffer: &[u8]) -> Option<(OriginRequest, usize)> {
    let mut headers = [httparse::EMPTY_HEADER; 100];
    let mut request = httparse::Request::new(&mut headers);
    let length = match request.parse(buffer).unwrap() {
        httparse::Status::Complete(length) => length,
        httparse::Status::Partial => return None,
    };
    let headers = request.headers.iter().map(|header| (header.name.to_lowercase(), String::from_utf8_lossy(header.value).into_owned()));
    let seen = OriginRequest {
        method: request.method.unwrap().to_owned(),
        target: request.path.unwrap().to_owned(),
        headers: headers.collect(),
        body: Vec::new(),
        at: Instant::now(),
    };
    Some((seen, length))
}
