//! Half load: requests that fall due on a schedule, from a thread a connection.
//!
//! A request's time counts from when it was due, not from when it was sent, so that a stall counts for all that it kept waiting. Threads sleep
//! until a request is due and do not spin: the processors are the server's too.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use super::stretch::Answered;
use crate::Failure;
use crate::flood::Flooded;
use crate::pace::Schedule;
use crate::wire::{self, Wire};

const PATIENCE: Duration = Duration::from_secs(10);
/// Until all threads are there.
const AHEAD: Duration = Duration::from_millis(50);

/// What is asked, and how often.
#[derive(Debug, Clone)]
pub(crate) struct Paced {
    pub(crate) address: SocketAddr,
    /// One that ends in `/` stands for pages beneath it that nobody has asked for.
    pub(crate) path: String,
    pub(crate) connections: u32,
    /// Requests a second; so many that they are always due give as many as answers allow.
    pub(crate) rate: u32,
}

impl Paced {
    pub(crate) fn run(&self, took: Duration) -> Result<Answered, Failure> {
        let start = Instant::now() + AHEAD;
        let end = start + took;
        let mut sum = Flooded { took, ..Flooded::default() };
        thread::scope(|scope| {
            let lane = |lane| scope.spawn(move || self.lane(Schedule::of_lane(start, self.rate, lane, self.connections), end));
            let lanes: Vec<_> = (0..self.connections).map(lane).collect();
            lanes.into_iter().try_for_each(|lane| {
                sum.add(&lane.join().map_err(|_| "a lane panicked")??);
                Ok::<(), Failure>(())
            })
        })?;
        Ok(sum.into())
    }

    fn lane(&self, schedule: Schedule, end: Instant) -> Result<Flooded, Failure> {
        let (mut wire, mut seen) = (Wire::connect(self.address, PATIENCE)?, Flooded::default());
        let mut request = wire::get(&self.path);
        for due in schedule.until(end) {
            let now = Instant::now();
            if now >= end {
                break;
            }
            if self.path.ends_with('/') {
                request = wire::get(&format!("{}{}", self.path, rand::random::<u64>()));
            }
            thread::sleep(due.saturating_duration_since(now));
            seen.failed += u64::from(!wire.ask(&request)?.is_ok());
            seen.times.record(due.elapsed());
        }
        Ok(seen)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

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
        let seen = paced.run(Duration::from_millis(400)).expect("answered");
        assert_eq!((seen.good, seen.failed), (40, 0));
        assert!(seen.times[1] >= Duration::from_millis(99), "{seen:?}");
    }
}
