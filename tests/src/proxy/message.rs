//! HTTP messages as the test sees them, independent of the protocol version.

use std::fmt;
use std::net::Ipv4Addr;
use std::ops::Range;

/// Identifies the client request that caused an upstream request.
pub(super) const REQUEST_ID: &str = "X-Request-Id";
/// Identifies the fetch whose headers a response carries.
pub(super) const FETCH_ID: &str = "X-Fetch-Id";

/// Headers in their order and spelling.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Headers(pub(super) Vec<(String, String)>);

impl Headers {
    pub(super) fn add(&mut self, name: &str, value: impl fmt::Display) {
        self.0.push((name.to_owned(), value.to_string()));
    }

    pub(super) fn set(&mut self, name: &str, value: impl fmt::Display) {
        self.remove(name);
        self.add(name, value);
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.0.retain(|(own, _)| !own.eq_ignore_ascii_case(name));
    }

    pub(super) fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(own, _)| own.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Whether a header is present in exactly this spelling.
    pub(super) fn has_spelling(&self, name: &str) -> bool {
        self.0.iter().any(|(own, _)| own == name)
    }

    /// Whether a comma-separated header lists this item.
    pub(super) fn lists(&self, name: &str, item: &str) -> bool {
        self.all(name).flat_map(|value| value.split(',')).any(|own| own.trim().eq_ignore_ascii_case(item))
    }

    pub(super) fn cookie(&self, name: &str) -> Option<&str> {
        self.all("Cookie").flat_map(|line| line.split(';')).find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
    }

    /// The bytes that `Range` requests of a body of that length.
    pub(super) fn range(&self, length: usize) -> Option<Range<usize>> {
        let range = match self.get("Range")?.strip_prefix("bytes=")?.split_once('-')? {
            ("", suffix) => length.saturating_sub(suffix.parse().ok()?)..length,
            (first, "") => first.parse().ok()?..length,
            (first, last) => first.parse().ok()?..length.min(last.parse::<usize>().ok()? + 1),
        };
        Some(range)
    }

    /// The bytes and the total length that `Content-Range` names.
    pub(super) fn content_range(&self) -> Option<(Range<usize>, usize)> {
        let (range, total) = self.get("Content-Range")?.strip_prefix("bytes ")?.split_once('/')?;
        let (first, last) = range.split_once('-')?;
        Some((first.parse().ok()?..last.parse::<usize>().ok()? + 1, total.parse().ok()?))
    }

    pub(super) fn from_map(map: &http::HeaderMap) -> Self {
        Self(map.iter().map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned())).collect())
    }
}

impl fmt::Display for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(name, value)| write!(f, " [{name}: {:.120}]", value.replace("\r\n", "\\r\\n")))
    }
}

/// A request line with its headers.
#[derive(Debug, Clone)]
pub(super) struct RequestHead {
    pub(super) method: String,
    pub(super) target: String,
    pub(super) headers: Headers,
}

impl RequestHead {
    pub(super) fn path(&self) -> &str {
        self.target.split_once('?').map_or(&self.target, |(path, _)| path)
    }

    pub(super) fn query(&self) -> &str {
        self.target.split_once('?').map_or("", |(_, query)| query)
    }

    /// Whether it is a GET or a HEAD.
    pub(super) fn is_read(&self) -> bool {
        matches!(self.method.as_str(), "GET" | "HEAD")
    }

    pub(super) fn has_identity(&self) -> bool {
        self.headers.has("Cookie") || self.headers.has("Authorization")
    }
}

impl fmt::Display for RequestHead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}{}", self.method, self.target, self.headers)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Http1,
    Http2,
    Http3,
}

/// The body of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Upload {
    None,
    Whole,
    /// The client stops halfway.
    Broken,
}

impl Upload {
    pub(super) const BYTES: &'static [u8] = b"title=changed&text=a+new+version";

    /// The bytes that the client sends.
    pub(super) fn sent(self) -> &'static [u8] {
        match self {
            Self::None => b"",
            Self::Whole => Self::BYTES,
            Self::Broken => &Self::BYTES[..Self::BYTES.len() / 2],
        }
    }
}

/// A request and the connection over which it reaches a daemon.
#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) id: usize,
    pub(super) daemon: usize,
    pub(super) protocol: Protocol,
    pub(super) is_tls: bool,
    /// The address of the client, or of the load balancer.
    pub(super) peer: Ipv4Addr,
    pub(super) head: RequestHead,
    pub(super) upload: Upload,
}

impl Request {
    pub(super) fn host(&self) -> &str {
        self.head.headers.get("Host").expect("every generated request has a host")
    }

    /// The request as the `http` crate represents it. HTTP/2 and HTTP/3 name the host in the target.
    pub(super) fn to_http(&self) -> http::Request<()> {
        let RequestHead { method, target, headers } = &self.head;
        let absolute = format!("{}://{}{target}", if self.is_tls { "https" } else { "http" }, self.host());
        let (version, uri) = match self.protocol {
            Protocol::Http1 => (http::Version::HTTP_11, target),
            Protocol::Http2 => (http::Version::HTTP_2, &absolute),
            Protocol::Http3 => (http::Version::HTTP_3, &absolute),
        };
        let request = http::Request::builder().method(method.as_str()).uri(uri).version(version);
        let request = headers.0.iter().fold(request, |request, (name, value)| request.header(name, value.as_bytes()));
        request.body(()).expect("generated requests are valid")
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, daemon, protocol, peer, head, .. } = self;
        write!(f, "request {id} from {peer} to daemon {daemon} over {protocol:?}{}: {head}", if self.is_tls { " and TLS" } else { "" })
    }
}

/// A status line with its headers.
#[derive(Debug, Clone, Default)]
pub(super) struct ResponseHead {
    /// 0 if no response arrived.
    pub(super) status: u16,
    /// Known only on a real HTTP/1.1 connection, where header names keep their spelling too.
    pub(super) reason: Option<String>,
    pub(super) headers: Headers,
    /// The number of 103 responses before it. `None` if the client cannot see them.
    pub(super) early_hints: Option<usize>,
}

impl ResponseHead {
    pub(super) fn from_http<B>(response: &http::Response<B>) -> Self {
        Self { status: response.status().as_u16(), headers: Headers::from_map(response.headers()), ..Self::default() }
    }
}
