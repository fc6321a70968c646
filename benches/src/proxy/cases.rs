//! The proxy benchmark's cases, and Isochrone's targets in them.

use std::time::Duration;

use super::ProxyArgs;
use super::proxies::{Proxies, Proxy};
use crate::Failure;
use crate::http_client::{self, HttpConnection};
use crate::servers::contender::{Contender, Load};
use crate::servers::h2load::H2load;
use crate::servers::paced::Paced;
use crate::servers::sample::Figure;
use crate::servers::server::{Endpoint, Server};
use crate::servers::targets::Bound;
use crate::servers::wrk::Wrk;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of HTTP/2 connections, and of streams on each.
const HTTP2: [u32; 2] = [8, 100];
/// The number of connections at half load.
const LANES: u32 = 16;

/// A case of the proxy benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ProxyCase {
    /// A cache hit of 1 KiB.
    Hit,
    /// A cache hit of 64 KiB.
    Hit64k,
    /// A cache hit of 1 MiB.
    Hit1m,
    /// A cache hit of 1 KiB over TLS.
    Tls,
    /// A cache hit of 1 KiB over HTTP/2, with 100 streams per connection.
    Http2,
    /// The same over TLS.
    Http2Tls,
    /// Cache misses: every request is for a new URL.
    Miss,
    /// The same in a full cache, where Isochrone does not store a URL at its first request.
    FullMiss,
    /// An uncacheable (private) response.
    Private,
    /// An uncacheable response, at half of nginx's maximum rate.
    HalfLoad,
    /// Misses, at half of nginx's maximum rate.
    HalfLoadMiss,
    /// A thousand concurrent requests for one new URL that takes the origin 300 ms.
    Crowd,
    /// Many small objects in 512 MiB.
    Small,
    /// Large files that stream past a hot set of small responses.
    Passing,
    /// The hit ratio of a full cache with responses of mixed sizes.
    Mixed,
    /// CPU per request with a browser's headers: presets, a trusted proxy, Vary, a rate limit, many rules, many sites.
    Sites,
    /// Resident memory with many slow downloads, over HTTP/1.1, HTTP/2 and HTTP/3.
    SlowClients,
    /// CPU per hit with a JWT or a signed URL.
    Access,
    /// TLS handshakes per CPU-second, and the start with 10,000 certificates.
    Handshakes,
}

/// The cases that measure the latency that a proxy adds.
pub(super) const PACED: [ProxyCase; 2] = [ProxyCase::HalfLoad, ProxyCase::HalfLoadMiss];

/// Bounds on the ratio of Isochrone's figure to the other proxy's.
pub(super) const TARGETS: [(ProxyCase, Figure, Server, Bound); 10] = [
    (ProxyCase::Hit, Figure::Cpu, Server::NginxCache, Bound::AtMost(0.8)),
    (ProxyCase::Hit, Figure::Cpu, Server::Varnish, Bound::AtMost(0.45)),
    (ProxyCase::Hit, Figure::Rate, Server::NginxCache, Bound::AtLeast(1.2)),
    (ProxyCase::Hit64k, Figure::Bytes, Server::NginxCache, Bound::AtLeast(1.0)),
    (ProxyCase::Hit1m, Figure::Bytes, Server::NginxCache, Bound::AtLeast(1.0)),
    (ProxyCase::Tls, Figure::Cpu, Server::NginxCache, Bound::AtMost(0.7)),
    (ProxyCase::Http2, Figure::Cpu, Server::NginxCache, Bound::AtMost(0.7)),
    (ProxyCase::Http2Tls, Figure::Cpu, Server::NginxCache, Bound::AtMost(0.7)),
    (ProxyCase::Miss, Figure::Cpu, Server::NginxCache, Bound::AtMost(1.2)),
    (ProxyCase::Private, Figure::Cpu, Server::NginxCache, Bound::AtMost(1.2)),
];

