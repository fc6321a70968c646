//! `isochrone why`: the verdict first, then what to change, then the details.

use isochrone_proxy::explain_not_stored;
use serde_json::{Map, Value, json};

use super::{WhyArgs, absolute_url, json_post};
use crate::args::OutputFormat;
use crate::cluster::admin;
use crate::failure::{CommandFailure, ExitReason};
use crate::output::{cell, has_value, printable, show, table};

/// `isochrone why`.
///
/// # Errors
/// When the daemon cannot be reached, or no origin has the host.
pub(crate) async fn why(args: &WhyArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let mut fields = Map::new();
    for field in &args.fields {
        let Some((name, value)) = field.split_once(':') else {
            return Err(CommandFailure::new(ExitReason::Usage, "a header has no colon", "expected NAME: VALUE"));
        };
        fields.insert(name.trim().to_owned(), value.trim().into());
    }
    let request = json!({ "url": absolute_url(&args.url), "fields": fields, "fetch": args.fetch });
    let report = admin(&args.admin)?.json(&json_post("/v1/admin/why", &request)?).await?;
    show(format, &report, why_text)?;
    Ok(())
}

fn why_text(report: &Value) -> String {
    let (verdict, change) = verdict(report);
    let mut text = match report.get("fetch") {
        Some(fetch) => format!("{}\nIn the cache now: {verdict}\n", fetch_text(fetch)),
        None => format!("{verdict}\n{}", change.map(|change| format!("To change: {change}.\n")).unwrap_or_default()),
    };
    if report["isolated"] == true {
        text.push_str("This daemon is partitioned from the majority and may have missed purges. Check the network between the daemons.\n");
    }
    format!("{text}\n{}\n{}", details(report), regions(items(&report["regions"])))
}

/// The verdict on the origin's response, what to change, and the details.
fn fetch_text(fetch: &Value) -> String {
    let field = |name: &str| printable(&fetch[name]);
    let mut text = match () {
        () if has_value(&fetch["error"]) => format!("NO RESPONSE: {}.\n", field("error")),
        () if fetch["storable"] != true => format!("NOT CACHEABLE: {} ({}).\n", field("why"), field("reason")),
        () if fetch["always_revalidated"] == true => "CACHEABLE, but revalidated with the origin for every request.\n".to_owned(),
        () => format!("CACHEABLE: fresh for {} s, from {}.\n", field("ttl_s"), fetch["lifetime_source"].as_str().unwrap_or("no header")),
    };
    text.extend(items(&fetch["changes"]).iter().map(|change| format!("To change: {}.\n", printable(change))));
    text.push('\n');
    text.extend(items(&fetch["tries"]).iter().map(|attempt| format!("upstream: {}\n", attempt_text(attempt))));
    let names = ["status", "bytes", "age_s", "stale", "vary", "tags", "esi"].into_iter().filter(|name| has_value(&fetch[*name]));
    text.extend(names.map(|name| format!("{name}: {}\n", field(name))));
    for (mark, name) in [('>', "request_headers"), ('<', "response_headers")] {
        text.extend(items(&fetch[name]).iter().map(|header| format!("{mark} {}\n", printable(header))));
    }
    text
}

/// One attempt at an upstream.
pub(super) fn attempt_text(attempt: &Value) -> String {
    let mut text = format!("{} in {} ms", printable(&attempt["upstream"]), printable(&attempt["took_ms"]));
    text.extend(attempt["connect_ms"].as_f64().filter(|ms| *ms > 0.0).map(|ms| format!(", connected in {ms} ms")));
    text.extend(attempt.get("failure").map(|failure| format!(", failed: {}", printable(failure))));
    text
}

