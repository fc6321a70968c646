//! The purge, zone and token calls of the Cloudflare API.

use http::request::Parts;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{ApiCall, ApiError, Paging, bad_request, decoded, parameter, read, segments, unknown};
use crate::cache::PurgeWhat;
use crate::route::{Origin, PurgeRights, Table};

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct CachePurge {
    files: Vec<File>,
    tags: Vec<String>,
    hosts: Vec<String>,
    prefixes: Vec<String>,
    purge_everything: bool,
}

/// Headers next to a URL would select one variant. They are ignored, and all variants are purged.
#[derive(Deserialize)]
#[serde(untagged)]
enum File {
    Plain(String),
    WithHeaders { url: String },
}

pub(super) fn parse(head: &Parts, body: &[u8], table: &Table, rights: &PurgeRights) -> Result<ApiCall, ApiError> {
    match (head.method.as_str(), &segments(head, &["/compat/cloudflare", "/client/v4"])[..]) {
        ("GET", ["user", "tokens", "verify"] | ["accounts", _, "tokens", "verify"]) => {
            Ok(ApiCall::Query(success(&json!({ "id": "isochrone", "status": "active" }))))
        }
        ("GET", ["zones"]) => list_zones(head, table, rights).map(ApiCall::Query),
        ("GET", ["zones", id]) => {
            let id = decoded(id);
            let origin = rights.origins().iter().find(|origin| *origin.name == *id);
            Ok(ApiCall::Query(success(&zone(&id, origin.map_or(id.as_str(), |origin| zone_name(origin))))))
        }
        ("POST" | "DELETE", ["zones", id, "purge_cache"]) => {
            let purge: CachePurge = read(body)?;
            let urls = purge.files.into_iter().map(|(File::Plain(url) | File::WithHeaders { url })| url);
            let mut targets: Vec<_> = urls.map(PurgeWhat::Url).collect();
            let capitalised = purge.tags.iter().filter(|tag| tag.bytes().any(|byte| byte.is_ascii_uppercase()));
            targets.extend(capitalised.map(|tag| PurgeWhat::Tag(tag.to_ascii_lowercase())));
            targets.extend(purge.tags.into_iter().map(PurgeWhat::Tag));
            targets.extend(purge.hosts.into_iter().map(PurgeWhat::Host));
            targets.extend(purge.prefixes.into_iter().map(PurgeWhat::Prefix));
            targets.extend(purge.purge_everything.then_some(PurgeWhat::All(true)));
            Ok(ApiCall::Purge { id: decoded(id), targets, listed_keys: Vec::new() })
        }
        _ => Err(unknown()),
    }
}

/// The envelope of every successful response.
pub(super) fn success(result: &Value) -> Value {
    json!({ "success": true, "errors": [], "messages": [], "result": result })
}

fn zone(id: &str, name: &str) -> Value {
    json!({ "id": id, "name": name, "status": "active", "paused": false, "type": "full" })
}

fn zone_name(origin: &Origin) -> &str {
    origin.site.hosts.first().map_or(&*origin.name, |host| host.strip_prefix("*.").unwrap_or(host))
}

/// One page of zones. The SDKs request further pages until one is empty.
fn list_zones(head: &Parts, table: &Table, rights: &PurgeRights) -> Result<Value, ApiError> {
    let (paging, filter) = (Paging::of(head)?, parameter(head, "name").unwrap_or_default().to_ascii_lowercase());
    let (operator, text) = filter.split_once(':').unwrap_or(("equal", &filter));
    let is_exact = operator == "equal" && !text.is_empty();
    let matches: fn(&str, &str) -> bool = match operator.trim_end_matches("_case_sensitive") {
        "equal" => |_, _| true,
        "not_equal" => |name, text| name != text,
        "starts_with" => |name, text| name.starts_with(text),
        "ends_with" => |name, text| name.ends_with(text),
        "contains" => |name, text| name.contains(text),
        _ => return Err(bad_request(format!("{operator:?} is not an operator of `name`; use equal, starts_with, ends_with or contains"))),
    };
    // A zone is named after its domain, even if the site is at www.
    let owner = table.origin_of(text).or_else(|| table.origin_of(&format!("www.{text}")));
    let is_active = parameter(head, "status").is_none_or(|status| matches!(status.as_str(), "" | "active"));
    let origins = rights.origins().iter().filter(|origin| match is_exact {
        true => owner.is_some_and(|owner| owner.name == origin.name),
        false => matches(zone_name(origin), text),
    });
    let origins: Vec<_> = origins.filter(|_| is_active).collect();
    let page = paging.select(&origins);
    let mut response = success(&page.iter().map(|origin| zone(&origin.name, if is_exact { text } else { zone_name(origin) })).collect());
    response["result_info"] = json!({
        "page": paging.page, "per_page": paging.per_page, "count": page.len(),
        "total_count": origins.len(), "total_pages": origins.len().div_ceil(paging.per_page),
    });
    Ok(response)
}
