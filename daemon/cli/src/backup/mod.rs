//! `backup` and `restore`. Both merge-join two sorted runs of keys, and write the differences.
//!
//! ```text
//!   backup:   the cluster (daemon)  against  the last backup (layers)  ──> a new layer, then a manifest
//!   restore:  a backup (layers)     against  the cluster (daemon)      ──> writes
//!
//!   LOCATION/backups/ID.json      a manifest: the cluster file, and each namespace's layers
//!   LOCATION/data/ID/NUMBER.zst   the files of the layers that this backup wrote
//! ```

mod args;
mod blocks;
mod bucket;
mod catalog;
mod cluster_file;
mod create;
mod daemon;
mod identity;
mod layers;
mod list;
mod location;
mod manifest;
mod order;
mod outcome;
mod prune;
mod restore;
mod retention;
mod run_lock;
mod runs;
mod salvage;
mod throttle;
mod verify;
mod writes;

use args::BackupCommand;
pub(crate) use args::{BackupArgs, RestoreArgs};
pub(crate) use identity::UNKNOWN_CLUSTER;
pub(crate) use restore::restore;

use super::args::OutputFormat;
use super::failure::CommandFailure;

/// `isochrone backup`.
///
/// # Errors
/// Returns the errors of the daemon and of the backup location.
pub(crate) async fn backup(args: &BackupArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    match &args.command {
        None => Box::pin(create::create(args, format)).await,
        Some(BackupCommand::List(location)) => list::list(location, format).await,
        Some(BackupCommand::Verify(selector)) => verify::verify(selector, format).await,
        Some(BackupCommand::ClusterFile(selector)) => list::show_cluster_file(selector, format).await,
        Some(BackupCommand::Prune(args)) => Box::pin(prune::prune(args, format)).await,
    }
}
