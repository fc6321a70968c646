//! Parses requests: arrays of bulk strings, and inline commands as typed into a terminal.

use std::ops::Range;

use crate::limits::Limits;
use crate::number::parse_integer;

const INLINE_BYTES_MAX: usize = 64 * 1024;
const ARGUMENTS_MAX: i64 = 1024 * 1024;
/// Redis' own limits on the length of an argument, and on their number.
const REDIS_BULK_BYTES_MAX: i64 = 512 << 20;
const REDIS_ARGUMENTS_MAX: i64 = i32::MAX as i64;
/// A marker, a 64-bit integer and CRLF.
const HEADER_BYTES_MAX: usize = 23;

/// The request cannot be framed. Send the error with the prefix `ERR`, and close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProtocolError {
    /// The number of arguments is malformed or too large.
    #[error("Protocol error: invalid multibulk length")]
    ArrayLength,
    /// The length of an argument is malformed, or the request would exceed [`Limits::request_bytes`].
    #[error("Protocol error: invalid bulk length")]
    BulkLength,
    /// An argument starts with this byte.
    #[error("Protocol error: expected '$', got '{}'", .0.escape_ascii())]
    ExpectedBulk(u8),
    /// An argument is longer than declared.
    #[error("Protocol error: expected CRLF after a bulk string")]
    BulkTerminator,
    /// An inline command is longer than 64 KiB.
    #[error("Protocol error: too big inline request")]
    InlineLength,
    /// An inline command has a quote that is not closed, or not followed by a space.
    #[error("Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
}

/// A complete request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Request<'a> {
    /// The command's name and its arguments. Empty for a blank line or an empty array, which get no reply.
    pub arguments: Vec<&'a [u8]>,
    /// The number of bytes to remove from the front of the buffer.
    pub length: usize,
}

/// The parser of one connection. It continues where it stopped, so a request that arrives in small pieces costs linear time.
/// It allocates only for what has arrived, never for a declared length.
#[derive(Debug, Default)]
pub struct RequestParser {
    /// The bytes of the current request that have been examined.
    position: usize,
    /// Known once the header of an array is complete.
    argument_count: Option<usize>,
    ranges: Vec<Range<usize>>,
    /// The unquoted arguments of an inline command.
    unquoted: Vec<u8>,
    is_over_limit: bool,
}

impl RequestParser {
    /// After an error: whether Redis would have accepted a request of this size.
    #[doc(hidden)]
    pub fn is_over_limit(&self) -> bool {
        self.is_over_limit
    }

    /// Parses the request at the start of `buffer`. After `None`, call it again with the same bytes and more.
    pub fn parse<'a>(&'a mut self, buffer: &'a [u8], limits: &Limits) -> Result<Option<Request<'a>>, ProtocolError> {
        let is_array = buffer.first() == Some(&b'*');
        let complete = if is_array { self.parse_array(buffer, limits.request_bytes)? } else { self.parse_inline(buffer)? };
        if !complete {
            return Ok(None);
        }
        let source = if is_array { buffer } else { &self.unquoted };
        let arguments = self.ranges.drain(..).map(|range| &source[range]).collect();
        self.ranges.shrink_to(64);
        self.argument_count = None;
        Ok(Some(Request { arguments, length: std::mem::take(&mut self.position) }))
    }

    fn parse_array(&mut self, buffer: &[u8], request_bytes_max: usize) -> Result<bool, ProtocolError> {
        if self.argument_count.is_none() {
            let Some((count, header_bytes)) = parse_header(buffer, ProtocolError::ArrayLength)? else { return Ok(false) };
            if count > ARGUMENTS_MAX {
                self.is_over_limit = count <= REDIS_ARGUMENTS_MAX;
                return Err(ProtocolError::ArrayLength);
            }
            (self.argument_count, self.position) = (Some(count.max(0) as usize), header_bytes);
        }
        while Some(self.ranges.len()) < self.argument_count {
            let rest = buffer.get(self.position..).unwrap_or_default();
            if let Some(&marker) = rest.first().filter(|marker| **marker != b'$') {
                return Err(ProtocolError::ExpectedBulk(marker));
            }
            let Some((length, header_bytes)) = parse_header(rest, ProtocolError::BulkLength)? else { return Ok(false) };
            let start = self.position + header_bytes;
            let end = usize::try_from(length).ok().and_then(|length| start.checked_add(length));
            let Some(end) = end.filter(|end| *end <= request_bytes_max.saturating_sub(2)) else {
                self.is_over_limit = (0..=REDIS_BULK_BYTES_MAX).contains(&length);
                return Err(ProtocolError::BulkLength);
            };
            match buffer.get(end..end + 2) {
                None => return Ok(false),
                Some(b"\r\n") => self.ranges.push(start..end),
                Some(_) => return Err(ProtocolError::BulkTerminator),
            }
            self.position = end + 2;
        }
        Ok(true)
    }

