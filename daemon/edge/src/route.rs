//! The route table of the client API. It drives dispatch, `Allow` and `/openapi.json`.

use http::Method;
use isochrone_ident::{Key, Kind as KeyKind, Namespace};

use crate::path::decode;
use crate::problem::ApiProblem;

/// Identifies a route's handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum RouteId {
    Kv,
    /// A counter, set, map or register.
    Typed(KeyKind),
    List(KeyKind),
    Batch,
    Invalidate,
    Locks,
    Txn,
    Terraform,
    Sagas,
    Saga,
    Watch,
    Regions,
    Health,
    OpenApi,
    Problems,
}

/// What follows a route's prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RouteTail {
    /// Nothing.
    None,
    /// `{ns}`
    Namespace,
    /// `{ns}/{key}`
    Key,
    /// `{name}`: one or more characters, slashes included.
    Name,
}

/// One method of a path.
#[derive(Debug)]
pub(crate) struct RouteOperation {
    pub(crate) method: &'static str,
    /// The `operationId`, which generated clients use as a name.
    pub(crate) id: &'static str,
    pub(crate) summary: &'static str,
    pub(crate) query: &'static [&'static str],
    pub(crate) headers: &'static [&'static str],
    /// The media type of the request body, or empty if there is none.
    pub(crate) request_type: &'static str,
    /// The schema of that body, where it has one.
    pub(crate) request_schema: &'static str,
    /// The documented statuses other than problems, each with the media type of its body (empty if there is none).
    pub(crate) responses: &'static [(u16, &'static str)],
    /// The schema of those bodies, where they have one.
    pub(crate) response_schema: &'static str,
    /// The error statuses that are specific to this operation.
    pub(crate) problems: &'static [u16],
}

/// One path.
#[derive(Debug)]
pub(crate) struct ApiRoute {
    pub(crate) id: RouteId,
    /// Its label in metrics.
    pub(crate) label: &'static str,
    pub(crate) prefix: &'static str,
    pub(crate) tail: RouteTail,
    pub(crate) operations: &'static [RouteOperation],
}

pub(crate) const NDJSON: &str = "application/x-ndjson";
/// A value has whatever type it was written with. Generators cannot make a client for `*/*`, so the document names the default.
pub(crate) const OCTETS: &str = "application/octet-stream";
const JSON: &str = "application/json";
const READ_HEADERS: &[&str] = &["Isochrone-Consistency", "Isochrone-Session", "If-Match", "If-None-Match", "Range", "If-Range"];
const DELETE_HEADERS: &[&str] =
    &["Isochrone-Consistency", "Isochrone-Session", "Idempotency-Key", "If-Match", "If-None-Match", "Isochrone-Fence", "Isochrone-Fill"];
const BOTH_HEADERS: &[&str] = &["Isochrone-Consistency", "Isochrone-Session"];

const fn operation(method: &'static str, id: &'static str, summary: &'static str) -> RouteOperation {
    RouteOperation {
        method,
        id,
        summary,
        query: &[],
        headers: &[],
        request_type: "",
        request_schema: "",
        responses: &[],
        response_schema: "",
        problems: &[],
    }
}

const fn typed(kind: KeyKind, label: &'static str, prefix: &'static str, operations: &'static [RouteOperation]) -> ApiRoute {
    ApiRoute { id: RouteId::Typed(kind), label, prefix, tail: RouteTail::Key, operations }
}

const fn listing(kind: KeyKind, label: &'static str, prefix: &'static str, operations: &'static [RouteOperation]) -> ApiRoute {
    ApiRoute { id: RouteId::List(kind), label, prefix, tail: RouteTail::Namespace, operations }
}

const fn page(id: &'static str, summary: &'static str) -> RouteOperation {
    RouteOperation {
        query: &["prefix", "after", "limit", "consistency"],
        headers: BOTH_HEADERS,
        responses: &[(200, NDJSON)],
        response_schema: "Listed",
        problems: &[404, 409],
        ..operation("GET", id, summary)
    }
}

