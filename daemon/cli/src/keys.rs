//! `get`, `put`, `del`, `incr`.

use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::{HeaderMap, Method};
use isochrone_ident::{Key, Kind};
use rand::RngExt;
use serde_json::{Map, Value, json};

use super::address::{KeyAddress, encoded, url_path};
use super::args::{DataAccess, DelArgs, GetArgs, IncrArgs, KeyType, OutputFormat, PutArgs, WriteConditions};
use super::client::{ApiRequest, DaemonClient, RequestPayload, RetryPatience};
use super::content_type;
use super::failure::{CommandFailure, ExitReason};
use super::output::{cell, show};

/// Attempts per read or write: enough to outlast a daemon's restart.
const ATTEMPTS: u8 = 4;
/// The most that is read from a pipe. It is the highest value size limit that a daemon allows.
const PIPED_BYTES_MAX: u64 = 512 << 20;

fn data(access: &DataAccess) -> Result<DaemonClient, CommandFailure> {
    DaemonClient::new(&access.url, &access.access, RetryPatience::of(ATTEMPTS), 1)
}

/// The path of a key under `/v1/kv`.
///
/// # Errors
/// For the keys `.` and `..`, which no URL can carry.
pub(super) fn kv_path(address: &KeyAddress) -> Result<String, CommandFailure> {
    path_of(Kind::Value, address)
}

/// The path of a key of that kind.
///
/// # Errors
/// As [`kv_path`].
pub(super) fn path_of(kind: Kind, address: &KeyAddress) -> Result<String, CommandFailure> {
    let path = url_path(&address.key).ok_or_else(|| no_path(&address.key))?;
    Ok(format!("/v1/{}/{}/{path}", kind_segment(kind), address.namespace))
}

/// The URL path segment for a data type.
pub(super) const fn kind_segment(kind: Kind) -> &'static str {
    match kind {
        Kind::Value => "kv",
        Kind::Counter => "counters",
        Kind::Set => "sets",
        Kind::Map => "maps",
        Kind::Register => "registers",
    }
}

impl From<KeyType> for Kind {
    fn from(kind: KeyType) -> Self {
        match kind {
            KeyType::Value => Self::Value,
            KeyType::Counter => Self::Counter,
            KeyType::Set => Self::Set,
            KeyType::Map => Self::Map,
            KeyType::Register => Self::Register,
        }
    }
}

/// The error for a key that no URL can carry.
pub(super) fn no_path(key: &Key) -> CommandFailure {
    CommandFailure::new(ExitReason::Usage, format!("the key {:?} cannot be used in a URL", encoded(key.as_bytes())), "")
        .advise("Use POST /v1/batch for the keys `.` and `..`.")
}

/// A random idempotency key with the prefix `purpose`.
pub(super) fn random_name(purpose: &str) -> String {
    format!("{purpose}-{:032x}", rand::rng().random::<u128>())
}

fn kv_request(method: Method, address: &KeyAddress, query: &str, consistency: Option<&str>) -> Result<ApiRequest, CommandFailure> {
    with_consistency(ApiRequest::new(method, format!("{}{query}", kv_path(address)?)), consistency)
}

fn with_consistency(request: ApiRequest, consistency: Option<&str>) -> Result<ApiRequest, CommandFailure> {
    consistency.map_or(Ok(request.clone()), |level| request.header("isochrone-consistency", level))
}

/// Adds the preconditions as headers.
fn with_preconditions(request: ApiRequest, conditions: &WriteConditions) -> Result<ApiRequest, CommandFailure> {
    let lists = [("if-match", &conditions.if_match), ("if-none-match", &conditions.if_none_match)];
    let request = lists.into_iter().filter(|(_, tags)| !tags.is_empty()).try_fold(request, |request, (name, tags)| {
        let tags: Vec<String> = tags.iter().map(|tag| quoted(tag)).collect();
        request.header(name, &tags.join(", "))
    })?;
    conditions.fence.as_deref().map_or(Ok(request.clone()), |fence| request.header("isochrone-fence", fence))
}

