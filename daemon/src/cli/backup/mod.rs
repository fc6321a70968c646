//! `backup` and `restore`. Both walk two sorted runs of keys side by side, and write where they differ.
//!
//! ```text
//!   backup:   the cluster (daemon)  against  the last backup (layers)  ──> a new layer, then a manifest
//!   restore:  a backup (layers)     against  the cluster (daemon)      ──> writes
//!
//!   LOCATION/backups/ID.json      a manifest: the cluster file, and each namespace's layers
//!   LOCATION/data/ID/NUMBER.zst   the files of the layers that this backup wrote
//! ```

mod args;
mod bucket;
mod cluster_file;
mod create;
mod daemon;
mod layers;
mod location;
mod manifest;
mod order;
mod pace;
mod restore;
mod runs;
mod upkeep;
mod writes;

use args::BackupCommand;
pub(crate) use args::{BackupArgs, RestoreArgs};
pub(crate) use restore::restore;

use super::args::OutputFormat;
use super::failure::CommandFailure;

/// `isochrone backup`.
///
/// # Errors
/// What the daemon or the location says.
pub(crate) async fn backup(args: &BackupArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    match &args.command {
        None => Box::pin(create::create(args, format)).await,
        Some(BackupCommand::List(location)) => upkeep::list(location, format).await,
        Some(BackupCommand::Verify(chosen)) => upkeep::verify(chosen, format).await,
        Some(BackupCommand::ClusterFile(chosen)) => upkeep::show_cluster_file(chosen, format).await,
        Some(BackupCommand::Prune { location, keep }) => upkeep::prune(location, keep.get(), format).await,
    }
}
