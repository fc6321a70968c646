//! Starts all servers side by side.

use std::fs;
use std::path::Path;
use std::time::Duration;

use isochrone_test_origin::free_address;

use super::nginx::Nginx;
use super::server::{Endpoint, KvStore, Server, Site};
use super::start::started;
use super::varnish::Varnish;
use super::wrk;
use crate::debian::{ensure, program, version};
use crate::http_client::{self, HttpConnection};
use crate::process::{Process, Scratch, output};
use crate::resp::{Redis, Sync};
use crate::setup::Setup;
use crate::single::DaemonSpec;
use crate::{Failure, bare};

/// The files that are served, by name and size.
pub(super) const FILES: [(&str, usize); 3] = [("1k", 1 << 10), ("64k", 64 << 10), ("1m", 1 << 20)];
/// The value of each of many small objects.
pub(super) const SMALL_VALUE: [u8; 100] = [b'h'; 100];
/// The path prefix under which Isochrone stores the files.
const PREFIX: &str = "/v1/kv/cache/files/";
/// Gives Isochrone as much memory for objects as the other servers get.
const MEMORY_SETTINGS: &str = "\n[store]\nmemory_bytes = \"4GiB\"\n";
const TLS: &str = "\n[http.tls]\ncert = \"../bench.crt\"\nkey = \"../bench.key\"\n";
const MEMCACHED: [&str; 6] = ["-m", "4096", "-c", "4096", "-U", "0"];
const TIMEOUT: Duration = Duration::from_secs(30);

/// The servers that could be started. They are stopped on drop.
#[derive(Debug, Default)]
pub(super) struct Fleet {
    pub(super) sites: Vec<Site>,
    pub(super) stores: Vec<KvStore>,
    /// The servers that were left out, each with the reason.
    pub(super) absent: Vec<String>,
    processes: Vec<Process>,
    folders: Vec<Scratch>,
}

type Start = fn(&mut Fleet, &Path) -> Result<(), Failure>;

impl Fleet {
    /// Starts the servers in `dir`. Isochrone is required, and the others are optional.
    pub(super) fn start(setup: &Setup, dir: &Path) -> Result<Self, Failure> {
        certificate(dir)?;
        let mut fleet = Self::default();
        fleet.start_isochrone(setup, dir)?;
        let others: [(&str, Start); 6] = [
            ("nginx", Self::nginx),
            ("Varnish", Self::varnish),
            ("Redis", Self::redis),
            ("Redis, durable", Self::durable_redis),
            ("memcached", Self::memcached),
            ("receive and send only", Self::bare),
        ];
        for (name, start) in others {
            if let Err(failure) = start(&mut fleet, dir) {
                fleet.absent.push(format!("{name}: {failure}"));
            }
        }
        Ok(fleet)
    }

    /// Takes ownership of a process, so that it stops with the fleet, and returns its endpoint.
    fn adopt(&mut self, process: Process, address: std::net::SocketAddr) -> Endpoint {
        let pid = process.pid();
        self.processes.push(process);
        Endpoint { pid, address }
    }

    /// Starts two Isochrone daemons, because one listener serves either plain HTTP or TLS.
    fn start_isochrone(&mut self, setup: &Setup, dir: &Path) -> Result<(), Failure> {
        let mut ends = Vec::new();
        for (name, tables) in [("plain", MEMORY_SETTINGS.to_owned()), ("tls", [MEMORY_SETTINGS, TLS].concat())] {
            let own = dir.join(name);
            fs::create_dir_all(&own)?;
            let spec = DaemonSpec::with(setup, &own, &tables)?;
            ends.push(self.adopt(spec.start()?.daemon, spec.http));
        }
        let [plain, tls] = ends[..] else { unreachable!("two were started") };
        upload_files(plain)?;
        wrk::write(&format!("https://{}{PREFIX}1k", tls.address), 1 << 10, dir)?;
        self.sites.push(Site { server: Server::Isochrone, prefix: PREFIX, plain, tls: Some(tls), http2: Some(plain) });
        self.stores.extend([false, true].map(|is_durable| KvStore { server: Server::Isochrone, at: plain, is_durable }));
        Ok(())
    }

