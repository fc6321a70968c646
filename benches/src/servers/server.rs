//! The servers under test.

use std::fmt;
use std::net::SocketAddr;

/// A server under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Server {
    Isochrone,
    /// nginx with `proxy_cache`.
    NginxCache,
    Varnish,
    /// The baseline server, which only receives and sends.
    Bare,
    /// The proxies' origin, requested directly.
    Origin,
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Isochrone => "Isochrone",
            Self::NginxCache => "nginx",
            Self::Varnish => "Varnish",
            Self::Bare => "bare server",
            Self::Origin => "the origin itself",
        })
    }
}

/// A process and one of its listeners.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Endpoint {
    pub(crate) pid: u32,
    pub(crate) address: SocketAddr,
}
