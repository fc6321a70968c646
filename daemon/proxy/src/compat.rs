//! The purge calls of the Fastly and Cloudflare APIs, for plugins that support only those.
//!
//! A service or zone id that equals an origin's name selects that origin. Any other id selects all origins that the caller may purge.

mod cloudflare;
mod fastly;

use http::request::Parts;
use http::{Response, StatusCode};
use metrics::counter;
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::Proxy;
use crate::cache::PurgeWhat;
use crate::pipeline::PURGES_CLOSED;
use crate::route::PurgeError;

#[allow(deprecated)]
pub use crate::deprecated::answer;

/// The paths of Fastly's API. All others get Cloudflare's responses.
const FASTLY_PATHS: [&str; 4] = ["/compat/fastly/", "/service", "/purge/", "/tokens/"];
/// The default length of a page in a list, which both vendors share, and the longest that is served.
const PER_PAGE: usize = 20;
const PER_PAGE_MAX: usize = 1000;

/// A parsed API call.
enum ApiCall {
    /// A query, with the body to return.
    Query(Value),
    /// A purge in a service or zone. The response maps each of `listed_keys` to the purge's ID.
    Purge { id: String, targets: Vec<PurgeWhat>, listed_keys: Vec<String> },
}

type ApiError = (StatusCode, String);

/// Handles a call under `/compat/fastly` or `/compat/cloudflare`, or without that prefix. A caller that is not an operator may purge only
/// the origins whose purge key it sends.
pub async fn handle(proxy: &Proxy, head: &Parts, body: &[u8], is_operator: bool) -> Response<Value> {
    let is_fastly = FASTLY_PATHS.iter().any(|prefix| head.uri.path().starts_with(prefix));
    perform(proxy, head, body, is_operator, is_fastly).await.unwrap_or_else(|(status, reason)| {
        counter!("isochrone_proxy_purges_refused_total", "status" => status.as_str().to_owned()).increment(1);
        if status == StatusCode::BAD_REQUEST {
            tracing::warn!(?reason, "refused a purge");
        }
        let mut response = Response::new(match is_fastly {
            true => json!({ "msg": status.canonical_reason(), "detail": reason }),
            false => {
                json!({ "success": false, "errors": [{ "code": status.as_u16(), "message": reason }], "messages": [], "result": null })
            }
        });
        *response.status_mut() = status;
        response
    })
}

async fn perform(proxy: &Proxy, head: &Parts, body: &[u8], is_operator: bool, is_fastly: bool) -> Result<Response<Value>, ApiError> {
    let closed = || (StatusCode::SERVICE_UNAVAILABLE, PURGES_CLOSED.to_owned());
    // Before the key is checked, because a daemon that has not joined knows no keys.
    proxy.accepts_purges().ok_or_else(closed)?;
    let table = proxy.table();
    let rights = if is_operator { Some(table.all_rights()) } else { table.rights_of_key(&head.headers) };
    let rights = rights.ok_or_else(|| (StatusCode::UNAUTHORIZED, "no origin has this purge key".to_owned()))?;
    let key_owner = || format!("the purge key of {}", rights.origins().first().map_or("", |origin| &origin.name));
    let actor = head.extensions.get::<isochrone_listener::auth::AuditActor>().map_or_else(key_owner, |actor| actor.0.clone());
    let call = if is_fastly { fastly::parse(head, body, &rights)? } else { cloudflare::parse(head, body, &table, &rights)? };
    let (id, targets, listed_keys) = match call {
        ApiCall::Query(value) => return Ok(Response::new(value)),
        ApiCall::Purge { targets, .. } if targets.is_empty() => return Err(bad_request("the request names nothing to purge".to_owned())),
        ApiCall::Purge { id, targets, listed_keys } => (id, targets, listed_keys),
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
    let read_as = table.describe_purge(&batch);
    proxy.report_purge(actor, &read_as);
    let receipt = proxy.try_purge_for_plugin(batch).await.ok_or_else(closed)?;
    tracing::info!(api = if is_fastly { "fastly" } else { "cloudflare" }, epoch = receipt.epoch.0, read_as, "purged");
    let purge_id = receipt.epoch.0.to_string();
    let mut result = json!({ "status": "ok", "id": purge_id });
    listed_keys.iter().for_each(|key| result[key] = purge_id.as_str().into());
    let mut response = Response::new(if is_fastly { result } else { cloudflare::success(&result) });
    response.headers_mut().extend(receipt.headers(&read_as));
    Ok(response)
}

/// The parameters `page` and `per_page` of a list.
struct Paging {
    /// It starts at 1.
    page: usize,
    per_page: usize,
}

impl Paging {
    fn of(head: &Parts) -> Result<Self, ApiError> {
        let number = |name: &str, default: usize| {
            parameter(head, name).map_or(Ok(default), |text| {
                let number = text.parse().ok().filter(|number| *number > 0);
                number.ok_or_else(|| bad_request(format!("`{name}` must be a whole number above 0, not {text:?}")))
            })
        };
        Ok(Self { page: number("page", 1)?, per_page: number("per_page", PER_PAGE)?.min(PER_PAGE_MAX) })
    }

    fn select<'a, T>(&self, all: &'a [T]) -> &'a [T] {
        all.chunks(self.per_page).nth(self.page - 1).unwrap_or_default()
    }
}

/// The decoded value of a query parameter.
fn parameter(head: &Parts, name: &str) -> Option<String> {
    head.uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).map(decoded)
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
    serde_json::from_slice(body).map_err(|error| bad_request(format!("the body is not a valid JSON purge request: {error}")))
}

const fn bad_request(reason: String) -> ApiError {
    (StatusCode::BAD_REQUEST, reason)
}

fn unknown() -> ApiError {
    (StatusCode::NOT_FOUND, "only the calls of the Fastly and Cloudflare APIs that purging needs are supported".to_owned())
}
