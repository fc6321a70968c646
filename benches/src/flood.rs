//! Requests on many connections from one thread, over HTTP, gRPC, Redis' or memcached's protocol alike: each connection sends its next request when it has the
//! answer to the last, at once or when the next is due. Requests are built beforehand but for the digits of their key, an answer is looked at
//! no further than needed, and one wait of the kernel serves all connections: the client costs the same for every protocol and leaves the
//! processors to the server.

mod request;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use self::request::Protocol;
pub use self::request::{Request, numbered};
use crate::Failure;
use crate::grpc;
use crate::latency::Latencies;
use crate::pace::Schedule;
use crate::zipf::Zipf;

/// An answer may take so long.
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// What is written, and for how long.
#[derive(Debug, Clone, Copy)]
pub enum Work {
    /// Keys at random below `keys`, as fast as answers come, until `end`.
    Random {
        /// Keys.
        keys: u64,
        /// When to stop.
        end: Instant,
    },
    /// Keys by their popularity, as fast as answers come, until `end`.
    Popular {
        /// How popular each is.
        keys: Zipf,
        /// When to stop.
        end: Instant,
    },
    /// Each key from `from` on once, in order, as fast as answers come, until `end`.
    InTurn {
        /// The first.
        from: u64,
        /// When to stop.
        end: Instant,
    },
    /// Each key below `keys` once, in order, as fast as answers come.
    Each {
        /// Keys.
        keys: u64,
    },
    /// Keys in turn below `keys`, from `from` on, so many a second from `start` to `end`. What falls behind is made up for as answers allow.
    Paced {
        /// The first.
        from: u64,
        /// Keys.
        keys: u64,
        /// Requests a second.
        rate: u32,
        /// When the first is due.
        start: Instant,
        /// When to stop.
        end: Instant,
    },
}

/// What came of it.
#[derive(Debug, Clone, Default)]
pub struct Flooded {
    /// From a request's sending, or the time it was due, to its answer.
    pub times: Latencies,
    /// Answers that were not good.
    pub failed: u64,
    /// The last of those.
    pub last_failure: Option<String>,
    /// From the first request to the last answer.
    pub took: Duration,
}

impl Flooded {
    /// Puts what another one has seen to it.
    pub fn add(&mut self, other: &Self) {
        self.times.add(&other.times);
        self.failed += other.failed;
        self.last_failure = self.last_failure.take().or_else(|| other.last_failure.clone());
    }
}

/// Does the work on so many connections.
///
/// # Errors
/// When nobody listens there, or a connection breaks.
pub fn run(address: SocketAddr, connections: u32, request: &Request, work: Work) -> Result<Flooded, Failure> {
    run_over(&[address], connections, request, work)
}

/// Likewise, with several requests of one protocol that each connection sends in turn.
///
/// # Errors
/// When nobody listens there, a connection breaks, or there is no request.
pub fn run_in_turn(address: SocketAddr, connections: u32, requests: &[Request], work: Work) -> Result<Flooded, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(all(&[address], connections, requests, work))
}

/// Likewise, the connections spread over several servers.
///
/// # Errors
/// When nobody listens at one of them, or a connection breaks.
pub fn run_over(addresses: &[SocketAddr], connections: u32, request: &Request, work: Work) -> Result<Flooded, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(all(addresses, connections, std::slice::from_ref(request), work))
}

async fn all(addresses: &[SocketAddr], connections: u32, requests: &[Request], work: Work) -> Result<Flooded, Failure> {
    let next = Arc::new(AtomicU64::new(0));
    let mut opened = Vec::new();
    for (lane, &address) in (0..connections).zip(addresses.iter().cycle()) {
        let source = Source { work, next: Arc::clone(&next), random: SmallRng::seed_from_u64(u64::from(lane)), lane, connections, sent: 0 };
        opened.push((Lane::open(address, requests).await?, source));
    }
    // Nobody begins before all are connected: those that did would hold up the others, and answers would count that came before the clock began.
    let (started, mut sum) = (Instant::now(), Flooded::default());
    let mut lanes: JoinSet<_> = opened.into_iter().map(|(lane, source)| lane.run(source)).collect();
    while let Some(seen) = lanes.join_next().await {
        sum.add(&seen??);
    }
    sum.took = started.elapsed();
    Ok(sum)
}

