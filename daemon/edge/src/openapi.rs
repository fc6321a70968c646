//! `/openapi.json` (OpenAPI 3.1), generated from the route table.

use isochrone_command::IdempotencyKey;
use serde_json::{Map, Value, json};

mod schemas;

use isochrone_http::limits::EdgeLimits;

use crate::api::SAGA_PAGE;
use crate::problem::Kind;
use crate::route::{ApiRoute, NDJSON, OCTETS, RouteId, RouteOperation, RouteTail};

/// Error statuses that any request under `/v1` may get.
const COMMON: [u16; 10] = [400, 401, 403, 405, 408, 429, 431, 500, 501, 503];

/// Builds the OpenAPI document for `routes`.
pub(crate) fn document(routes: &[ApiRoute], limits: &EdgeLimits) -> Value {
    let mut paths = Map::new();
    for route in routes {
        let mut path = Map::new();
        path.insert("parameters".into(), path_parameters(route.tail));
        for operation in route.operations {
            // OpenAPI 3.1 can describe other methods only as extensions.
            let extension = if matches!(operation.method, "LOCK" | "UNLOCK") { "x-" } else { "" };
            path.insert(format!("{extension}{}", operation.method.to_ascii_lowercase()), describe(route, operation, limits));
        }
        paths.insert(route.template(), Value::Object(path));
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Isochrone",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "A geo-distributed cache and key-value store. Values are served close to their readers, and each response reports how stale it may be.",
            "license": { "name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0" },
        },
        "security": [{}, { "bearer": [] }, { "basic": [] }],
        "paths": paths,
        "components": {
            "securitySchemes": { "bearer": { "type": "http", "scheme": "bearer" }, "basic": { "type": "http", "scheme": "basic" } },
            "headers": headers(),
            "schemas": schemas(),
        },
    })
}

fn path_parameters(tail: RouteTail) -> Value {
    let namespace =
        json!({ "name": "ns", "in": "path", "required": true, "schema": { "type": "string", "pattern": "^[a-z0-9][a-z0-9_-]{0,62}$" } });
    let key = json!({ "name": "key", "in": "path", "required": true, "schema": { "type": "string", "minLength": 1 },
        "description": "1 to 1,024 bytes, percent-encoded. Slashes need no encoding." });
    let name = json!({ "name": "name", "in": "path", "required": true, "schema": { "type": "string", "minLength": 1 } });
    match tail {
        RouteTail::None => json!([]),
        RouteTail::Namespace => json!([namespace]),
        RouteTail::Key => json!([namespace, key]),
        RouteTail::Name => json!([name]),
    }
}

fn describe(route: &ApiRoute, operation: &RouteOperation, limits: &EdgeLimits) -> Value {
    let page = if operation.id == "listSagas" { SAGA_PAGE } else { (limits.list_default, limits.list_max) };
    let parameter = |name: &str, place: &str| json!({ "name": name, "in": place, "required": name == "lease", "schema": parameter_schema(name, page), "description": parameter_description(name) });
    let query = operation.query.iter().map(|name| parameter(name, "query"));
    // OpenAPI 3.1 section 4.8.12.1: a parameter named Content-Type is ignored; it belongs to the body.
    let fields = operation.headers.iter().filter(|name| **name != "Content-Type");
    let header = fields.map(|name| parameter(name, "header"));
    let mut described = json!({
        "operationId": operation.id,
        "summary": operation.summary,
        "parameters": query.chain(header).collect::<Vec<_>>(),
        "responses": responses(route, operation),
    });
    if !operation.request_type.is_empty() {
        let is_required = operation.id != "unlockState";
        let mut types = content(operation.request_type, operation.request_schema);
        // One generator rejects NDJSON as the type of a request.
        if let Some(lines) = types.as_object_mut().and_then(|types| types.remove(NDJSON)) {
            types[OCTETS] = lines;
        }
        described["requestBody"] = json!({ "required": is_required, "content": types });
    }
    if route.is_open() {
        described["security"] = json!([]);
    }
    described
}