/// Quotes an entity tag if needed, since the shell strips the quotes.
fn quoted(tag: &str) -> String {
    let tag = tag.trim();
    if tag == "*" || tag.starts_with('"') || tag.starts_with("W/") { tag.to_owned() } else { format!("\"{tag}\"") }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// The receipt headers as JSON fields.
fn receipt(headers: &HeaderMap) -> Map<String, Value> {
    let mut members = Map::new();
    members.insert("etag".to_owned(), json!(header(headers, "etag")));
    members.insert("consistency".to_owned(), json!(header(headers, "isochrone-consistency")));
    members.insert("region".to_owned(), json!(header(headers, "isochrone-region")));
    if let Some(age) = header(headers, "isochrone-age-ms").and_then(|ms| ms.parse::<u64>().ok()) {
        members.insert("age_ms".to_owned(), json!(age));
    }
    if let Some(path) = header(headers, "isochrone-path") {
        members.insert("path".to_owned(), json!(path));
    }
    members
}

/// A value as a JSON field, as in the API: `text` if it is UTF-8, else `base64`.
pub(super) fn value_member(bytes: &[u8]) -> (&'static str, String) {
    match std::str::from_utf8(bytes) {
        Ok(text) => ("text", text.to_owned()),
        Err(_) => ("base64", BASE64.encode(bytes)),
    }
}

/// A key as a JSON field: `key` if it is UTF-8, else `key_base64`.
pub(super) fn key_member(key: &Key) -> (&'static str, String) {
    match std::str::from_utf8(key.as_bytes()) {
        Ok(text) => ("key", text.to_owned()),
        Err(_) => ("key_base64", BASE64.encode(key.as_bytes())),
    }
}

/// `isochrone get`.
///
/// # Errors
/// Exit code 3 if the key does not exist. Otherwise any request or file error.
pub(crate) async fn get(args: &GetArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    if args.kind != KeyType::Value {
        return get_typed(args, format).await;
    }
    let client = data(&args.data)?;
    let query = if args.for_update { "?for=update" } else { "" };
    let request = kv_request(Method::GET, &args.key, query, args.consistency.as_deref())?;
    let mut response = client.send(&request).await?;
    let headers = response.headers().clone();
    if format == OutputFormat::Json && args.file.is_none() {
        let mut value = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| client.broke_off(&error))? {
            value.extend_from_slice(&chunk);
        }
        show(format, &get_result(&args.key, &headers, Some(&value)), |_| String::new())?;
        return Ok(());
    }
    let mut sink: Box<dyn Write> = match &args.file {
        Some(path) => Box::new(std::fs::File::create(path).map_err(|error| CommandFailure::file("write", path, &error))?),
        None => Box::new(std::io::stdout().lock()),
    };
    while let Some(chunk) = response.chunk().await.map_err(|error| client.broke_off(&error))? {
        sink.write_all(&chunk)?;
    }
    sink.flush()?;
    if format == OutputFormat::Json {
        show(format, &get_result(&args.key, &headers, None), |_| String::new())?;
    }
    Ok(())
}

/// Reads a counter, set, map or register. Prints the daemon's JSON, plus the receipt with `-o json`.
async fn get_typed(args: &GetArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let request = with_consistency(ApiRequest::new(Method::GET, path_of(args.kind.into(), &args.key)?), args.consistency.as_deref())?;
    let (headers, body) = data(&args.data)?.fetch_body(&request).await?;
    if let Some(path) = &args.file {
        std::fs::write(path, &body).map_err(|error| CommandFailure::file("write", path, &error))?;
    }
    let mut members = named_receipt(&args.key, &headers);
    match &args.file {
        Some(_) if format == OutputFormat::Text => return Ok(()),
        Some(_) => {}
        None => members.extend(object(&body)?),
    }
    show(format, &Value::Object(members), |_| String::from_utf8_lossy(&body).into_owned())?;
    Ok(())
}

/// Parses a response body that must be a JSON object.
fn object(body: &[u8]) -> Result<Map<String, Value>, CommandFailure> {
    serde_json::from_slice(body).map_err(|error| CommandFailure::failed("the daemon did not respond with a JSON object", error.to_string()))
}

/// The receipt, plus the namespace and key.
fn named_receipt(address: &KeyAddress, headers: &HeaderMap) -> Map<String, Value> {
    let mut members = receipt(headers);
    members.insert("ns".to_owned(), json!(address.namespace));
    let (name, key) = key_member(&address.key);
    members.insert(name.to_owned(), json!(key));
    members
}

fn get_result(address: &KeyAddress, headers: &HeaderMap, value: Option<&[u8]>) -> Value {
    let mut members = named_receipt(address, headers);
    members.insert("content_type".to_owned(), json!(header(headers, "content-type")));
    if let Some((name, value)) = value.map(value_member) {
        members.insert(name.to_owned(), json!(value));
    }
    Value::Object(members)
}

