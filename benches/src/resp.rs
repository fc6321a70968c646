//! The Redis protocol (RESP 2).

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// The reply timeout.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum length of a reply line.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Encodes a command.
#[must_use]
pub fn command(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// Returns whether a reply is a simple string, an integer or a non-null value, or `None` if it is incomplete.
#[must_use]
pub fn check_response(reply: &[u8]) -> Option<bool> {
    let (first, rest) = reply.split_first()?;
    if *first != b'$' {
        return reply.ends_with(b"\r\n").then_some(matches!(first, b'+' | b':'));
    }
    let end = rest.iter().position(|&byte| byte == b'\r')?;
    let length = std::str::from_utf8(&rest[..end]).ok().and_then(|digits| digits.parse::<usize>().ok());
    // `$-1` is the null reply, and has no further line.
    let Some(length) = length else { return reply.ends_with(b"\r\n").then_some(false) };
    (rest.len() >= end + 2 + length + 2).then_some(true)
}

/// A pipelining connection. It supports only replies that are simple strings, errors or integers.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    line: Vec<u8>,
}

impl Connection {
    /// Connects.
    ///
    /// # Errors
    /// Fails if the connection cannot be established.
    pub fn open(address: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self { stream, line: Vec::new() })
    }

    /// Sends one command, and returns its reply line.
    ///
    /// # Errors
    /// Fails on an error reply or no reply.
    pub fn round_trip(&mut self, command: &[u8]) -> io::Result<String> {
        self.send_all(command, 1)?;
        Ok(String::from_utf8_lossy(&self.line).trim_end().to_owned())
    }

    /// Sends `count` concatenated commands, and reads their replies.
    ///
    /// # Errors
    /// Fails if any command gets an error reply or no reply.
    pub fn send_all(&mut self, commands: &[u8], count: u64) -> io::Result<()> {
        self.stream.write_all(commands)?;
        let mut reader = io::BufReader::new(&self.stream);
        for _ in 0..count {
            self.line.clear();
            io::BufRead::read_until(&mut reader.by_ref().take(LINE_BYTES_MAX as u64), b'\n', &mut self.line)?;
            if !matches!(self.line.first(), Some(b'+' | b':')) {
                return Err(io::Error::other(format!("Redis replied {:?}", String::from_utf8_lossy(&self.line))));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_an_array_of_bulk_strings() {
        assert_eq!(command(&[b"SET", b"a", b""]), b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$0\r\n\r\n");
    }

    #[test]
    fn a_value_is_complete_at_its_last_byte_and_null_is_a_failure() {
        assert_eq!(check_response(b"$3\r\na\r\n"), None, "a line end inside the value is not its end");
        assert_eq!(check_response(b"$3\r\na\r\n\r\n"), Some(true));
        assert_eq!((check_response(b"$-1"), check_response(b"$-1\r\n")), (None, Some(false)));
        assert_eq!(
            (check_response(b""), check_response(b"+O"), check_response(b":1\r\n"), check_response(b"-ERR\r\n")),
            (None, None, Some(true), Some(false))
        );
    }

    #[test]
    fn replies_are_counted_and_an_error_reply_is_reported() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().expect("a client");
            for replies in ["+OK\r\n:7\r\n", "+OK\r\n-ERR no\r\n"] {
                let _ = stream.read(&mut [0; 64]);
                stream.write_all(replies.as_bytes()).expect("sent");
            }
        });
        let mut connection = Connection::open(address).expect("connected");
        connection.send_all(b"x", 2).expect("both are good");
        assert!(connection.send_all(b"x", 2).expect_err("an error").to_string().contains("ERR no"));
    }
}
