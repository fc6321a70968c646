//! Reads the keys of a running Redis using only SCAN and read commands. Strings become values, sets become sets, and hashes become maps.
//! With `--redis-types`, collections become the values that the Redis listener serves.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::Kind;
use isochrone_replica::CollectionKind;
use redis::{Client, Connection, ConnectionInfo, IntoConnectionInfo, RedisResult, Value, cmd, from_redis_value, pipe};
use serde_json::json;

use super::{ForeignKey, entry, refused, remaining_keys_failed, skipped};
use crate::failure::{CommandFailure, ExitReason};
use crate::keys::value_member;
use crate::output::print_notice;

/// The approximate number of keys per page. A page takes three round trips, and is held in memory.
const PAGE_KEYS: usize = 128;
/// The PTTL reply for a key that does not expire.
const NO_EXPIRY: i64 = -1;

/// An iterator over pages of keys.
pub(super) struct RedisScan {
    connection: Connection,
    pattern: String,
    keeps_redis_types: bool,
    /// `None` after the last page.
    cursor: Option<u64>,
}

/// The server and its database, without the password.
pub(super) fn server_name(url: &str) -> Result<String, CommandFailure> {
    server(url).map(|server| format!("redis://{}/{}", server.addr(), server.redis_settings().db()))
}

fn server(url: &str) -> Result<ConnectionInfo, CommandFailure> {
    let url = if url.contains("://") { url.trim().to_owned() } else { format!("redis://{}", url.trim()) };
    let server = url.into_connection_info().map_err(|error| {
        CommandFailure::new(ExitReason::Usage, "--redis is not a valid Redis URL", error.to_string())
            .advise("Expected redis://host:6379/0. Put a password that contains /, ? or # in REDISCLI_AUTH.")
    })?;
    let login = server.redis_settings().clone();
    Ok(match std::env::var("REDISCLI_AUTH") {
        Ok(password) if !password.is_empty() && login.password().is_none() => server.set_redis_settings(login.set_password(password)),
        _ => server,
    })
}

impl RedisScan {
    /// Connects. `timeout` bounds every wait for the server.
    pub(super) fn begin(url: &str, pattern: &str, keeps_redis_types: bool, timeout: Duration) -> Result<Self, CommandFailure> {
        let (server, name) = (server(url)?, server_name(url)?);
        let database = server.redis_settings().db();
        let mut connection = connect(server, timeout).map_err(|error| {
            CommandFailure::failed(format!("cannot read {name}"), error.to_string())
                .advise("Check the address and the password (REDISCLI_AUTH). With TLS the URL begins with rediss://.")
        })?;
        // Hosted servers may refuse INFO.
        let info: String = cmd("INFO").query(&mut connection).unwrap_or_default();
        info.lines().filter_map(|line| unscanned_keys_warning(line, database)).for_each(|note| print_notice(&note));
        Ok(Self { connection, pattern: pattern.to_owned(), keeps_redis_types, cursor: Some(0) })
    }

    fn page(&mut self, cursor: u64) -> RedisResult<Vec<ForeignKey>> {
        let (next, keys): (u64, Vec<Vec<u8>>) =
            cmd("SCAN").arg(cursor).arg("MATCH").arg(&self.pattern).arg("COUNT").arg(PAGE_KEYS).query(&mut self.connection)?;
        let page = if keys.is_empty() { Vec::new() } else { self.read(&keys)? };
        self.cursor = Some(next).filter(|next| *next != 0);
        Ok(page)
    }

    fn read(&mut self, keys: &[Vec<u8>]) -> RedisResult<Vec<ForeignKey>> {
        let (mut types, mut reads) = (pipe(), pipe());
        for key in keys {
            types.cmd("TYPE").arg(key);
        }
        let types: Vec<String> = types.query(&mut self.connection)?;
        for (key, name) in keys.iter().zip(&types) {
            match Target::of(name, self.keeps_redis_types) {
                Some(Target::Collection(CollectionKind::SortedSet)) => reads.cmd("ZRANGE").arg(key).arg(&["0", "-1", "WITHSCORES"]),
                Some(Target::Collection(CollectionKind::Hash) | Target::Http(Kind::Map)) => reads.cmd("HGETALL").arg(key),
                Some(Target::Collection(CollectionKind::Set) | Target::Http(Kind::Set)) => reads.cmd("SMEMBERS").arg(key),
                Some(Target::Http(_)) => reads.cmd("GET").arg(key),
                None => reads.cmd("EXISTS").arg(key),
            };
            reads.cmd("PTTL").arg(key);
        }
        // If a key has changed type since TYPE, only that key fails.
        let mut responses = reads.ignore_errors().query::<Vec<Value>>(&mut self.connection)?.into_iter();
        let pairs = std::iter::from_fn(|| responses.next().zip(responses.next()));
        Ok(keys
            .iter()
            .zip(&types)
            .zip(pairs)
            .map(|((key, name), (current, ttl))| converted(key, name, self.keeps_redis_types, current, ttl))
            .collect())
    }
}