const fn read(id: &'static str, summary: &'static str, schema: &'static str) -> RouteOperation {
    RouteOperation {
        query: &["consistency"],
        headers: &["Isochrone-Consistency", "Isochrone-Session", "If-Match", "If-None-Match"],
        responses: &[(200, JSON), (304, "")],
        response_schema: schema,
        problems: &[404, 409, 412],
        ..operation("GET", id, summary)
    }
}

const fn change(
    method: &'static str,
    id: &'static str,
    summary: &'static str,
    request: &'static str,
    response: &'static str,
) -> RouteOperation {
    RouteOperation {
        query: &["consistency", "ttl"],
        headers: &["Isochrone-Consistency", "Isochrone-Session", "Idempotency-Key", "Cache-Control", "Content-Type"],
        request_type: JSON,
        request_schema: request,
        responses: &[(200, JSON)],
        response_schema: response,
        problems: &[404, 409, 413, 415, 422, 504, 507],
        ..operation(method, id, summary)
    }
}

const LIST_VALUES: &[RouteOperation] = &[page("listKeys", "List a namespace's keys in byte order, one JSON object per line")];
const LIST_COUNTERS: &[RouteOperation] = &[page("listCounters", "List a namespace's counters")];
const LIST_SETS: &[RouteOperation] = &[page("listSets", "List a namespace's sets")];
const LIST_MAPS: &[RouteOperation] = &[page("listMaps", "List a namespace's maps")];
const LIST_REGISTERS: &[RouteOperation] = &[page("listRegisters", "List a namespace's registers")];

const COUNTER: &[RouteOperation] = &[
    read("getCounter", "Get a counter's value", "Counter"),
    change("POST", "addToCounter", "Add to a counter and return its value", "CounterAdd", "Counter"),
];
const SET: &[RouteOperation] = &[
    read("getSet", "Get a set's members in byte order", "SetValue"),
    change("POST", "updateSet", "Add members to a set, and remove observed members", "SetUpdate", "SetValue"),
];
const MAP: &[RouteOperation] = &[
    RouteOperation { query: &["consistency", "counters"], ..read("getMap", "Get a map's fields", "MapValue") },
    change("POST", "updateMap", "Set, remove or increment fields of a map", "MapUpdate", "MapValue"),
];
const REGISTER: &[RouteOperation] = &[
    read("getRegister", "Get a register's values, of which there are several after concurrent writes", "Register"),
    change("PUT", "putRegister", "Write a register, replacing the values that the context covers", "RegisterPut", "Register"),
];

const INVALIDATE: &[RouteOperation] = &[RouteOperation {
    query: &["tag", "prefix", "all", "wait"],
    headers: &["Isochrone-Session"],
    responses: &[(200, JSON)],
    response_schema: "InvalidationReceipt",
    problems: &[404, 409, 504, 507],
    ..operation("POST", "invalidate", "Invalidate the values with a tag or a key prefix in all regions")
}];

const LOCK: &[RouteOperation] = &[
    RouteOperation {
        headers: &["Idempotency-Key"],
        request_type: JSON,
        request_schema: "LockAcquire",
        responses: &[(200, JSON)],
        response_schema: "LockHeld",
        problems: &[409, 413, 415, 422, 504],
        ..operation("POST", "acquireLock", "Acquire a lock, or queue for it in order of arrival")
    },
    RouteOperation {
        request_type: JSON,
        request_schema: "LockRenew",
        responses: &[(200, JSON)],
        response_schema: "LockHeld",
        problems: &[412, 413, 415, 504],
        ..operation("PUT", "renewLock", "Renew a lease, and optionally raise its fencing token")
    },
    RouteOperation {
        query: &["lease"],
        responses: &[(204, "")],
        problems: &[412, 504],
        ..operation("DELETE", "releaseLock", "Release a lock to the next waiter")
    },
    RouteOperation {
        responses: &[(200, JSON)],
        response_schema: "Lock",
        problems: &[404],
        ..operation("GET", "getLock", "Get a lock's holder, or 404 if it is free")
    },
];
const TRANSACTION: &[RouteOperation] = &[RouteOperation {
    headers: &["Isochrone-Session", "Idempotency-Key", "Isochrone-Fence"],
    request_type: JSON,
    request_schema: "Transaction",
    responses: &[(200, JSON)],
    response_schema: "TransactionDone",
    problems: &[404, 409, 412, 413, 415, 422, 504, 507],
    ..operation("POST", "transact", "Atomically evaluate conditions and execute one of two lists of operations")
}];

