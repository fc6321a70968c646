//! Replies, and their encoding in RESP2 and RESP3.

use bytes::{BufMut, Bytes};

use crate::number::format_score;

/// The protocol version of a connection, which `HELLO` selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// The version with which a connection starts.
    #[default]
    Resp2,
    /// Adds maps, sets, doubles and booleans.
    Resp3,
}

/// A reply that can be encoded in either protocol version.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Reply {
    /// A missing string.
    Nil,
    /// A missing array.
    NilArray,
    /// One line, such as `OK`.
    Status(Bytes),
    /// One line that starts with a code, such as `WRONGTYPE`.
    Error(Bytes),
    /// An integer.
    Integer(i64),
    /// A string in RESP2.
    Double(f64),
    /// An integer in RESP2.
    Boolean(bool),
    /// Any bytes.
    Bulk(Bytes),
    /// A list.
    Array(Vec<Reply>),
    /// An array in RESP2.
    Set(Vec<Reply>),
    /// A flat array in RESP2.
    Map(Vec<(Reply, Reply)>),
    /// A flat array in RESP2, and an array of pairs in RESP3.
    Pairs(Vec<(Reply, Reply)>),
    /// A message that is not the reply to a command. An array in RESP2.
    Push(Vec<Reply>),
    /// A reply that is already encoded in the connection's protocol.
    Encoded(Bytes),
}

impl Reply {
    /// The status `OK`.
    pub const OK: Self = Self::status("OK");

    /// A status line.
    pub const fn status(line: &'static str) -> Self {
        Self::Status(Bytes::from_static(line.as_bytes()))
    }

    /// An error. `message` starts with its code.
    pub fn error(message: &str) -> Self {
        Self::Error(Bytes::copy_from_slice(message.as_bytes()))
    }

    pub(crate) fn count(count: usize) -> Self {
        Self::Integer(count as i64)
    }

    /// 1 or 0, in both protocol versions.
    pub(crate) fn flag(flag: bool) -> Self {
        Self::Integer(flag.into())
    }

    pub(crate) fn bulk(bytes: &Bytes) -> Self {
        Self::Bulk(bytes.clone())
    }

    pub(crate) fn bulk_or_nil(bytes: Option<&Bytes>) -> Self {
        bytes.map_or(Self::Nil, Self::bulk)
    }

    /// An upper bound on its encoded size in either protocol.
    pub fn encoded_bytes_max(&self) -> usize {
        const HEADER_BYTES_MAX: usize = 32;
        HEADER_BYTES_MAX
            + match self {
                Self::Status(bytes) | Self::Error(bytes) | Self::Bulk(bytes) | Self::Encoded(bytes) => bytes.len(),
                Self::Array(items) | Self::Set(items) | Self::Push(items) => items.iter().map(Self::encoded_bytes_max).sum(),
                Self::Map(pairs) | Self::Pairs(pairs) => {
                    pairs.iter().map(|pair| pair.0.encoded_bytes_max() + pair.1.encoded_bytes_max()).sum()
                }
                Self::Nil | Self::NilArray | Self::Integer(_) | Self::Double(_) | Self::Boolean(_) => 0,
            }
    }

    /// Appends the reply to `output`. Line breaks in a status or an error become spaces, so a client's text cannot forge a reply.
    pub fn encode(&self, protocol: Protocol, output: &mut impl BufMut) {
        let resp3 = protocol == Protocol::Resp3;
        match self {
            Self::Nil | Self::NilArray if resp3 => output.put_slice(b"_\r\n"),
            Self::Nil => output.put_slice(b"$-1\r\n"),
            Self::NilArray => output.put_slice(b"*-1\r\n"),
            Self::Status(line) => put_line(output, b'+', line),
            Self::Error(line) => put_line(output, b'-', line),
            Self::Integer(number) => put_number(output, b':', *number),
            Self::Double(number) if resp3 => put_line(output, b',', format_score(*number).as_bytes()),
            Self::Double(number) => put_bulk(output, format_score(*number).as_bytes()),
            Self::Boolean(flag) if resp3 => output.put_slice(if *flag { b"#t\r\n" } else { b"#f\r\n" }),
            Self::Boolean(flag) => put_number(output, b':', u8::from(*flag)),
            Self::Bulk(bytes) => put_bulk(output, bytes),
            Self::Encoded(bytes) => output.put_slice(bytes),
            Self::Array(items) | Self::Set(items) | Self::Push(items) => {
                let marker = match self {
                    Self::Set(_) if resp3 => b'~',
                    Self::Push(_) if resp3 => b'>',
                    _ => b'*',
                };
                put_number(output, marker, items.len());
                items.iter().for_each(|item| item.encode(protocol, output));
            }
            Self::Map(pairs) | Self::Pairs(pairs) => {
                let nested = resp3 && matches!(self, Self::Pairs(_));
                put_number(output, if resp3 && !nested { b'%' } else { b'*' }, if resp3 { pairs.len() } else { pairs.len() * 2 });
                for (first, second) in pairs {
                    if nested {
                        output.put_slice(b"*2\r\n");
                    }
                    first.encode(protocol, output);
                    second.encode(protocol, output);
                }
            }
        }
    }
}

fn put_number(output: &mut impl BufMut, marker: u8, number: impl itoa::Integer) {
    output.put_u8(marker);
    output.put_slice(itoa::Buffer::new().format(number).as_bytes());
    output.put_slice(b"\r\n");
}

fn put_line(output: &mut impl BufMut, marker: u8, line: &[u8]) {
    output.put_u8(marker);
    line.iter().for_each(|byte| output.put_u8(if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte }));
    output.put_slice(b"\r\n");
}

fn put_bulk(output: &mut impl BufMut, bytes: &[u8]) {
    put_number(output, b'$', bytes.len());
    output.put_slice(bytes);
    output.put_slice(b"\r\n");
}