impl Iterator for RedisScan {
    type Item = Vec<ForeignKey>;

    fn next(&mut self) -> Option<Self::Item> {
        let cursor = self.cursor.take()?;
        Some(self.page(cursor).unwrap_or_else(|error| vec![Err(remaining_keys_failed(format!("Redis failed: {error}")))]))
    }
}

fn connect(server: ConnectionInfo, timeout: Duration) -> RedisResult<Connection> {
    let mut connection = Client::open(server)?.get_connection_with_timeout(timeout)?;
    connection.set_read_timeout(Some(timeout))?;
    connection.set_write_timeout(Some(timeout))?;
    cmd("SCAN").arg(0).exec(&mut connection)?;
    Ok(connection)
}

/// Returns a warning if a line of INFO shows keys that this scan will not see.
fn unscanned_keys_warning(line: &str, database: i64) -> Option<String> {
    if line == "cluster_enabled:1" {
        return Some("this server holds only its part of a Redis Cluster: import from each primary".to_owned());
    }
    let other: i64 = line.strip_prefix("db")?.split_once(":keys=")?.0.parse().ok()?;
    (other != database).then(|| {
        format!(
            "database {other} has keys too: a URL that ends in /{other} imports them. Give each database its own --namespace or \
             --prefix (such as --prefix db{other}/), or keys of the same name overwrite each other"
        )
    })
}

/// What a Redis key becomes.
#[derive(Clone, Copy)]
enum Target {
    Http(Kind),
    Collection(CollectionKind),
}

impl Target {
    fn of(type_name: &str, keeps_redis_types: bool) -> Option<Self> {
        Some(match (type_name, keeps_redis_types) {
            ("string", _) => Self::Http(Kind::Value),
            ("set", false) => Self::Http(Kind::Set),
            ("hash", false) => Self::Http(Kind::Map),
            ("set", true) => Self::Collection(CollectionKind::Set),
            ("hash", true) => Self::Collection(CollectionKind::Hash),
            ("zset", true) => Self::Collection(CollectionKind::SortedSet),
            _ => return None,
        })
    }
}

fn converted(key: &[u8], name: &str, keeps_redis_types: bool, current: Value, ttl: Value) -> ForeignKey {
    let unread = |error: redis::RedisError| refused(key, &error.to_string());
    let (current, ttl) = (current.extract_error().map_err(unread)?, ttl.extract_error().map_err(unread)?);
    let ttl = match ttl {
        _ if name == "none" || current == Value::Nil => return Err(skipped(key, None)),
        Value::Int(NO_EXPIRY) => None,
        Value::Int(millis @ 1..) => Some(Duration::from_millis(millis.unsigned_abs())),
        _ => return Err(skipped(key, None)),
    };
    let kind = match Target::of(name, keeps_redis_types) {
        Some(Target::Http(kind)) => kind,
        Some(Target::Collection(kind)) => return collection(key, kind, current, ttl),
        None if name == "zset" => return Err(refused(key, "a sorted set needs --redis-types")),
        None => return Err(refused(key, &format!("a {} has no counterpart here", name.escape_debug()))),
    };
    let value = body(kind, current).ok_or_else(|| refused(key, "it contains bytes that are not UTF-8, which a map cannot store"))?;
    entry(kind, key, value, ttl)
}