const fn of_state(method: &'static str, id: &'static str, summary: &'static str) -> RouteOperation {
    RouteOperation {
        query: &["ID"],
        request_type: JSON,
        responses: &[(200, ""), (423, JSON)],
        problems: &[409, 412, 413, 504, 507],
        ..operation(method, id, summary)
    }
}

const TERRAFORM: &[RouteOperation] = &[
    RouteOperation {
        responses: &[(200, JSON)],
        problems: &[404, 409],
        ..operation("GET", "getState", "Get a state of Terraform's `http` backend")
    },
    of_state("POST", "postState", "Write the state, unless another run holds its lock"),
    of_state("PUT", "putState", "Write the state, as with POST"),
    RouteOperation { request_type: "", ..of_state("DELETE", "deleteState", "Delete the state, unless another run holds its lock") },
    RouteOperation {
        query: &[],
        ..of_state("LOCK", "lockState", "Lock the state with the body's `ID`; a 423 returns the holder's lock info")
    },
    RouteOperation {
        query: &[],
        ..of_state("UNLOCK", "unlockState", "Release the lock with the body's `ID`, or any lock if there is no body")
    },
];

const SAGAS: &[RouteOperation] = &[
    RouteOperation {
        headers: &["Idempotency-Key"],
        request_type: JSON,
        request_schema: "SagaBegin",
        responses: &[(202, JSON)],
        response_schema: "Saga",
        problems: &[404, 409, 413, 415, 422, 504],
        ..operation("POST", "beginSaga", "Start a saga, whose steps run in order and are undone in reverse if one fails")
    },
    RouteOperation {
        query: &["after", "limit"],
        responses: &[(200, NDJSON)],
        response_schema: "SagaListed",
        ..operation("GET", "listSagas", "List running and recently finished sagas, one JSON object per line")
    },
];
const SAGA: &[RouteOperation] = &[
    RouteOperation {
        responses: &[(200, JSON)],
        response_schema: "Saga",
        problems: &[404],
        ..operation("GET", "getSaga", "Get a saga's state and that of each step")
    },
    RouteOperation {
        responses: &[(202, JSON)],
        response_schema: "Saga",
        problems: &[404, 409, 504],
        ..operation("DELETE", "cancelSaga", "Cancel a saga and undo its completed steps")
    },
];

const REGIONS: &[RouteOperation] = &[RouteOperation {
    responses: &[(200, JSON)],
    response_schema: "Regions",
    problems: &[503],
    ..operation("GET", "listRegions", "List all regions with their daemons' public URLs, states and load")
}];
const HEALTH: &[RouteOperation] = &[RouteOperation {
    query: &["allow_cut_off"],
    responses: &[(200, JSON)],
    problems: &[400, 503],
    ..operation("GET", "health", "Health check for load balancers: 503 while this daemon is draining, partitioned or not ready")
}];

