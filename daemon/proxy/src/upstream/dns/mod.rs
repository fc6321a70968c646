//! A stub resolver that follows glibc's `files dns`. `getaddrinfo` is not used, because it reports no TTL and blocks a thread.
//!
//! `hickory-resolver` 0.26 differs from glibc in ways that take an origin down. It waits for a dropped AAAA query although it has the A
//! records. It tries the next search domain after a refusal, and so can find another host. It rejects a `resolv.conf` without a server.
//!
//! ```text
//!   name ──> hosts ──not listed──> search: each candidate name ──> each name server in order ──> exchange: UDP, then TCP
//!              ^                      ^ resolv_conf
//!              └──────── files ───────┘ read again when they change
//! ```

mod exchange;
mod files;
mod hosts;
mod resolv_conf;
mod search;
#[cfg(test)]
mod tests;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hickory_proto::rr::{RData, Record};
use tokio::sync::Semaphore;

use self::files::ResolverFiles;
use self::resolv_conf::ResolvConf;
use self::search::{LookupKind, search};
use super::{Resolved, ServiceRecord};

/// The most lookups in flight. Each holds up to two sockets.
const LOOKUPS_MAX: usize = 512;
/// The TTL of addresses that do not come from DNS.
const LOCAL_TTL: Duration = Duration::from_secs(86_400);

/// Resolves names without a cache, because the caller tracks TTLs.
pub(super) struct StubResolver {
    files: Arc<ResolverFiles>,
    lookups: Semaphore,
    /// Selects the first name server under `options rotate`.
    rotation: AtomicUsize,
}

impl StubResolver {
    pub(super) fn from_system() -> Self {
        Self::new(ResolverFiles::from_system())
    }

    fn new(files: ResolverFiles) -> Self {
        Self { files: Arc::new(files), lookups: Semaphore::new(LOOKUPS_MAX), rotation: AtomicUsize::new(0) }
    }

    /// The IPv4 and IPv6 addresses of a name.
    pub(super) async fn addresses(&self, name: &str) -> io::Result<Resolved> {
        let settings = self.files.load();
        let local = || settings.hosts.addresses(name).or_else(|| loopback(name));
        if let Some(addresses) = numeric(name).map(|address| vec![address.into()]).or_else(local) {
            return Ok(Resolved { addresses, ttl: LOCAL_TTL });
        }
        let records = self.query(&settings.conf, name, LookupKind::Addresses).await?;
        Ok(Resolved { addresses: records.iter().filter_map(|record| record.data.ip_addr()).collect(), ttl: ttl(&records) })
    }

    /// The SRV records of a name, with their TTL.
    pub(super) async fn services(&self, name: &str) -> io::Result<(Vec<ServiceRecord>, Duration)> {
        let records = self.query(&self.files.load().conf, name, LookupKind::Services).await?;
        let service = |record: &Record| match &record.data {
            RData::SRV(srv) => {
                Some(ServiceRecord { target: srv.target.to_ascii(), port: srv.port, priority: srv.priority, weight: srv.weight })
            }
            _ => None,
        };
        Ok((records.iter().filter_map(service).collect(), ttl(&records)))
    }

    /// Completes when the hosts file or `resolv.conf` changes after this call.
    pub(super) fn changed(&self) -> BoxFuture<'static, ()> {
        self.files.changed()
    }

    async fn query(&self, conf: &ResolvConf, name: &str, kind: LookupKind) -> io::Result<Vec<Record>> {
        let _permit = self.lookups.acquire().await.map_err(io::Error::other)?;
        let first_server = if conf.rotates { self.rotation.fetch_add(1, Ordering::Relaxed) } else { 0 };
        search(conf, name, kind, first_server).await.map_err(io::Error::other)
    }
}

/// The shortest TTL, which includes those of the CNAME records on the way.
fn ttl(records: &[Record]) -> Duration {
    Duration::from_secs(records.iter().map(|record| record.ttl).min().unwrap_or_default().into())
}

/// `localhost` and the names below it are never sent to a name server (RFC 6761 section 6.3).
fn loopback(name: &str) -> Option<Vec<IpAddr>> {
    let top = name.trim_end_matches('.').rsplit('.').next()?;
    top.eq_ignore_ascii_case("localhost").then(|| vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()])
}

/// An address in the notation of inet_aton(3), such as `127.1`. The last number fills the remaining bytes.
fn numeric(name: &str) -> Option<Ipv4Addr> {
    let number = |text: &str| match text.as_bytes() {
        [b'0', b'x' | b'X', ..] => u32::from_str_radix(&text[2..], 16).ok(),
        [b'0', ..] => u32::from_str_radix(text, 8).ok(),
        _ => text.parse().ok(),
    };
    let numbers = name.split('.').map(number).collect::<Option<Vec<u32>>>()?;
    let (last, leading) = numbers.split_last().filter(|(_, leading)| leading.len() < 4)?;
    let mut bytes = last.to_be_bytes();
    for (byte, number) in bytes.iter_mut().zip(leading) {
        *byte = u8::try_from(*number).ok().filter(|_| *byte == 0)?;
    }
    Some(bytes.into())
}
