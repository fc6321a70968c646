//! Turns a fuzzer's bytes into messages and reads, and runs futures on them.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use tokio::io::{AsyncRead, ReadBuf};
use xxhash_rust::xxh3::xxh3_64;

/// Read sizes whose results have to equal that of a single read: one byte, and a size that depends on the input.
pub(crate) fn read_sizes(input: &[u8]) -> [usize; 2] {
    [1, 2 + (xxh3_64(input) % 61) as usize]
}

/// Returns its bytes at most `size` at a time.
pub(crate) struct Reader<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) size: usize,
}

impl AsyncRead for Reader<'_> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (read, rest) = self.bytes.split_at(self.size.min(self.bytes.len()).min(buffer.remaining()));
        buffer.put_slice(read);
        self.bytes = rest;
        Poll::Ready(Ok(()))
    }
}

/// Runs a future in virtual time. It is a failure if it hangs.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
    runtime.block_on(async { tokio::time::timeout(Duration::from_secs(900), future).await }).expect("the input causes no hang")
}

/// Takes a line that ends with LF, or with the input.
pub(crate) fn take_line<'a>(input: &mut &'a [u8]) -> &'a [u8] {
    let mut parts = input.splitn(2, |&byte| byte == b'\n');
    let line = parts.next().unwrap_or_default();
    *input = parts.next().unwrap_or_default();
    line
}

/// Takes `name: value` lines up to an empty one. Invalid lines are skipped, so that most mutations still reach the code under test.
pub(crate) fn take_headers(input: &mut &[u8]) -> HeaderMap {
    let lines = std::iter::from_fn(|| Some(take_line(input)).filter(|line| !line.is_empty()));
    let headers = lines.filter_map(|line| {
        let (name, value) = line.split_at(line.iter().position(|&byte| byte == b':')?);
        Some((HeaderName::from_bytes(name).ok()?, HeaderValue::from_bytes(value[1..].trim_ascii()).ok()?))
    });
    // No listener accepts more.
    headers.take(256).collect()
}

/// Takes a line `METHOD TARGET`, and headers.
pub(crate) fn take_request(input: &mut &[u8]) -> Option<Parts> {
    let mut words = take_line(input).splitn(2, |&byte| byte == b' ');
    let method = words.next()?;
    // Every listener rejects a fragment, which their own targets check.
    let target = words.next().filter(|target| !target.contains(&b'#'))?;
    let (mut parts, ()) = Request::builder().method(method).uri(target).body(()).ok()?.into_parts();
    parts.headers = take_headers(input);
    Some(parts)
}