fn responses(route: &ApiRoute, operation: &RouteOperation) -> Value {
    let mut all = Map::new();
    for (status, kind) in operation.responses {
        let reason = http::StatusCode::from_u16(*status).ok().and_then(|status| status.canonical_reason()).unwrap_or("");
        let mut response = json!({ "description": reason });
        if !kind.is_empty() {
            response["content"] = content(kind, operation.response_schema);
        }
        // A batch's results are streamed long after its headers, which therefore carry no receipt.
        if !route.is_open() && !matches!(route.id, RouteId::Batch | RouteId::Invalidate | RouteId::Terraform) {
            let receipt = ["Isochrone-Consistency", "Isochrone-Region", "Isochrone-Age-Ms", "Isochrone-Session", "Isochrone-Path"];
            let of_value: &[&str] = if operation.id == "getKey" { &["Isochrone-Fill", "Isochrone-Stale"] } else { &[] };
            response["headers"] = header_references(receipt.iter().chain(of_value));
        }
        all.insert(status.to_string(), response);
    }
    let common = if route.is_open() { &[][..] } else { &COMMON[..] };
    for status in operation.problems.iter().chain(common) {
        all.insert(status.to_string(), problem_response(*status));
    }
    if operation.id == "getKey" {
        all["404"]["headers"] = header_references(["Isochrone-Fill"].iter());
    }
    Value::Object(all)
}

fn header_references<'a>(names: impl Iterator<Item = &'a &'a str>) -> Value {
    names.map(|name| ((*name).to_owned(), json!({ "$ref": format!("#/components/headers/{name}") }))).collect()
}

fn problem_response(status: u16) -> Value {
    let types: Vec<String> =
        Kind::ALL.iter().filter(|kind| kind.status_code() == status).map(|kind| format!("`{}`", kind.name())).collect();
    json!({
        "description": types.join(", "),
        "content": { "application/problem+json": { "schema": { "$ref": "#/components/schemas/Problem" } } },
    })
}

/// Describes a body. Generators handle only JSON, text and bytes, so a stream of JSON lines is bytes to them.
fn content(media_type: &str, schema: &str) -> Value {
    let reference = json!({ "$ref": format!("#/components/schemas/{schema}") });
    let bytes = json!({ "type": "string", "format": "binary" });
    match media_type {
        OCTETS => json!({ OCTETS: { "schema": bytes } }),
        NDJSON => json!({ NDJSON: { "schema": bytes, "x-itemSchema": reference }, OCTETS: { "schema": bytes } }),
        "text/plain" => json!({ media_type: { "schema": { "type": "string" } } }),
        _ if schema.is_empty() => json!({ media_type: { "schema": { "type": "object", "additionalProperties": true } } }),
        _ => json!({ media_type: { "schema": reference } }),
    }
}

fn schemas() -> Value {
    let mut all = schemas::of_types();
    all.insert("Regions".into(), crate::survey::regions_schema());
    all.insert("Problem".into(), problem_schema());
    Value::Object(all)
}

/// The values that a parameter accepts. `page` is the default and the maximum of `limit`.
///
/// Only `limit` states a default. Generated clients send defaults, and that of `consistency` depends on the namespace.
fn parameter_schema(name: &str, (page_default, page_max): (usize, usize)) -> Value {
    match name {
        "limit" => json!({ "type": "integer", "minimum": 1, "maximum": page_max, "default": page_default }),
        "consistency" | "Isochrone-Consistency" => json!({ "type": "string", "enum": ["local", "quorum", "strong"] }),
        "all" | "allow_cut_off" | "counters" | "values" => json!({ "type": "boolean" }),
        "for" => json!({ "type": "string", "enum": ["update"] }),
        "fill" | "ttl" | "wait" => json!({ "type": "string", "pattern": "^([0-9]+(ms|s|m|h|d))+$" }),
        "Idempotency-Key" => json!({ "type": "string", "pattern": "^[!-~]+$", "maxLength": IdempotencyKey::CHARS_MAX }),
        "Isochrone-Fence" => json!({ "type": "string", "pattern": "^.+=[0-9]+$" }),
        "lease" => json!({ "type": "string", "minLength": 1 }),
        _ => json!({ "type": "string" }),
    }
}