impl ProxyCase {
    /// The name in result tables.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Hit => "1 KiB hit",
            Self::Hit64k => "64 KiB hit",
            Self::Hit1m => "1 MiB hit",
            Self::Tls => "1 KiB hit, TLS",
            Self::Http2 => "1 KiB hit, HTTP/2",
            Self::Http2Tls => "1 KiB hit, HTTP/2 over TLS",
            Self::Miss => "miss",
            Self::FullMiss => "miss, full cache",
            Self::HalfLoadMiss => "miss, half load",
            Self::Private => "uncacheable",
            Self::HalfLoad => "uncacheable, half load",
            Self::Crowd => "crowd",
            Self::Small => "small objects",
            Self::Passing => "large files pass",
            Self::Mixed => "mixed sizes",
            Self::Sites => "sites",
            Self::SlowClients => "slow clients",
            Self::Access => "access",
            Self::Handshakes => "handshakes",
        }
    }

    /// Whether this is a throughput case, which measures all proxies in alternating rounds.
    pub(super) const fn is_rate(self) -> bool {
        !matches!(
            self,
            Self::Crowd | Self::Small | Self::Passing | Self::Mixed | Self::Sites | Self::SlowClients | Self::Access | Self::Handshakes
        )
    }

    const fn path(self) -> &'static str {
        match self {
            Self::Hit64k => "/64k",
            Self::Hit1m => "/1m",
            Self::Miss | Self::FullMiss | Self::HalfLoadMiss => "/new/",
            Self::Private | Self::HalfLoad => "/private",
            _ => "/1k",
        }
    }

    /// Returns the proxies that take part. Each has been sent the request twice, so that a cacheable response is stored.
    pub(super) fn contenders(self, proxies: &Proxies, args: &ProxyArgs) -> Result<Vec<Contender>, Failure> {
        let rate = if PACED.contains(&self) { half_of_nginx_rate(proxies, self)? } else { 0 };
        let mut contenders = Vec::new();
        for proxy in &proxies.ready {
            let Some(at) = self.listener(proxy) else { continue };
            warm(proxy.plain, self.path())?;
            let load = self.load(at, args, rate);
            contenders.push(Contender { server: proxy.server, at, load });
        }
        if self == Self::Hit {
            contenders.push(Contender { server: Server::Bare, at: proxies.bare.at, load: self.load(proxies.bare.at, args, rate) });
        }
        if PACED.contains(&self) {
            let load = self.load(proxies.origin.at, args, rate);
            contenders.push(Contender { server: Server::Origin, at: proxies.origin.at, load });
        }
        Ok(contenders)
    }

    const fn listener(self, proxy: &Proxy) -> Option<Endpoint> {
        match self {
            Self::Tls | Self::Http2Tls => proxy.tls,
            Self::Http2 => proxy.http2,
            _ => Some(proxy.plain),
        }
    }

    fn load(self, at: Endpoint, args: &ProxyArgs, rate: u32) -> Load {
        let scheme = if matches!(self, Self::Tls | Self::Http2Tls) { "https" } else { "http" };
        let url = format!("{scheme}://{}{}", at.address, self.path());
        let [connections, streams] = HTTP2;
        match self {
            Self::Http2 | Self::Http2Tls => Load::H2load(H2load { url, connections, streams }),
            Self::HalfLoad | Self::HalfLoadMiss => {
                Load::Paced(Paced { address: at.address, path: self.path().to_owned(), connections: LANES, rate })
            }
            _ => Load::Wrk(Wrk { url, connections: args.connections, is_new: matches!(self, Self::Miss | Self::FullMiss) }),
        }
    }
}

/// Measures nginx's maximum rate with the same client, and returns half of it.
fn half_of_nginx_rate(proxies: &Proxies, case: ProxyCase) -> Result<u32, Failure> {
    let nginx = proxies
        .ready
        .iter()
        .find(|proxy| proxy.server == Server::NginxCache)
        .ok_or("nginx is needed to find the full load, but is not running")?;
    let path = case.path().to_owned();
    let full_rate = Paced { address: nginx.plain.address, path, connections: LANES, rate: u32::MAX }.run(Duration::from_secs(1))?;
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::cast_precision_loss, reason = "rates are far below 2^32")]
    let half = (full_rate.succeeded as f64 / full_rate.took.as_secs_f64() / 2.0) as u32;
    Ok(half.max(1))
}

fn warm(at: Endpoint, path: &str) -> Result<(), Failure> {
    let mut conn = HttpConnection::connect(at.address, TIMEOUT)?;
    for _ in 0..2 {
        let status = conn.round_trip(&http_client::get(path))?.status;
        if status != 200 {
            return Err(format!("{} responded to {path} with {status}", at.address).into());
        }
    }
    Ok(())
}
