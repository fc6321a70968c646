//! A real Redis on a private socket, a client, and replies as they appear on the wire.

use std::fmt;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use isochrone_redis::{Protocol, Reply};

use crate::support::{Words, words};

pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// The type marker, the line or string, and the items of an aggregate.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Frame(pub(crate) u8, pub(crate) Vec<u8>, pub(crate) Vec<Frame>);

impl Frame {
    pub(crate) fn of(reply: &Reply, protocol: Protocol) -> Self {
        let mut bytes = Vec::new();
        reply.encode(protocol, &mut bytes);
        let mut rest = &bytes[..];
        let frame = Self::read(&mut rest);
        assert_eq!(rest, b"");
        frame
    }

    fn read(input: &mut impl BufRead) -> Self {
        let mut line = Vec::new();
        input.read_until(b'\n', &mut line).expect("a reply");
        let [marker, text @ .., b'\r', b'\n'] = &line[..] else { panic!("not a reply: {}", line.escape_ascii()) };
        match (*marker, String::from_utf8_lossy(text).parse::<usize>()) {
            (b'$', Ok(length)) => {
                let mut string = vec![0; length + 2];
                input.read_exact(&mut string).expect("a string");
                assert_eq!(string.split_off(length), b"\r\n");
                Self(b'=', string, Vec::new())
            }
            (b'*' | b'~' | b'>', Ok(count)) => Self(*marker, Vec::new(), (0..count).map(|_| Self::read(input)).collect()),
            (b'%', Ok(count)) => {
                Self(b'%', Vec::new(), (0..count).map(|_| Self(b'p', Vec::new(), vec![Self::read(input), Self::read(input)])).collect())
            }
            _ => Self(*marker, text.to_vec(), Vec::new()),
        }
    }

    pub(crate) fn for_each(&mut self, change: &impl Fn(&mut Self)) {
        self.2.iter_mut().for_each(|item| item.for_each(change));
        change(self);
    }
}

impl fmt::Debug for Frame {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}", char::from(self.0), self.1.escape_ascii())?;
        if self.2.is_empty() { Ok(()) } else { write!(formatter, "{:?}", self.2) }
    }
}

trait Stream: Read + Write {}

impl<S: Read + Write> Stream for S {}

/// A client's connection.
pub(crate) struct Connection(BufReader<Box<dyn Stream>>);

impl Connection {
    pub(crate) fn new(stream: impl Read + Write + 'static, protocol: Protocol) -> Self {
        let mut connection = Self(BufReader::new(Box::new(stream)));
        if protocol == Protocol::Resp3 {
            assert_eq!(connection.call(&words("hello 3")).0, b'%');
        }
        connection
    }

    pub(crate) fn call(&mut self, command: &Words) -> Frame {
        self.pipeline(std::slice::from_ref(command)).remove(0)
    }

    /// Sends all commands before it reads a reply.
    pub(crate) fn pipeline(&mut self, commands: &[Words]) -> Vec<Frame> {
        self.write(commands);
        commands.iter().map(|_| self.receive()).collect()
    }

    pub(crate) fn write(&mut self, commands: &[Words]) {
        let mut request = Vec::new();
        for command in commands {
            Reply::Array(command.iter().map(|word| Reply::Bulk(word.clone().into())).collect()).encode(Protocol::Resp2, &mut request);
        }
        self.0.get_mut().write_all(&request).expect("a connection");
    }

    /// Runs one command, or several in `MULTI`.
    pub(crate) fn run(&mut self, commands: &[Words]) -> Vec<Frame> {
        if commands.len() == 1 {
            return self.pipeline(commands);
        }
        let mut replies = self.pipeline(&[&[words("multi")], commands, &[words("exec")]].concat());
        let executed = replies.pop().expect("a reply");
        assert!(replies[1..].iter().all(|reply| reply.1 == b"QUEUED") && executed.2.len() == commands.len(), "{replies:?} {executed:?}");
        executed.2
    }

    pub(crate) fn send(&mut self, request: &[u8]) -> Frame {
        self.0.get_mut().write_all(request).expect("a connection");
        self.receive()
    }

    pub(crate) fn receive(&mut self) -> Frame {
        Frame::read(&mut self.0)
    }
}

pub(crate) struct Redis {
    process: Child,
    directory: tempfile::TempDir,
}

impl Redis {
    pub(crate) fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let mut command = Command::new("redis-server");
        command.args(["--port", "0", "--save", "", "--unixsocket", "socket"]).current_dir(&directory).stdout(Stdio::null());
        // Otherwise a long value makes Redis list a hash's fields in an unspecified order.
        command.args(["--hash-max-listpack-value", "100000", "--hash-max-listpack-entries", "100000"]);
        let redis = Self { process: command.spawn().expect("redis-server on the PATH; tests/oracle/run installs it"), directory };
        let info = redis.connect(Protocol::Resp2).call(&words("info server"));
        assert!(String::from_utf8_lossy(&info.1).contains("redis_version:7.0."), "the oracle must be Redis 7.0: {info:?}");
        redis
    }

    #[expect(clippy::disallowed_methods, reason = "waits for a real process")]
    pub(crate) fn connect(&self, protocol: Protocol) -> Connection {
        for _ in 0..3000 {
            if let Ok(stream) = UnixStream::connect(self.directory.path().join("socket")) {
                stream.set_read_timeout(Some(REPLY_TIMEOUT)).expect("a timeout");
                return Connection::new(stream, protocol);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("redis-server did not start")
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}
