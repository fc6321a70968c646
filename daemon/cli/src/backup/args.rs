//! Command-line arguments of `backup` and `restore`.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use isochrone_config::ByteSize;
use isochrone_ident::Namespace;
use time::macros::format_description;
use time::{OffsetDateTime, UtcDateTime};

use crate::args::AdminAccess;
use crate::units;

/// `isochrone backup`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    pub(super) command: Option<BackupCommand>,
    /// The destination: a directory, or `s3://BUCKET/PREFIX`.
    #[arg(long, required = true, value_name = "LOCATION")]
    pub(super) to: Option<PathBuf>,
    /// Back up only these namespaces [default: all].
    #[arg(long = "namespace", value_name = "NAME", value_delimiter = ',')]
    pub(super) namespaces: Vec<Namespace>,
    /// Make a full backup instead of an incremental one.
    #[arg(long)]
    pub(super) full: bool,
    /// Back up a namespace in full once its incremental chain is this many backups long.
    #[arg(long, default_value = "14")]
    pub(super) chain_max: NonZeroUsize,
    /// Rate limit for reading keys and values, in bytes per second; 0 for no limit.
    #[arg(long, default_value = "16MiB", value_parser = rate)]
    pub(super) rate: u64,
    /// Make the cluster warn if no newer backup is made within this time; 0s to never warn.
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

/// The subcommands, which need no daemon.
#[derive(Debug, Subcommand)]
pub(super) enum BackupCommand {
    /// List the backups, oldest first.
    List(LocationArgs),
    /// Read a whole backup, and check its checksums, key order and key count.
    Verify(BackupSelector),
    /// Print a backup's cluster file.
    ClusterFile(BackupSelector),
    /// Delete old backups, and the files that no remaining backup needs.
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

/// The retention policy. A backup is kept if any of these rules keeps it.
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
    pub(super) backup: BackupSelector,
    /// Restore only these namespaces [default: all].
    #[arg(long = "namespace", value_name = "NAME", value_delimiter = ',')]
    pub(super) namespaces: Vec<Namespace>,
    /// Restore only keys with this prefix.
    #[arg(long, requires = "namespaces")]
    pub(super) prefix: Option<String>,
    /// Overwrite keys that differ from the backup, and delete keys that are not in the backup.
    #[arg(long)]
    pub(super) replace: bool,
    /// Do not ask before --replace deletes or overwrites keys. Without a terminal it never asks.
    #[arg(long)]
    pub(super) yes: bool,
    /// Restore the intact blocks of a damaged backup, and exit with 7.
    #[arg(long)]
    pub(super) skip_damaged: bool,
    /// Write only the keys that are missing from the cluster.
    #[arg(long, conflicts_with = "replace")]
    pub(super) missing_only: bool,
    /// Count the differences, and change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Rate limit for comparing and writing keys and values, in bytes per second; 0 for no limit.
    #[arg(long, default_value = "0", value_parser = rate)]
    pub(super) rate: u64,
    /// Memory for sorting keys before they are written.
    #[arg(long, value_name = "BYTES", default_value = "128MiB", value_parser = size)]
    pub(super) sort_memory: u64,
    #[command(flatten)]
    pub(super) daemon: StepArgs,
}

/// Selects one backup in a location.
#[derive(Debug, Args)]
pub(super) struct BackupSelector {
    #[command(flatten)]
    pub(super) location: LocationArgs,
    /// The backup's id, as `backup list` shows it [default: the newest].
    #[arg(long)]
    pub(super) id: Option<String>,
    /// Use the newest backup at or before this time, such as 2026-03-01T14:30:00Z.
    #[arg(long, value_name = "TIME", conflicts_with = "id", value_parser = time)]
    pub(super) at: Option<UtcDateTime>,
}

/// The location to read backups from.
#[derive(Debug, Args)]
pub(super) struct LocationArgs {
    /// Where the backups are: a directory, or `s3://BUCKET/PREFIX`.
    #[arg(long, value_name = "LOCATION")]
    pub(super) from: PathBuf,
    #[command(flatten)]
    pub(super) bucket: BucketArgs,
}

/// S3 options, in addition to the `AWS_*` environment variables.
#[derive(Debug, Default, Args)]
pub(super) struct BucketArgs {
    /// The URL of an S3-compatible server [default: `AWS_ENDPOINT_URL`, or else Amazon S3 in `AWS_REGION`].
    #[arg(long, value_name = "URL")]
    pub(super) s3_endpoint: Option<String>,
    /// If `AWS_ACCESS_KEY_ID` is not set, use the IAM role of this machine or pod.
    #[arg(long)]
    pub(super) s3_machine_role: bool,
}

/// Options for the backup steps, which are requests to the admin API.
#[derive(Debug, Args)]
pub(super) struct StepArgs {
    /// How long the snapshot may pause strong writes. Must exceed two round trips to the farthest member; at most 10s.
    #[arg(long, default_value = "2s", value_parser = units::duration)]
    pub(super) pause_max: Duration,
    /// How long to wait for eventual writes to reach their replicas.
    #[arg(long, default_value = "10s", value_parser = units::duration)]
    pub(super) catch_up: Duration,
    /// How many times to try each request. Attempts are up to 2 s apart.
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

fn time(text: &str) -> Result<UtcDateTime, String> {
    let format = format_description!(
        version = 2,
        "[year]-[month padding:none]-[day padding:none] [hour padding:none]:[minute][optional [:[second][optional [.[subsecond]]]]]\
         [offset_hour sign:mandatory][optional [[optional [:]][offset_minute]]]"
    );
    let text = text.trim().to_uppercase().replace("UTC", "Z").replace('Z', "+00");
    let (date, clock) = text.split_once(['T', ' ']).unwrap_or_default();
    let parsed = OffsetDateTime::parse(&format!("{date} {}", clock.replace(' ', "")), format).ok();
    parsed
        .and_then(OffsetDateTime::checked_to_utc)
        .ok_or_else(|| "expected a date, time and time zone, such as 2026-03-01T14:30:00Z or '2026-03-01 15:30 +01:00'".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_time_formats_are_parsed_but_the_zone_is_required() {
        for text in [
            "2026-03-01T14:30:00Z",
            "2026-03-01t14:30:00.000z",
            "2026-03-01 15:30 +01:00",
            " 2026-03-01 14:30:00 UTC",
            "2026-03-01T09:30-05",
            "2026-3-1 20:00:00 +0530",
        ] {
            assert_eq!(time(text).map(UtcDateTime::unix_timestamp), Ok(1_772_375_400), "{text}");
        }
        assert!(["2026-03-01 14:30", "2026-03-01", "01/03/2026 14:30Z"].iter().all(|text| time(text).is_err()));
    }
}