/// Where a connection's next key comes from.
struct Source {
    work: Work,
    next: Arc<AtomicU64>,
    random: SmallRng,
    lane: u32,
    connections: u32,
    sent: u32,
}

impl Source {
    /// The next key, and since when its time counts; `None` when all is done.
    async fn next(&mut self) -> Option<(u64, Instant)> {
        let now = tokio::time::Instant::now().into_std();
        match self.work {
            Work::Random { keys, end } => (now < end).then(|| (self.random.random_range(0..keys), now)),
            Work::Popular { keys, end } => (now < end).then(|| (keys.sample(&mut self.random), now)),
            Work::InTurn { from, end } => (now < end).then(|| (from + self.next.fetch_add(1, Ordering::Relaxed), now)),
            Work::Each { keys } => {
                let number = self.next.fetch_add(1, Ordering::Relaxed);
                (number < keys).then_some((number, now))
            }
            Work::Paced { from, keys, rate, start, end } => {
                let due = Schedule::of_lane(start, rate, self.lane, self.connections).due(self.sent);
                self.sent += 1;
                if due >= end || now >= end {
                    return None;
                }
                tokio::time::sleep_until(due.into()).await;
                Some(((from + self.next.fetch_add(1, Ordering::Relaxed)) % keys, due))
            }
        }
    }
}

struct Lane {
    stream: TcpStream,
    /// The next to be sent.
    request: Request,
    /// Those that follow it, after which it is its turn again.
    others: VecDeque<Request>,
    answer: Vec<u8>,
    /// Of the last call, over gRPC; odd ones are the client's.
    call: u32,
}

impl Lane {
    async fn open(address: SocketAddr, requests: &[Request]) -> io::Result<Self> {
        let mut others: VecDeque<Request> = requests.iter().cloned().collect();
        let request = others.pop_front().ok_or(io::ErrorKind::InvalidInput)?;
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let mut lane = Self { stream, request, others, answer: Vec::with_capacity(1024), call: 1 };
        if lane.request.protocol == Protocol::Grpc {
            lane.send(&grpc::opening()).await?;
            while !grpc::has_settings(&lane.answer) {
                lane.receive().await?;
            }
            lane.send(&grpc::settled()).await?;
        }
        Ok(lane)
    }

    async fn run(mut self, mut source: Source) -> io::Result<Flooded> {
        let mut seen = Flooded::default();
        while let Some((number, since)) = source.next().await {
            self.request.number(number);
            let is_good = tokio::time::timeout(ANSWER_MAX, self.ask()).await.map_err(|_| io::ErrorKind::TimedOut)??;
            seen.times.record(since.elapsed());
            if !is_good {
                seen.failed += 1;
                seen.last_failure = Some(String::from_utf8_lossy(&self.answer).into_owned());
            }
            self.turn();
        }
        Ok(seen)
    }

    fn turn(&mut self) {
        if let Some(next) = self.others.pop_front() {
            self.others.push_back(std::mem::replace(&mut self.request, next));
        }
    }

    async fn ask(&mut self) -> io::Result<bool> {
        self.begin();
        let request = std::mem::take(&mut self.request.bytes);
        let sent = self.send(&request).await;
        self.request.bytes = request;
        sent?;
        loop {
            self.receive().await?;
            if let Some(is_good) = self.request.judged(&self.answer, self.call)? {
                return Ok(is_good);
            }
        }
    }

    /// Forgets the last answer; what has come of a frame of no call stays until it is whole.
    fn begin(&mut self) {
        if self.request.protocol != Protocol::Grpc {
            return self.answer.clear();
        }
        self.answer.drain(..grpc::whole(&self.answer));
        self.call += 2;
        grpc::renumber(&mut self.request.bytes, self.call);
    }

