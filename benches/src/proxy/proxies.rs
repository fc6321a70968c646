//! Starts the proxies side by side in front of one origin.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use isochrone_test_origin::free_address;

use super::origin::{Origin, user_args};
use crate::Failure;
use crate::bare::BareServer;
use crate::debian::{ensure, program, version};
use crate::http_client::{self, HttpConnection};
use crate::process::Process;
use crate::servers::server::{Endpoint, Server};
use crate::servers::started;
use crate::setup::Setup;
use crate::single::DaemonSpec;

/// A cache size that a short run does not fill.
pub(super) const AMPLE_CACHE_MIB: u64 = 1024;
const APPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// `-j none` keeps Varnish from switching users, so its directory can have any owner. With the default `nuke_limit`, a full cache
/// cuts off a response for which it has to evict over 50 objects.
const VARNISH: [&str; 11] = ["-F", "-j", "none", "-l", "16m", "-T", "none", "-p", "feature=+http2", "-p", "nuke_limit=100000"];

/// A running proxy.
#[derive(Debug)]
pub(super) struct Proxy {
    pub(super) server: Server,
    pub(super) plain: Endpoint,
    pub(super) tls: Option<Endpoint>,
    pub(super) http2: Option<Endpoint>,
    _process: Process,
}

/// The proxies that could be started. They are stopped on drop.
#[derive(Debug)]
pub(super) struct Proxies {
    pub(super) ready: Vec<Proxy>,
    pub(super) origin: Origin,
    pub(super) bare: BareServer,
    /// The servers that were left out, each with the reason.
    pub(super) absent: Vec<String>,
}

impl Proxies {
    /// Starts all proxies. Isochrone and nginx are required, and Varnish is optional.
    pub(super) fn start(setup: &Setup, dir: &Path, cache_mib: u64) -> Result<Self, Failure> {
        crate::servers::certificate(dir)?;
        let origin = Origin::start(dir)?;
        let to = origin.at.address;
        let mut proxies = Self {
            ready: vec![start_isochrone(setup, dir, to, cache_mib)?, nginx(dir, to, cache_mib)?],
            origin,
            bare: BareServer::start(dir)?,
            absent: Vec::new(),
        };
        match varnish(dir, to, cache_mib) {
            Ok(varnish) => proxies.ready.push(varnish),
            Err(failure) => proxies.absent.push(format!("Varnish: {failure}")),
        }
        Ok(proxies)
    }
}

/// Starts Isochrone in front of `to`, with a cache of `memory_mib`. Like the other proxies, it writes no access log.
pub(super) fn start_isochrone(setup: &Setup, dir: &Path, to: SocketAddr, memory_mib: u64) -> Result<Proxy, Failure> {
    // One directory per origin, because several daemons can run at once.
    let own = dir.join(format!("isochrone-{}", to.port()));
    fs::create_dir_all(&own)?;
    crate::servers::certificate(&own)?;
    let [plain, tls] = [free_address(), free_address()];
    let settings = format!(
        "listen = \"{tls}\"\nplain_listen = \"{plain}\"\nto = \"http://{to}\"\nhttp3 = false\nmemory_bytes = \"{memory_mib}MiB\"\n\
         tls = {{ cert = \"bench.crt\", key = \"bench.key\" }}\n"
    );
    let process = start_daemon(setup, &own, &settings, None)?;
    let at = |address| Endpoint { pid: process.pid(), address };
    Ok(Proxy { server: Server::Isochrone, plain: at(plain), tls: Some(at(tls)), http2: Some(at(plain)), _process: process })
}

/// Starts a daemon in `dir` with these keys of `[proxy]` and no access log, and applies the cluster file.
pub(super) fn start_daemon(setup: &Setup, dir: &Path, settings: &str, cluster_file: Option<&str>) -> Result<Process, Failure> {
    fs::create_dir_all(dir)?;
    let spec = DaemonSpec::with(setup, dir, &format!("\n[proxy]\n{settings}\n[proxy.log]\nformat = \"off\"\n"))?;
    let daemon = spec.start()?.daemon;
    if let Some(text) = cluster_file {
        let mut conn = HttpConnection::connect(spec.admin, APPLY_TIMEOUT)?;
        let response =
            conn.round_trip(&http_client::with_body("POST", "/v1/admin/apply", "Content-Type: application/toml\r\n", text.as_bytes()))?;
        if !response.is_ok() {
            return Err(format!("the cluster file was refused: {}", String::from_utf8_lossy(response.body)).into());
        }
    }
    Ok(daemon)
}

