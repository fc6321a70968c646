//! The directory of `isochrone proxy`: the daemon's identity and stores, the disk tier, and the last run's flags.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use isochrone_gossip::PeerIdentity;
use isochrone_gossip::certs::{CA_VALIDITY, create_ca, issue_node, write_secret};
use isochrone_ident::{ClusterName, NodeId, Region};
use rand::RngExt;
use serde::{Deserialize, Serialize};

use super::REGION;
use super::args::DaemonFlags;
use crate::failure::CommandFailure;
use crate::wall_now;

/// The file with the [`SavedRun`]. It also marks the directory as one of this command.
const MARKER: &str = "isochrone-proxy.json";
const FORMAT: u32 = 1;
pub(super) const DATA: &str = "data";
pub(super) const CACHE: &str = "cache";

/// What a later run needs to know of the last one.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SavedRun {
    format: u32,
    /// The daemon's node id, as 32 hexadecimal digits.
    node: String,
    pub(super) flags: DaemonFlags,
    /// Whether the active cluster file came from the command line.
    pub(super) has_file: bool,
    /// The first host of a site in it with `acme`.
    #[serde(default)]
    pub(super) acme_host: Option<String>,
}

/// The directory while this process owns it.
pub(super) struct ProxyDirectory {
    root: PathBuf,
    _lock: File,
    pub(super) saved: SavedRun,
}

impl ProxyDirectory {
    /// Locks a directory, and sets it up on first use.
    pub(super) fn open(root: &Path) -> Result<Self, CommandFailure> {
        let unusable = |error: io::Error| CommandFailure::file("use", root, &error);
        let refused = |why: String| CommandFailure::failed(format!("cannot use {}", root.display()), why);
        fs::create_dir_all(root).map_err(unusable)?;
        let (root, lock) = (fs::canonicalize(root).map_err(unusable)?, File::open(root).map_err(unusable)?);
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => refused("another `isochrone proxy` is running with this directory".to_owned()),
            TryLockError::Error(error) => unusable(error),
        })?;
        let saved = match fs::read(root.join(MARKER)) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| refused(format!("{MARKER} is invalid: {error}")))?,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(unusable(error)),
            Err(_) => {
                let is_taken = |name: &&str| root.join(name).exists();
                if let Some(name) = [DATA, CACHE, "ca.crt", "node.crt", "node.key", "data.redb"].into_iter().find(is_taken) {
                    let why = format!("it has `{name}`, but was not set up by `isochrone proxy`; nothing was touched");
                    return Err(refused(why).advise("Choose another directory with --data-dir."));
                }
                let node = format!("{:032x}", rand::rng().random::<u128>());
                SavedRun { format: FORMAT, node, flags: DaemonFlags::default(), has_file: false, acme_host: None }
            }
        };
        if saved.format != FORMAT {
            return Err(refused(format!("{MARKER} has format {}, and this release reads format {FORMAT}", saved.format)));
        }
        let directory = Self { root, _lock: lock, saved };
        // The certificate is written last, so a start that was interrupted is completed by the next.
        if !directory.path("node.crt").exists() {
            directory.save()?;
            directory.make_certificates().map_err(|error| CommandFailure::failed("cannot create certificates", error.to_string()))?;
        }
        Ok(directory)
    }

    /// Whether the sites are served over HTTPS with certificates from ACME.
    pub(super) const fn uses_acme(&self) -> bool {
        self.saved.acme_host.is_some()
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub(super) fn node(&self) -> NodeId {
        NodeId(u128::from_str_radix(&self.saved.node, 16).unwrap_or_default())
    }

    /// Writes [`ProxyDirectory::saved`]. Only the owner can read it, because `--set` may have secrets.
    pub(super) fn save(&self) -> Result<(), CommandFailure> {
        let text = serde_json::to_vec_pretty(&self.saved).map_err(io::Error::other);
        text.and_then(|text| write_secret(&self.path(MARKER), &text))
            .map_err(|error| CommandFailure::file("write", &self.path(MARKER), &error))
    }

    /// Deletes the disk tier.
    pub(super) fn clear_cache(&self) -> Result<(), CommandFailure> {
        match fs::remove_dir_all(self.path(CACHE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(CommandFailure::file("empty", &self.path(CACHE), &error)),
            _ => Ok(()),
        }
    }

    /// Creates a CA and a node certificate, which even a single daemon needs. No peer would renew it, so it lasts as long as the CA.
    fn make_certificates(&self) -> anyhow::Result<()> {
        let cluster = ClusterName::new("isochrone")?;
        let ca = create_ca(&cluster, wall_now(), CA_VALIDITY)?;
        let identity = PeerIdentity { cluster, region: Region::new(REGION)?, node: self.node() };
        ca.write(&self.root, "ca")?;
        Ok(issue_node(&ca, &identity, &["127.0.0.1".to_owned()], wall_now(), CA_VALIDITY)?.write(&self.root, "node")?)
    }
}
