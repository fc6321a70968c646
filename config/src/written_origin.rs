//! Converts an `[[origin]]` table into typed settings. Each value has already been validated against the schema.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::access::{AccessSpec, ClientCertificateSpec, CorsSpec, security_headers_of};
use crate::acme::SiteAcmeSpec;
use crate::origin::{
    BalanceSpec, CacheKeySpec, CacheProfile, HealthSpec, Isolation, PurgeSpec, QueryKeySpec, RateLimitSpec, SetCookieSpec, TransferSpec,
    UpstreamSpec,
};
use crate::route::{BackendSettings, EsiMode, RouteSettings};
use crate::shape::SET_SCHEME;
use crate::site::{Conditions, Rule, Site};
use crate::value::{Row, Value};

fn statuses_of(list: &Value) -> Vec<u16> {
    let Value::List(items) = list else { return Vec::new() };
    items.iter().filter_map(|item| item.value.to_string().parse().ok()).collect()
}

/// Builds a site's settings. The name defaults to the first host.
pub(crate) fn site_of(row: &Row) -> Site {
    let hosts = row.texts("hosts");
    let own = |table: &str, list: &str| row.table(table).map_or_else(Vec::new, |table| table.texts(list));
    Site {
        name: row.text("name").map(str::to_owned).or_else(|| hosts.first().cloned()).unwrap_or_default(),
        hosts,
        profile: if row.text("profile") == Some("rfc9111") { CacheProfile::Rfc9111 } else { CacheProfile::Safe },
        upstreams: row.tables("upstreams").map(upstream_of).collect(),
        transfer: transfer_of(row),
        health: row.table("health").map(health_of),
        route: route_of(row),
        rules: row.tables("rule").map(rule_of).collect(),
        errors: row.texts_by_name("errors"),
        maintenance: row.table("maintenance").and_then(|table| table.boolean("on")).unwrap_or_default(),
        maintenance_allow: own("maintenance", "allow"),
        purge_clients: own("purge", "clients"),
        purge: row.table("purge").map(purge_of).unwrap_or_default(),
        isolation: if row.text("isolation") == Some("refuse") { Isolation::Refuse } else { Isolation::Serve },
        deny: row.texts("deny").into_iter().filter(|text| !text.starts_with(SET_SCHEME)).collect(),
        deny_sets: row.texts("deny").iter().filter_map(|text| text.strip_prefix(SET_SCHEME)).map(str::to_owned).collect(),
        acme: row.table("acme").and_then(SiteAcmeSpec::of),
        client_certificates: row.table("client_certificates").map(ClientCertificateSpec::of),
    }
}

fn purge_of(row: &Row) -> PurgeSpec {
    PurgeSpec {
        key: row.text("key_sha256").and_then(|sum| sum.parse().ok()),
        path: row.text("path").map(|path| path.trim_end_matches('/').to_owned()).filter(|path| !path.is_empty()),
        refresh: row.boolean("refresh").unwrap_or_default(),
        hostless: row.boolean("hostless").unwrap_or_default(),
    }
}

fn rate_limit_of(row: &Row) -> RateLimitSpec {
    RateLimitSpec {
        requests: row.count("requests").unwrap_or_default(),
        per: row.time("per").unwrap_or_default(),
        burst: row.count("burst"),
        is_cluster_wide: row.text("scope") == Some("cluster"),
        dry_run: row.boolean("dry_run").unwrap_or_default(),
    }
}

fn upstream_of(row: &Row) -> UpstreamSpec {
    UpstreamSpec {
        url: row.text("url").unwrap_or_default().to_owned(),
        weight: row.count("weight").unwrap_or(1),
        backup: row.boolean("backup").unwrap_or_default(),
    }
}

fn health_of(row: &Row) -> HealthSpec {
    HealthSpec {
        path: row.text("path").unwrap_or_default().to_owned(),
        every: row.time("every").unwrap_or_default(),
        timeout: row.time("timeout").unwrap_or_default(),
        down: row.count("down").unwrap_or(1),
        up: row.count("up").unwrap_or(1),
    }
}

fn transfer_of(row: &Row) -> TransferSpec {
    let default = TransferSpec::default();
    let tls = row.table("tls");
    let file = |name: &str| tls.and_then(|tls| tls.text(name)).map(str::to_owned);
    TransferSpec {
        connect_timeout: row.time("connect_timeout").unwrap_or(default.connect_timeout),
        first_byte_timeout: row.time("first_byte_timeout").unwrap_or(default.first_byte_timeout),
        between_bytes_timeout: row.time("between_bytes_timeout").unwrap_or(default.between_bytes_timeout),
        keep_alive: row.time("keep_alive").unwrap_or(default.keep_alive),
        tries: row.count("tries").unwrap_or(default.tries),
        retry_on_5xx: row.boolean("retry_on_5xx").unwrap_or(default.retry_on_5xx),
        max_fails: row.count("max_fails").unwrap_or(default.max_fails),
        fail_time: row.time("fail_time").unwrap_or(default.fail_time),
        slow_start: row.time("slow_start").unwrap_or(default.slow_start),
        max_connections: row.count("max_connections").unwrap_or(default.max_connections),
        max_pending: row.count("max_pending").unwrap_or(default.max_pending),
        balance: row.text("balance").map(balance_of).unwrap_or_default(),
        http2: row.boolean("http2").unwrap_or(default.http2),
        send_proxy: row.count("send_proxy").unwrap_or(default.send_proxy),
        ca: file("ca"),
        client_certificate: file("cert").zip(file("key")),
        insecure: tls.and_then(|tls| tls.boolean("insecure")).unwrap_or_default(),
        host: row.text("host").map(str::to_owned),
    }
}

