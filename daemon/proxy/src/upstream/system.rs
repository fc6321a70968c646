//! The operating system's network.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hickory_resolver::config::{LookupIpStrategy, ResolveHosts, ResolverOpts};
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::{Hosts, MAX_TTL, TokioResolver};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use super::{Io, Net, Resolved, ServiceRecord};

/// The TCP keepalive time. Event streams and WebSockets may be idle for hours.
const KEEP_ALIVE: Duration = Duration::from_secs(60);

/// Real DNS and TCP. It reads the hosts file first, then queries the name servers with the system's search domains.
pub struct SystemNet {
    /// The resolver, or why it could not be built.
    resolver: Result<TokioResolver, String>,
    hosts: PathBuf,
}

impl SystemNet {
    /// Uses the system's name servers, search domains and hosts file. Without name servers, the hosts file still works.
    #[must_use]
    pub fn from_system() -> Self {
        let resolver = TokioResolver::builder_tokio().and_then(|mut builder| {
            configure(builder.options_mut());
            builder.build()
        });
        Self { resolver: resolver.map_err(|error| error.to_string()), hosts: PathBuf::from("/etc/hosts") }
    }

    fn resolver(&self) -> io::Result<TokioResolver> {
        self.resolver.clone().map_err(io::Error::other)
    }

    /// Looks a name up in the hosts file. The file is read each time, because it changes and lookups are rare.
    fn look_up_in_hosts(&self, name: &str) -> Vec<IpAddr> {
        let mut hosts = Hosts::default();
        let (Ok(name), Ok(file)) = (Name::from_ascii(name), File::open(&self.hosts)) else { return Vec::new() };
        if hosts.read_hosts_conf(file).is_err() {
            return Vec::new();
        }
        let found =
            [RecordType::A, RecordType::AAAA].into_iter().filter_map(|kind| hosts.lookup_static_host(&Query::query(name.clone(), kind)));
        found.flat_map(|lookup| lookup.answers().iter().filter_map(|record| record.data.ip_addr()).collect::<Vec<_>>()).collect()
    }
}

/// The caller tracks TTLs, so the resolver does not cache.
fn configure(options: &mut ResolverOpts) {
    options.cache_size = 0;
    options.ip_strategy = LookupIpStrategy::Ipv6AndIpv4;
    options.use_hosts_file = ResolveHosts::Never;
}

fn ttl(answers: &[Record]) -> Duration {
    Duration::from_secs(answers.iter().map(|record| record.ttl).min().unwrap_or_default().into())
}