/// Starts nginx in `dir` as a cache in front of `to`. `servers` completes its `http` block, and has to listen at `address`.
pub(crate) fn start_nginx(dir: &Path, to: SocketAddr, servers: &str, address: SocketAddr, cache_mib: u64) -> Result<Process, Failure> {
    ensure("nginx", || version("nginx", "-v"))?;
    fs::create_dir_all(dir)?;
    fs::write(dir.join("nginx.conf"), configuration(servers, to, cache_mib))?;
    let mut command = program("nginx");
    command.arg("-p").arg(dir).args(["-c", "nginx.conf", "-e", "stderr"]).args(user_args());
    started(&mut command, &dir.join("nginx.log"), address)
}

fn nginx(dir: &Path, to: SocketAddr, cache_mib: u64) -> Result<Proxy, Failure> {
    let [plain, http2, tls] = [free_address(), free_address(), free_address()];
    let process = start_nginx(&dir.join("nginx"), to, &servers([plain, http2, tls]), plain, cache_mib)?;
    let at = |address| Endpoint { pid: process.pid(), address };
    Ok(Proxy { server: Server::NginxCache, plain: at(plain), tls: Some(at(tls)), http2: Some(at(http2)), _process: process })
}

/// A production-style configuration with keep-alive connections to the origin, and open cache files. `proxy_cache_lock` is off, because
/// it would queue requests for private responses.
fn configuration(servers: &str, to: SocketAddr, cache_mib: u64) -> String {
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    format!(
        r#"daemon off;
pid pid;
worker_processes {workers};
worker_rlimit_nofile 16384;
events {{ worker_connections 8192; }}
http {{
  access_log off;
  tcp_nopush on;
  open_file_cache max=4096 inactive=1h;
  open_file_cache_min_uses 2;
  keepalive_timeout 1h;
  keepalive_requests 1000000000;
  client_body_temp_path body;
  proxy_temp_path proxy;
  fastcgi_temp_path fastcgi;
  uwsgi_temp_path uwsgi;
  scgi_temp_path scgi;
  proxy_cache_path cached levels=1:2 keys_zone=pages:256m max_size={cache_mib}m inactive=1d use_temp_path=off;
  upstream origin {{ server {to}; keepalive 256; }}
  proxy_http_version 1.1;
  proxy_set_header Connection "";
  proxy_cache pages;
{servers}}}
"#
    )
}

fn servers([plain, http2, tls]: [SocketAddr; 3]) -> String {
    format!(
        r#"  server {{ listen {plain} reuseport; location / {{ proxy_pass http://origin; }} }}
  server {{ listen {http2} reuseport http2; location / {{ proxy_pass http://origin; }} }}
  server {{
    listen {tls} reuseport ssl http2;
    ssl_certificate ../bench.crt;
    ssl_certificate_key ../bench.key;
    location / {{ proxy_pass http://origin; }}
  }}
"#
    )
}

pub(super) fn varnish(dir: &Path, to: SocketAddr, memory_mib: u64) -> Result<Proxy, Failure> {
    ensure("varnish", || version("varnishd", "-V"))?;
    let address = free_address();
    let file = dir.join("varnish.vcl");
    fs::write(&file, format!("vcl 4.1;\nbackend origin {{ .host = \"{}\"; .port = \"{}\"; }}\n", to.ip(), to.port()))?;
    let mut command = program("varnishd");
    command.args(VARNISH).arg(format!("-smalloc,{memory_mib}M"));
    command.arg("-n").arg(dir.join(format!("varnish-{}", address.port()))).arg("-f").arg(&file).args(["-a", &address.to_string()]);
    let process = started(&mut command, &dir.join("varnish.log"), address)?;
    let plain = Endpoint { pid: process.pid(), address };
    Ok(Proxy { server: Server::Varnish, plain, tls: None, http2: Some(plain), _process: process })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_listener_of_nginx_is_named_once() {
        let ports = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let text = configuration(&servers(ports), SocketAddr::from(([127, 0, 0, 1], 4)), AMPLE_CACHE_MIB);
        assert!(ports.iter().all(|port| text.matches(&format!("listen {port} ")).count() == 1), "{text}");
        assert_eq!(text.matches('{').count(), text.matches('}').count());
    }
}
