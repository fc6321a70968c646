//! How a route changes an origin's responses.

use std::time::Duration;

use http::{Response, Version, response};
use isochrone_config::{CacheProfile, OriginSpec, RouteSpec};

use super::*;

fn response_parts(status: u16, lines: &[(&'static str, &str)]) -> response::Parts {
    let mut parts = Response::builder().status(status).body(()).expect("a response").into_parts().0;
    parts.headers = header_map(lines);
    parts
}

fn plain() -> RoutedRequest {
    get(&table(&[shop(RouteSpec::default(), Vec::new())]), "/a?x=2&b=1", &[])
}

#[test]
fn a_response_is_adapted_to_the_public_site() {
    let mut response = response_parts(
        302,
        &[
            ("connection", "close, x-hop"),
            ("x-hop", "1"),
            ("keep-alive", "timeout=5"),
            ("location", "http://app.internal:3000/login"),
            ("set-cookie", "a=1; Domain=app.internal"),
            ("set-cookie", "b=2; Path=/"),
        ],
    );
    plain().receive(&mut response);
    let expected = [("location", "/login"), ("set-cookie", "a=1"), ("set-cookie", "b=2; Path=/"), ("via", "1.1 edge-1")];
    assert_eq!(response.headers, header_map(&expected));
}

#[test]
fn a_redirect_to_the_same_key_is_private() {
    let request = plain();
    let is_private = |location: &str| {
        let mut response =
            response_parts(301, &[("location", location), ("cache-control", "max-age=60"), ("cdn-cache-control", "max-age=60")]);
        request.receive(&mut response);
        let has_private = response.headers.get_all("cache-control").iter().any(|value| value == "private");
        assert_eq!(response.headers.contains_key("cdn-cache-control"), !has_private, "{location}");
        has_private
    };
    for location in ["https://shop.example/a?x=2&b=1", "/a?b=1&x=2", "/%61?x=2&b=1", "//shop.example/a?b=1&x=2#top"] {
        assert!(is_private(location), "{location}");
    }
    for location in
        ["/a?x=2", "/b?x=2&b=1", "https://www.shop.example/a?x=2&b=1", "https://elsewhere.example/a?x=2&b=1", "http://[broken/a?b=1&x=2"]
    {
        assert!(!is_private(location), "{location}");
    }
}

#[test]
fn a_101_keeps_its_upgrade_headers() {
    let mut response = response_parts(101, &[("connection", "upgrade"), ("upgrade", "websocket"), ("sec-websocket-accept", "x")]);
    plain().receive(&mut response);
    assert_eq!(
        (&response.headers["upgrade"], &response.headers["connection"]),
        (&HeaderValue::from_static("websocket"), &HeaderValue::from_static("Upgrade"))
    );
    assert_eq!(response.headers["sec-websocket-accept"], "x");
}

#[test]
fn clients_get_the_routes_headers_and_no_tags() {
    let route = RouteSpec {
        response_fields: [("x-frame-options".to_owned(), "DENY".to_owned()), ("server".to_owned(), String::new())].into(),
        ..RouteSpec::default()
    };
    let lines = [
        ("surrogate-key", "a b"),
        ("xkey", "a"),
        ("cache-tags", "a,b"),
        ("x-magento-tags", "cat_1"),
        ("typo3-pid", "12"),
        ("surrogate-control", "max-age=9"),
        ("x-accel-expires", "9"),
        ("cache-groups", "\"a\""),
        ("cdn-cache-control", "max-age=9"),
        ("server", "app/1.0"),
        ("etag", "\"x\""),
    ];
    let finished = |profile| {
        let table = table(&[OriginSpec { profile, ..shop(route.clone(), Vec::new()) }]);
        let mut response = response_parts(200, &lines);
        get(&table, "/", &[]).finish(&mut response);
        response.headers
    };
    let expected = [("cdn-cache-control", "max-age=9"), ("etag", "\"x\""), ("x-frame-options", "DENY")];
    assert_eq!(finished(CacheProfile::Safe), header_map(&expected));
    assert!(finished(CacheProfile::Rfc9111).contains_key("cache-groups"));
}

#[test]
fn a_routes_header_can_have_text_beyond_ascii() {
    let route = RouteSpec { response_fields: [("x-branch".to_owned(), "Köln".to_owned())].into(), ..RouteSpec::default() };
    let mut response = response_parts(200, &[]);
    get(&table(&[shop(route, Vec::new())]), "/", &[]).finish(&mut response);
    assert_eq!(response.headers, header_map(&[("x-branch", "Köln")]));
}

#[test]
fn browsers_get_a_lifetime_of_their_own() {
    let route = RouteSpec { browser_ttl: Some(Duration::from_secs(60)), ..RouteSpec::default() };
    let request = get(&table(&[shop(route, Vec::new())]), "/", &[]);
    let cache_control = |status, lines: &[(&'static str, &str)]| {
        let mut response = response_parts(status, lines);
        request.finish(&mut response);
        response.headers.get("cache-control").map(|value| value.to_str().expect("text").to_owned())
    };
    assert_eq!(cache_control(200, &[("cache-control", "s-maxage=9"), ("expires", "0")]).as_deref(), Some("max-age=60"));
    assert_eq!(cache_control(200, &[("age", "1000")]).as_deref(), Some("max-age=1060"), "browsers count the age");
    assert_eq!(cache_control(304, &[]).as_deref(), Some("max-age=60"));
    assert_eq!(cache_control(404, &[]), None);
    for kept in ["private, max-age=5", "No-Store", "max-age=5, no-cache=\"x\""] {
        assert_eq!(cache_control(200, &[("cache-control", kept)]).as_deref(), Some(kept));
    }
}

#[test]
fn via_names_the_protocol_of_the_upstream_response() {
    let mut response = response_parts(200, &[("via", "1.1 app")]);
    response.version = Version::HTTP_2;
    plain().receive(&mut response);
    assert_eq!(response.headers, header_map(&[("via", "1.1 app"), ("via", "2 edge-1")]));
}
