//! Converts an `[[origin]]` table into typed settings. Each value has already been validated against the schema.

use crate::access::ClientCertificateSpec;
use crate::acme::SiteAcmeSpec;
use crate::declaration::FromRow;
use crate::origin::{BalanceSpec, CacheProfile, HealthSpec, Isolation, PurgeSpec, TransferSpec, UpstreamSpec};
use crate::route::{BackendSettings, RouteSettings};
use crate::shape::SET_SCHEME;
use crate::site::{Conditions, Rule, Site};
use crate::value::Row;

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
        route: RouteSettings::of(row),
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
    Rule {
        line: row.line,
        when: row.table("match").map(match_of).unwrap_or_default(),
        route: RouteSettings { backend, ..RouteSettings::of(row) },
    }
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