/// Every route of the client listener. Among routes with the same prefix the longer comes first, and the busiest route is at the top.
pub(crate) static ROUTES: &[ApiRoute] = &[
    ApiRoute {
        id: RouteId::Kv,
        label: "kv",
        prefix: "/v1/kv/",
        tail: RouteTail::Key,
        operations: &[
            RouteOperation {
                query: &["consistency", "for", "fill", "wait"],
                headers: READ_HEADERS,
                responses: &[(200, OCTETS), (206, OCTETS), (304, "")],
                problems: &[404, 409, 412, 416],
                ..operation("GET", "getKey", "Get a key's value")
            },
            RouteOperation {
                query: &["consistency", "for"],
                headers: READ_HEADERS,
                responses: &[(200, ""), (304, "")],
                problems: &[404, 409, 412],
                ..operation("HEAD", "headKey", "Get a key's headers without its value")
            },
            RouteOperation {
                query: &["consistency", "ttl"],
                headers: &[
                    "Isochrone-Consistency",
                    "Isochrone-Session",
                    "Idempotency-Key",
                    "If-Match",
                    "If-None-Match",
                    "Isochrone-Fence",
                    "Isochrone-Fill",
                    "Surrogate-Key",
                    "Cache-Control",
                    "Content-Type",
                    "Content-Encoding",
                ],
                request_type: OCTETS,
                responses: &[(201, ""), (204, "")],
                problems: &[404, 409, 412, 413, 415, 422, 504, 507],
                ..operation("PUT", "putKey", "Set a key's value")
            },
            RouteOperation {
                query: &["consistency"],
                headers: DELETE_HEADERS,
                responses: &[(204, "")],
                problems: &[404, 409, 412, 422, 504],
                ..operation("DELETE", "deleteKey", "Delete a key; returns 204 also when it is absent")
            },
        ],
    },
    listing(KeyKind::Value, "list", "/v1/kv/", LIST_VALUES),
    ApiRoute {
        id: RouteId::Batch,
        label: "batch",
        prefix: "/v1/batch",
        tail: RouteTail::None,
        operations: &[RouteOperation {
            query: &["consistency"],
            headers: BOTH_HEADERS,
            request_type: NDJSON,
            request_schema: "BatchLine",
            responses: &[(200, NDJSON)],
            response_schema: "BatchResult",
            problems: &[413, 415],
            ..operation("POST", "batch", "Run many gets, puts, deletes and updates, with one JSON object per line and results in order")
        }],
    },
    ApiRoute {
        id: RouteId::Invalidate,
        label: "invalidate",
        prefix: "/v1/invalidate/",
        tail: RouteTail::Namespace,
        operations: INVALIDATE,
    },
    typed(KeyKind::Counter, "counters", "/v1/counters/", COUNTER),
    listing(KeyKind::Counter, "counters_list", "/v1/counters/", LIST_COUNTERS),
    typed(KeyKind::Set, "sets", "/v1/sets/", SET),
    listing(KeyKind::Set, "sets_list", "/v1/sets/", LIST_SETS),
    typed(KeyKind::Map, "maps", "/v1/maps/", MAP),
    listing(KeyKind::Map, "maps_list", "/v1/maps/", LIST_MAPS),
    typed(KeyKind::Register, "registers", "/v1/registers/", REGISTER),
    listing(KeyKind::Register, "registers_list", "/v1/registers/", LIST_REGISTERS),
    ApiRoute { id: RouteId::Locks, label: "locks", prefix: "/v1/locks/", tail: RouteTail::Name, operations: LOCK },
    ApiRoute { id: RouteId::Txn, label: "txn", prefix: "/v1/txn", tail: RouteTail::None, operations: TRANSACTION },
    ApiRoute { id: RouteId::Terraform, label: "terraform", prefix: "/v1/terraform/", tail: RouteTail::Key, operations: TERRAFORM },
    ApiRoute { id: RouteId::Sagas, label: "sagas", prefix: "/v1/sagas", tail: RouteTail::None, operations: SAGAS },
    ApiRoute { id: RouteId::Saga, label: "saga", prefix: "/v1/sagas/", tail: RouteTail::Name, operations: SAGA },
    ApiRoute {
        id: RouteId::Watch,
        label: "watch",
        prefix: "/v1/watch/",
        tail: RouteTail::Namespace,
        operations: &[RouteOperation {
            query: &["prefix", "from", "values"],
            headers: &["Last-Event-ID", "Isochrone-Session"],
            responses: &[(200, "text/event-stream")],
            response_schema: "WatchStream",
            problems: &[404],
            ..operation("GET", "watch", "Stream a namespace's changes as the server-sent events `put`, `delete`, `expire` and `gap`")
        }],
    },
    ApiRoute { id: RouteId::Regions, label: "regions", prefix: "/v1/regions", tail: RouteTail::None, operations: REGIONS },
    // Alerts on failing requests exclude this label.
    ApiRoute { id: RouteId::Health, label: "readyz", prefix: "/v1/health", tail: RouteTail::None, operations: HEALTH },
    ApiRoute {
        id: RouteId::OpenApi,
        label: "openapi",
        prefix: "/openapi.json",
        tail: RouteTail::None,
        operations: &[RouteOperation {
            responses: &[(200, "application/json")],
            ..operation("GET", "openapi", "Get this OpenAPI document")
        }],
    },
    ApiRoute {
        id: RouteId::Problems,
        label: "problems",
        prefix: "/problems/",
        tail: RouteTail::Name,
        operations: &[RouteOperation {
            responses: &[(200, "text/plain")],
            problems: &[404],
            ..operation("GET", "problem", "Explain a problem type")
        }],
    },
];

