//! `bare`: a baseline server that sends a fixed response to every request and does nothing else. Its cost is the kernel's share of any
//! server that uses epoll, `read` and `write`, as all the compared servers do. It therefore shows how much better code could gain.
//!
//! There is one thread per CPU, each with its own listening socket and epoll instance. It speaks just enough of HTTP and of the Redis
//! protocol to find where a request ends, and how long its response is.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use isochrone_test_origin::free_address;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};

use crate::Failure;
use crate::process::Process;
use crate::servers::server::Endpoint;
use crate::servers::started;

const HTTP_HEADERS: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 1024\r\n\r\n";
const HTTP_BODY: [u8; 1024] = [b'f'; 1024];
const REDIS_HEADER: &[u8] = b"$1000\r\n";
const REDIS_VALUE: [u8; 1000] = [b'f'; 1000];
/// The size of a connection's buffer. Every request must fit.
const BUFFER_BYTES: usize = 64 << 10;
const BACKLOG: i32 = 1024;
const EVENTS_MAX: usize = 256;
const LISTENER: u64 = u64::MAX;

/// Serves at `address` until the process is killed.
///
/// # Errors
/// Fails if the address cannot be bound, or a thread exits.
pub fn serve(address: SocketAddr) -> Result<(), Failure> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let listeners = (0..threads).map(|_| listener(address)).collect::<io::Result<Vec<_>>>()?;
    let threads: Vec<_> = listeners.into_iter().map(|listener| std::thread::spawn(move || event_loop(&listener))).collect();
    threads.into_iter().try_for_each(|thread| Ok(thread.join().map_err(|_| "a thread has panicked")??))
}

/// This executable as a bare server. It is stopped on drop.
#[derive(Debug)]
pub(crate) struct BareServer {
    pub(crate) at: Endpoint,
    _process: Process,
}

impl BareServer {
    pub(crate) fn start(dir: &Path) -> Result<Self, Failure> {
        let address = free_address();
        let this = std::env::current_exe()?;
        let mut command = Command::new(&this);
        // `bare` does not use `--binary`, but `bench` requires that the binary exists.
        command.arg("--binary").arg(&this).args(["bare", &address.to_string()]);
        let process = started(&mut command, &dir.join("bare.log"), address)?;
        Ok(Self { at: Endpoint { pid: process.pid(), address }, _process: process })
    }
}

fn listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_socket_reuseport(&socket, true)?;
    bind(&socket, &address)?;
    listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

struct Client {
    stream: TcpStream,
    /// Its first `filled` bytes have been received.
    input: Vec<u8>,
    filled: usize,
}

/// Runs the event loop for all clients of one listener.
fn event_loop(listener: &TcpListener) -> io::Result<()> {
    let poller = epoll::create(CreateFlags::CLOEXEC)?;
    epoll::add(&poller, listener, EventData::new_u64(LISTENER), EventFlags::IN)?;
    let mut clients: Vec<Option<Client>> = Vec::new();
    let mut events = Vec::with_capacity(EVENTS_MAX);
    let mut output = Vec::new();
    loop {
        events.clear();
        epoll::wait(&poller, spare_capacity(&mut events), None)?;
        for event in &events {
            let number = event.data.u64();
            if number == LISTENER {
                let Ok((stream, _)) = listener.accept() else { continue };
                stream.set_nodelay(true)?;
                epoll::add(&poller, &stream, EventData::new_u64(clients.len() as u64), EventFlags::IN)?;
                clients.push(Some(Client { stream, input: vec![0; BUFFER_BYTES], filled: 0 }));
            } else if let Some(place) = usize::try_from(number).ok().and_then(|number| clients.get_mut(number))
                && place.as_mut().is_some_and(|client| client.serve(&mut output).is_err())
            {
                *place = None;
            }
        }
    }
}

impl Client {
    /// Reads once, and responds to the complete requests in one write. An error means that the client has disconnected.
    fn serve(&mut self, output: &mut Vec<u8>) -> io::Result<()> {
        match self.stream.read(&mut self.input[self.filled..])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => self.filled += count,
        }
        output.clear();
        let mut rest = &self.input[..self.filled];
        while let Some(after) = respond(rest, output) {
            rest = after;
        }
        let left = rest.len();
        self.input.copy_within(self.filled - left..self.filled, 0);
        self.filled = left;
        self.stream.write_all(output)
    }
}

/// Responds to the first request, if it is complete, and returns the input after it. HTTP requests have no body and are not pipelined.
fn respond<'a>(input: &'a [u8], output: &mut Vec<u8>) -> Option<&'a [u8]> {
    if !input.starts_with(b"*") {
        input.strip_suffix(b"\r\n\r\n")?;
        output.extend_from_slice(HTTP_HEADERS);
        output.extend_from_slice(&HTTP_BODY);
        return Some(&[]);
    }
    let (count, rest) = split_length(input)?;
    let (name, mut rest) = split_argument(rest)?;
    for _ in 1..count {
        rest = split_argument(rest)?.1;
    }
    match name {
        b"GET" => put_values(output, 1),
        b"MGET" => {
            write!(output, "*{}\r\n", count - 1).ok()?;
            put_values(output, count - 1);
        }
        b"INCR" => output.extend_from_slice(b":1\r\n"),
        b"CONFIG" => output.extend_from_slice(b"*2\r\n$0\r\n\r\n$0\r\n\r\n"),
        _ => output.extend_from_slice(b"+OK\r\n"),
    }
    Some(rest)
}

fn put_values(output: &mut Vec<u8>, count: usize) {
    for _ in 0..count {
        output.extend_from_slice(REDIS_HEADER);
        output.extend_from_slice(&REDIS_VALUE);
        output.extend_from_slice(b"\r\n");
    }
}

/// Splits off a line such as `*3` or `$5`.
fn split_length(input: &[u8]) -> Option<(usize, &[u8])> {
    let end = input.iter().position(|byte| *byte == b'\r')?;
    Some((std::str::from_utf8(input.get(1..end)?).ok()?.parse().ok()?, input.get(end + 2..)?))
}

fn split_argument(input: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = split_length(input)?;
    Some((rest.get(..length)?, rest.get(length + 2..)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flood::{self, Request, Work};
    use crate::resp::command;

    #[test]
    fn each_request_gets_a_response() {
        let address = free_address();
        std::thread::spawn(move || serve(address).expect("it serves until the test ends"));
        while TcpStream::connect(address).is_err() {}
        let get = Request::http("GET", "/k", "", b"").expecting("HTTP/1.1 200 OK\r\nContent-Length: 1024\r\n\r\nffff");
        for request in [get, Request::set("k", &[b'v'; 1000]), Request::resp(&[b"GET", b"k"]).expecting("$1000\r\nffff")] {
            let results = flood::run(address, 8, &request, Work::Each { keys: 100 }).expect("responses");
            assert_eq!((results.times.count(), results.failed), (100, 0));
        }
    }

    #[test]
    fn a_command_gets_its_response_only_when_it_is_complete() {
        let input = command(&[b"MGET", b"a", b"b\r\n"]);
        let mut output = Vec::new();
        assert!((0..input.len()).all(|length| respond(&input[..length], &mut output).is_none()));
        assert_eq!(respond(&input, &mut output), Some(&[][..]));
        assert_eq!(output.len(), "*2\r\n".len() + 2 * 1009);
    }
}
