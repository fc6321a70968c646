//! Functions that read one setting from its table, for the types that a [`Row`] does not know.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::values::EsiMode;
use crate::origin::{CacheKeySpec, QueryKeySpec, RateLimitSpec, SetCookieSpec};
use crate::value::{Row, Value};

pub(super) fn times_by_status(table: &Row, name: &str) -> BTreeMap<u16, Duration> {
    table.table(name).into_iter().flat_map(Row::times_by_status).collect()
}

pub(super) fn statuses(table: &Row, name: &str) -> Option<Vec<u16>> {
    let Value::List(items) = &table.fields.get(name)?.value else { return None };
    Some(items.iter().filter_map(|item| item.value.to_string().parse().ok()).collect())
}

pub(super) fn patterns(table: &Row, name: &str) -> Option<BTreeMap<String, String>> {
    table.fields.contains_key(name).then(|| table.texts_by_name(name))
}

pub(super) fn set_cookie(table: &Row, name: &str) -> Option<SetCookieSpec> {
    Some(match table.text(name)? {
        "store" => SetCookieSpec::Store,
        "strip" => SetCookieSpec::Strip,
        _ => SetCookieSpec::Pass,
    })
}

pub(super) fn esi_mode(table: &Row, name: &str) -> Option<EsiMode> {
    Some(match table.text(name)? {
        "on" => EsiMode::On,
        "always" => EsiMode::Always,
        _ => EsiMode::Off,
    })
}

/// The headers that `security_headers` stands for.
pub(super) fn security_headers(table: &Row, name: &str) -> Option<Arc<BTreeMap<String, String>>> {
    let row = table.table(name)?;
    if row.boolean("on") == Some(false) {
        return Some(Arc::default());
    }
    let subdomains = if row.boolean("hsts_subdomains") == Some(true) { "; includeSubDomains" } else { "" };
    let headers = [
        ("strict-transport-security", row.time("hsts").map(|time| format!("max-age={}{subdomains}", time.as_secs()))),
        ("x-content-type-options", Some("nosniff".to_owned())),
        ("x-frame-options", row.string("frame_options").filter(|value| value != "off")),
        ("referrer-policy", row.string("referrer_policy")),
        ("content-security-policy", row.string("content_security_policy")),
    ];
    Some(Arc::new(headers.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()))
}

pub(super) fn rate_limit(table: &Row, name: &str) -> Option<RateLimitSpec> {
    let row = table.table(name)?;
    Some(RateLimitSpec {
        requests: row.count("requests").unwrap_or_default(),
        per: row.time("per").unwrap_or_default(),
        burst: row.count("burst"),
        is_cluster_wide: row.text("scope") == Some("cluster"),
        dry_run: row.boolean("dry_run").unwrap_or_default(),
    })
}

pub(super) fn cache_key(table: &Row, name: &str) -> CacheKeySpec {
    let Some(row) = table.table(name) else { return CacheKeySpec::default() };
    CacheKeySpec {
        scheme: row.boolean("scheme"),
        query: row.table("query").map(|query| match (query.list("only"), query.list("drop")) {
            (Some(only), _) => QueryKeySpec::Only(only),
            (None, Some(drop)) => QueryKeySpec::Drop(drop),
            (None, None) => QueryKeySpec::All,
        }),
        sort: row.boolean("sort"),
        cookies: row.list("cookies"),
        fields: row.list("headers"),
        device: row.boolean("device"),
        languages: row.list("languages"),
    }
}

/// Maps each header to set to its value, and each header to remove to an empty string.
pub(super) fn changed_headers(table: &Row, name: &str) -> BTreeMap<String, String> {
    let Some(row) = table.table(name) else { return BTreeMap::new() };
    let removed = row.texts("remove").into_iter().map(|name| (name, String::new()));
    removed.chain(row.texts_by_name("set")).collect()
}