    fn parse_inline(&mut self, buffer: &[u8]) -> Result<bool, ProtocolError> {
        let window = &buffer[..buffer.len().min(INLINE_BYTES_MAX)];
        let Some(offset) = window.iter().skip(self.position).position(|byte| *byte == b'\n') else {
            self.position = window.len();
            return if window.len() == INLINE_BYTES_MAX { Err(ProtocolError::InlineLength) } else { Ok(false) };
        };
        self.position += offset + 1;
        self.unquoted.clear();
        let mut line = window[..self.position].trim_ascii();
        while !line.is_empty() {
            let start = self.unquoted.len();
            line = unquote(line, &mut self.unquoted)?.trim_ascii_start();
            self.ranges.push(start..self.unquoted.len());
        }
        Ok(true)
    }
}

/// The first argument after the command's name, which is usually a key, of up to `count_max` of the complete requests at the start of
/// `buffer`. Also returns the length of those requests. It stops at an inline command or a malformed frame.
#[must_use]
pub fn peek_keys(buffer: &[u8], count_max: usize) -> (Vec<&[u8]>, usize) {
    fn number(marker: u8, bytes: &[u8]) -> Option<(usize, &[u8])> {
        let (number, length) = parse_header(bytes.starts_with(&[marker]).then_some(bytes)?, ProtocolError::BulkLength).ok()??;
        Some((usize::try_from(number).ok()?, &bytes[length..]))
    }
    fn request(bytes: &[u8]) -> Option<(Option<&[u8]>, &[u8])> {
        let ((count, mut rest), mut key) = (number(b'*', bytes)?, None);
        for index in 0..count {
            let (argument, after) = number(b'$', rest).and_then(|(length, after)| after.split_at_checked(length))?;
            (key, rest) = (if index == 1 { Some(argument) } else { key }, after.get(2..)?);
        }
        Some((key, rest))
    }
    let (mut keys, mut rest) = (Vec::with_capacity(count_max), buffer);
    for _ in 0..count_max {
        let Some((key, after)) = request(rest) else { break };
        keys.extend(key);
        rest = after;
    }
    (keys, buffer.len() - rest.len())
}

/// The number after the marker, and the length of its line.
#[inline]
fn parse_header(buffer: &[u8], invalid: ProtocolError) -> Result<Option<(i64, usize)>, ProtocolError> {
    match *buffer {
        [_, ones @ b'0'..=b'9', b'\r', b'\n', ..] => Ok(Some(((ones - b'0').into(), 4))),
        [_, tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', ..] => Ok(Some((((tens - b'0') * 10 + (ones - b'0')).into(), 5))),
        _ => parse_any_header(buffer, invalid),
    }
}

fn parse_any_header(buffer: &[u8], invalid: ProtocolError) -> Result<Option<(i64, usize)>, ProtocolError> {
    let Some(end) = buffer.iter().take(HEADER_BYTES_MAX).position(|byte| *byte == b'\n') else {
        return if buffer.len() < HEADER_BYTES_MAX { Ok(None) } else { Err(invalid) };
    };
    let number = buffer[1..end].strip_suffix(b"\r").and_then(parse_integer).ok_or(invalid)?;
    Ok(Some((number, end + 1)))
}

/// Appends the first argument of `line` to `output`, and returns the rest of the line.
fn unquote<'a>(mut line: &'a [u8], output: &mut Vec<u8>) -> Result<&'a [u8], ProtocolError> {
    let hex = |digit: &u8| char::from(*digit).to_digit(16).map(|value| value as u8);
    let mut quote = None;
    loop {
        let (byte, rest) = match (quote, line) {
            (None, []) => return Ok(line),
            (None, [space, ..]) if space.is_ascii_whitespace() => return Ok(line),
            (None, [opening @ (b'"' | b'\''), rest @ ..]) => {
                (quote, line) = (Some(*opening), rest);
                continue;
            }
            (Some(_), []) => return Err(ProtocolError::UnbalancedQuotes),
            (Some(b'"'), [b'\\', b'x', high, low, rest @ ..]) if let (Some(high), Some(low)) = (hex(high), hex(low)) => {
                (high << 4 | low, rest)
            }
            (Some(b'"'), [b'\\', escaped, rest @ ..]) => {
                (b"nrtba".iter().position(|letter| letter == escaped).map_or(*escaped, |index| b"\n\r\t\x08\x07"[index]), rest)
            }
            (Some(b'\''), [b'\\', b'\'', rest @ ..]) => (b'\'', rest),
            (Some(quote), [closing, rest @ ..]) if *closing == quote => {
                return if rest.first().is_none_or(u8::is_ascii_whitespace) { Ok(rest) } else { Err(ProtocolError::UnbalancedQuotes) };
            }
            (_, [byte, rest @ ..]) => (*byte, rest),
        };
        output.push(byte);
        line = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fast_path_parses_every_short_header_like_the_general_one() {
        for [first, second] in (0..=u16::MAX).map(u16::to_be_bytes) {
            for header in [&[b'$', first, second, b'\n'][..], &[b'$', first, second, b'\r', b'\n']] {
                assert_eq!(parse_header(header, ProtocolError::BulkLength), parse_any_header(header, ProtocolError::BulkLength));
            }
        }
    }
}