impl ApiRoute {
    /// Whether the route needs no token, even if authentication is on.
    pub(crate) const fn is_open(&self) -> bool {
        matches!(self.id, RouteId::Regions | RouteId::Health | RouteId::OpenApi | RouteId::Problems)
    }

    /// The operation for a method. A route that supports GET also supports HEAD (RFC 9110 section 9.3.2).
    pub(crate) fn operation(&self, method: &Method) -> Option<&'static RouteOperation> {
        let find = |method: &str| self.operations.iter().find(|operation| operation.method == method);
        find(method.as_str()).or_else(|| if *method == Method::HEAD { find("GET") } else { None })
    }

    /// The methods of the path, for `Allow`.
    pub(crate) fn allow(&self) -> String {
        let mut methods: Vec<&str> = self.operations.iter().map(|operation| operation.method).collect();
        if methods.contains(&"GET") && !methods.contains(&"HEAD") {
            methods.push("HEAD");
        }
        methods.join(", ")
    }

    /// The path with its parameters in braces.
    pub(crate) fn template(&self) -> String {
        let tail = match self.tail {
            RouteTail::None => "",
            RouteTail::Namespace => "{ns}",
            RouteTail::Key => "{ns}/{key}",
            RouteTail::Name => "{name}",
        };
        format!("{}{tail}", self.prefix)
    }

    /// The rest of the path after the prefix, if the path matches this route.
    fn tail_of<'a>(&self, path: &'a str) -> Option<&'a str> {
        let tail = path.strip_prefix(self.prefix)?;
        let fits = match self.tail {
            RouteTail::None => tail.is_empty(),
            RouteTail::Namespace => !tail.is_empty() && !tail.contains('/'),
            RouteTail::Key => tail.contains('/'),
            RouteTail::Name => !tail.is_empty(),
        };
        fits.then_some(tail)
    }
}

/// The path segment for a key type.
pub(crate) const fn collection(kind: KeyKind) -> &'static str {
    match kind {
        KeyKind::Value => "kv",
        KeyKind::Counter => "counters",
        KeyKind::Set => "sets",
        KeyKind::Map => "maps",
        KeyKind::Register => "registers",
    }
}

/// The route of a path, and what follows its prefix, still encoded.
pub(crate) fn resolve(path: &str) -> Option<(&'static ApiRoute, &str)> {
    ROUTES.iter().find_map(|route| Some((route, route.tail_of(path)?)))
}

/// Parses a namespace from a path segment.
pub(crate) fn namespace(encoded: &str) -> Result<Namespace, ApiProblem> {
    let bytes = decode(encoded.as_bytes()).ok_or_else(broken_escape)?;
    let text = std::str::from_utf8(&bytes).map_err(|_| ApiProblem::malformed("the namespace is not UTF-8"))?;
    Namespace::new(text).map_err(|e| ApiProblem::malformed(e.to_string()))
}

