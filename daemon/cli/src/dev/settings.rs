//! Generates each `dev` daemon's node file and certificate. The CA is private to the `dev` directory.

use std::fs;
use std::path::Path;

use isochrone_gossip::PeerIdentity;
use isochrone_gossip::certs::{CA_VALIDITY, CertificatePem, LEAF_VALIDITY, create_ca, issue_node, validity};
use isochrone_ident::{ClusterName, NodeId, Region, WallMicros};
use rand::RngExt;
use serde::Serialize;

use super::super::failure::CommandFailure;
use super::delays::{JITTER_MEAN_MS, OneWayMs};
use super::directory::DevDirectory;
use super::ports::{RegionPorts, loopback};

/// The cluster's name.
const CLUSTER: &str = "dev";
/// The log filter. openraft logs every heartbeat at `info`, and every membership change at `warn`.
const LOG: &str = "info,openraft=error";
/// How long a daemon has to finish its requests when `dev` stops.
const DRAIN: &str = "5s";

/// Creates the CA and each region's certificate, and renews those that are past half of their lifetime. Node ids are kept.
///
/// # Errors
/// If a file cannot be read, written or parsed.
pub(super) fn ensure_certificates(directory: &DevDirectory, regions: &[&str], now: WallMicros) -> Result<(), CommandFailure> {
    let failed = |error: &dyn std::error::Error| CommandFailure::failed("cannot create certificates", error.to_string());
    let cluster = ClusterName::new(CLUSTER).map_err(|error| failed(&error))?;
    let ca_dir = directory.root().join("ca");
    if fresh_since(&ca_dir.join("ca.crt"), now).is_none() {
        let ca = create_ca(&cluster, now, CA_VALIDITY).map_err(|error| failed(&error))?;
        write(&ca, &ca_dir, "ca")?;
    }
    let ca = CertificatePem { certificate: read(&ca_dir.join("ca.crt"))?, key: read(&ca_dir.join("ca.key"))? };
    let ca_since = fresh_since(&ca_dir.join("ca.crt"), now);
    for region in regions {
        let dir = directory.region(region);
        let file = dir.join("node.crt");
        // A certificate that is older than the CA was signed by the previous one.
        if fresh_since(&file, now) < ca_since {
            let name = Region::new(region).map_err(|error| failed(&error))?;
            let node = if file.exists() { node_of(&file)? } else { NodeId(rand::rng().random()) };
            let identity = PeerIdentity { cluster: cluster.clone(), region: name, node };
            let names = ["127.0.0.1".to_owned(), "localhost".to_owned()];
            let issued = issue_node(&ca, &identity, &names, now, LEAF_VALIDITY).map_err(|error| failed(&error))?;
            write(&issued, &dir, "node")?;
        }
    }
    Ok(())
}

/// When the certificate became valid, if `now` is in the first half of its lifetime.
fn fresh_since(file: &Path, now: WallMicros) -> Option<i64> {
    let (not_before, not_after) = validity(&fs::read(file).ok()?)?;
    (not_before..not_before.midpoint(not_after)).contains(&(now.millis() / 1000).cast_signed()).then_some(not_before)
}

fn node_of(file: &Path) -> Result<NodeId, CommandFailure> {
    let chain = isochrone_pem::certificates(read(file)?.as_bytes()).ok();
    let identity = chain.and_then(|chain| PeerIdentity::of_certificate(chain.first()?).ok());
    identity.map(|identity| identity.node).ok_or_else(|| {
        CommandFailure::failed(format!("{} is damaged", file.display()), "it has no node id").advise("--fresh starts with empty data.")
    })
}

fn write(pem: &CertificatePem, dir: &Path, stem: &str) -> Result<(), CommandFailure> {
    fs::create_dir_all(dir)
        .and_then(|()| pem.write(dir, stem))
        .map_err(|error| CommandFailure::file("write certificates into", dir, &error))
}

fn read(path: &Path) -> Result<String, CommandFailure> {
    fs::read_to_string(path).map_err(|error| CommandFailure::file("read", path, &error))
}

#[derive(Serialize)]
struct NodeFile<'a> {
    node: NodeSection<'a>,
    http: HttpSection,
    admin: ListenSection,
    survey: SurveySection,
    peer: PeerSection,
    proxy: ProxySection<'a>,
    redis: RedisSection,
    auth: AuthSection,
    log: LogSection,
    emulation: EmulationSection<'a>,
}

#[derive(Serialize)]
struct NodeSection<'a> {
    cluster: &'a str,
    region: &'a str,
    data_dir: &'a str,
}

#[derive(Serialize)]
struct HttpSection {
    listen: String,
    drain_timeout: &'static str,
}

#[derive(Serialize)]
struct SurveySection {
    public_url: String,
}

#[derive(Serialize)]
struct ListenSection {
    listen: String,
}

#[derive(Serialize)]
struct PeerSection {
    listen: String,
    advertise: String,
    join: Vec<String>,
    ca: &'static str,
    cert: &'static str,
    key: &'static str,
}

#[derive(Serialize)]
struct ProxySection<'a> {
    listen: String,
    to: &'a str,
    log: ProxyLogSection,
}

#[derive(Serialize)]
struct ProxyLogSection {
    format: &'static str,
}

#[derive(Serialize)]
struct RedisSection {
    listen: String,
    builtin_databases: bool,
}

#[derive(Serialize)]
struct AuthSection {
    mode: &'static str,
}

#[derive(Serialize)]
struct LogSection {
    filter: &'static str,
}

#[derive(Serialize)]
struct EmulationSection<'a> {
    enabled: bool,
    links: Vec<LinkSection<'a>>,
}

