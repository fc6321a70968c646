//! Routes client requests through complete tables.

mod allocations;
mod any_input;
mod config_errors;
mod direct_responses;
mod purge_spellings;
mod responses;
mod routing;
mod unkeyed_input;

use std::net::IpAddr;
use std::sync::Arc;

use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Version};
use http_body_util::BodyExt;
use isochrone_config::{OriginSpec, RouteSpec, RuleMatch, RuleSpec, UpstreamSpec};

use super::{DirectResponse, Prepared, RoutedRequest, Table, TableSettings};
use crate::client_info::{ClientInfo, NoInterim};

const CLIENT: &str = "203.0.113.7";
const BALANCER: &str = "10.0.0.1";

/// An origin for `shop.example`.
pub(super) fn shop(route: RouteSpec, rules: Vec<RuleSpec>) -> OriginSpec {
    OriginSpec {
        name: "shop".to_owned(),
        hosts: texts(&["shop.example", "www.shop.example"]),
        upstreams: vec![UpstreamSpec { url: "http://app.internal:3000".to_owned(), weight: 1, backup: false }],
        route,
        rules,
        ..OriginSpec::default()
    }
}

fn texts(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

fn rule(when: RuleMatch, route: RouteSpec) -> RuleSpec {
    RuleSpec { line: None, when, route }
}

fn on_path(path: &str) -> RuleMatch {
    RuleMatch { path: vec![path.to_owned()], ..RuleMatch::default() }
}

pub(super) fn table(origins: &[OriginSpec]) -> Table {
    let trusted = vec!["10.0.0.0/8".parse().expect("a range")];
    Table::new(&origins.iter().collect(), TableSettings { trusted, own_name: "edge-1".to_owned(), ..TableSettings::default() })
        .expect("a valid table")
}

fn client_info(client: &str) -> ClientInfo {
    let client: IpAddr = client.parse().expect("an address");
    ClientInfo {
        peer: (client, 4711).into(),
        client,
        is_tls: false,
        server_name: None,
        version: Version::HTTP_11,
        interim: Arc::new(NoInterim),
    }
}

/// A request without a body. `Host` is `shop.example` unless the headers or the target name another host.
fn head(method: &str, target: &str, lines: &[(&str, &str)]) -> Parts {
    let mut request = Request::builder().method(method).uri(target);
    if target.starts_with(['/', '*']) && !lines.iter().any(|(name, _)| *name == "host") {
        request = request.header("host", "shop.example");
    }
    for (name, value) in lines.iter().filter(|(name, _)| !name.is_empty()) {
        request = request.header(*name, value.as_bytes());
    }
    request.body(()).expect("a request").into_parts().0
}

pub(super) fn get(table: &Table, target: &str, lines: &[(&str, &str)]) -> RoutedRequest {
    routed(table.prepare(head("GET", target, lines), &client_info(CLIENT)))
}

fn routed(prepared: Prepared) -> RoutedRequest {
    match prepared {
        Prepared::Errand(request) => *request,
        Prepared::Answer(direct) => panic!("direct response: {} {:?}", direct.reason, direct.response.headers()),
    }
}

fn direct(prepared: Prepared) -> DirectResponse {
    match prepared {
        Prepared::Errand(request) => panic!("routed to the origin: {:?}", request.head),
        Prepared::Answer(direct) => *direct,
    }
}

/// The status and reason of a direct response.
fn refusal(table: &Table, method: &str, target: &str, lines: &[(&str, &str)]) -> (u16, &'static str) {
    let direct = direct(table.prepare(head(method, target, lines), &client_info(CLIENT)));
    (direct.response.status().as_u16(), direct.reason)
}

fn header_map(lines: &[(&'static str, &str)]) -> HeaderMap {
    lines.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_bytes(value.as_bytes()).expect("a value"))).collect()
}

async fn body_of(direct: DirectResponse) -> String {
    let bytes = direct.response.into_body().collect().await.expect("a body of this daemon").to_bytes();
    String::from_utf8(bytes.to_vec()).expect("text")
}
