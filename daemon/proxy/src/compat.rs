//! The purge calls of the Fastly and Cloudflare APIs, for plugins that support only those.
//!
//! A service or zone id that equals an origin's name selects that origin. Any other id selects all origins that the caller may purge.

use http::request::Parts;
use http::{Response, StatusCode};
use metrics::counter;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::Proxy;
use crate::cache::PurgeWhat;
use crate::pipeline::PURGES_CLOSED;
use crate::route::{PurgeError, PurgeRights, Table};

#[allow(deprecated)]
pub use crate::deprecated::answer;

/// A parsed API call.
enum ApiCall {
    /// A query, with the value to return.
    Query(Value),
    /// A purge in a service or zone.
    Purge { id: String, targets: Vec<PurgeWhat> },
}

type ApiError = (StatusCode, String);

/// Handles a call under `/compat/fastly` or `/compat/cloudflare`, or without that prefix. A caller that is not an operator may purge only
/// the origins whose purge key it sends.
pub async fn handle(proxy: &Proxy, head: &Parts, body: &[u8], is_operator: bool) -> Response<Value> {
    let is_fastly = ["/compat/fastly/", "/service/"].iter().any(|prefix| head.uri.path().starts_with(prefix));
    match perform(proxy, head, body, is_operator, is_fastly).await {
        Ok(response) if is_fastly => response,
        Ok(response) => response.map(|result| json!({ "success": true, "errors": [], "messages": [], "result": result })),
        Err((status, reason)) => {
            counter!("isochrone_proxy_purges_refused_total", "status" => status.as_str().to_owned()).increment(1);
            let mut response = Response::new(match is_fastly {
                true => json!({ "msg": status.canonical_reason(), "detail": reason }),
                false => {
                    json!({ "success": false, "errors": [{ "code": status.as_u16(), "message": reason }], "messages": [], "result": null })
                }
            });
            *response.status_mut() = status;
            response
        }
    }
}

async fn perform(proxy: &Proxy, head: &Parts, body: &[u8], is_operator: bool, is_fastly: bool) -> Result<Response<Value>, ApiError> {
    let closed = || (StatusCode::SERVICE_UNAVAILABLE, PURGES_CLOSED.to_owned());
    // Before the key is checked, because a daemon that has not joined knows no keys.
    proxy.accepts_purges().then_some(()).ok_or_else(closed)?;
    let table = proxy.table();
    let rights = if is_operator { Some(table.all_rights()) } else { table.rights_of_key(&head.headers) };
    let rights = rights.ok_or_else(|| (StatusCode::UNAUTHORIZED, "no origin has this purge key".to_owned()))?;
    let (id, targets) = match if is_fastly { fastly(head, body)? } else { cloudflare(head, body, &table, &rights)? } {
        ApiCall::Query(value) => return Ok(Response::new(value)),
        ApiCall::Purge { targets, .. } if targets.is_empty() => {
            return Err((StatusCode::BAD_REQUEST, "the request names nothing to purge".to_owned()));
        }
        ApiCall::Purge { id, targets } => (id, targets),
    };
    let rights = match table.all_rights().confined_to(&id) {
        Some(_) => rights.confined_to(&id).ok_or(PurgeError::Forbidden(id)),
        None => Ok(rights),
    };
    // Fastly's purge of everything is never soft.
    let soft = head.headers.get("fastly-soft-purge").is_some_and(|value| value == "1") && targets != [PurgeWhat::All(true)];
    let batch = rights.and_then(|rights| table.resolve_purge(targets, soft, &rights)).map_err(|error| {
        (if matches!(error, PurgeError::Forbidden(_)) { StatusCode::FORBIDDEN } else { StatusCode::BAD_REQUEST }, error.to_string())
    })?;
    let receipt = proxy.try_purge_for_plugin(batch).await.ok_or_else(closed)?;
    let mut response = Response::new(json!({ "status": "ok", "id": receipt.epoch.0.to_string() }));
    response.headers_mut().extend([receipt.header()]);
    Ok(response)
}

#[derive(Deserialize)]
struct FastlyPurge {
    surrogate_keys: Vec<String>,
}