fn parameter_description(name: &str) -> &'static str {
    match name {
        "consistency" | "Isochrone-Consistency" => {
            "The consistency level: `local`, `quorum` or `strong`. The default depends on the namespace."
        }
        "allow_cut_off" => {
            "If `true`, the check also passes during a network partition. Use it if clients need only the caching proxy and eventual keys."
        }
        "for" => "`update` announces a write of this key, which makes that write cheaper. Strong namespaces only.",
        "ttl" => "The time to live: a number and a unit, such as `60s`.",
        "fill" => {
            "If the key is missing or stale, ask for its fill token, which is valid for this long, such as `10s`. One client in each \
             region gets it in `Isochrone-Fill`. The others wait for its value, or get the stale one."
        }
        "wait" => "How long to wait, such as `2s`: in a read for another client's fill, and in an invalidation for all regions.",
        "tag" => "Invalidate the values that have one of these tags. Separate them by commas or spaces.",
        "all" => "If `true`, invalidate every value.",
        "Isochrone-Fill" => {
            "The token from a read with `fill`. A PUT with it loses to every change after that read. A DELETE only gives the token back."
        }
        "Surrogate-Key" => "The value's tags, separated by spaces or commas. Evictable namespaces only.",
        "prefix" => "Only the keys with this prefix.",
        "after" => "Return only entries after this one.",
        "limit" => "The maximum number of entries per page.",
        "from" => "Resume after the event with this `id`. Works on any daemon. `Last-Event-ID` takes precedence.",
        "counters" => "If `true`, the response lists the counter fields in `counters`. Otherwise they look like any other number.",
        "values" => "If `false`, events omit the values.",
        "Last-Event-ID" => "Resume after the event with this `id`. Works on any daemon.",
        "Idempotency-Key" => {
            "1 to 128 visible ASCII characters. A retry with the same key is applied only once, and returns the first response."
        }
        "If-Match" | "If-None-Match" => "A list of `ETag` values. Conditional writes need a strong namespace.",
        "Isochrone-Fence" => "A fencing token, as `{lock}={token}` with the lock's name percent-encoded. Strong namespaces only.",
        "ID" => "The `ID` with which the state was locked.",
        "lease" => "The lease that was returned when the lock was acquired.",
        "Cache-Control" => {
            "`max-age` sets the TTL if the query has no `ttl`. With `stale-while-revalidate`, a value is served as stale for that many more seconds."
        }
        "Isochrone-Session" => {
            "The session token from the latest response. The response will be at least as new as everything that the session has seen."
        }
        "Content-Encoding" => {
            "The value's encoding, such as `gzip`. It is stored with the value and returned regardless of `Accept-Encoding`."
        }
        "Range" => "A single byte range.",
        "If-Range" => "Apply `Range` only if the value still has this `ETag`.",
        _ => "",
    }
}

fn headers() -> Value {
    json!({
        "Isochrone-Consistency": { "description": "The consistency level that was provided.", "schema": { "type": "string", "enum": ["local", "quorum", "strong"] } },
        "Isochrone-Region": { "description": "The region that served the request.", "schema": { "type": "string" } },
        "Isochrone-Age-Ms": { "description": "An upper bound on staleness in milliseconds, if one is known.", "schema": { "type": "integer", "minimum": 0 } },
        "Isochrone-Session": { "description": "A token for everything that this session has seen. Send it with the next request, to any daemon.", "schema": { "type": "string", "maxLength": 1024 } },
        "Isochrone-Fill": { "description": "The fill token. Send it with the PUT of the key's new value.", "schema": { "type": "string" } },
        "Isochrone-Stale": { "description": "Present if the value's TTL has passed.", "schema": { "type": "boolean" } },
        "Isochrone-Path": { "description": "How a strong operation was executed, and what it cost. For diagnosis, not for parsing.", "schema": { "type": "string" } },
    })
}

fn problem_schema() -> Value {
    let types: Vec<String> = Kind::ALL.iter().map(|kind| format!("/problems/{}", kind.name())).collect();
    json!({
        "type": "object",
        "required": ["type", "title", "status", "detail", "retryable"],
        "properties": {
            "type": { "type": "string", "format": "uri-reference", "examples": types },
            "title": { "type": "string" },
            "status": { "type": "integer" },
            "detail": { "type": "string" },
            "retryable": { "type": "boolean", "description": "Whether retrying the same request may succeed." },
        },
    })
}