#[derive(Serialize)]
struct LinkSection<'a> {
    address: String,
    region: &'a str,
    one_way: String,
    jitter: String,
    loss: f64,
}

/// The daemons' environment: the emulated network between the regions, and the origin that they proxy.
#[derive(Debug, Clone, Copy)]
pub(super) struct DevEnvironment<'a> {
    /// One-way delays.
    pub(super) one_way_ms: &'a OneWayMs,
    /// Share of packets lost, 0 to 1.
    pub(super) loss: f64,
    /// The site's URL.
    pub(super) site: &'a str,
}

/// The node file of the region at `index`. Paths are relative to the file's directory. Later regions join through earlier ones.
pub(super) fn node_file(
    regions: &[&str],
    ports: &[RegionPorts],
    index: usize,
    environment: DevEnvironment<'_>,
) -> Result<String, toml::ser::Error> {
    let (region, own) = (regions[index], ports[index]);
    let address = |ports: &RegionPorts| loopback(ports.peer).to_string();
    let others = regions.iter().zip(ports).filter(|(other, _)| **other != region);
    let links = others.map(|(other, ports)| LinkSection {
        address: address(ports),
        region: other,
        one_way: format!("{}ms", environment.one_way_ms[region][other]),
        jitter: format!("{JITTER_MEAN_MS}ms"),
        loss: environment.loss,
    });
    let file = NodeFile {
        node: NodeSection { cluster: CLUSTER, region, data_dir: "data" },
        http: HttpSection { listen: loopback(own.http).to_string(), drain_timeout: DRAIN },
        admin: ListenSection { listen: loopback(own.admin).to_string() },
        survey: SurveySection { public_url: format!("http://{}", loopback(own.http)) },
        peer: PeerSection {
            listen: address(&own),
            advertise: address(&own),
            join: ports[..index].iter().map(address).collect(),
            ca: "../ca/ca.crt",
            cert: "node.crt",
            key: "node.key",
        },
        proxy: ProxySection { listen: loopback(own.proxy).to_string(), to: environment.site, log: ProxyLogSection { format: "off" } },
        redis: RedisSection { listen: loopback(own.redis).to_string(), builtin_databases: true },
        auth: AuthSection { mode: "none" },
        log: LogSection { filter: LOG },
        emulation: EmulationSection { enabled: true, links: links.collect() },
    };
    toml::to_string(&file)
}

#[cfg(test)]
mod tests {
    use super::super::delays::{one_way_ms, regions};
    use super::*;

    fn ports(count: u16) -> Vec<RegionPorts> {
        (0..count).map(|i| RegionPorts { http: 8080 + i, admin: 9090 + i, peer: 7946 + i, proxy: 8180 + i, redis: 6380 + i }).collect()
    }

    #[test]
    fn a_node_file_joins_through_earlier_regions_and_delays_all_others() {
        let delays = one_way_ms(3, 1.0);
        let text = node_file(regions(3), &ports(3), 2, DevEnvironment { one_way_ms: &delays, loss: 0.01, site: "http://127.0.0.1:3000" })
            .expect("TOML");
        let file: toml::Value = toml::from_str(&text).expect("TOML");
        assert_eq!(file["peer"]["join"].as_array().expect("a list").len(), 2);
        assert_eq!(file["peer"]["listen"].as_str(), Some("127.0.0.1:7948"));
        let links = file["emulation"]["links"].as_array().expect("a list");
        assert_eq!(links.len(), 2);
        assert_eq!(links[0]["one_way"].as_str(), Some("82.5ms"));
        assert_eq!(links[1]["loss"].as_float(), Some(0.01));
        assert_eq!(file["proxy"]["to"].as_str(), Some("http://127.0.0.1:3000"));
    }

    #[test]
    fn the_first_region_has_no_seeds() {
        let delays = one_way_ms(3, 1.0);
        let text = node_file(regions(3), &ports(3), 0, DevEnvironment { one_way_ms: &delays, loss: 0.0, site: "http://127.0.0.1:3000" })
            .expect("TOML");
        assert!(text.contains("join = []"), "{text}");
    }

    #[test]
    fn certificates_are_kept_over_restarts_and_renewed_under_the_same_id() {
        let dir = tempfile::tempdir().expect("a directory");
        let directory = DevDirectory::take(dir.path(), false).expect("taken");
        let certificate = directory.region("us-east").join("node.crt");
        let start_on = |day: u64, regions: &[&str]| {
            let now = WallMicros((20_000 + day) * 86_400_000_000);
            ensure_certificates(&directory, regions, now).expect("made");
            let identity =
                PeerIdentity::of_certificate(&isochrone_pem::certificates(&fs::read(&certificate).expect("read")).expect("PEM")[0]);
            let (identity, key) = (identity.expect("an identity"), certificate.with_extension("key"));
            let files =
                isochrone_gossip::Credentials::Files { certificate: certificate.clone(), key, authorities: dir.path().join("ca/ca.crt") };
            files.check(&identity, &(std::sync::Arc::new(move || now) as _)).expect("a daemon can start with it");
            (identity.node, fs::read(&certificate).expect("read"))
        };
        let first = start_on(0, &["us-east"]);
        assert_eq!(start_on(100, &["us-east", "eu-west"]), first);
        assert!(directory.region("eu-west").join("node.key").exists());
        // The CA is replaced on day 1,830, when the node's certificate is still fresh. Then the clock goes back.
        for day in [400, 1800, 1830, 9000, 0] {
            assert_eq!(start_on(day, &["us-east"]).0, first.0, "day {day}");
        }
    }
}