/// `isochrone put`.
///
/// # Errors
/// Any request or file error.
pub(crate) async fn put(args: &PutArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let (payload, guessed) = put_payload(args)?;
    let query = args.ttl.map(|ttl| format!("?ttl={}", ttl_text(ttl))).unwrap_or_default();
    let kind = args.content_type.clone().unwrap_or(guessed);
    let request = kv_request(Method::PUT, &args.key, &query, args.consistency.as_deref())?.header("content-type", &kind)?.payload(payload);
    write(with_preconditions(request, &args.conditions)?, args.idempotency_key.as_deref(), &args.data, &args.key, "written", format).await
}

/// Formats a TTL for the `ttl` query parameter.
pub(super) fn ttl_text(ttl: Duration) -> String {
    format!("{}ms", ttl.as_millis())
}

fn put_payload(args: &PutArgs) -> Result<(RequestPayload, String), CommandFailure> {
    if let Some(path) = &args.file {
        return file_payload(path);
    }
    let value = match &args.value {
        Some(value) if value == "-" => read_limited(std::io::stdin().lock(), Path::new("stdin"))?,
        Some(value) => value.clone().into_vec(),
        None => OsString::new().into_vec(),
    };
    let kind = if std::str::from_utf8(&value).is_ok() { "text/plain; charset=utf-8" } else { "application/octet-stream" };
    Ok((RequestPayload::Bytes(value.into()), kind.to_owned()))
}

/// Streams a regular file. Pipes and `/proc` files are buffered, because their length is unknown and they can be read only once.
fn file_payload(path: &Path) -> Result<(RequestPayload, String), CommandFailure> {
    let unreadable = |error| CommandFailure::file("read", path, &error);
    let metadata = std::fs::metadata(path).map_err(unreadable)?;
    if metadata.is_file() && metadata.len() > 0 {
        return Ok((RequestPayload::File(path.to_owned()), content_type::of_file(path).map_err(unreadable)?));
    }
    let bytes = read_limited(File::open(path).map_err(unreadable)?, path)?;
    let kind = content_type::of_bytes(path, &bytes);
    Ok((RequestPayload::Bytes(bytes.into()), kind))
}

fn read_limited(source: impl Read, path: &Path) -> Result<Vec<u8>, CommandFailure> {
    let mut bytes = Vec::new();
    source.take(PIPED_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| CommandFailure::file("read", path, &error))?;
    if bytes.len() as u64 > PIPED_BYTES_MAX {
        return Err(CommandFailure::failed("the value is too large", "the limit is 512 MiB"));
    }
    Ok(bytes)
}

/// `isochrone del`.
///
/// # Errors
/// Any request error.
pub(crate) async fn del(args: &DelArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let request = kv_request(Method::DELETE, &args.key, "", args.consistency.as_deref())?;
    write(with_preconditions(request, &args.conditions)?, args.idempotency_key.as_deref(), &args.data, &args.key, "deleted", format).await
}

/// `isochrone incr`.
///
/// # Errors
/// Any request error. An increment that would overflow 64 bits is rejected.
pub(crate) async fn incr(args: &IncrArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let name = args.idempotency_key.clone().unwrap_or_else(|| random_name("cli"));
    let (headers, body) =
        data(&args.data)?.fetch_body(&incr_request(args, &name)?).await.map_err(|failure| with_retry_advice(failure, &name))?;
    let mut members = named_receipt(&args.key, &headers);
    members.insert("idempotency_key".to_owned(), json!(name));
    members.extend(object(&body)?);
    show(format, &Value::Object(members), |response| cell(&response["value"]))?;
    Ok(())
}

fn incr_request(args: &IncrArgs, name: &str) -> Result<ApiRequest, CommandFailure> {
    let body = json!({"add": args.by}).to_string();
    let request = ApiRequest::new(Method::POST, path_of(Kind::Counter, &args.key)?)
        .header("content-type", "application/json")?
        .header("idempotency-key", name)?
        .payload(RequestPayload::Bytes(body.into()));
    with_consistency(request, args.consistency.as_deref())
}

async fn write(
    request: ApiRequest,
    name: Option<&str>,
    access: &DataAccess,
    address: &KeyAddress,
    verb: &str,
    format: OutputFormat,
) -> Result<(), CommandFailure> {
    let name = name.map_or_else(|| random_name("cli"), str::to_owned);
    let (headers, _) =
        data(access)?.fetch_body(&request.header("idempotency-key", &name)?).await.map_err(|failure| with_retry_advice(failure, &name))?;
    let mut members = named_receipt(address, &headers);
    members.insert("idempotency_key".to_owned(), json!(name));
    let text = format!(
        "{verb} {}/{} (etag {}, {} in {})",
        address.namespace,
        encoded(address.key.as_bytes()),
        header(&headers, "etag").unwrap_or("-"),
        header(&headers, "isochrone-consistency").unwrap_or("-"),
        header(&headers, "isochrone-region").unwrap_or("-"),
    );
    show(format, &Value::Object(members), |_| text)?;
    Ok(())
}

