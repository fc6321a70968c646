//! Reads the output of `consul kv export` and `etcdctl get -w json`. The whole dump is parsed first, so a damaged one imports nothing.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use isochrone_ident::Kind;
use serde::de::{DeserializeOwned, Error, IgnoredAny};
use serde::{Deserialize, Deserializer};

use super::{ForeignKeys, entry, remaining_keys_failed, skipped};
use crate::failure::CommandFailure;
use crate::output::print_notice;
use crate::text_file;

const CONSUL: &str = "consul kv export";
const ETCD: &str = "etcdctl get --prefix '' -w json";

/// One key of a Consul dump. Consul's HTTP API uses the same field names, capitalized.
#[derive(Deserialize)]
#[serde(expecting = "an object with a key and a value")]
struct ConsulPair {
    #[serde(alias = "Key")]
    key: String,
    #[serde(alias = "Value", deserialize_with = "base64")]
    value: Vec<u8>,
    #[serde(alias = "Flags", default)]
    flags: u64,
}

/// An etcd range response. etcd omits empty and zero fields, here and in each pair.
#[derive(Deserialize)]
#[serde(expecting = "an object with a header")]
struct EtcdRange {
    #[serde(rename = "header")]
    _header: IgnoredAny,
    #[serde(default)]
    kvs: Vec<EtcdPair>,
    #[serde(default)]
    count: usize,
}

#[derive(Deserialize)]
struct EtcdPair {
    #[serde(deserialize_with = "base64")]
    key: Vec<u8>,
    #[serde(default, deserialize_with = "base64")]
    value: Vec<u8>,
    #[serde(default)]
    lease: i64,
}

fn base64<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
    let text = Option::<String>::deserialize(from)?.unwrap_or_default();
    BASE64.decode(text).map_err(|_| D::Error::custom("a string is not base64"))
}

pub(super) fn from_consul(path: &Path) -> Result<ForeignKeys, CommandFailure> {
    let pairs: Vec<ConsulPair> = read(path, CONSUL, '[')?;
    let flagged = pairs.iter().filter(|pair| pair.flags != 0).count();
    if flagged > 0 {
        print_notice(&format!("Consul's flags are not imported; keys that have some: {flagged}"));
    }
    Ok(Box::new(pairs.into_iter().map(|pair| entry(Kind::Value, pair.key.as_bytes(), pair.value, None))))
}

/// Reads an etcd dump. A dump does not record when a lease expires, so leased keys are skipped unless `has_ttl`. Otherwise they would
/// outlive their owner forever.
pub(super) fn from_etcd(path: &Path, has_ttl: bool) -> Result<ForeignKeys, CommandFailure> {
    let EtcdRange { kvs, count, .. } = read(path, ETCD, '{')?;
    if !kvs.is_empty() && kvs.iter().all(|pair| pair.value.is_empty()) {
        return Err(unusable(path, ETCD, "no key has a value, as with --keys-only"));
    }
    let rest = (count > kvs.len())
        .then(|| Err(remaining_keys_failed(format!("the dump has {} of {count} keys: make it without --limit", kvs.len()))));
    let keys = kvs.into_iter().map(move |pair| {
        if pair.lease != 0 && !has_ttl {
            return Err(skipped(&pair.key, Some("it has a lease, and no --ttl is given")));
        }
        entry(Kind::Value, &pair.key, pair.value, None)
    });
    Ok(Box::new(keys.chain(rest)))
}

fn read<T: DeserializeOwned>(path: &Path, command: &str, opening: char) -> Result<T, CommandFailure> {
    let text = if path == Path::new("-") { text_file::read_from(std::io::stdin()) } else { text_file::read(path) };
    let text = text.map_err(|error| CommandFailure::file("import", path, &error))?;
    match isochrone_text::trim(&text) {
        "" => Err(unusable(path, command, "it is empty")),
        text if !text.starts_with(opening) => Err(unusable(path, command, &format!("it is not JSON that begins with `{opening}`"))),
        text => serde_json::from_str(text).map_err(|error| unusable(path, command, &error.to_string())),
    }
}

fn unusable(path: &Path, command: &str, why: &str) -> CommandFailure {
    let name = if path == Path::new("-") { Path::new("stdin") } else { path };
    CommandFailure::failed(format!("{} cannot be imported", name.display()), why)
        .advise(format!("Pass the unmodified output of `{command}`."))
}
