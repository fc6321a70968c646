//! Redis, Consul and etcd as sources for `isochrone import`. Keys that have no equivalent here are reported, never silently dropped.

mod dumps;
mod redis;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use isochrone_ident::{Key, Kind};

use self::redis::RedisScan;
use super::TransferOutcome;
use super::line::NdjsonEntry;
use crate::address::encoded;
use crate::args::ImportArgs;
use crate::failure::CommandFailure;

/// The flags that select another store as the source.
#[derive(Debug, Args)]
pub(crate) struct ForeignArgs {
    /// A running Redis or Valkey, as `redis://host:6379/0` or `rediss://`. Put the password in REDISCLI_AUTH (preferred) or in the URL.
    #[arg(long, value_name = "URL", group = "source")]
    redis: Option<String>,
    /// With --redis: import only keys that match this SCAN pattern.
    #[arg(long = "match", value_name = "PATTERN", conflicts_with_all = ["dir", "ndjson", "consul", "etcd"])]
    pattern: Option<String>,
    /// With --redis: import hashes, sets and sorted sets as Redis clients see them, instead of as maps and sets of the HTTP API.
    #[arg(long, conflicts_with_all = ["dir", "ndjson", "consul", "etcd"])]
    redis_types: bool,
    /// The output of `consul kv export`; `-` reads stdin.
    #[arg(long, value_name = "FILE", group = "source")]
    consul: Option<PathBuf>,
    /// The output of `etcdctl get -w json`; `-` reads stdin. Keys with a lease are skipped unless --ttl is given.
    #[arg(long, value_name = "FILE", group = "source")]
    etcd: Option<PathBuf>,
}

/// A key of another store, or its name and why it is not imported.
pub(super) type ForeignKey = Result<NdjsonEntry, Box<(String, TransferOutcome)>>;

/// All keys of another store. `next` may block.
pub(super) type ForeignKeys = Box<dyn Iterator<Item = ForeignKey> + Send>;

impl ForeignArgs {
    /// The name of the source in the journal. It never contains a password.
    pub(super) fn name(&self) -> Result<Option<PathBuf>, CommandFailure> {
        let server = self.redis.as_deref().map(redis::server_name).transpose()?;
        Ok(server.map(PathBuf::from).or_else(|| self.consul.clone()).or_else(|| self.etcd.clone()))
    }
}

/// Opens the store that the flags select, if any.
pub(super) fn keys_of(args: &ImportArgs) -> Result<Option<ForeignKeys>, CommandFailure> {
    Ok(Some(match &args.foreign {
        ForeignArgs { redis: Some(url), pattern, redis_types, .. } => {
            Box::new(RedisScan::begin(url, pattern.as_deref().unwrap_or("*"), *redis_types, args.data.access.timeout)?.flatten())
        }
        ForeignArgs { consul: Some(path), .. } => dumps::from_consul(path)?,
        ForeignArgs { etcd: Some(path), .. } => dumps::from_etcd(path, args.ttl.is_some())?,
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

fn remaining_keys_failed(why: String) -> Box<(String, TransferOutcome)> {
    Box::new(("the remaining keys".to_owned(), TransferOutcome::Failed(CommandFailure::failed("they were not read", why))))
}