    fn nginx(&mut self, dir: &Path) -> Result<(), Failure> {
        fs::create_dir_all(dir.join("files"))?;
        FILES.iter().try_for_each(|(name, size)| fs::write(dir.join("files").join(name), vec![b'f'; *size]))?;
        let nginx = Nginx::start(dir, &String::from_utf8_lossy(&SMALL_VALUE))?;
        let plain = self.adopt(nginx.process, nginx.plain);
        let at = |address| Endpoint { address, ..plain };
        let site = Site { server: Server::Nginx, prefix: "/", plain, tls: Some(at(nginx.tls)), http2: Some(at(nginx.http2)) };
        self.sites.push(site);
        self.sites.push(Site { server: Server::NginxCache, prefix: "/", plain: at(nginx.cache), tls: None, http2: None });
        Ok(())
    }

    fn varnish(&mut self, dir: &Path) -> Result<(), Failure> {
        let nginx = self.site(Server::Nginx).ok_or("nginx is needed as its origin, but is not running")?;
        let varnish = Varnish::start(dir, nginx.plain.address)?;
        let plain = self.adopt(varnish.process, varnish.address);
        self.folders.extend(varnish.folder);
        self.sites.push(Site { server: Server::Varnish, prefix: "/", plain, tls: None, http2: Some(plain) });
        Ok(())
    }

    fn redis(&mut self, dir: &Path) -> Result<(), Failure> {
        self.start_redis(dir, Sync::Never)
    }

    fn durable_redis(&mut self, dir: &Path) -> Result<(), Failure> {
        self.start_redis(&dir.join("durable"), Sync::Always)
    }

    fn start_redis(&mut self, dir: &Path, sync: Sync) -> Result<(), Failure> {
        fs::create_dir_all(dir)?;
        let redis = Redis::start(dir, sync)?;
        let (at, is_durable) = (self.adopt(redis.process, redis.address), sync == Sync::Always);
        self.stores.push(KvStore { server: Server::Redis, at, is_durable });
        Ok(())
    }

    fn memcached(&mut self, dir: &Path) -> Result<(), Failure> {
        ensure("memcached", || version("memcached", "-V"))?;
        let address = free_address();
        let threads = std::thread::available_parallelism().map_or(1, usize::from).to_string();
        let mut command = program("memcached");
        // As root, memcached requires a user to switch to.
        command.args(MEMCACHED).args(["-t", &threads, "-u", "nobody", "-l", "127.0.0.1", "-p", &address.port().to_string()]);
        let process = started(&mut command, &dir.join("memcached.log"), address)?;
        let at = self.adopt(process, address);
        self.stores.push(KvStore { server: Server::Memcached, at, is_durable: false });
        Ok(())
    }

    /// Starts this executable as the baseline server.
    fn bare(&mut self, dir: &Path) -> Result<(), Failure> {
        let (process, address) = bare::start(dir, false)?;
        let plain = self.adopt(process, address);
        self.sites.push(Site { server: Server::Bare, prefix: "/", plain, tls: None, http2: None });
        Ok(())
    }

    /// Fails if Isochrone has exited, for example after Ctrl-C, so that no partial results are reported.
    pub(super) fn check(&mut self) -> Result<(), Failure> {
        let Some(ours) = self.processes.first_mut() else { return Ok(()) };
        if ours.has_ended() { Err(format!("the Isochrone daemon has exited:\n{}", ours.log_tail_text()).into()) } else { Ok(()) }
    }

    /// Looks up a file server, if it is running.
    pub(super) fn site(&self, server: Server) -> Option<&Site> {
        self.sites.iter().find(|site| site.server == server)
    }
}

/// Creates the certificate for both TLS listeners. It has a P-256 key, as most sites do.
pub(crate) fn certificate(dir: &Path) -> Result<(), Failure> {
    ensure("openssl", || version("openssl", "version"))?;
    let mut command = program("openssl");
    command.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "30"]);
    command.args(["-subj", "/CN=bench", "-addext", "subjectAltName=IP:127.0.0.1"]);
    command.arg("-keyout").arg(dir.join("bench.key")).arg("-out").arg(dir.join("bench.crt"));
    output(&mut command, &dir.join("openssl.log"), TIMEOUT).map(|_| ())
}

/// Uploads the files to Isochrone.
fn upload_files(plain: Endpoint) -> Result<(), Failure> {
    let mut conn = HttpConnection::connect(plain.address, TIMEOUT)?;
    for (name, size) in FILES {
        let status = conn.round_trip(&http_client::put(&format!("{PREFIX}{name}"), &vec![b'f'; size]))?.status;
        if status / 100 != 2 {
            return Err(format!("uploading a file of {size} bytes returned {status}").into());
        }
    }
    Ok(())
}