fn fastly(head: &Parts, body: &[u8]) -> Result<ApiCall, ApiError> {
    let (id, targets) = match (head.method.as_str(), &segments(head, &["/compat/fastly"])[..]) {
        ("GET", ["service", id]) => return Ok(ApiCall::Query(json!({ "id": decoded(id), "name": decoded(id) }))),
        ("POST", ["service", id, "purge_all"]) => (*id, vec![PurgeWhat::All(true)]),
        ("POST", ["service", id, "purge"]) => {
            let keys = match head.headers.get("surrogate-key") {
                Some(keys) => String::from_utf8_lossy(keys.as_bytes()).split_whitespace().map(str::to_owned).collect(),
                None => read::<FastlyPurge>(body)?.surrogate_keys,
            };
            (*id, keys.into_iter().map(PurgeWhat::Tag).collect())
        }
        ("POST", ["service", id, "purge", key @ ..]) => (*id, vec![PurgeWhat::Tag(decoded(&key.join("/")))]),
        ("POST", ["purge", _, ..]) => {
            let url = head.uri.path_and_query().and_then(|target| target.as_str().split_once("/purge/")).unwrap_or_default().1;
            ("", vec![PurgeWhat::Url(if url.contains('/') { url.to_owned() } else { decoded(url) })])
        }
        _ => return Err(unknown()),
    };
    Ok(ApiCall::Purge { id: decoded(id), targets })
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct CloudflarePurge {
    files: Vec<CloudflareFile>,
    tags: Vec<String>,
    hosts: Vec<String>,
    prefixes: Vec<String>,
    purge_everything: bool,
}

/// Headers next to a URL would select one variant. They are ignored, and all variants are purged.
#[derive(Deserialize)]
#[serde(untagged)]
enum CloudflareFile {
    Plain(String),
    WithHeaders { url: String },
}

fn cloudflare(head: &Parts, body: &[u8], table: &Table, rights: &PurgeRights) -> Result<ApiCall, ApiError> {
    match (head.method.as_str(), &segments(head, &["/compat/cloudflare", "/client/v4"])[..]) {
        ("GET", ["zones"]) => {
            let domain =
                head.uri.query().unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("name=")).map(str::to_ascii_lowercase);
            // A zone is named after its domain, even if the site is at www.
            let owner = domain.as_ref().map(|name| table.origin_of(name).or_else(|| table.origin_of(&format!("www.{name}"))));
            let origins =
                rights.origins().iter().filter(|origin| owner.is_none_or(|owner| owner.is_some_and(|owner| owner.name == origin.name)));
            let zones = origins
                .map(|origin| json!({ "id": origin.name, "name": domain.as_ref().or(origin.spec.hosts.first()), "status": "active" }));
            Ok(ApiCall::Query(zones.collect()))
        }
        ("POST" | "DELETE", ["zones", id, "purge_cache"]) => {
            let purge: CloudflarePurge = read(body)?;
            let urls = purge.files.into_iter().map(|(CloudflareFile::Plain(url) | CloudflareFile::WithHeaders { url })| url);
            let mut targets: Vec<_> = urls.map(PurgeWhat::Url).collect();
            targets.extend(purge.tags.into_iter().map(PurgeWhat::Tag));
            targets.extend(purge.hosts.into_iter().map(PurgeWhat::Host));
            targets.extend(purge.prefixes.into_iter().map(PurgeWhat::Prefix));
            targets.extend(purge.purge_everything.then_some(PurgeWhat::All(true)));
            Ok(ApiCall::Purge { id: decoded(id), targets })
        }
        _ => Err(unknown()),
    }
}

/// The path segments that remain after stripping any of `prefixes`.
fn segments<'a>(head: &'a Parts, prefixes: &[&str]) -> Vec<&'a str> {
    let path = prefixes.iter().fold(head.uri.path(), |path, prefix| path.strip_prefix(prefix).unwrap_or(path));
    path.trim_matches('/').split('/').collect()
}

fn decoded(segment: &str) -> String {
    percent_decode_str(segment).decode_utf8_lossy().into_owned()
}

fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body).map_err(|error| (StatusCode::BAD_REQUEST, format!("the body is not a valid JSON purge request: {error}")))
}

fn unknown() -> ApiError {
    (StatusCode::NOT_FOUND, "only the purge calls of the Fastly and Cloudflare APIs are supported".to_owned())
}
