//! Varnish with in-memory storage, using nginx as its origin.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use isochrone_test_origin::free_address;

use super::start::started;
use crate::Failure;
use crate::debian::{ensure, program, version};
use crate::process::{Process, Scratch};

/// `-j none` keeps Varnish from switching users, so its directory can have any owner. The shared-memory log is small enough for a
/// container.
const FLAGS: [&str; 11] = ["-F", "-j", "none", "-s", "malloc,4G", "-l", "16m", "-T", "none", "-p", "feature=+http2"];

/// A running varnishd. It is stopped on drop.
#[derive(Debug)]
pub(super) struct Varnish {
    pub(super) process: Process,
    /// Serves HTTP/1.1 and HTTP/2.
    pub(super) address: SocketAddr,
    /// Its working directory, which is removed on drop.
    pub(super) folder: Option<Scratch>,
}

impl Varnish {
    /// Starts Varnish in front of `origin`, with its configuration and log in `dir`. Installs the Debian package if Varnish is missing.
    pub(super) fn start(dir: &Path, origin: SocketAddr) -> Result<Self, Failure> {
        ensure("varnish", || version("varnishd", "-V"))?;
        let address = free_address();
        let (text, file) = (configuration(origin), dir.join("varnish.vcl"));
        fs::write(&file, &text)?;
        // Its log is a memory-mapped file. On a disk, the kernel would constantly write it back.
        let folder = Scratch::new(Path::new("/dev/shm")).ok();
        let own = folder.as_ref().map_or_else(|| dir.join("varnish"), |folder| folder.path().join("varnish"));
        let mut command = program("varnishd");
        command.args(FLAGS).arg("-n").arg(own).arg("-f").arg(&file).args(["-a", &address.to_string()]);
        let process = started(&mut command, &dir.join("varnish.log"), address)?;
        Ok(Self { process, address, folder })
    }
}

/// The VCL. It caches 404 responses too, so a missing file is a hit.
fn configuration(origin: SocketAddr) -> String {
    let (host, port) = (origin.ip(), origin.port());
    format!(
        "vcl 4.1;\nbackend origin {{ .host = \"{host}\"; .port = \"{port}\"; }}\n\
         sub vcl_backend_response {{ set beresp.ttl = 1d; }}\n"
    )
}
