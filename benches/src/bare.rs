//! `bare`: a baseline server that sends a fixed response to every request and does nothing else. Its cost is the kernel's share of any
//! server that uses epoll, `read` and `write`, as all the compared servers do. It therefore shows how much better code could gain. A
//! different kernel interface could cost less.
//!
//! There is one thread per CPU, each with its own listening socket and epoll instance. A request takes one read, and its response one
//! write.
//!
//! With a log, it acknowledges a write only once it is on disk. One thread writes and syncs all requests that arrived together (group
//! commit), as Redis does. It keeps nothing in memory and never reads the log, so its rate is the machine's upper bound for durable writes.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::process::Command;

use isochrone_test_origin::free_address;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::fs::OFlags;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};

use crate::Failure;
use crate::process::Process;
use crate::servers::started;

/// The body of every GET response.
const VALUE: [u8; 1 << 10] = [b'f'; 1 << 10];
/// The size of a connection's request buffer. All requests must fit.
const REQUEST_BYTES_MAX: usize = 4 << 10;
const BACKLOG: i32 = 1024;
const EVENTS_MAX: usize = 256;
const LISTENER: u64 = u64::MAX;
/// The alignment that direct I/O requires.
const PAGE_BYTES: usize = 4 << 10;
/// The log wraps around at this size.
const LOG_BYTES: usize = 64 << 20;

/// Serves at `address` until the process is killed. With `log`, each write is acknowledged only after it is synced to that file.
///
/// # Errors
/// Fails if the address cannot be bound, the log cannot be opened, or a thread exits.
pub fn serve(address: SocketAddr, log: Option<&Path>) -> Result<(), Failure> {
    if let Some(path) = log {
        return Ok(event_loop(&listener(address)?, Some(Log::new(path)?))?);
    }
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let listeners = (0..threads).map(|_| listener(address)).collect::<io::Result<Vec<_>>>()?;
    let threads: Vec<_> = listeners.into_iter().map(|listener| std::thread::spawn(move || event_loop(&listener, None))).collect();
    threads.into_iter().try_for_each(|thread| Ok(thread.join().map_err(|_| "a thread has panicked")??))
}

/// Starts this executable as a bare server, with its files in `dir`.
///
/// # Errors
/// When it does not start.
pub(crate) fn start(dir: &Path, has_log: bool) -> Result<(Process, SocketAddr), Failure> {
    let address = free_address();
    let this = std::env::current_exe()?;
    let mut command = Command::new(&this);
    // `bare` does not use `--binary`, but `bench` requires that the binary exists.
    command.arg("--binary").arg(&this).args(["bare", &address.to_string()]);
    if has_log {
        command.arg("--log").arg(dir.join("bare.data"));
    }
    Ok((started(&mut command, &dir.join("bare.log"), address)?, address))
}

fn listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_socket_reuseport(&socket, true)?;
    bind(&socket, &address)?;
    listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

/// A write-ahead log that uses direct I/O.
struct Log {
    file: File,
    /// The file offset of the next write.
    at: usize,
    /// The write buffer. Its aligned part starts at `from`.
    pages: Vec<u8>,
    from: usize,
    filled: usize,
}

impl Log {
    /// Preallocates the file by writing it once, so that later syncs do not have to record new blocks.
    fn new(path: &Path) -> io::Result<Self> {
        let flags = i32::try_from((OFlags::DIRECT | OFlags::DSYNC).bits()).map_err(io::Error::other)?;
        let file = File::options().write(true).create(true).truncate(false).custom_flags(flags).open(path)?;
        let pages = vec![0; EVENTS_MAX * REQUEST_BYTES_MAX + 2 * PAGE_BYTES];
        let mut log = Self { file, at: 0, from: pages.as_ptr().align_offset(PAGE_BYTES), pages, filled: 0 };
        while log.at < LOG_BYTES {
            log.filled = EVENTS_MAX * REQUEST_BYTES_MAX;
            log.sync()?;
        }
        Ok(log)
    }

    fn add(&mut self, request: &[u8]) {
        let from = self.from + self.filled;
        self.pages[from..from + request.len()].copy_from_slice(request);
        self.filled += request.len();
    }

    /// Writes the buffered requests, and returns once they are on disk.
    fn sync(&mut self) -> io::Result<()> {
        let bytes = self.filled.next_multiple_of(PAGE_BYTES);
        let at = if self.at + bytes > LOG_BYTES { 0 } else { self.at };
        self.file.write_all_at(&self.pages[self.from..self.from + bytes], at as u64)?;
        (self.at, self.filled) = (at + bytes, 0);
        Ok(())
    }
}

struct Client {
    stream: TcpStream,
    /// The request buffer. Its first `filled` bytes have been received.
    request: Box<[u8; REQUEST_BYTES_MAX]>,
    filled: usize,
}

