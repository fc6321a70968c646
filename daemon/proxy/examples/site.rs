//! The caching proxy in front of one origin: `cargo run -p isochrone-proxy --example site -- --to http://127.0.0.1:3000 --listen 127.0.0.1:8080 [--tls FOLDER] [--rfc9111] [--memory-mib 512]`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use isochrone_config::{CacheProfile, Site, SiteList, UpstreamSpec};
use isochrone_ident::WallMicros;
use isochrone_proxy::account::Ledger;
use isochrone_proxy::cache::CacheOptions;
use isochrone_proxy::front::{CertificateSource, Certificates, FrontLimits, ProxyListener, ProxyListenerOptions};
use isochrone_proxy::route::TableSettings;
use isochrone_proxy::upstream::SystemNet;
use isochrone_proxy::{Proxy, ProxyParts};
use tokio::runtime::Handle;

/// The daemon's allocator, so that profiles are comparable.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "site --to URL --listen ADDRESS [--tls FOLDER] [--rfc9111] [--memory-mib NUMBER]";

#[tokio::main]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let value = |name: &str| arguments.iter().position(|argument| argument == name).and_then(|at| arguments.get(at + 1)).cloned();
    let to = value("--to").expect(USAGE);
    let listen: SocketAddr = value("--listen").expect(USAGE).parse().expect(USAGE);
    let memory_mib: u64 = value("--memory-mib").map_or(512, |number| number.parse().expect(USAGE));
    let profile = if arguments.iter().any(|argument| argument == "--rfc9111") { CacheProfile::Rfc9111 } else { CacheProfile::Safe };
    let mut site = Site::default();
    site.name = "site".to_owned();
    site.hosts = vec!["*".to_owned()];
    site.profile = profile;
    site.upstreams = vec![UpstreamSpec { url: to.clone(), weight: 1, backup: false }];
    let proxy = Proxy::new(ProxyParts {
        wall: Arc::new(wall),
        net: Arc::new(SystemNet::from_system()),
        seed: 1,
        background: Handle::current(),
        cache: CacheOptions { memory_bytes: memory_mib << 20, ..CacheOptions::default() },
        table: TableSettings { own_name: format!("isochrone-{listen}"), ..TableSettings::default() },
        observer: Arc::new(Ledger::new(None)),
    });
    if let Err(faults) = proxy.activate(&SiteList::from_iter([site])) {
        faults.iter().for_each(|fault| eprintln!("{fault}"));
        std::process::exit(2);
    }
    let tls = value("--tls").map(|folder| {
        let certificates = Certificates::load(vec![CertificateSource::Folder(folder.into())]);
        Arc::new(certificates.unwrap_or_else(|error| panic!("{error}")))
    });
    let options = ProxyListenerOptions {
        address: listen,
        threads: 0,
        inherited: Vec::new(),
        tls,
        proxy_protocol: Vec::new(),
        limits: FrontLimits::default(),
        wall: Arc::new(wall),
    };
    let listener = ProxyListener::start(options, proxy).unwrap_or_else(|error| panic!("{error}"));
    println!("listening on {}, proxying to {to}", listener.address());
    std::future::pending().await
}

fn wall() -> WallMicros {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("the clock is set");
    WallMicros(since_1970.as_micros().try_into().expect("the time fits into 64 bits"))
}
