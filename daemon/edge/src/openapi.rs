//! `/openapi.json` (OpenAPI 3.1), made from the same table that dispatches.

use serde_json::{Map, Value, json};

mod schemas;

use crate::api::SAGA_PAGE;
use crate::command::IdempotencyKey;
use crate::limits::EdgeLimits;
use crate::problem::Kind;
use crate::route::{ApiRoute, RouteId, RouteOperation, RouteTail};

/// Problems that any request under `/v1` may meet.
const COMMON: [u16; 10] = [400, 401, 403, 405, 408, 429, 431, 500, 501, 503];

/// The description of these routes.
pub(crate) fn document(routes: &[ApiRoute], limits: &EdgeLimits) -> Value {
    let mut paths = Map::new();
    for route in routes {
        let mut path = Map::new();
        path.insert("parameters".into(), path_parameters(route.tail));
        for operation in route.operations {
            // OpenAPI 3.1 has no place for other methods but extensions.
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
            "description": "A geo-distributed edge cache: values near their readers, and answers that say how far from now they may be.",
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
        "description": "1 to 1,024 bytes, percent-encoded; slashes may stand as they are" });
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
    let parameter = |name: &str, place: &str| json!({ "name": name, "in": place, "required": name == "lease", "schema": parameter_schema(name, page), "description": about(name) });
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
    if !operation.takes.is_empty() {
        described["requestBody"] = json!({ "required": true, "content": { operation.takes: media(operation.takes_schema) } });
    }
    if route.is_open() {
        described["security"] = json!([]);
    }
    described
}

fn responses(route: &ApiRoute, operation: &RouteOperation) -> Value {
    let mut all = Map::new();
    for (status, kind) in operation.gives {
        let reason = http::StatusCode::from_u16(*status).ok().and_then(|status| status.canonical_reason()).unwrap_or("");
        let mut response = json!({ "description": reason });
        if !kind.is_empty() {
            response["content"] = json!({ *kind: media(operation.gives_schema) });
        }
        // A batch's lines are answered one by one, long after its header.
        if !route.is_open() && !matches!(route.id, RouteId::Batch | RouteId::Terraform) {
            let receipt = ["Isochrone-Consistency", "Isochrone-Region", "Isochrone-Age-Ms", "Isochrone-Session", "Isochrone-Path"];
            response["headers"] =
                receipt.iter().map(|name| ((*name).to_owned(), json!({ "$ref": format!("#/components/headers/{name}") }))).collect();
        }
        all.insert(status.to_string(), response);
    }
    let common = if route.is_open() { &[][..] } else { &COMMON[..] };
    for status in operation.problems.iter().chain(common) {
        all.insert(status.to_string(), problem_response(*status));
    }
    Value::Object(all)
}

fn problem_response(status: u16) -> Value {
    let types: Vec<String> =
        Kind::ALL.iter().filter(|kind| kind.status_code() == status).map(|kind| format!("`{}`", kind.name())).collect();
    json!({
        "description": types.join(", "),
        "content": { "application/problem+json": { "schema": { "$ref": "#/components/schemas/Problem" } } },
    })
}

fn media(schema: &str) -> Value {
    if schema.is_empty() { json!({}) } else { json!({ "schema": { "$ref": format!("#/components/schemas/{schema}") } }) }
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
        "allow_cut_off" | "counters" | "values" => json!({ "type": "boolean" }),
        "for" => json!({ "type": "string", "enum": ["update"] }),
        "ttl" => json!({ "type": "string", "pattern": "^([0-9]+(ms|s|m|h|d))+$" }),
        "Idempotency-Key" => json!({ "type": "string", "pattern": "^[!-~]+$", "maxLength": IdempotencyKey::CHARS_MAX }),
        "Isochrone-Fence" => json!({ "type": "string", "pattern": "^.+=[0-9]+$" }),
        "lease" => json!({ "type": "string", "minLength": 1 }),
        _ => json!({ "type": "string" }),
    }
}

fn about(name: &str) -> &'static str {
    match name {
        "consistency" | "Isochrone-Consistency" => "`local`, `quorum` or `strong`; the namespace's own level where absent",
        "allow_cut_off" => "`true`: pass while cut off too, for clients that need only pages and eventual keys",
        "for" => "`update`: a write of this key will follow, which is then cheaper; in strong namespaces only",
        "ttl" => "How long the value lives: a number and a unit, as in `60s`",
        "prefix" => "Only keys that begin so",
        "after" => "Only keys after this one",
        "limit" => "Entries of the page at most",
        "from" => "A cursor, as an event's `id` gave it: goes on behind that event, at any daemon; `Last-Event-ID` wins",
        "counters" => "`true` names the fields that are counters in `counters`: a number does not tell",
        "values" => "`false` leaves the values out",
        "Last-Event-ID" => "The last `id` that a watch gave: goes on behind it, at any daemon",
        "Idempotency-Key" => "1 to 128 visible characters; a repeat applies once and gives the first answer",
        "If-Match" | "If-None-Match" => "Versions, as `ETag` gives them; on writes in strong namespaces only",
        "Isochrone-Fence" => "`{lock}={token}`, the lock's name percent-encoded; in strong namespaces only",
        "ID" => "The `ID` under which the state was locked",
        "lease" => "As the lock's acquisition answered it",
        "Cache-Control" => "`max-age` is the TTL where the query names none",
        "Isochrone-Session" => "The newest token that an answer gave: the answer is then no older than what was seen with it",
        "Content-Encoding" => "How the value is coded, such as `gzip`: kept and given back with it, whatever `Accept-Encoding` says",
        "Range" => "One range of bytes",
        "If-Range" => "The version that the range is of",
        _ => "",
    }
}

fn headers() -> Value {
    json!({
        "Isochrone-Consistency": { "description": "What was really given", "schema": { "type": "string", "enum": ["local", "quorum", "strong"] } },
        "Isochrone-Region": { "description": "The region that served", "schema": { "type": "string" } },
        "Isochrone-Age-Ms": { "description": "Upper bound of staleness in milliseconds, where one is known", "schema": { "type": "integer", "minimum": 0 } },
        "Isochrone-Session": { "description": "What has been seen from now on; send it with the next request, to any daemon", "schema": { "type": "string", "maxLength": 1024 } },
        "Isochrone-Path": { "description": "How a strong answer was come by, and what that cost; for people", "schema": { "type": "string" } },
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
            "retryable": { "type": "boolean", "description": "Whether the very same request may succeed later" },
        },
    })
}