    /// What has come by now, at least one byte. Of a stream that was read empty the kernel is not asked again before it has more.
    async fn receive(&mut self) -> io::Result<()> {
        match self.stream.read_buf(&mut self.answer).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    async fn send(&self, mut rest: &[u8]) -> io::Result<()> {
        while !rest.is_empty() {
            self.stream.writable().await?;
            match self.stream.try_write(rest) {
                Ok(count) => rest = &rest[count..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    /// A server that answers every request, and counts them by their first line.
    fn server() -> (SocketAddr, std::sync::mpsc::Receiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let (tell, told) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (mut stream, tell) = (stream.expect("a client"), tell.clone());
                std::thread::spawn(move || {
                    let mut buffer = [0; 1024];
                    while let Ok(count @ 1..) = stream.read(&mut buffer) {
                        let text = String::from_utf8_lossy(&buffer[..count]).into_owned();
                        let _ = tell.send(text.lines().next().unwrap_or_default().to_owned());
                        let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n");
                    }
                });
            }
        });
        (address, told)
    }

    #[test]
    fn each_key_is_written_once() {
        let (address, told) = server();
        let seen = run(address, 4, &Request::put("/k/", b"v"), Work::Each { keys: 50 }).expect("done");
        assert_eq!((seen.times.count(), seen.failed), (50, 0));
        let mut lines: Vec<String> = told.try_iter().collect();
        lines.sort_unstable();
        let wanted: Vec<String> = (0..50).map(|number| format!("PUT /k/{} HTTP/1.1", numbered(number))).collect();
        assert_eq!(lines, wanted);
    }

    #[test]
    fn nobody_begins_before_all_are_connected() {
        let (address, told) = server();
        let closed = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a port");
        let addresses = [vec![address; 30], vec![closed]].concat();
        run_over(&addresses, 31, &Request::put("/k/", b"v"), Work::Each { keys: 1000 }).expect_err("one cannot connect");
        assert_eq!(told.try_iter().count(), 0);
    }

    #[test]
    fn requests_of_a_mix_are_sent_in_turn() {
        let (address, told) = server();
        let mix = ["/a", "/b", "/c"].map(|path| Request::http("PUT", path, "", b""));
        run_in_turn(address, 1, &mix, Work::Each { keys: 7 }).expect("done");
        let paths: String = told.try_iter().map(|line| line[5..6].to_owned()).collect();
        assert_eq!(paths, "abcabca");
        assert!(run_in_turn(address, 1, &[], Work::Each { keys: 1 }).is_err());
    }

    fn source(work: Work, lane: u32, connections: u32) -> Source {
        Source { work, next: Arc::default(), random: SmallRng::seed_from_u64(0), lane, connections, sent: 0 }
    }

    #[tokio::test(start_paused = true)]
    async fn a_paced_lane_sends_each_key_when_it_is_due() {
        let start = tokio::time::Instant::now();
        let work = Work::Paced { from: 8, keys: 10, rate: 500, start: start.into(), end: start.into_std() + Duration::from_millis(30) };
        let (mut source, mut sent) = (source(work, 1, 4), Vec::new());
        while let Some((key, due)) = source.next().await {
            sent.push((key, (due - start.into_std()).as_millis(), start.elapsed().as_millis()));
        }
        assert_eq!(sent, [(8, 2, 2), (9, 10, 10), (0, 18, 18), (1, 26, 26)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lane_that_is_behind_catches_up_until_the_end_and_no_longer() {
        let start = tokio::time::Instant::now().into_std();
        let end = start + Duration::from_millis(30);
        let mut paced = source(Work::Paced { from: 0, keys: 10, rate: 500, start, end }, 0, 1);
        let mut random = source(Work::Random { keys: 1, end }, 0, 1);
        tokio::time::advance(Duration::from_millis(29)).await;
        assert_eq!(paced.next().await, Some((0, start)));
        assert_eq!(paced.next().await, Some((1, start + Duration::from_millis(2))));
        assert_eq!(random.next().await, Some((0, start + Duration::from_millis(29))));
        tokio::time::advance(Duration::from_millis(1)).await;
        assert_eq!((paced.next().await, random.next().await), (None, None));
    }
}