/// Parses `{ns}/{key}` from a path. Everything after the first slash is the key, including further slashes, empty segments and dots.
pub(crate) fn namespace_and_key(tail: &str) -> Result<(Namespace, Key), ApiProblem> {
    let (ns, key) = tail.split_once('/').unwrap_or((tail, ""));
    let key = decode(key.as_bytes()).ok_or_else(broken_escape)?.into_owned();
    let key = Key::new(key).map_err(|e| ApiProblem::malformed(e.to_string()))?;
    Ok((namespace(ns)?, key))
}

pub(crate) fn broken_escape() -> ApiProblem {
    ApiProblem::malformed(
        "invalid percent-encoding in the path: a `%` must be followed by two hexadecimal digits; write a literal `%` as `%25`",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn id(path: &str) -> Option<RouteId> {
        resolve(path).map(|(route, _)| route.id)
    }

    #[test]
    fn a_path_leads_to_its_route() {
        assert_eq!(id("/v1/kv/data/a"), Some(RouteId::Kv));
        assert_eq!(id("/v1/kv/data/a/b//c"), Some(RouteId::Kv));
        assert_eq!(id("/v1/kv/data"), Some(RouteId::List(KeyKind::Value)));
        for kind in KeyKind::ALL.into_iter().filter(|kind| *kind != KeyKind::Value) {
            let path = format!("/v1/{}/data", collection(kind));
            assert_eq!(id(&path), Some(RouteId::List(kind)));
            assert_eq!(id(&format!("{path}/a")), Some(RouteId::Typed(kind)));
        }
        assert_eq!(id("/v1/batch"), Some(RouteId::Batch));
        assert_eq!(id("/v1/sagas"), Some(RouteId::Sagas));
        assert_eq!(id("/v1/sagas/7"), Some(RouteId::Saga));
        assert_eq!(id("/problems/not-found"), Some(RouteId::Problems));
        for nothing in ["/", "", "/v1", "/v1/kv", "/v1/kv/", "/v1/batch/", "/V1/kv/a/b", "/v2/kv/a/b", "/problems/"] {
            assert_eq!(id(nothing), None, "{nothing}");
        }
    }

    #[test]
    fn everything_after_the_namespace_is_the_key() {
        let parsed = |tail: &str| namespace_and_key(tail).map(|(ns, key)| (ns.as_str().to_owned(), key.as_bytes().to_vec()));
        assert_eq!(parsed("data/a/../%2F/"), Ok(("data".into(), b"a/..///".to_vec())));
        assert_eq!(parsed("d%61ta//"), Ok(("data".into(), b"/".to_vec())));
        assert!(parsed("data/").is_err() && parsed("Data/a").is_err() && parsed("data/%4").is_err());
        assert!(parsed(&format!("data/{}", "a".repeat(1025))).is_err());
        assert!(parsed(&format!("data/{}", "%41".repeat(1024))).is_ok());
    }

    #[test]
    fn a_get_route_supports_head() {
        let (route, _) = resolve("/v1/kv/data").expect("a route");
        assert!(route.operation(&Method::HEAD).is_some());
        assert_eq!(route.allow(), "GET, HEAD");
    }

    proptest! {
        #[test]
        fn no_path_panics(path in "\\PC{0,60}") {
            if let Some((_, tail)) = resolve(&path) {
                let _ = namespace_and_key(tail);
            }
        }

        #[test]
        fn every_key_can_be_named(key in proptest::collection::vec(any::<u8>(), 1..200)) {
            let path = format!("/v1/kv/data/{}", crate::path::encode(&key));
            let (route, tail) = resolve(&path).expect("a route");
            prop_assert_eq!(route.id, RouteId::Kv);
            let (_, parsed) = namespace_and_key(tail).expect("parses");
            prop_assert_eq!(parsed.as_bytes(), key);
        }
    }
}
