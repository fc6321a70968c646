//! The certificates that a node file names: a daemon does not start without them.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use isochrone_config::{Fault, Loaded, Problem, TlsFiles};
use isochrone_edge::Tls;

/// What was found.
#[derive(Debug, Default)]
pub(super) struct NamedFiles {
    /// Why the daemon would not start.
    pub(super) problems: Vec<Problem>,
    /// What could not be looked at here.
    pub(super) notes: Vec<String>,
}

impl NamedFiles {
    /// Looks at each file that these settings name, and whether those that belong together do.
    pub(super) fn look(loaded: &Loaded) -> Self {
        let (settings, mut found) = (&loaded.settings, Self::default());
        match settings.peer.identity() {
            Some(files) => {
                let named = [("peer.ca", &files.ca), ("peer.cert", &files.cert), ("peer.key", &files.key)];
                found.check(loaded, &named, || {
                    crate::process::check_peer_files(settings, files.clone()).map_err(|error| format!("{error:#}"))
                });
            }
            None => found.notes.push("peer.ca, peer.cert and peer.key are not set here: `serve` has to be given them".to_owned()),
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
            found.check(loaded, &named, || crate::sites::certificates(&proxy.tls).map(drop).map_err(|error| format!("{error:#}")));
        }
        found
    }

    /// Files that are used together, and what is said when they cannot be.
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
                self.notes.push(format!("{key} = {path:?}: not looked at, since you may not read it; the daemon's user has to"));
            } else {
                self.problems.push(problem(key, Some(path), Fault::Unreadable(error.to_string())));
            }
        }
        if let (true, Err(why)) = (are_readable, load()) {
            self.problems.push(problem(named[0].0, None, Fault::Rule(why)));
        }
    }
}
