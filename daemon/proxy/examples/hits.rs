//! The cost of a hit in the listener, excluding the cache lookup: `cargo run --release -p isochrone-proxy --example hits`.
//!
//! Prints the CPU time of the listener's thread per request over real sockets. Given a number, it sends only that many requests for 1 KiB, for counting instructions.
#![allow(clippy::unwrap_used)]

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Instant;

use bytes::{BufMut, Bytes};
use futures_util::future::BoxFuture;
use http::{Request, Response};
use isochrone_ident::WallMicros;
use isochrone_proxy::front::{FastPathBody, FrontLimits, ProxyListener, ProxyListenerOptions, RequestHandler, SimpleRequest};
use isochrone_proxy::{ClientInfo, RequestBody, ResponseBody, body};

const CONNECTIONS: usize = 16;

/// A cache that holds two pages.
#[derive(Clone)]
struct Fixed {
    head: Bytes,
    small: Bytes,
    large: Arc<[Bytes]>,
}

impl RequestHandler for Fixed {
    fn answer(&self, _: Request<RequestBody>, _: ClientInfo) -> BoxFuture<'static, Response<ResponseBody>> {
        Box::pin(std::future::ready(Response::new(body::whole(self.small.clone()))))
    }

    fn try_fast_path(&self, request: &SimpleRequest<'_>, _: &ClientInfo, head: &mut Vec<u8>) -> Option<FastPathBody> {
        let body = match request.target {
            "/small" => FastPathBody::Whole(self.small.clone()),
            "/large" => FastPathBody::Pieces(Arc::clone(&self.large)),
            _ => return None,
        };
        head.put_slice(&self.head);
        let length: &[u8] = if request.target == "/small" { b"content-length: 1024\r\n" } else { b"content-length: 1048576\r\n" };
        head.put_slice(length);
        Some(body)
    }
}

fn main() {
    let head = "HTTP/1.1 200 OK\r\ndate: Sun, 06 Nov 1994 08:49:37 GMT\r\ncontent-type: text/html\r\netag: \"0123456789\"\r\nage: 7\r\ncache-status: isochrone; hit\r\n";
    let large = vec![Bytes::from(vec![b'x'; 64 << 10]); 16].into();
    let site = Fixed { head: head.into(), small: vec![b'x'; 1024].into(), large };
    let options = ProxyListenerOptions {
        address: "127.0.0.1:0".parse().unwrap(),
        threads: 1,
        inherited: Vec::new(),
        tls: None,
        proxy_protocol: Vec::new(),
        limits: FrontLimits::default(),
        wall: Arc::new(|| WallMicros(1_800_000_000_000_000)),
    };
    let listener = ProxyListener::start(options, site).unwrap();
    match std::env::args().nth(1) {
        Some(count) => fetch(listener.address(), "/small", 1024, count.parse().unwrap()),
        None => {
            fetch(listener.address(), "/small", 1024, 200_000);
            fetch(listener.address(), "/other", 1024, 200_000);
            fetch(listener.address(), "/large", 1 << 20, 10_000);
        }
    }
}

fn fetch(address: SocketAddr, target: &str, bytes: usize, requests: usize) {
    let mut streams: Vec<TcpStream> = (0..CONNECTIONS).map(|_| TcpStream::connect(address).unwrap()).collect();
    let mut buffer = vec![0; 1 << 20];
    let request = format!("GET {target} HTTP/1.1\r\nhost: localhost:8080\r\naccept: */*\r\n\r\n");
    let before = listener_cpu_ms();
    let started = Instant::now();
    for _ in 0..requests / CONNECTIONS {
        for stream in &mut streams {
            stream.write_all(request.as_bytes()).unwrap();
        }
        for stream in &mut streams {
            let mut got = stream.read(&mut buffer).unwrap();
            let head = buffer.windows(4).position(|end| end == b"\r\n\r\n").unwrap() + 4;
            while got < head + bytes {
                got += stream.read(&mut buffer).unwrap();
            }
        }
    }
    let took = started.elapsed();
    let cpu = listener_cpu_ms() - before;
    println!(
        "{target}: {:.0} requests a second, {:.1} us of the listener's CPU each",
        requests as f64 / took.as_secs_f64(),
        cpu * 1000.0 / requests as f64
    );
}

/// CPU time of the threads named `proxy-...`, in milliseconds (in ticks of 10 ms).
fn listener_cpu_ms() -> f64 {
    let threads = std::fs::read_dir("/proc/self/task").unwrap().filter_map(Result::ok);
    let stats = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
    let ticks = |stat: String| {
        let (name, rest) = stat.split_once('(').and_then(|(_, rest)| rest.rsplit_once(") "))?;
        let fields: Vec<&str> = rest.split(' ').collect();
        name.starts_with("proxy-").then(|| fields[11].parse::<f64>().unwrap_or(0.0) + fields[12].parse::<f64>().unwrap_or(0.0))
    };
    stats.filter_map(ticks).sum::<f64>() * 10.0
}