/// Runs the event loop for all clients of one listener.
fn event_loop(listener: &TcpListener, mut log: Option<Log>) -> io::Result<()> {
    let responses = Responses::new();
    // The clients whose writes have not been synced yet.
    let mut unsynced: Vec<usize> = Vec::with_capacity(EVENTS_MAX);
    let poller = epoll::create(CreateFlags::CLOEXEC)?;
    epoll::add(&poller, listener, EventData::new_u64(LISTENER), EventFlags::IN)?;
    let (mut clients, mut events): (Vec<Option<Client>>, _) = (Vec::new(), Vec::with_capacity(EVENTS_MAX));
    loop {
        events.clear();
        epoll::wait(&poller, spare_capacity(&mut events), None)?;
        for event in &events {
            let number = event.data.u64();
            if number == LISTENER {
                let Ok((stream, _)) = listener.accept() else { continue };
                stream.set_nonblocking(true)?;
                stream.set_nodelay(true)?;
                epoll::add(&poller, &stream, EventData::new_u64(clients.len() as u64), EventFlags::IN | EventFlags::ET)?;
                clients.push(Some(Client { stream, request: Box::new([0; REQUEST_BYTES_MAX]), filled: 0 }));
            } else if let Some(number) = usize::try_from(number).ok().filter(|number| *number < clients.len())
                && let Some(client) = &mut clients[number]
            {
                match (client.read_request(), &mut log) {
                    (Ok(false), _) => {}
                    (Ok(true), Some(log)) if client.is_write() => {
                        log.add(client.request());
                        unsynced.push(number);
                    }
                    (Ok(true), _) if client.respond(&responses).is_ok() => {}
                    _ => clients[number] = None,
                }
            }
        }
        if let Some(log) = &mut log
            && !unsynced.is_empty()
        {
            log.sync()?;
            for number in unsynced.drain(..) {
                if clients[number].as_mut().is_some_and(|client| client.respond(&responses).is_err()) {
                    clients[number] = None;
                }
            }
        }
    }
}

struct Responses {
    value: Vec<u8>,
    written: Vec<u8>,
}

impl Responses {
    fn new() -> Self {
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", VALUE.len());
        Self { value: [head.as_bytes(), &VALUE].concat(), written: b"HTTP/1.1 204 No Content\r\n\r\n".to_vec() }
    }

    const fn to(&self, is_write: bool) -> &[u8] {
        if is_write { self.written.as_slice() } else { self.value.as_slice() }
    }
}

impl Client {
    /// Reads the available bytes, and returns whether the request is complete. An error means that the client has disconnected or is not
    /// supported.
    fn read_request(&mut self) -> io::Result<bool> {
        match self.stream.read(&mut self.request[self.filled..]) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            read => self.filled += read?,
        }
        Ok(is_complete(self.request()))
    }

    fn request(&self) -> &[u8] {
        &self.request[..self.filled]
    }

    fn is_write(&self) -> bool {
        self.request().starts_with(b"PUT")
    }

    /// Sends the response. It is short and the client is waiting for it, so it always fits in the socket buffer.
    fn respond(&mut self, responses: &Responses) -> io::Result<()> {
        self.stream.write_all(responses.to(self.is_write()))?;
        self.filled = 0;
        Ok(())
    }
}

/// Whether a request and its body are complete. It relies on `Content-Length`, which all benchmark clients send.
fn is_complete(request: &[u8]) -> bool {
    if request.ends_with(b"\r\n\r\n") && !request.starts_with(b"PUT") {
        return true;
    }
    crate::http_client::length(request).is_ok_and(|length| length.is_some_and(|length| request.len() >= length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flood::{self, Request, Work};

    #[test]
    fn each_request_gets_a_response() {
        let address = free_address();
        std::thread::spawn(move || serve(address, None).expect("it serves until the test ends"));
        while TcpStream::connect(address).is_err() {}
        let long = Request::put("/k/", &[b'v'; 1 << 10]);
        for request in [long, Request::http("GET", "/k", "", b"").expecting("HTTP/1.1 200 OK\r\nContent-Length: 1024\r\n\r\nffff")] {
            let results = flood::run(address, 8, &request, Work::Each { keys: 100 }).expect("responses");
            assert_eq!((results.times.count(), results.failed), (100, 0));
        }
    }

    #[test]
    fn synced_writes_are_in_the_log() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("log");
        let mut log = match Log::new(&path) {
            // Not every file system supports direct I/O.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            log => log.expect("a log"),
        };
        let held = |text: &str| std::fs::read_to_string(&path).expect("reads").matches(text).count();
        log.add(b"PUT /a");
        log.add(b"PUT /b");
        log.sync().expect("writes");
        log.add(b"PUT /c");
        assert_eq!(["/a", "/b", "/c"].map(held), [1, 1, 0]);
        log.sync().expect("writes");
        assert_eq!(held("PUT /aPUT /b") + held("PUT /c"), 2);
    }
}
