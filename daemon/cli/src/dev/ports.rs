//! Chooses the ports of `dev`, and identifies the process that holds a port that is in use.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use super::super::failure::CommandFailure;

/// The ports of one region's daemon, all on loopback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RegionPorts {
    /// Client API, TCP.
    pub(super) http: u16,
    /// Admin API, TCP.
    pub(super) admin: u16,
    /// Other daemons, UDP.
    pub(super) peer: u16,
    /// The caching proxy, TCP.
    pub(super) proxy: u16,
    /// Redis clients, TCP.
    pub(super) redis: u16,
}

/// What a port is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PortPurpose {
    Http,
    Admin,
    Peer,
    Proxy,
    Redis,
}

impl PortPurpose {
    const ALL: [Self; 5] = [Self::Http, Self::Admin, Self::Peer, Self::Proxy, Self::Redis];

    const fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Admin => "admin",
            Self::Peer => "peer (UDP)",
            Self::Proxy => "proxy",
            Self::Redis => "redis",
        }
    }

    /// The first port for this purpose with the given base. 0 means any free port.
    fn first(self, base: Option<u16>) -> u16 {
        let (default, offset) = match self {
            Self::Http => (8080, 0),
            Self::Admin => (9090, 10),
            Self::Peer => (7946, 20),
            Self::Proxy => (8180, 30),
            Self::Redis => (6380, 40),
        };
        match base {
            None => default,
            Some(0) => 0,
            Some(base) => base.saturating_add(offset),
        }
    }

    fn bind(self, port: u16) -> io::Result<BoundPort> {
        let address = (Ipv4Addr::LOCALHOST, port);
        match (self, port) {
            (Self::Peer, _) => UdpSocket::bind(address).map(BoundPort::Udp),
            (_, 0) => TcpListener::bind(address).and_then(reserve).map(BoundPort::Tcp),
            _ => TcpListener::bind(address).map(BoundPort::Tcp),
        }
    }
}

/// Leaves a connection in TIME_WAIT on the port. For a minute the kernel then does not assign it as an ephemeral port, but the daemon can
/// still bind it.
fn reserve(listener: TcpListener) -> io::Result<TcpListener> {
    let _client = TcpStream::connect(listener.local_addr()?)?;
    drop(listener.accept()?);
    Ok(listener)
}

/// A port held for a moment, so that no two regions get the same free one.
enum BoundPort {
    Tcp(TcpListener),
    Udp(UdpSocket),
}

impl BoundPort {
    fn port(&self) -> io::Result<u16> {
        match self {
            Self::Tcp(socket) => socket.local_addr(),
            Self::Udp(socket) => socket.local_addr(),
        }
        .map(|address| address.port())
    }
}

/// Chooses ports for the regions and makes sure that they are free right now. `peers` are the peer ports of earlier runs.
///
/// # Errors
/// Lists every port that is in use, with the process that holds it.
pub(super) fn choose(regions: &[&str], base: Option<u16>, peers: &[u16]) -> Result<Vec<RegionPorts>, CommandFailure> {
    let mut reserved = Vec::new();
    let mut taken = Vec::new();
    let mut chosen = Vec::new();
    for (index, region) in regions.iter().enumerate() {
        let mut ports = [0; 5];
        for (purpose, port) in PortPurpose::ALL.into_iter().zip(&mut ports) {
            let wanted = preferred_port(purpose, base, peers, index);
            match purpose.bind(wanted).and_then(|bound| Ok((bound.port()?, bound))) {
                Ok((got, bound)) => {
                    *port = got;
                    reserved.push(bound);
                }
                Err(error) => taken.push(describe_conflict(purpose, region, wanted, &error)),
            }
        }
        chosen.push(RegionPorts { http: ports[0], admin: ports[1], peer: ports[2], proxy: ports[3], redis: ports[4] });
    }
    if taken.is_empty() {
        return Ok(chosen);
    }
    Err(CommandFailure::failed("some required ports are in use", format!("\n  {}", taken.join("\n  "))).advise(
        "Stop the processes that hold them, or choose other ports: --port-base 18080, or --port-base 0 for any free ones. A \
            second `dev` also needs its own --data-dir.",
    ))
}

fn preferred_port(purpose: PortPurpose, base: Option<u16>, peers: &[u16], index: usize) -> u16 {
    match (purpose, peers.get(index), purpose.first(base)) {
        (PortPurpose::Peer, Some(&kept), _) => kept,
        (_, _, 0) => 0,
        (_, _, first) => first.saturating_add(u16::try_from(index).unwrap_or(u16::MAX)),
    }
}

