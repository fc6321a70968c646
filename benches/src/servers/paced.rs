//! The open-loop client for half load. Requests follow a fixed schedule, and each is sent on any free connection.
//!
//! Latency counts from a request's scheduled time, not from when it was sent, so a stall counts for every request that it delays. One
//! thread serves all connections. It sleeps until a request is due or a response arrives, because it shares the CPUs with the server.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::sample::LoadResult;
use crate::Failure;
use crate::flood::FloodResult;
use crate::http_client::{self, HttpConnection};
use crate::pace::Schedule;

const TIMEOUT: Duration = Duration::from_secs(10);

/// The parameters of the load.
#[derive(Debug, Clone)]
pub(crate) struct Paced {
    pub(crate) address: SocketAddr,
    /// The request path. If it ends in `/`, each request is for a new random path under it.
    pub(crate) path: String,
    pub(crate) connections: u32,
    /// Requests per second. A very high rate sends as fast as responses arrive.
    pub(crate) rate: u32,
}

impl Paced {
    pub(crate) fn run(&self, took: Duration) -> Result<LoadResult, Failure> {
        self.send_schedule(took, took)
    }

    /// Sends the requests that are due within `took`. Those that are still unsent after `cutoff` are dropped.
    fn send_schedule(&self, took: Duration, cutoff: Duration) -> Result<LoadResult, Failure> {
        let mut free: Vec<HttpConnection> =
            (0..self.connections).map(|_| HttpConnection::connect(self.address, TIMEOUT)).collect::<Result<_, _>>()?;
        let (start, mut busy, mut result) = (Instant::now(), Vec::new(), FloodResult { took, ..FloodResult::default() });
        let mut schedule = Schedule::of_lane(start, self.rate, 0, 1).until(start + took).peekable();
        loop {
            let now = Instant::now();
            let next = if now < start + cutoff { schedule.peek().copied() } else { None };
            match (next, free.pop()) {
                (None, _) if busy.is_empty() => return Ok(result.into()),
                (Some(due), Some(mut conn)) if due <= now => {
                    conn.send(&self.request())?;
                    busy.push((conn, due));
                    schedule.next();
                }
                (next, conn) => {
                    let until_due = next.filter(|_| conn.is_some()).map(|due| due - now);
                    free.extend(conn);
                    for place in readable(&busy, until_due)?.into_iter().rev() {
                        let (mut conn, due) = busy.swap_remove(place);
                        result.failed += u64::from(!conn.receive()?.is_ok());
                        result.times.record(due.elapsed());
                        free.push(conn);
                    }
                }
            }
        }
    }

    fn request(&self) -> Vec<u8> {
        if self.path.ends_with('/') {
            http_client::get(&format!("{}{}", self.path, rand::random::<u64>()))
        } else {
            http_client::get(&self.path)
        }
    }
}

/// Returns the sorted indices of the connections that are readable. Waits for one, but only until the next request is due.
fn readable(busy: &[(HttpConnection, Instant)], until_due: Option<Duration>) -> Result<Vec<usize>, Failure> {
    let mut sockets: Vec<_> = busy.iter().map(|(conn, _)| PollFd::new(conn.socket(), PollFlags::IN)).collect();
    if poll(&mut sockets, Some(&Timespec::try_from(until_due.unwrap_or(TIMEOUT))?))? == 0 && until_due.is_none() {
        return Err("timed out waiting for a response".into());
    }
    Ok((0..sockets.len()).filter(|place| !sockets[*place].revents().is_empty()).collect())
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    #[test]
    fn requests_keep_to_their_rate_and_a_stall_counts_for_all_it_delays() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().expect("a client");
            for number in 0.. {
                if !matches!(stream.read(&mut [0; 1024]), Ok(1..)) {
                    break;
                }
                if number == 0 {
                    thread::sleep(Duration::from_millis(100));
                }
                stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").expect("sent");
            }
        });
        let paced = Paced { address, path: "/".to_owned(), connections: 1, rate: 100 };
        let result = paced.send_schedule(Duration::from_millis(400), TIMEOUT).expect("responses");
        assert_eq!((result.succeeded, result.failed), (40, 0));
        assert!(result.times[1] >= Duration::from_millis(99), "{result:?}");
    }
}