/// What such a request gets now, and what to change for a hit.
fn verdict(report: &Value) -> (String, Option<&'static str>) {
    let (next, outcome) = (printable(&report["next"]), printable(&report["outcome"]));
    let reason = report["uncacheable"]["reason"].as_str();
    let reason = reason.or_else(|| report["not_stored"][0]["reason"].as_str().filter(|_| items(&report["variants"]).is_empty()));
    match (next.as_str(), next.rsplit(": ").next().unwrap_or_default(), reason) {
        ("hit", ..) => ("HIT: served from the cache.".to_owned(), None),
        ("direct response", ..) => (format!("NOT PROXIED: {outcome}."), None),
        _ if next.starts_with("stale") => ("HIT: served stale while it is refreshed in the background.".to_owned(), None),
        (_, "bypass", _) => (
            "BYPASS: this request skips the cache.".to_owned(),
            Some("see `rule` and `policy` below for `cache = \"off\"`, a bypass cookie or `Authorization`"),
        ),
        (_, _, Some(reason)) => match explain_not_stored(reason) {
            Some((what, change)) => (format!("NOT CACHED: {what} ({reason})."), Some(change)),
            None => (format!("NOT CACHED: {}.", reason.escape_debug()), Some("look up this reason in docs/cache-policy.md")),
        },
        (_, "uri-miss", _) => (
            "MISS: nothing is cached under this key yet.".to_owned(),
            Some("add --fetch to see if it can be stored; if it stays a miss, compare `key` for the real request's query and headers"),
        ),
        (_, "vary-miss", _) => (
            "MISS: the cached variants are for other request headers.".to_owned(),
            Some("pass the client's headers with -H, or shorten the origin's `Vary`"),
        ),
        (_, "stale", _) => (
            "STALE: the cached response has expired, so the origin is contacted.".to_owned(),
            Some("give it a longer lifetime, or set `stale.while_revalidate`"),
        ),
        (_, "request", _) => (
            "MISS: the request's headers demand a response from the origin, or it has cookies and the entry has no explicit lifetime."
                .to_owned(),
            Some("set `cache.client_directives = \"ignore\"`; for cookies, give the response a lifetime or set `key.cookies`"),
        ),
        _ => (format!("MISS: {next}."), None),
    }
}

/// The report's fields that have a value: the main ones in a fixed order, then the rest.
fn details(report: &Value) -> String {
    const ORDER: [&str; 7] = ["origin", "rule", "passed_over", "page", "key", "outcome", "next"];
    let mut fields: Vec<_> = report
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, value)| *name != "regions" && *name != "fetch" && has_value(value))
        .collect();
    fields.sort_by_key(|(name, _)| ORDER.iter().position(|first| first == name).unwrap_or(ORDER.len()));
    let field = |(name, value): (&String, &Value)| match value {
        Value::Array(items) => items.iter().fold(format!("{name}:\n"), |text, item| format!("{text}  {}\n", printable(item))),
        _ => format!("{name}: {}\n", printable(value)),
    };
    fields.into_iter().map(field).collect()
}

/// A row for each daemon of a cluster, without the columns that are empty in all rows.
fn regions(daemons: &[Value]) -> String {
    const COLUMNS: [&str; 9] = ["region", "node", "next", "variants", "age_s", "ttl_s", "epoch", "isolated", "not stored"];
    if daemons.len() < 2 {
        return String::new();
    }
    let values = |one: &Value| {
        let (newest, node) = (&one["variants"][0], cell(&one["node"]).chars().take(8).collect::<String>().into());
        let (next, variants) = (one.get("error").unwrap_or(&one["next"]), json!(one["variants"].as_array().map(Vec::len)));
        let reason = &one["not_stored"][0]["reason"];
        [&one["region"], &node, next, &variants, &newest["age_s"], &newest["ttl_s"], &one["epoch"], &one["isolated"], reason]
            .map(Value::clone)
    };
    let rows: Vec<_> = daemons.iter().map(values).collect();
    let shown: Vec<usize> = (0..COLUMNS.len()).filter(|&column| rows.iter().any(|row| has_value(&row[column]))).collect();
    let rows: Vec<Vec<String>> = rows.iter().map(|row| shown.iter().map(|&column| printable(&row[column])).collect()).collect();
    table(&shown.iter().map(|&column| COLUMNS[column]).collect::<Vec<_>>(), &rows)
}

pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(fields: &Value) -> Value {
        let mut report = json!({
            "origin": "shop", "rule": "none", "passed_over": [], "page": "shop/", "key": null, "policy": ["a = 1", "b = 2"], "outcome": "sent",
            "next": "forwarded to the origin: uri-miss", "epoch": 0, "isolated": false, "variants": [], "uncacheable": null, "not_stored": [],
        });
        report.as_object_mut().expect("an object").extend(fields.as_object().expect("an object").clone());
        report
    }

    #[test]
    fn the_verdict_and_what_to_change_come_first_and_empty_fields_are_left_out() {
        let text = why_text(&report(&json!({ "not_stored": [{ "reason": "set-cookie", "seconds": 3 }] })));
        assert!(text.starts_with("NOT CACHED: the response sets a cookie (set-cookie).\nTo change: stop setting it"), "{text}");
        assert!(text.contains("\n\norigin: shop\nrule: none\npage: shop/\n") && text.contains("policy:\n  a = 1\n  b = 2\n"), "{text}");
        for empty in ["key", "passed_over", "variants", "uncacheable", "isolated"] {
            assert!(!text.contains(empty), "{empty}: {text}");
        }
    }

    #[test]
    fn each_result_has_its_verdict() {
        let earlier = json!([{ "reason": "private" }]);
        for (fields, verdict) in [
            (json!({}), "MISS: nothing"),
            (json!({ "next": "hit", "not_stored": earlier }), "HIT: served from"),
            (json!({ "next": "stale, refreshed in the background" }), "HIT: served stale"),
            (json!({ "next": "forwarded to the origin: bypass" }), "BYPASS"),
            (json!({ "next": "forwarded to the origin: vary-miss", "variants": [{}], "not_stored": earlier }), "MISS: the cached variants"),
            (json!({ "next": "revalidated with the origin: stale" }), "STALE"),
            (json!({ "next": "direct response", "outcome": "the proxy responds with 403: rule" }), "NOT PROXIED: the proxy responds"),
            (json!({ "uncacheable": { "reason": "new-reason" } }), "NOT CACHED: new-reason"),
        ] {
            let text = why_text(&report(&fields));
            assert!(text.starts_with(verdict), "{fields}: {text}");
        }
    }

    #[test]
    fn the_verdict_on_a_fetched_response_comes_before_the_state_of_the_cache() {
        for (fetch, verdict) in [
            (json!({ "error": "timed out" }), "NO RESPONSE: timed out."),
            (json!({ "storable": false, "why": "a", "reason": "b", "changes": ["c"] }), "NOT CACHEABLE: a (b).\nTo change: c."),
            (json!({ "storable": true, "ttl_s": 60, "lifetime_source": "Expires" }), "CACHEABLE: fresh for 60 s, from Expires."),
            (json!({ "storable": true, "always_revalidated": true }), "CACHEABLE, but revalidated"),
        ] {
            let text = why_text(&report(&json!({ "fetch": fetch })));
            assert!(text.starts_with(verdict) && text.contains("In the cache now: MISS") && !text.contains("fetch:"), "{text}");
        }
    }

    #[test]
    fn a_clients_header_cannot_control_the_terminal() {
        let text = why_text(&report(&json!({ "variants": [{ "selected_by": ["user-agent: \u{9b}2J\u{202e}"] }] })));
        assert!(text.contains(r"user-agent: \u{9b}2J\u{202e}"), "{text}");
    }

    #[test]
    fn the_table_of_daemons_has_no_empty_column() {
        let daemons = [report(&json!({ "region": "us", "node": "1" })), json!({ "region": "eu", "node": "2", "error": "no response" })];
        let text = regions(&daemons);
        assert_eq!(
            text.lines().next().expect("a header").split_whitespace().collect::<Vec<_>>(),
            ["region", "node", "next", "variants", "epoch"]
        );
        assert!(text.contains("no response"), "{text}");
    }
}