fn describe_conflict(purpose: PortPurpose, region: &str, port: u16, error: &io::Error) -> String {
    let what = format!("port {port}, {} of {region}", purpose.name());
    if error.kind() != io::ErrorKind::AddrInUse {
        return format!("{what}: {error}");
    }
    let tables: &[&str] = if purpose == PortPurpose::Peer { &["udp", "udp6"] } else { &["tcp", "tcp6"] };
    match tables.iter().find_map(|table| inode_of(table, port)).and_then(socket_owner) {
        Some(holder) => format!("{what}, by {holder}"),
        None => format!("{what}, by another program"),
    }
}

/// The inode of the socket that is bound to a local port, from `/proc/net`.
fn inode_of(table: &str, port: u16) -> Option<u64> {
    const LISTENING: &str = "0A";
    let text = fs::read_to_string(format!("/proc/net/{table}")).ok()?;
    text.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let local = u16::from_str_radix(fields.get(1)?.rsplit(':').next()?, 16).ok()?;
        let is_bound = table.starts_with("udp") || *fields.get(3)? == LISTENING;
        (local == port && is_bound).then(|| fields.get(9)?.parse().ok()).flatten()
    })
}

/// The name and id of the process that holds a socket. Only the same user's processes can be inspected.
fn socket_owner(inode: u64) -> Option<String> {
    let wanted = format!("socket:[{inode}]");
    for process in fs::read_dir("/proc").ok()?.filter_map(Result::ok) {
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
        let Ok(files) = fs::read_dir(process.path().join("fd")) else { continue };
        let holds = |file: fs::DirEntry| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == wanted.as_str());
        if files.filter_map(Result::ok).any(holds) {
            let name = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            return Some(format!("{} (process {pid})", name.trim()));
        }
    }
    None
}

/// A loopback address with this port.
pub(super) fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_ports_are_all_different() {
        let ports = choose(&["a", "b", "c"], Some(0), &[]).expect("free ones");
        let mut tcp: Vec<u16> = ports.iter().flat_map(|p| [p.http, p.admin, p.proxy]).collect();
        tcp.sort_unstable();
        tcp.dedup();
        assert_eq!(tcp.len(), 9);
        assert!(ports.iter().all(|p| p.peer != 0));
    }

    /// If 600 ports were drawn at random, some would collide.
    #[cfg(target_os = "linux")]
    #[test]
    fn a_free_port_is_not_given_out_again_before_its_daemon_binds_it() {
        let chosen = (0..200).flat_map(|_| choose(&["a"], Some(0), &[]).expect("free ones"));
        let ports: std::collections::BTreeSet<u16> = chosen.flat_map(|p| [p.http, p.admin, p.proxy]).collect();
        assert_eq!(ports.len(), 600);
    }

    #[test]
    fn defaults_and_bases_count_up_region_by_region() {
        assert_eq!(preferred_port(PortPurpose::Http, None, &[], 2), 8082);
        assert_eq!(preferred_port(PortPurpose::Admin, None, &[], 1), 9091);
        assert_eq!(preferred_port(PortPurpose::Peer, None, &[], 0), 7946);
        assert_eq!(preferred_port(PortPurpose::Admin, Some(18080), &[], 1), 18091);
        assert_eq!(preferred_port(PortPurpose::Peer, Some(18080), &[], 1), 18101);
        assert_eq!(preferred_port(PortPurpose::Proxy, Some(18080), &[], 1), 18111);
    }

    #[test]
    fn peer_ports_of_earlier_runs_are_kept() {
        assert_eq!(preferred_port(PortPurpose::Peer, Some(0), &[5555], 0), 5555);
        assert_eq!(preferred_port(PortPurpose::Peer, Some(0), &[5555], 1), 0);
        assert_eq!(preferred_port(PortPurpose::Http, Some(0), &[5555], 0), 0);
    }

    #[test]
    fn a_taken_port_is_named_with_its_holder() {
        let holder = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("bound");
        let port = holder.local_addr().expect("an address").port();
        let failure = choose(&["us-east"], Some(0), &[port]).expect_err("taken");
        let text = failure.to_string();
        assert!(text.contains(&format!("port {port}, peer (UDP) of us-east")), "{text}");
        assert!(text.contains("--port-base"), "{text}");
        assert!(text.contains(&format!("process {}", std::process::id())), "{text}");
    }
}