impl Net for SystemNet {
    fn resolve(&self, name: &str) -> BoxFuture<'static, io::Result<Resolved>> {
        let hosts = self.look_up_in_hosts(name);
        if !hosts.is_empty() {
            return Box::pin(std::future::ready(Ok(Resolved { addresses: hosts, ttl: Duration::from_secs(MAX_TTL.into()) })));
        }
        let (resolver, name) = (self.resolver(), name.to_owned());
        Box::pin(async move {
            let found = resolver?.lookup_ip(name).await.map_err(io::Error::other)?;
            Ok(Resolved { addresses: found.iter().collect(), ttl: ttl(found.as_lookup().answers()) })
        })
    }

    fn services(&self, name: &str) -> BoxFuture<'static, io::Result<(Vec<ServiceRecord>, Duration)>> {
        let (resolver, name) = (self.resolver(), name.to_owned());
        Box::pin(async move {
            let found = resolver?.srv_lookup(name).await.map_err(io::Error::other)?;
            let record = |record: &Record| match &record.data {
                RData::SRV(server) => {
                    let target = server.target.to_ascii();
                    Some(ServiceRecord { target, port: server.port, priority: server.priority, weight: server.weight })
                }
                _ => None,
            };
            Ok((found.answers().iter().filter_map(record).collect(), ttl(found.answers())))
        })
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        Box::pin(async move {
            let stream = TcpStream::connect(to).await?;
            stream.set_nodelay(true)?;
            SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEP_ALIVE).with_interval(KEEP_ALIVE / 4))?;
            Ok(Box::new(stream) as Box<dyn Io>)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::Ipv4Addr;

    use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
    use hickory_resolver::net::runtime::TokioRuntimeProvider;
    use hickory_resolver::proto::op::{Message, ResponseCode};
    use hickory_resolver::proto::rr::rdata::{A, SRV};
    use tokio::net::UdpSocket;

    use super::*;

    /// A name server on loopback that knows two names and a service.
    async fn name_server() -> u16 {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = socket.local_addr().unwrap().port();
        tokio::spawn(async move {
            let mut buffer = [0; 1500];
            while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                let question = Message::from_vec(&buffer[..length]).unwrap();
                socket.send_to(&answer(question).to_vec().unwrap(), from).await.unwrap();
            }
        });
        port
    }

    fn answer(question: Message) -> Message {
        let query = question.queries[0].clone();
        let (name, kind) = (query.name().to_ascii().to_ascii_lowercase(), query.query_type());
        let mut answer = question.into_response();
        match (name.as_str(), kind) {
            ("app.shop.internal.", RecordType::A) => {
                for last in [1, 2] {
                    answer.add_answer(Record::from_rdata(query.name().clone(), 7 + last, RData::A(A::new(10, 0, 0, last as u8))));
                }
            }
            ("app.shop.internal.", _) => {}
            ("_http._tcp.app.shop.internal.", RecordType::SRV) => {
                let target = Name::from_ascii("app.shop.internal.").unwrap();
                answer.add_answer(Record::from_rdata(query.name().clone(), 30, RData::SRV(SRV::new(1, 5, 8080, target))));
            }
            _ => answer.metadata.response_code = ResponseCode::NXDomain,
        }
        answer
    }

    async fn net(hosts: &str) -> (SystemNet, tempfile::NamedTempFile) {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(hosts.as_bytes()).unwrap();
        let mut connection = ConnectionConfig::udp();
        connection.port = name_server().await;
        let server = NameServerConfig::new(Ipv4Addr::LOCALHOST.into(), true, vec![connection]);
        let config = ResolverConfig::from_parts(None, vec![Name::from_ascii("shop.internal.").unwrap()], vec![server]);
        let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        configure(builder.options_mut());
        let resolver = builder.build().map_err(|error| error.to_string());
        (SystemNet { resolver, hosts: file.path().to_owned() }, file)
    }

    #[tokio::test]
    async fn names_are_found_by_their_search_domain_with_their_time_to_live() {
        let (net, _hosts) = net("").await;
        for name in ["app", "app.shop.internal"] {
            let resolved = net.resolve(name).await.unwrap();
            assert_eq!(resolved.addresses, ["10.0.0.1", "10.0.0.2"].map(|address| address.parse::<IpAddr>().unwrap()), "{name}");
            assert_eq!(resolved.ttl, Duration::from_secs(8));
        }
        assert!(net.resolve("nobody.shop.internal").await.is_err());
    }

    #[tokio::test]
    async fn the_hosts_file_comes_first_and_may_change() {
        let (net, mut hosts) = net("127.0.0.9 app # ours\n::9 app\n").await;
        assert_eq!(net.resolve("app").await.unwrap().addresses, ["127.0.0.9", "::9"].map(|address| address.parse::<IpAddr>().unwrap()));
        hosts.write_all(b"127.0.0.8 other\n").unwrap();
        assert_eq!(net.resolve("OTHER").await.unwrap().addresses, ["127.0.0.8".parse::<IpAddr>().unwrap()]);
    }

    #[tokio::test]
    async fn services_have_their_servers_and_ports() {
        let (net, _hosts) = net("").await;
        let (records, ttl) = net.services("_http._tcp.app.shop.internal").await.unwrap();
        let expected = ServiceRecord { target: "app.shop.internal.".to_owned(), port: 8080, priority: 1, weight: 5 };
        assert_eq!((records, ttl), (vec![expected], Duration::from_secs(30)));
    }
}
