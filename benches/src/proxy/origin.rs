//! The origins behind the proxies.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use isochrone_test_origin::free_address;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::Failure;
use crate::debian::{ensure, program, version};
use crate::http_client::{self, HttpConnection};
use crate::process::Process;
use crate::servers::server::Endpoint;
use crate::servers::started;

/// The files that are served, by name and size.
const FILES: [(&str, u64); 6] = [("1k", 1 << 10), ("8k", 8 << 10), ("64k", 64 << 10), ("1m", 1 << 20), ("7m", 7 << 20), ("32m", 32 << 20)];
/// Path prefixes of large responses, and their sizes: one below the size at which the daemon slices, and one above.
pub(super) const LARGE_FILES: [(&str, u64); 2] = [("/song/", 7 << 20), ("/film/", 32 << 20)];

/// An nginx origin. It serves files, a private response, and any path under `/new/` (1 KiB), `/small/` (50 bytes), `/page/` (8 KiB) and
/// [`LARGE_FILES`]. It is stopped on drop.
#[derive(Debug)]
pub(crate) struct Origin {
    pub(crate) at: Endpoint,
    _process: Process,
}

impl Origin {
    pub(crate) fn start(dir: &Path) -> Result<Self, Failure> {
        Self::launch(dir, &FILES, "")
    }

    /// An origin that serves 1 KiB of HTML with these nginx directives, at every path that has no other use.
    pub(super) fn with_page(dir: &Path, directives: &str) -> Result<Self, Failure> {
        Self::launch(dir, &[], &format!("location / {{ {directives} try_files /html =404; }}"))
    }

    /// The number of requests so far, including this one.
    pub(crate) fn requests(&self) -> Result<u64, Failure> {
        let mut conn = HttpConnection::connect(self.at.address, Duration::from_secs(30))?;
        let status = String::from_utf8_lossy(conn.round_trip(&http_client::get("/nginx-status"))?.body).into_owned();
        // The third line has the connections accepted, the connections handled, and the requests.
        let count = status.lines().nth(2).and_then(|line| line.split_whitespace().nth(2)?.parse().ok());
        count.ok_or_else(|| format!("no request count in nginx's status: {status}").into())
    }

    fn launch(dir: &Path, files: &[(&str, u64)], locations: &str) -> Result<Self, Failure> {
        ensure("nginx", || version("nginx", "-v"))?;
        let dir = dir.join("origin");
        fs::create_dir_all(dir.join("files"))?;
        files.iter().try_for_each(|(name, size)| fs::write(dir.join("files").join(name), vec![b'f'; *size as usize]))?;
        fs::write(dir.join("files/html"), html())?;
        let address = free_address();
        fs::write(dir.join("nginx.conf"), configuration(address, locations))?;
        let mut command = program("nginx");
        command.arg("-p").arg(&dir).args(["-c", "nginx.conf", "-e", "stderr"]).args(user_args());
        let process = started(&mut command, &dir.join("nginx.log"), address)?;
        Ok(Self { at: Endpoint { pid: process.pid(), address }, _process: process })
    }
}

/// The extra nginx arguments when running as root. Workers drop root privileges by default, and then cannot read root's directories.
pub(super) fn user_args() -> &'static [&'static str] {
    let is_root = fs::metadata("/proc/self").is_ok_and(|own| std::os::unix::fs::MetadataExt::uid(&own) == 0);
    if is_root { &["-g", "user root;"] } else { &[] }
}

/// 1 KiB of markup around random words. A repeated byte would compress to almost nothing.
fn html() -> String {
    let mut random = SmallRng::seed_from_u64(1);
    let mut text = "<!doctype html>\n".to_owned();
    while text.len() < 1 << 10 {
        let words: String = (1..64).map(|at| if at % 8 == 0 { ' ' } else { random.random_range('a'..='z') }).collect();
        text.push_str(&format!("<p class=\"entry\">{words}</p>\n"));
    }
    text.truncate(1 << 10);
    text
}

fn configuration(address: SocketAddr, locations: &str) -> String {
    let (page, small) = ("p".repeat(1 << 10), "s".repeat(50));
    format!(
        r#"daemon off;
pid pid;
worker_processes 1;
worker_rlimit_nofile 16384;
events {{ worker_connections 8192; }}
http {{
  access_log off;
  default_type application/octet-stream;
  sendfile on;
  tcp_nopush on;
  keepalive_timeout 1h;
  keepalive_requests 1000000000;
  open_file_cache max=100 inactive=1h;
  client_body_temp_path body;
  proxy_temp_path proxy;
  fastcgi_temp_path fastcgi;
  uwsgi_temp_path uwsgi;
  scgi_temp_path scgi;
  root files;
  add_header Cache-Control "max-age=86400";
  server {{
    listen {address};
    location /new/ {{ return 200 "{page}"; }}
    location /small/ {{ return 200 "{small}"; }}
    location /page/ {{ try_files /8k =404; }}
    location /song/ {{ try_files /7m =404; }}
    location /film/ {{ try_files /32m =404; }}
    location = /private {{ add_header Cache-Control "private"; return 200 "{page}"; }}
    location = /nginx-status {{ stub_status; }}
    {locations}
  }}
}}
"#
    )
}

/// A minimal origin that computes each body from the path, with one thread per connection. It runs until the program exits.
#[derive(Debug, Clone)]
pub(super) struct ScriptedOrigin {
    pub(super) address: SocketAddr,
    request_count: Arc<AtomicU64>,
}

impl ScriptedOrigin {
    /// Starts the origin. Every response is sent after `delay`, and is fresh for a day.
    pub(super) fn start(delay: Duration, page: impl Fn(&str) -> Vec<u8> + Clone + Send + 'static) -> Result<Self, Failure> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let (address, request_count) = (listener.local_addr()?, Arc::new(AtomicU64::new(0)));
        let count = Arc::clone(&request_count);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (page, count) = (page.clone(), Arc::clone(&count));
                thread::spawn(move || serve_connection(&stream, delay, &page, &count));
            }
        });
        Ok(Self { address, request_count })
    }

    /// The number of requests received.
    pub(super) fn request_count(&self) -> u64 {
        self.request_count.load(Ordering::Relaxed)
    }
}

fn serve_connection(
    stream: &TcpStream,
    delay: Duration,
    page: &impl Fn(&str) -> Vec<u8>,
    request_count: &AtomicU64,
) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let (mut reader, mut writer, mut line) = (BufReader::new(stream), stream, String::new());
    while reader.read_line(&mut line)? > 0 {
        let path = line.split(' ').nth(1).unwrap_or_default().to_owned();
        while line.trim_end() != "" {
            line.clear();
            reader.read_line(&mut line)?;
        }
        line.clear();
        request_count.fetch_add(1, Ordering::Relaxed);
        thread::sleep(delay);
        let body = page(&path);
        let mut response =
            format!("HTTP/1.1 200 OK\r\nCache-Control: max-age=86400\r\nContent-Length: {}\r\n\r\n", body.len()).into_bytes();
        response.extend(body);
        writer.write_all(&response)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scripted_origin_counts_its_requests() {
        let script = ScriptedOrigin::start(Duration::ZERO, |path| path.as_bytes().to_vec()).expect("started");
        let mut conn = HttpConnection::connect(script.address, Duration::from_secs(10)).expect("it listens");
        assert_eq!(conn.round_trip(&http_client::get("/a")).expect("a response").body, b"/a");
        assert_eq!(conn.round_trip(&http_client::get("/b")).expect("a response").body, b"/b");
        assert_eq!(script.request_count(), 2);
    }
}