/// If the outcome is unknown, advises retrying with the write's idempotency key.
fn with_retry_advice(failure: CommandFailure, name: &str) -> CommandFailure {
    if failure.exit == ExitReason::OutcomeUnknown {
        return failure.advise(format!("The write may still be applied. Retry with --idempotency-key {name}"));
    }
    failure
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::ffi::OsStr;

    use clap::Parser;

    use super::super::args::{CliCommand, CommandLine};
    use super::*;

    #[test]
    fn values_and_keys_are_text_where_they_are_utf8() {
        assert_eq!(value_member("é".as_bytes()), ("text", "é".to_owned()));
        assert_eq!(value_member(b"\xff"), ("base64", "/w==".to_owned()));
        assert_eq!(key_member(&Key::new(&b"\xff"[..]).expect("a key")).0, "key_base64");
    }

    #[test]
    fn a_file_of_unknown_length_is_read_to_its_end() {
        let (payload, _) = file_payload(Path::new("/proc/self/status")).expect("read");
        assert_matches!(payload, RequestPayload::Bytes(bytes) if bytes.starts_with(b"Name:"));
    }

    #[test]
    fn the_key_of_two_dots_is_rejected_with_an_alternative() {
        let address = KeyAddress::parse(OsStr::new("data/..")).expect("an address");
        assert!(kv_path(&address).expect_err("refused").to_string().contains("/v1/batch"));
    }

    #[test]
    fn each_type_of_key_has_its_own_path() {
        let address = KeyAddress::parse(OsStr::new("data/a/b c")).expect("an address");
        let path = |kind| path_of(kind, &address).expect("a path");
        assert_eq!(path(Kind::Value), "/v1/kv/data/a/b%20c");
        assert_eq!(path(Kind::Counter), "/v1/counters/data/a/b%20c");
        let others = [Kind::Set, Kind::Map, Kind::Register].map(path);
        assert_eq!(others, ["/v1/sets/data/a/b%20c", "/v1/maps/data/a/b%20c", "/v1/registers/data/a/b%20c"]);
    }

    #[test]
    fn an_increment_is_sent_as_json_with_its_idempotency_key() {
        let line = ["isochrone", "incr", "data/hits", "-3", "--idempotency-key", "order-17", "--consistency", "quorum"];
        let CliCommand::Incr(args) = CommandLine::try_parse_from(line).expect("parses").command else { panic!("incr") };
        let request = incr_request(&args, args.idempotency_key.as_deref().expect("given")).expect("a request");
        assert_eq!((request.method, request.path.as_str()), (Method::POST, "/v1/counters/data/hits"));
        for (name, value) in [("content-type", "application/json"), ("idempotency-key", "order-17"), ("isochrone-consistency", "quorum")] {
            assert_eq!(request.headers[name], value);
        }
        assert_matches!(request.payload, RequestPayload::Bytes(body) if body == r#"{"add":-3}"#);
    }

    #[test]
    fn preconditions_are_sent_as_headers_with_quoted_etags() {
        let line = ["isochrone", "put", "strong/k", "v", "--if-match", "1f-0-0,\"2-0-0\"", "--if-none-match", "*", "--fence", "jobs=7"];
        let CliCommand::Put(args) = CommandLine::try_parse_from(line).expect("parses").command else { panic!("put") };
        let request = with_preconditions(ApiRequest::new(Method::PUT, "/v1/kv/strong/k"), &args.conditions).expect("a request");
        for (name, value) in [("if-match", "\"1f-0-0\", \"2-0-0\""), ("if-none-match", "*"), ("isochrone-fence", "jobs=7")] {
            assert_eq!(request.headers[name], value);
        }
        let CliCommand::Del(args) = CommandLine::try_parse_from(["isochrone", "del", "strong/k"]).expect("parses").command else {
            panic!("del")
        };
        assert!(with_preconditions(ApiRequest::new(Method::DELETE, "/"), &args.conditions).expect("a request").headers.is_empty());
    }

    #[test]
    fn a_response_that_is_not_an_object_is_an_error() {
        assert!(object(b"7").is_err() && object(b"").is_err() && object(br#"{"value": 7}"#).is_ok());
    }

    #[test]
    fn an_unknown_outcome_reports_the_idempotency_key() {
        let failure = with_retry_advice(CommandFailure::from_response(504, b""), "cli-1");
        assert!(failure.to_string().contains("--idempotency-key cli-1"));
    }
}
