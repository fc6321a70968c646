//! Other stores as sources of `isochrone import`. What has no counterpart here is named, never dropped in silence.

mod dumps;
mod redis;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use isochrone_ident::{Key, Kind};

use self::redis::RedisScan;
use super::TransferOutcome;
use super::line::NdjsonEntry;
use crate::cli::address::encoded;
use crate::cli::args::ImportArgs;
use crate::cli::failure::CommandFailure;

/// The flags that name another store.
#[derive(Debug, Args)]
pub(crate) struct ForeignArgs {
    /// A running Redis or Valkey, as `redis://host:6379/0` or `rediss://`. The password is in the URL, or better in REDISCLI_AUTH.
    #[arg(long, value_name = "URL", group = "source")]
    redis: Option<String>,
    /// With --redis: only keys that match this pattern of SCAN.
    #[arg(long = "match", value_name = "PATTERN", conflicts_with_all = ["dir", "ndjson", "consul", "etcd"])]
    pattern: Option<String>,
    /// What `consul kv export` wrote; `-` reads stdin.
    #[arg(long, value_name = "FILE", group = "source")]
    consul: Option<PathBuf>,
    /// What `etcdctl get -w json` wrote; `-` reads stdin. Keys with a lease are skipped unless --ttl is given.
    #[arg(long, value_name = "FILE", group = "source")]
    etcd: Option<PathBuf>,
}

/// A key of another store, or its name and why it is not imported.
pub(super) type ForeignKey = Result<NdjsonEntry, Box<(String, TransferOutcome)>>;

/// All of them. Taking the next may block.
pub(super) type ForeignKeys = Box<dyn Iterator<Item = ForeignKey> + Send>;

impl ForeignArgs {
    /// What the journal calls the source. It holds no password.
    pub(super) fn name(&self) -> Result<Option<PathBuf>, CommandFailure> {
        let server = self.redis.as_deref().map(redis::server_name).transpose()?;
        Ok(server.map(PathBuf::from).or_else(|| self.consul.clone()).or_else(|| self.etcd.clone()))
    }
}

/// Opens the store that is named, if one is.
pub(super) fn keys_of(args: &ImportArgs) -> Result<Option<ForeignKeys>, CommandFailure> {
    Ok(Some(match &args.foreign {
        ForeignArgs { redis: Some(url), pattern, .. } => {
            Box::new(RedisScan::begin(url, pattern.as_deref().unwrap_or("*"), args.data.access.timeout)?.flatten())
        }
        ForeignArgs { consul: Some(path), .. } => dumps::of_consul(path)?,
        ForeignArgs { etcd: Some(path), .. } => dumps::of_etcd(path, args.ttl.is_some())?,
        _ => return Ok(None),
    }))
}

fn entry(kind: Kind, key: &[u8], value: Vec<u8>, ttl: Option<Duration>) -> ForeignKey {
    let key = Key::new(key.to_vec()).map_err(|error| refused(key, &error.to_string()))?;
    Ok(NdjsonEntry { kind, key, value: value.into(), content_type: None, content_encoding: None, ttl })
}

pub(super) fn refused(key: &[u8], why: &str) -> Box<(String, TransferOutcome)> {
    Box::new((encoded(key), TransferOutcome::Failed(CommandFailure::failed("the key cannot be imported", why))))
}

fn skipped(key: &[u8], why: Option<&str>) -> Box<(String, TransferOutcome)> {
    Box::new((encoded(key), TransferOutcome::Skipped { why: why.map(str::to_owned) }))
}

fn cut_short(why: String) -> Box<(String, TransferOutcome)> {
    Box::new(("the remaining keys".to_owned(), TransferOutcome::Failed(CommandFailure::failed("they were not read", why))))
}
