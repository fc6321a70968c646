//! Live reload of certificates (rule M4), on request or when the files change.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use notify::{Config, EventKindMask, RecommendedWatcher, RecursiveMode, Watcher};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::shared::MeshCore;
use crate::tls::TlsError;
use crate::{endpoint, metrics};

/// The debounce interval. Related files are rarely written at the same instant, so a reload waits until nothing has changed for this long.
const DEBOUNCE: Duration = Duration::from_millis(300);
/// The most debounce intervals to wait. A directory that also holds a busy file, such as a log, is never quiet.
const DEBOUNCE_WAITS_MAX: u32 = 10;
/// The files are also polled at this interval, because some file systems do not report changes.
const POLL_EVERY: Duration = Duration::from_secs(60);

/// The new certificates were rejected. The old ones stay in use (M4).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("certificates not reloaded, the old ones stay in use: {0}")]
pub struct ReloadError(#[from] pub TlsError);

/// Reloads the certificates and, if they are valid, uses them for new connections. Returns whether they changed.
pub(crate) fn reload(core: &MeshCore) -> Result<bool, ReloadError> {
    let material = core.options.load_material().inspect_err(|_| metrics::reload("refused"))?;
    if material.fingerprint == core.material.load().fingerprint {
        return Ok(false);
    }
    let server = endpoint::server_config_of(&material, core.transport(false), core.options.bounds.handshakes_max);
    core.endpoint.set_server_config(Some(server));
    metrics::certificate(material.expires_at);
    core.material.store(Arc::new(material));
    metrics::reload("taken");
    Ok(true)
}

/// Starts watching the files' directories, because files are replaced by renaming, and whole directories by changing a symlink.
///
/// # Errors
/// Any error from the file watcher. Nothing is watched then.
pub(crate) fn watch(core: &Arc<MeshCore>) -> notify::Result<()> {
    let files = core.options.credentials.files();
    let (changed, changes) = mpsc::channel(1);
    let on_change = move |_| {
        // One pending notification is enough for any number of changes.
        let _ = changed.try_send(());
    };
    // By default, opening a file is an event too, so each reload would cause the next.
    let mut watcher = RecommendedWatcher::new(on_change, Config::default().with_event_kinds(EventKindMask::CORE))?;
    let directories: BTreeSet<PathBuf> = files.iter().filter_map(|file| Some(file.canonicalize().ok()?.parent()?.to_owned())).collect();
    let parents =
        files.iter().filter_map(|file| file.parent()).map(|d| if d.as_os_str().is_empty() { PathBuf::from(".") } else { d.to_owned() });
    for directory in directories.into_iter().chain(parents).collect::<BTreeSet<_>>() {
        watcher.watch(&directory, RecursiveMode::NonRecursive)?;
    }
    tokio::spawn(reload_on_change(core.clone(), changes, watcher));
    Ok(())
}

async fn reload_on_change(core: Arc<MeshCore>, mut changes: mpsc::Receiver<()>, _watcher: RecommendedWatcher) {
    let mut left = core.left.subscribe();
    // The last error, so that it is logged once and not every minute.
    let mut refused = None;
    loop {
        tokio::select! {
            biased;
            _ = left.wait_for(|left| *left) => return,
            _ = timeout(POLL_EVERY, changes.recv()) => {}
        }
        for _ in 0..DEBOUNCE_WAITS_MAX {
            sleep(DEBOUNCE).await;
            if changes.try_recv().is_err() {
                break;
            }
        }
        match reload(&core) {
            Ok(true) => info!("certificates reloaded"),
            Ok(false) => {}
            Err(error) if refused.as_ref() == Some(&error) => continue,
            Err(error) => {
                warn!(%error, "invalid certificate files");
                refused = Some(error);
                continue;
            }
        }
        refused = None;
    }
}