fn balance_of(text: &str) -> BalanceSpec {
    match text.split_once(':') {
        Some((_, cookie)) => BalanceSpec::Cookie(cookie.to_owned()),
        None if text == "client" => BalanceSpec::Client,
        None if text == "uri" => BalanceSpec::Uri,
        None => BalanceSpec::Least,
    }
}

fn rule_of(row: &Row) -> Rule {
    let backend = BackendSettings {
        upstreams: row.fields.contains_key("upstreams").then(|| row.tables("upstreams").map(upstream_of).collect()),
        health: row.table("health").map(health_of),
        host: row.text("host").map(str::to_owned),
        connect_timeout: row.time("connect_timeout"),
        first_byte_timeout: row.time("first_byte_timeout"),
        between_bytes_timeout: row.time("between_bytes_timeout"),
    };
    Rule { line: row.line, when: row.table("match").map(match_of).unwrap_or_default(), route: RouteSettings { backend, ..route_of(row) } }
}

fn match_of(row: &Row) -> Conditions {
    Conditions {
        path: row.texts("path"),
        method: row.texts("method"),
        fields: row.texts_by_name("header"),
        cookie: row.texts("cookie"),
        query: row.texts("query"),
        client: row.texts("client"),
        cookie_values: row.texts_by_name("cookie_value"),
        query_values: row.texts_by_name("query_value"),
        is_https: row.text("scheme").map(|scheme| scheme == "https"),
    }
}

/// Builds the request handling settings of an origin or a rule.
fn route_of(row: &Row) -> RouteSettings {
    let nothing = Row::default();
    let table = |name: &str| row.table(name).unwrap_or(&nothing);
    let [cache, key, stale, esi] = ["cache", "key", "stale", "esi"].map(table);
    let patterns = |name: &str| cache.table(name).map(|_| cache.texts_by_name(name));
    RouteSettings {
        cache: cache.text("mode").map(|mode| mode == "on"),
        ttl: cache.time("ttl"),
        ttl_status: cache.table("ttl_status").into_iter().flat_map(Row::times_by_status).collect(),
        browser_ttl: cache.time("browser_ttl"),
        default_ttl: cache.time("default_ttl"),
        set_cookie: cache.text("set_cookie").map(|word| match word {
            "store" => SetCookieSpec::Store,
            "strip" => SetCookieSpec::Strip,
            _ => SetCookieSpec::Pass,
        }),
        client_directives: cache.text("client_directives").map(|word| word == "honour"),
        stale_while_revalidate: stale.time("while_revalidate"),
        stale_if_error: stale.time("if_error"),
        stale_on_disconnect: stale.time("on_disconnect"),
        uncacheable_ttl: cache.time("uncacheable_ttl"),
        object_bytes: cache.size("object_bytes"),
        min_uses: cache.count("min_uses"),
        cache_authorized: cache.text("authorization").map(|word| word == "cache"),
        slices: cache.boolean("slices"),
        compress: row.boolean("compress"),
        shield: row.boolean("shield"),
        rate_limit: row.table("rate_limit").map(rate_limit_of),
        key: key_of(key),
        bypass_cookies: table("bypass").list("cookies"),
        strip_prefix: row.text("strip_prefix").map(str::to_owned),
        rewrite: row.text("rewrite").map(str::to_owned),
        redirect: row.text("redirect").map(str::to_owned),
        redirect_status: row.count("redirect_status"),
        respond: row.count("respond").or(row.text("respond_body").and(Some(200))),
        respond_body: row.text("respond_body").map(str::to_owned),
        body_bytes: table("request").size("body_bytes"),
        log: row.boolean("log"),
        ignore_vary: cache.list("ignore_vary"),
        key_client_ip: key.boolean("client_ip"),
        backend: BackendSettings::default(),
        request_headers: changed_fields(table("request")).into(),
        response_headers: changed_fields(table("response")),
        forward_cookies: key.text("other_cookies").map(|word| word == "forward"),
        drop_cookies: key.list("drop_cookies"),
        variant_query: key.list("variant_query"),
        statuses: cache.fields.get("statuses").map(|field| statuses_of(&field.value)),
        store_if: patterns("store_if"),
        store_unless: patterns("store_unless"),
        echoed_headers: cache.list("echoed_headers"),
        browser_no_store: cache.text("browsers").map(|word| word == "no-store"),
        stale_despite_s_maxage: stale.boolean("despite_s_maxage"),
        esi: esi.text("mode").map(|word| match word {
            "on" => EsiMode::On,
            "always" => EsiMode::Always,
            _ => EsiMode::Off,
        }),
        esi_timeout: esi.time("timeout"),
        esi_strict: esi.boolean("strict"),
        esi_max_includes: esi.count("max_includes"),
        lock_timeout: cache.time("lock_timeout"),
        max_variants: cache.count("max_variants"),
        access: row.table("access").map(AccessSpec::of).map(Arc::new),
        cors: row.table("cors").map(CorsSpec::of).map(Arc::new),
        security_headers: row.table("security_headers").map(security_headers_of).map(Arc::new),
    }
}

fn key_of(row: &Row) -> CacheKeySpec {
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
fn changed_fields(row: &Row) -> BTreeMap<String, String> {
    let removed = row.texts("remove").into_iter().map(|name| (name, String::new()));
    removed.chain(row.texts_by_name("set")).collect()
}
