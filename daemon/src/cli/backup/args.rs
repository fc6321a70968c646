//! The flags of `backup` and `restore`.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use chrono::{DateTime, Utc};
use clap::{Args, Subcommand};
use isochrone_config::ByteSize;
use isochrone_ident::Namespace;

use crate::cli::args::AdminAccess;
use crate::cli::units;

/// `isochrone backup`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    pub(super) command: Option<BackupCommand>,
    /// Where to: a directory, or `s3://BUCKET/PREFIX`.
    #[arg(long, required = true, value_name = "LOCATION")]
    pub(super) to: Option<PathBuf>,
    /// Only these namespaces [default: all].
    #[arg(long = "namespace", value_name = "NAME", value_delimiter = ',')]
    pub(super) namespaces: Vec<Namespace>,
    /// Write everything, not only what differs from the last backup.
    #[arg(long)]
    pub(super) full: bool,
    /// Write a namespace in full once it is spread over so many backups.
    #[arg(long, default_value = "14")]
    pub(super) chain_max: NonZeroUsize,
    /// Bytes of keys and values to read a second; 0 for no limit.
    #[arg(long, default_value = "16MiB", value_parser = rate)]
    pub(super) rate: u64,
    /// Have the cluster warn if no newer backup is made within this time; 0s for never.
    #[arg(long, default_value = "48h", value_parser = units::duration)]
    pub(super) stale_after: Duration,
    /// Let the cluster with this id write to a location that holds another cluster's backups.
    #[arg(long, value_name = "ID")]
    pub(super) accept_cluster: Option<String>,
    #[command(flatten)]
    pub(super) bucket: BucketArgs,
    #[command(flatten)]
    pub(super) daemon: StepArgs,
}

/// What needs no daemon.
#[derive(Debug, Subcommand)]
pub(super) enum BackupCommand {
    /// List the backups, oldest first.
    List(LocationArgs),
    /// Read a backup whole, and check its checksums, order and number of keys.
    Verify(ChosenBackup),
    /// Print a backup's cluster file.
    ClusterFile(ChosenBackup),
    /// Delete older backups, and the files that no other one needs.
    Prune(PruneArgs),
}

/// `isochrone backup prune`.
#[derive(Debug, Args)]
pub(super) struct PruneArgs {
    #[command(flatten)]
    pub(super) location: LocationArgs,
    #[command(flatten)]
    pub(super) retention: RetentionArgs,
    /// Show what would be deleted, and delete nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// In a bucket, a run without a manifest counts as failed once it has written nothing for this long.
    #[arg(long, default_value = "24h", value_parser = units::duration)]
    pub(super) abandoned_after: Duration,
}

/// Which backups stay: all that any of these rules keeps.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(super) struct RetentionArgs {
    /// Keep the newest N backups.
    #[arg(long, value_name = "N")]
    pub(super) keep: Option<NonZeroUsize>,
    /// Keep the newest backup of each of the last N days (UTC) that have one.
    #[arg(long, value_name = "N")]
    pub(super) keep_daily: Option<NonZeroUsize>,
    /// Keep the newest backup of each of the last N weeks that have one.
    #[arg(long, value_name = "N")]
    pub(super) keep_weekly: Option<NonZeroUsize>,
    /// Keep the newest backup of each of the last N months that have one.
    #[arg(long, value_name = "N")]
    pub(super) keep_monthly: Option<NonZeroUsize>,
}

/// `isochrone restore`.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub(super) backup: ChosenBackup,
    /// Only these namespaces [default: all].
    #[arg(long = "namespace", value_name = "NAME", value_delimiter = ',')]
    pub(super) namespaces: Vec<Namespace>,
    /// Only keys that begin with this.
    #[arg(long, requires = "namespaces")]
    pub(super) prefix: Option<String>,
    /// Overwrite keys that differ from the backup, and delete those that it lacks.
    #[arg(long)]
    pub(super) replace: bool,
    /// Do not ask before --replace deletes or overwrites keys. Without a terminal it never asks.
    #[arg(long)]
    pub(super) yes: bool,
    /// Restore the intact blocks of a damaged backup, and exit with 7.
    #[arg(long)]
    pub(super) skip_damaged: bool,
    /// Write only the keys that the cluster lacks.
    #[arg(long, conflicts_with = "replace")]
    pub(super) missing_only: bool,
    /// Count what differs, and change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Bytes of keys and values to compare and write a second; 0 for no limit.
    #[arg(long, default_value = "0", value_parser = rate)]
    pub(super) rate: u64,
    /// Memory in which keys are put in order before they are written.
    #[arg(long, value_name = "BYTES", default_value = "128MiB", value_parser = size)]
    pub(super) sort_memory: u64,
    #[command(flatten)]
    pub(super) daemon: StepArgs,
}

