//! A scripted HTTP/1.1 origin on a raw loopback TCP socket. It sends exactly what the test specifies, even if that is invalid.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::{Buf, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::sites::reply::{Reply, Step};

/// A request as it was received.
#[derive(Debug, Clone)]
pub(crate) struct OriginRequest {
    /// Its sequence number at this origin, from 1.
    pub(crate) number: usize,
    /// The connection's number, from 1.
    pub(crate) connection: usize,
    pub(crate) method: String,
    pub(crate) target: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Vec<u8>,
}

impl OriginRequest {
    /// A header's value, or an empty string.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap_or("not text"))
    }
}

type Script = dyn Fn(&OriginRequest) -> Reply + Send + Sync;

struct Shared {
    script: Box<Script>,
    requests: Mutex<Vec<OriginRequest>>,
    connections: AtomicUsize,
    in_flight: AtomicUsize,
    peak_in_flight: AtomicUsize,
}

/// The origin. It ends with the test's runtime.
#[derive(Clone)]
pub(crate) struct Origin {
    pub(crate) address: SocketAddr,
    shared: Arc<Shared>,
}

impl Origin {
    /// Starts an origin that responds to each request with `script`.
    pub(crate) async fn start(script: impl Fn(&OriginRequest) -> Reply + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback has a free port");
        let address = listener.local_addr().expect("it is bound");
        let shared = Arc::new(Shared {
            script: Box::new(script),
            requests: Mutex::default(),
            connections: AtomicUsize::new(0),
            in_flight: AtomicUsize::new(0),
            peak_in_flight: AtomicUsize::new(0),
        });
        let origin = Self { address, shared: Arc::clone(&shared) };
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let connection = shared.connections.fetch_add(1, Ordering::Relaxed) + 1;
                let shared = Arc::clone(&shared);
                tokio::spawn(async move { shared.serve_connection(stream, connection).await });
            }
        });
        origin
    }

    /// Its URL.
    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// All requests received, in order.
    pub(crate) fn requests(&self) -> Vec<OriginRequest> {
        self.shared.requests.lock().unwrap().clone()
    }

    /// The number of requests for `target`.
    pub(crate) fn count(&self, target: &str) -> usize {
        self.shared.requests.lock().unwrap().iter().filter(|request| request.target == target).count()
    }

    /// The last request.
    pub(crate) fn last(&self) -> OriginRequest {
        self.shared.requests.lock().unwrap().last().cloned().expect("the origin received a request")
    }

    /// The peak number of concurrent requests.
    pub(crate) fn peak_in_flight(&self) -> usize {
        self.shared.peak_in_flight.load(Ordering::Relaxed)
    }
}

impl Shared {
    async fn serve_connection(&self, mut stream: TcpStream, connection: usize) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut read = BytesMut::new();
        while let Some(request) = read_request(&mut stream, &mut read, connection).await? {
            let request = self.record(request);
            let in_flight = self.in_flight.fetch_add(1, Ordering::Relaxed) + 1;
            self.peak_in_flight.fetch_max(in_flight, Ordering::Relaxed);
            let steps = (self.script)(&request).steps(request.method == "HEAD");
            let stays_open = send(&mut stream, steps).await;
            self.in_flight.fetch_sub(1, Ordering::Relaxed);
            if !stays_open? {
                break;
            }
        }
        Ok(())
    }

    fn record(&self, mut request: OriginRequest) -> OriginRequest {
        let mut all = self.requests.lock().unwrap();
        request.number = all.len() + 1;
        all.push(request.clone());
        request
    }
}

/// Runs the steps. Returns whether the connection stays open.
async fn send(stream: &mut TcpStream, steps: Vec<Step>) -> io::Result<bool> {
    for step in steps {
        match step {
            Step::Send(bytes) => stream.write_all(&bytes).await?,
            Step::Pause(time) => tokio::time::sleep(time).await,
            Step::Close => {
                stream.shutdown().await?;
                return Ok(false);
            }
            Step::CloseWhenIdle(time) => return Ok(matches!(tokio::time::timeout(time, stream.readable()).await, Ok(Ok(())))),
        }
    }
    Ok(true)
}

/// The next request with its body; `None` at the end of the connection.
async fn read_request(stream: &mut TcpStream, read: &mut BytesMut, connection: usize) -> io::Result<Option<OriginRequest>> {
    let head_end = loop {
        if let Some(at) = read.windows(4).position(|four| four == b"\r\n\r\n") {
            break at + 4;
        }
        if stream.read_buf(read).await? == 0 {
            return Ok(None);
        }
    };
    let head = String::from_utf8_lossy(&read.split_to(head_end)).into_owned();
    let mut lines = head.split("\r\n");
    let mut first = lines.next().unwrap_or_default().split(' ');
    let mut headers = HeaderMap::new();
    for (name, value) in lines.filter_map(|line| line.split_once(':')) {
        let name = HeaderName::from_bytes(name.as_bytes()).expect("the proxy sends valid header names");
        headers.append(name, HeaderValue::from_bytes(value.trim().as_bytes()).expect("the proxy sends valid header values"));
    }
    let mut request = OriginRequest {
        number: 0,
        connection,
        method: first.next().unwrap_or_default().to_owned(),
        target: first.next().unwrap_or_default().to_owned(),
        headers,
        body: Vec::new(),
    };
    request.body = read_body(stream, read, &request).await?;
    Ok(Some(request))
}

async fn read_body(stream: &mut TcpStream, read: &mut BytesMut, request: &OriginRequest) -> io::Result<Vec<u8>> {
    if request.header("transfer-encoding") != "chunked" {
        let length = request.header("content-length").parse().unwrap_or(0);
        return take(stream, read, length).await;
    }
    let mut body = Vec::new();
    loop {
        let line = take_line(stream, read).await?;
        let length = usize::from_str_radix(line.trim(), 16).map_err(io::Error::other)?;
        if length == 0 {
            while !take_line(stream, read).await?.is_empty() {}
            return Ok(body);
        }
        body.extend(take(stream, read, length).await?);
        take(stream, read, 2).await?;
    }
}

async fn take(stream: &mut TcpStream, read: &mut BytesMut, length: usize) -> io::Result<Vec<u8>> {
    while read.len() < length {
        if stream.read_buf(read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(read.split_to(length).to_vec())
}

async fn take_line(stream: &mut TcpStream, read: &mut BytesMut) -> io::Result<String> {
    loop {
        if let Some(at) = read.windows(2).position(|two| two == b"\r\n") {
            let line = String::from_utf8_lossy(&read[..at]).into_owned();
            read.advance(at + 2);
            return Ok(line);
        }
        if stream.read_buf(read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}
