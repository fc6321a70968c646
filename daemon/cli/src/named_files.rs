//! Validates the certificate files that a node file refers to. A daemon does not start without them.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use isochrone_config::{Fault, Loaded, Problem, TlsFiles};
use isochrone_edge::Tls;

/// The result of the validation.
#[derive(Debug, Default)]
pub(super) struct CertificateCheck {
    /// Errors that would keep the daemon from starting.
    pub(super) problems: Vec<Problem>,
    /// Files that could not be checked here.
    pub(super) notes: Vec<String>,
}

impl CertificateCheck {
    /// Checks that each file in these settings is readable, and that certificates and keys match.
    pub(super) fn run(loaded: &Loaded) -> Self {
        let (settings, mut found) = (&loaded.settings, Self::default());
        match settings.peer.identity() {
            Some(files) => {
                let named = [("peer.ca", &files.ca), ("peer.cert", &files.cert), ("peer.key", &files.key)];
                found.check(loaded, &named, || {
                    isochrone_server::process::check_peer_files(settings, files.clone()).map_err(|error| format!("{error:#}"))
                });
            }
            None => found.notes.push(
                "peer.ca, peer.cert and peer.key are not set in this file: `serve` needs them from the environment or --set".to_owned(),
            ),
        }
        let listeners = [("http.tls.cert", "http.tls.key", &settings.http.tls), ("admin.tls.cert", "admin.tls.key", &settings.admin.tls)];
        for (cert_key, key_key, files) in listeners {
            let Some(TlsFiles { cert, key }) = files else { continue };
            found.check(loaded, &[(cert_key, cert), (key_key, key)], || {
                Tls::load(cert.clone(), key.clone()).map(drop).map_err(|error| error.to_string())
            });
        }
        let proxy = &settings.proxy;
        if proxy.listen.is_some() && proxy.tls.is_on() {
            let pairs = proxy.tls.files();
            let mut named: Vec<(&str, &PathBuf)> = proxy.tls.directory.iter().map(|path| ("proxy.tls.directory", path)).collect();
            named.extend(pairs.iter().flat_map(|files| [("proxy.tls.cert", &files.cert), ("proxy.tls.key", &files.key)]));
            found.check(loaded, &named, || isochrone_server::sites::check_certificates(&proxy.tls).map_err(|error| format!("{error:#}")));
        }
        found
    }

    /// Checks a group of files that are used together: each must be readable, and `load` must succeed.
    fn check(&mut self, loaded: &Loaded, named: &[(&str, &PathBuf)], load: impl Fn() -> Result<(), String>) {
        let problem = |key: &str, path: Option<&Path>, fault| Problem {
            origin: loaded.provenance.origin(key),
            key: key.to_owned(),
            value: path.map(|path| format!("{path:?}")),
            fault,
        };
        let mut are_readable = true;
        for &(key, path) in named {
            let Err(error) = File::open(path) else { continue };
            are_readable = false;
            if error.kind() == ErrorKind::PermissionDenied {
                self.notes.push(format!("{key} = {path:?}: not checked, because you may not read it; the daemon's user must be able to"));
            } else {
                self.problems.push(problem(key, Some(path), Fault::Unreadable(error.to_string())));
            }
        }
        if let (true, Err(why)) = (are_readable, load()) {
            self.problems.push(problem(named[0].0, None, Fault::Rule(why)));
        }
    }
}
