//! The cost of a request in the proxy: `cargo run --release -p isochrone-proxy --example hits`.
//!
//! Prints the CPU time of the listener's thread per request over real sockets. Given `/small` or `/private` and a number, it sends only that
//! many requests for 1 KiB, whose instructions `.ci/long` counts.
#![allow(clippy::unwrap_used)]

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Instant;

use isochrone_config::ClusterSpec;
use isochrone_ident::WallMicros;
use isochrone_proxy::account::Ledger;
use isochrone_proxy::front::{FrontLimits, ProxyListener, ProxyListenerOptions};
use isochrone_proxy::upstream::SystemNet;
use isochrone_proxy::{Proxy, ProxyParts};

/// The daemon's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const CONNECTIONS: usize = 16;
const BROWSER_HEADERS: &str = "User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0\r\nAccept: */*\r\n\
    Accept-Language: en-US,en;q=0.5\r\nAccept-Encoding: gzip, deflate, br, zstd\r\nCookie: _ga=GA1.1.1.1\r\nSec-Fetch-Mode: no-cors\r\n";

/// An origin that does as little as it can, because its instructions are counted too.
fn start_origin() -> SocketAddr {
    let response = |control: &str, bytes: usize| {
        format!(
            "HTTP/1.1 200 OK\r\nContent-Type: image/png\r\nCache-Control: {control}\r\nContent-Length: {bytes}\r\n\r\n{}",
            "x".repeat(bytes)
        )
    };
    let responses = Arc::new([
        ("GET /private", response("private", 1024)),
        ("GET /small", response("max-age=600", 1024)),
        ("GET /large", response("max-age=600", 1 << 20)),
    ]);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let responses = Arc::clone(&responses);
            std::thread::spawn(move || {
                let mut request = [0; 4096];
                while let Ok(1..) = stream.read(&mut request) {
                    let (_, response) = responses.iter().find(|(start, _)| request.starts_with(start.as_bytes())).unwrap();
                    stream.write_all(response.as_bytes()).unwrap();
                }
            });
        }
    });
    address
}

fn main() {
    let background = tokio::runtime::Runtime::new().unwrap();
    let wall = Arc::new(|| WallMicros(1_800_000_000_000_000));
    let proxy = Proxy::new(ProxyParts {
        wall: wall.clone(),
        net: Arc::new(SystemNet::from_system()),
        seed: 1,
        background: background.handle().clone(),
        cache: Default::default(),
        table: Default::default(),
        observer: Arc::new(Ledger::new(None)),
    });
    let file = format!("[[origin]]\nhosts = 'localhost'\nupstreams = 'http://{}'", start_origin());
    proxy.activate(ClusterSpec::parse(&file, "cluster.toml").unwrap().site_list()).unwrap();
    let options = ProxyListenerOptions {
        address: "127.0.0.1:0".parse().unwrap(),
        threads: 1,
        inherited: Vec::new(),
        tls: None,
        proxy_protocol: Vec::new(),
        limits: FrontLimits::default(),
        wall,
    };
    let listener = ProxyListener::start(options, proxy).unwrap();
    match std::env::args().nth(1).zip(std::env::args().nth(2)) {
        Some((target, count)) => fetch(listener.address(), &target, 1024, count.parse().unwrap()),
        None => {
            fetch(listener.address(), "/small", 1024, 200_000);
            fetch(listener.address(), "/private", 1024, 200_000);
            fetch(listener.address(), "/large", 1 << 20, 10_000);
        }
    }
}

fn fetch(address: SocketAddr, target: &str, bytes: usize, requests: usize) {
    let mut streams: Vec<TcpStream> = (0..CONNECTIONS).map(|_| TcpStream::connect(address).unwrap()).collect();
    let mut buffer = vec![0; 1 << 20];
    let request = format!("GET {target} HTTP/1.1\r\nhost: localhost:8080\r\n{BROWSER_HEADERS}\r\n");
    let before = listener_cpu_ms();
    let started = Instant::now();
    for _ in 0..requests / CONNECTIONS {
        for stream in &mut streams {
            stream.write_all(request.as_bytes()).unwrap();
        }
        for stream in &mut streams {
            let mut got = stream.read(&mut buffer).unwrap();
            assert!(buffer.starts_with(b"HTTP/1.1 200"));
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
