//! Schemas of the JSON bodies.
//!
//! They are written for generators. Every object has a name, and alternatives are optional members of one object: a `oneOf` that only
//! varies what is required makes a client that cannot build the value.

use serde_json::{Map, Value, json};

type Schemas = Map<String, Value>;

/// Returns all schemas except `Problem` and `Regions`.
pub(super) fn of_types() -> Schemas {
    let all = [typed_keys(), lines(), locks(), transactions(), sagas(), invalidations()].into_iter().flatten();
    all.chain([("WatchStream", watch_stream())]).map(|(name, schema)| (name.to_owned(), schema)).collect()
}

fn object(required: &[&str], properties: &Value) -> Value {
    json!({ "type": "object", "required": required, "properties": properties, "additionalProperties": false })
}

fn described(description: &str, mut schema: Value) -> Value {
    schema["description"] = description.into();
    schema
}

fn named(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

fn or_null(name: &str) -> Value {
    json!({ "anyOf": [named(name), { "type": "null" }] })
}

fn list(items: &Value) -> Value {
    json!({ "type": "array", "items": items })
}

fn text() -> Value {
    json!({ "type": "string" })
}

fn one_of(names: &[&str]) -> Value {
    json!({ "type": "string", "enum": names })
}

fn flag() -> Value {
    json!({ "type": "boolean" })
}

fn integer() -> Value {
    json!({ "type": "integer", "format": "int64" })
}

fn at_least(minimum: u64) -> Value {
    json!({ "type": "integer", "format": "int64", "minimum": minimum })
}

fn encoded() -> Value {
    json!({ "type": "string", "description": "Bytes in base64." })
}

fn content_type() -> Value {
    json!({ "type": "string", "maxLength": 255 })
}

fn any_object() -> Value {
    json!({ "type": "object", "additionalProperties": true })
}

/// An object that names a key, with `more` members.
fn keyed(required: &[&str], more: &Value) -> Value {
    let mut properties = more.clone();
    properties["ns"] = text();
    properties["key"] = text();
    properties["key_base64"] = described("The key in base64, in place of `key`.", text());
    object(required, &properties)
}

fn watch_stream() -> Value {
    json!({
        "type": "string",
        "description": "Server-sent events. The data of `put`, `delete` and `expire` is {\"key\" or \"key_base64\", \"etag\", \"text\" or \"base64\" (for a put)}. \
            The data of `gap` is {\"reason\"}: changes were missed, so read the keys again. Each `id` is a cursor. Lines that start with a colon are comments. \
            A browser's `EventSource` never reconnects after a status other than 200, so instead of a 429 or 503 it gets an empty stream with a `retry` delay.",
    })
}

fn typed_keys() -> Vec<(&'static str, Value)> {
    let members = list(&named("Member"));
    let counters = described("The fields that are counters. Present if the request set `counters`.", list(&text()));
    let map_update = json!({
        "set": described("Arbitrary JSON values, which are returned as they were written.", any_object()),
        "remove": list(&text()),
        "add": { "type": "object", "additionalProperties": integer(), "description": "Amounts to add to counter fields." },
    });
    let register_put = json!({
        "text": text(),
        "base64": encoded(),
        "value": described("An alias of `text`.", text()),
        "content_type": content_type(),
        "context": described("The `context` from an earlier response for this key. The values in that response are replaced.", text()),
    });
    vec![
        ("Counter", object(&["value"], &json!({ "value": integer() }))),
        ("CounterAdd", object(&["add"], &json!({ "add": integer() }))),
        ("Member", json!({ "description": "A string if the member is valid UTF-8.", "oneOf": [text(), named("EncodedMember")] })),
        ("EncodedMember", described("It has one of its two members.", object(&[], &json!({ "text": text(), "base64": encoded() })))),
        ("SetValue", object(&["members"], &json!({ "members": members }))),
        ("SetUpdate", object(&[], &json!({ "add": members, "remove": members }))),
        ("MapValue", object(&["fields"], &json!({ "fields": any_object(), "counters": counters }))),
        ("MapUpdate", object(&[], &map_update)),
        ("Register", object(&["values", "context"], &json!({ "values": list(&named("RegisterValue")), "context": encoded() }))),
        ("RegisterValue", object(&[], &json!({ "text": text(), "base64": encoded(), "content_type": content_type() }))),
        ("RegisterPut", described("It needs one of `text` and `base64`.", object(&[], &register_put))),
    ]
}

/// The lines of listings and batches.
fn lines() -> Vec<(&'static str, Value)> {
    let listed = json!({ "key": text(), "key_base64": encoded(), "etag": text(), "bytes": at_least(0), "expires_in_ms": at_least(0) });
    let line = json!({
        "op": one_of(&["get", "put", "delete", "update"]),
        "type": one_of(&["value", "counter", "set", "map", "register"]),
        "text": text(),
        "base64": encoded(),
        "body": described("For an update: the body that the key's own route accepts.", any_object()),
        "ttl_ms": at_least(1),
        "if_match": text(),
        "if_none_match": text(),
        "idempotency_key": text(),
    });
    let result = json!({
        "status": { "type": "integer" },
        "etag": text(),
        "content_type": text(),
        "content_encoding": text(),
        "stale": flag(),
        "text": text(),
        "base64": encoded(),
        "body": any_object(),
        "problem": named("Problem"),
        "session": text(),
    });
    vec![
        ("Listed", described("A line of a listing. It has one of `key` and `key_base64`.", object(&["etag", "bytes"], &listed))),
        ("BatchLine", described("A line of a batch.", keyed(&["op", "ns"], &line))),
        ("BatchResult", described("The result of a line of a batch.", object(&["status"], &result))),
    ]
}

fn locks() -> Vec<(&'static str, Value)> {
    let owner = json!({ "type": "string", "maxLength": 256, "description": "A label for the holder. It is informational only." });
    let token = described("The fencing token. It only increases for a given lock.", at_least(0));
    let lease = described("The handle with which the holder renews and releases the lock.", text());
    let ttl = described("How long the lock is held without a renewal, from `locks.ttl_min` to `locks.ttl_max`.", at_least(1));
    let mut wait = described("How long to queue for the lock, up to `locks.wait_max`.", at_least(0));
    wait["default"] = 0.into();
    let mut above =
        described("Also obtain a new fencing token greater than this number. Use the number from a 412 `fence-below-floor`.", at_least(0));
    above["maximum"] = ((1_u64 << 53) - 1).into();
    let held = json!({ "name": text(), "owner": owner, "token": token, "lease": lease, "expires_in_ms": at_least(0) });
    let seen = json!({ "name": text(), "owner": owner, "token": token, "expires_in_ms": at_least(0), "waiting": at_least(0) });
    vec![
        ("LockAcquire", object(&["ttl_ms"], &json!({ "owner": owner, "ttl_ms": ttl, "wait_ms": wait }))),
        ("LockRenew", object(&["lease", "ttl_ms"], &json!({ "lease": lease, "ttl_ms": ttl, "above": above }))),
        ("LockHeld", object(&["name", "owner", "token", "lease", "expires_in_ms"], &held)),
        ("Lock", object(&["name", "owner", "token", "expires_in_ms", "waiting"], &seen)),
    ]
}

fn transactions() -> Vec<(&'static str, Value)> {
    let condition = keyed(&["ns"], &json!({ "etag": text(), "absent": flag(), "exists": flag() }));
    let put = keyed(&["ns"], &json!({ "text": text(), "base64": encoded(), "content_type": content_type(), "ttl_ms": at_least(1) }));
    let operation = json!({ "get": named("TransactionKey"), "put": named("TransactionPut"), "delete": named("TransactionKey") });
    let operations = list(&named("TransactionOperation"));
    let result = json!({ "etag": text(), "content_type": text(), "content_encoding": text(), "text": text(), "base64": encoded() });
    let results = described(
        "One result per operation of the executed branch: the value or null for a get, the `etag` for a put, and an empty object for a delete.",
        list(&or_null("TransactionResult")),
    );
    vec![
        ("TransactionCondition", described("It needs one of `etag`, `\"absent\": true` and `\"exists\": true`.", condition)),
        ("TransactionKey", keyed(&["ns"], &json!({}))),
        ("TransactionPut", described("It needs one of `text` and `base64`.", put)),
        ("TransactionOperation", described("It needs exactly one member.", object(&[], &operation))),
        ("Transaction", object(&[], &json!({ "if": list(&named("TransactionCondition")), "then": operations, "else": operations }))),
        ("TransactionResult", object(&[], &result)),
        ("TransactionDone", object(&["committed", "results"], &json!({ "committed": flag(), "results": results }))),
    ]
}

fn sagas() -> Vec<(&'static str, Value)> {
    let put = json!({
        "text": text(), "base64": encoded(), "content_type": text(), "ttl_ms": at_least(1), "etag": text(), "absent": flag(), "exists": flag(),
    });
    let mut method = one_of(&["GET", "POST", "PUT", "PATCH", "DELETE"]);
    method["default"] = "POST".into();
    let http = json!({
        "url": text(), "text": text(), "base64": encoded(), "method": method, "headers": { "type": "object", "additionalProperties": text() },
    });
    let act = json!({
        "put": named("SagaPut"), "delete": named("SagaDelete"), "add": named("SagaAdd"), "http": named("SagaHttp"),
        "lock": named("SagaLock"), "unlock": named("SagaUnlock"),
    });
    let undo = described(
        "The compensating action, or null if there is nothing to undo. Required, except on `lock`, `unlock` and the last step. It cannot be \
         `lock` or `unlock`.",
        or_null("SagaAct"),
    );
    let done = described("The action as submitted, without its values.", any_object());
    let step_state = one_of(&["waiting", "done", "refused", "unsure", "undone", "stuck"]);
    let step_view = json!({ "do": done, "undo": done, "state": step_state, "result": any_object(), "why": text() });
    let head = json!({
        "id": text(),
        "state": one_of(&["doing", "undoing", "done", "undone", "failed"]),
        "began_ms_ago": at_least(0),
        "at": described("The index of the step that is being executed or undone.", at_least(0)),
        "why": text(),
    });
    let mut whole = head.clone();
    whole["steps"] = list(&named("SagaStepView"));
    vec![
        ("SagaPut", keyed(&["ns"], &put)),
        ("SagaDelete", keyed(&["ns"], &json!({ "etag": text(), "exists": flag() }))),
        ("SagaAdd", keyed(&["ns", "by"], &json!({ "by": integer(), "ttl_ms": at_least(1) }))),
        ("SagaHttp", object(&["url"], &http)),
        ("SagaLock", object(&["name"], &json!({ "name": text(), "wait_ms": at_least(0) }))),
        ("SagaUnlock", object(&["name"], &json!({ "name": text() }))),
        ("SagaAct", described("It needs exactly one member.", object(&[], &act))),
        ("SagaStep", object(&["do"], &json!({ "do": named("SagaAct"), "undo": undo }))),
        ("SagaBegin", object(&["steps"], &json!({ "steps": { "type": "array", "minItems": 1, "items": named("SagaStep") } }))),
        ("SagaStepView", object(&["do", "state"], &step_view)),
        ("SagaListed", object(&["id", "state", "began_ms_ago"], &head)),
        ("Saga", object(&["id", "state", "began_ms_ago", "steps"], &whole)),
    ]
}

fn invalidations() -> Vec<(&'static str, Value)> {
    let region = json!({
        "region": text(),
        "applied": described("Whether all of the region's daemons have confirmed it.", flag()),
        "ms": { "type": "number", "description": "The time until they had, or until the wait ended." },
        "daemons": at_least(0),
        "confirmed": at_least(0),
    });
    let receipt =
        json!({ "settled": described("Whether all regions have applied it.", flag()), "regions": list(&named("RegionConfirmation")) });
    vec![
        ("RegionConfirmation", object(&["region", "applied", "ms", "daemons", "confirmed"], &region)),
        ("InvalidationReceipt", object(&["settled", "regions"], &receipt)),
    ]
}
