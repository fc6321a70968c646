//! A scripted HTTP/1.1 origin on a raw loopback TCP socket. It sends exactly what the test specifies, even if that is invalid.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::{Buf, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::sites::answer::{Answer, Step};

/// A request as it was received.
#[derive(Debug, Clone)]
pub(crate) struct Asked {
    /// Its sequence number at this origin, from 1.
    pub(crate) number: usize,
    /// The connection's number, from 1.
    pub(crate) connection: usize,
    pub(crate) method: String,
    pub(crate) target: String,
    pub(crate) fields: HeaderMap,
    pub(crate) body: Vec<u8>,
}

impl Asked {
    /// A header's value, or an empty string.
    pub(crate) fn field(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", |value| value.to_str().unwrap_or("not text"))
    }
}

type Script = dyn Fn(&Asked) -> Answer + Send + Sync;

struct Shared {
    script: Box<Script>,
    asked: Mutex<Vec<Asked>>,
    connections: AtomicUsize,
    under_way: AtomicUsize,
    most_under_way: AtomicUsize,
}

/// The origin. It ends with the test's runtime.
#[derive(Clone)]
pub(crate) struct Origin {
    pub(crate) address: SocketAddr,
    shared: Arc<Shared>,
}

impl Origin {
    /// Starts an origin that responds to each request with `script`.
    pub(crate) async fn start(script: impl Fn(&Asked) -> Answer + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback has a free port");
        let address = listener.local_addr().expect("it is bound");
        let shared = Arc::new(Shared {
            script: Box::new(script),
            asked: Mutex::default(),
            connections: AtomicUsize::new(0),
            under_way: AtomicUsize::new(0),
            most_under_way: AtomicUsize::new(0),
        });
        let origin = Self { address, shared: Arc::clone(&shared) };
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let connection = shared.connections.fetch_add(1, Ordering::Relaxed) + 1;
                let shared = Arc::clone(&shared);
                tokio::spawn(async move { shared.converse(stream, connection).await });
            }
        });
        origin
    }

    /// Its URL.
    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// All requests received, in order.
    pub(crate) fn asked(&self) -> Vec<Asked> {
        self.shared.asked.lock().unwrap().clone()
    }

    /// The number of requests for `target`.
    pub(crate) fn count(&self, target: &str) -> usize {
        self.shared.asked.lock().unwrap().iter().filter(|asked| asked.target == target).count()
    }

    /// The last request.
    pub(crate) fn last(&self) -> Asked {
        self.shared.asked.lock().unwrap().last().cloned().expect("somebody asked")
    }

    /// The peak number of concurrent requests.
    pub(crate) fn most_under_way(&self) -> usize {
        self.shared.most_under_way.load(Ordering::Relaxed)
    }
}

impl Shared {
    async fn converse(&self, mut stream: TcpStream, connection: usize) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut read = BytesMut::new();
        while let Some(asked) = read_request(&mut stream, &mut read, connection).await? {
            let asked = self.note(asked);
            let under_way = self.under_way.fetch_add(1, Ordering::Relaxed) + 1;
            self.most_under_way.fetch_max(under_way, Ordering::Relaxed);
            let steps = (self.script)(&asked).steps(asked.method == "HEAD");
            let goes_on = send(&mut stream, steps).await;
            self.under_way.fetch_sub(1, Ordering::Relaxed);
            if !goes_on? {
                break;
            }
        }
        Ok(())
    }

    fn note(&self, mut asked: Asked) -> Asked {
        let mut all = self.asked.lock().unwrap();
        asked.number = all.len() + 1;
        all.push(asked.clone());
        asked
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
async fn read_request(stream: &mut TcpStream, read: &mut BytesMut, connection: usize) -> io::Result<Option<Asked>> {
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
    let mut fields = HeaderMap::new();
    for (name, value) in lines.filter_map(|line| line.split_once(':')) {
        let name = HeaderName::from_bytes(name.as_bytes()).expect("the proxy sends field names");
        fields.append(name, HeaderValue::from_bytes(value.trim().as_bytes()).expect("the proxy sends field values"));
    }
    let mut asked = Asked {
        number: 0,
        connection,
        method: first.next().unwrap_or_default().to_owned(),
        target: first.next().unwrap_or_default().to_owned(),
        fields,
        body: Vec::new(),
    };
    asked.body = read_body(stream, read, &asked).await?;
    Ok(Some(asked))
}

async fn read_body(stream: &mut TcpStream, read: &mut BytesMut, asked: &Asked) -> io::Result<Vec<u8>> {
    if asked.field("transfer-encoding") != "chunked" {
        let length = asked.field("content-length").parse().unwrap_or(0);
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