/// One backup of a location.
#[derive(Debug, Args)]
pub(super) struct ChosenBackup {
    #[command(flatten)]
    pub(super) location: LocationArgs,
    /// Which backup, as `backup list` names it [default: the newest].
    #[arg(long)]
    pub(super) id: Option<String>,
    /// The newest backup at or before this time, such as 2026-03-01T14:30:00Z.
    #[arg(long, value_name = "TIME", conflicts_with = "id", value_parser = time)]
    pub(super) at: Option<DateTime<Utc>>,
}

/// Where backups are.
#[derive(Debug, Args)]
pub(super) struct LocationArgs {
    /// Where the backups are: a directory, or `s3://BUCKET/PREFIX`.
    #[arg(long, value_name = "LOCATION")]
    pub(super) from: PathBuf,
    #[command(flatten)]
    pub(super) bucket: BucketArgs,
}

/// How a bucket is reached, beside the `AWS_*` variables.
#[derive(Debug, Default, Args)]
pub(super) struct BucketArgs {
    /// An S3-compatible server [default: `AWS_ENDPOINT_URL`, else Amazon's in `AWS_REGION`].
    #[arg(long, value_name = "URL")]
    pub(super) s3_endpoint: Option<String>,
    /// Without `AWS_ACCESS_KEY_ID`, ask the cloud for the credentials of this machine or pod.
    #[arg(long)]
    pub(super) s3_machine_role: bool,
}

/// How the daemon is asked.
#[derive(Debug, Args)]
pub(super) struct StepArgs {
    /// The longest that strong writes wait while the snapshot is taken: over two round trips to the farthest member, up to 10s.
    #[arg(long, default_value = "2s", value_parser = units::duration)]
    pub(super) pause_max: Duration,
    /// How long to wait for eventual writes to reach their replicas.
    #[arg(long, default_value = "10s", value_parser = units::duration)]
    pub(super) catch_up: Duration,
    /// How often a step is tried, up to 2 s apart.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u8).range(1..))]
    pub(super) attempts: u8,
    #[command(flatten)]
    pub(super) admin: AdminAccess,
}

fn rate(text: &str) -> Result<u64, String> {
    size(text.trim_end_matches("/s"))
}

fn size(text: &str) -> Result<u64, String> {
    text.parse().map(ByteSize::as_u64).map_err(|error| error.to_string())
}

fn time(text: &str) -> Result<DateTime<Utc>, String> {
    let text = text.trim().to_uppercase().replace("UTC", "Z").replacen('T', " ", 1);
    let read = ["%F %T%.f %#z", "%F %R %#z"].iter().find_map(|form| DateTime::parse_from_str(&text, form).ok());
    read.map(|time| time.to_utc())
        .ok_or_else(|| "a date, a time and its zone are wanted: 2026-03-01T14:30:00Z, or '2026-03-01 15:30 +01:00'".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read_as_people_write_it_but_its_zone_is_never_guessed() {
        for text in [
            "2026-03-01T14:30:00Z",
            "2026-03-01t14:30:00.000z",
            "2026-03-01 15:30 +01:00",
            " 2026-03-01 14:30:00 UTC",
            "2026-03-01T09:30-05",
        ] {
            assert_eq!(time(text).map(|time| time.timestamp()), Ok(1_772_375_400), "{text}");
        }
        assert!(["2026-03-01 14:30", "2026-03-01", "01/03/2026 14:30Z"].iter().all(|text| time(text).is_err()));
    }
}