fn collection(key: &[u8], kind: CollectionKind, current: Value, ttl: Option<Duration>) -> ForeignKey {
    let elements = match kind {
        CollectionKind::Set => {
            from_redis_value::<Vec<Vec<u8>>>(current).map(|all| all.into_iter().map(|name| (name, Vec::new())).collect())
        }
        _ => from_redis_value::<Vec<(Vec<u8>, Vec<u8>)>>(current),
    };
    let mut elements = elements.map_err(|error| refused(key, &error.to_string()))?;
    if elements.is_empty() {
        return Err(skipped(key, None));
    }
    // Sorted, because the journal identifies a value by its hash.
    elements.sort();
    let encoded = kind.encode(elements.into_iter().map(|(name, value)| (Bytes::from(name), Bytes::from(value))), None);
    let mut entry = entry(Kind::Value, key, encoded.value.into(), ttl)?;
    entry.content_type = Some(kind.content_type().to_owned());
    Ok(entry)
}

fn body(kind: Kind, current: Value) -> Option<Vec<u8>> {
    let update = match kind {
        Kind::Map => json!({ "set": from_redis_value::<BTreeMap<String, String>>(current).ok()? }),
        Kind::Set => {
            let mut members: Vec<Vec<u8>> = from_redis_value(current).ok()?;
            // Sorted, because the journal identifies a set by the hash of this text.
            members.sort();
            json!({ "add": members.iter().map(|member| BTreeMap::from([value_member(member)])).collect::<Vec<_>>() })
        }
        _ => return from_redis_value(current).ok(),
    };
    Some(update.to_string().into_bytes())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::TransferOutcome;
    use super::*;

    fn list(items: &[&[u8]]) -> Value {
        Value::Array(items.iter().map(|item| Value::BulkString(item.to_vec())).collect())
    }

    #[test]
    fn sets_and_hashes_become_updates_and_keep_their_ttl() {
        let set = converted(b"k", "set", false, list(&[b"\xff", b"a"]), Value::Int(1500)).expect("a set");
        assert_eq!((&set.value[..], set.ttl), (&br#"{"add":[{"text":"a"},{"base64":"/w=="}]}"#[..], Some(Duration::from_millis(1500))));
        let map = converted(b"k", "hash", false, list(&[b"zip", b"007"]), Value::Int(-1)).expect("a map");
        assert_eq!((&map.value[..], map.ttl), (&br#"{"set":{"zip":"007"}}"#[..], None));
    }

    #[test]
    fn redis_types_become_values_that_the_listener_decodes() {
        let imported = |name, current| converted(b"k", name, true, current, Value::Int(-1));
        let scores = imported("zset", list(&[b"b", b"-inf", b"\xff", b"1.5"])).expect("a sorted set");
        assert_eq!(&scores.value[..], b"*4\r\n$1\r\nb\r\n$4\r\n-inf\r\n$1\r\n\xff\r\n$3\r\n1.5\r\n");
        assert_eq!((scores.kind, scores.content_type.as_deref()), (Kind::Value, Some("application/vnd.isochrone.zset")));
        assert_eq!(&imported("set", list(&[b"a"])).expect("a set").value[..], b"*1\r\n$1\r\na\r\n");
        assert_matches!(imported("hash", list(&[])).expect_err("deleted meanwhile").1, TransferOutcome::Skipped { .. });
    }

    #[test]
    fn expired_keys_are_skipped_and_unsupported_types_fail() {
        let left = |name, current, ttl| converted(b"k", name, false, current, Value::Int(ttl)).expect_err("not imported").1;
        assert_matches!(left("string", Value::BulkString(vec![1]), -2), TransferOutcome::Skipped { .. });
        assert_matches!(left("string", Value::Nil, -1), TransferOutcome::Skipped { .. });
        assert_matches!(left("list", Value::Int(1), -1), TransferOutcome::Failed(_));
        assert_matches!(left("hash", list(&[b"a", b"\xff"]), -1), TransferOutcome::Failed(_));
    }

    #[test]
    fn the_advice_to_import_another_database_warns_of_overwriting() {
        let advice = unscanned_keys_warning("db1:keys=2,expires=0,avg_ttl=0", 0).expect("another database");
        assert!(advice.contains("--prefix db1/") && advice.contains("overwrite"), "{advice}");
        assert_eq!(unscanned_keys_warning("db1:keys=2,expires=0,avg_ttl=0", 1), None);
    }

    #[test]
    fn a_server_is_named_without_its_password() {
        assert_eq!(server_name("redis://ann:secret@cache/2").expect("a URL"), "redis://cache:6379/2");
        assert_eq!(server_name("cache:7000").expect("an address"), "redis://cache:7000/0");
    }
}
