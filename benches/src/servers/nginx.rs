//! nginx, tuned for speed: static files from the page cache, and a `proxy_cache` in front of them.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use isochrone_test_origin::free_address;

use super::start::started;
use crate::Failure;
use crate::debian::{ensure, program, version};
use crate::process::Process;

/// A running nginx. It is stopped on drop.
#[derive(Debug)]
pub(super) struct Nginx {
    pub(super) process: Process,
    /// Serves the files over HTTP/1.1, and the same short value for any path under `/held/`.
    pub(super) plain: SocketAddr,
    /// Serves the files over HTTP/2 without TLS.
    pub(super) http2: SocketAddr,
    /// Serves the files over HTTP/1.1 with TLS.
    pub(super) tls: SocketAddr,
    /// A `proxy_cache` in front of `plain`.
    pub(super) cache: SocketAddr,
}

impl Nginx {
    /// Starts nginx in `dir`, which must contain `files`, `bench.crt` and `bench.key`. The cache goes to `cached`. `small_value` is the
    /// short value. Installs the Debian package if nginx is missing.
    pub(super) fn start(dir: &Path, small_value: &str) -> Result<Self, Failure> {
        ensure("nginx", || version("nginx", "-v"))?;
        let [plain, http2, tls, cache] = [free_address(), free_address(), free_address(), free_address()];
        let text = configuration([plain, http2, tls, cache], small_value);
        fs::create_dir_all(dir.join("nginx"))?;
        fs::write(dir.join("nginx.conf"), &text)?;
        let mut command = program("nginx");
        // Workers drop root privileges by default, and then cannot read the directory.
        let user: &[&str] = if is_root() { &["-g", "user root;"] } else { &[] };
        command.arg("-p").arg(dir).args(["-c", "nginx.conf", "-e", "stderr"]).args(user);
        let process = started(&mut command, &dir.join("nginx.log"), plain)?;
        Ok(Self { process, plain, http2, tls, cache })
    }
}

fn is_root() -> bool {
    std::os::unix::fs::MetadataExt::uid(&fs::metadata("/proc/self").expect("Linux has /proc")) == 0
}

/// `reuseport` spreads connections evenly over the workers. A 1 KiB file costs a quarter less CPU if it is copied together with the headers
/// instead of sent with `sendfile`. Larger files do not.
fn configuration([plain, http2, tls, cache]: [SocketAddr; 4], small_value: &str) -> String {
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    format!(
        r#"daemon off;
pid nginx/pid;
worker_processes {workers};
worker_rlimit_nofile 16384;
events {{ worker_connections 4096; }}
http {{
  access_log off;
  log_not_found off;
  default_type application/octet-stream;
  sendfile on;
  tcp_nopush on;
  keepalive_timeout 1h;
  keepalive_requests 1000000000;
  open_file_cache max=10000 inactive=1h;
  open_file_cache_valid 1h;
  open_file_cache_errors on;
  client_body_temp_path nginx/body;
  proxy_temp_path nginx/proxy;
  fastcgi_temp_path nginx/fastcgi;
  uwsgi_temp_path nginx/uwsgi;
  scgi_temp_path nginx/scgi;
  proxy_cache_path cached levels=1:2 keys_zone=objects:64m max_size=4g inactive=1d use_temp_path=off;
  root files;
  server {{
    listen {plain} reuseport;
    location = /1k {{ sendfile off; }}
    location /held/ {{ return 200 "{small_value}"; }}
  }}
  server {{ listen {http2} reuseport http2; }}
  server {{ listen {tls} reuseport ssl; ssl_certificate bench.crt; ssl_certificate_key bench.key; }}
  server {{
    listen {cache} reuseport;
    sendfile off;
    location / {{ proxy_pass http://{plain}; proxy_cache objects; proxy_cache_valid 200 1d; }}
  }}
}}
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_listener_is_named_once() {
        let ports = [1, 2, 3, 4].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let text = configuration(ports, "value");
        assert!(ports.iter().all(|port| text.matches(&format!("listen {port} ")).count() == 1), "{text}");
        assert_eq!(text.matches('{').count(), text.matches('}').count());
    }
}
