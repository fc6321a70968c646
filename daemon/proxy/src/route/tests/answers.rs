//! How a route changes an origin's responses.

use std::time::Duration;

use http::{Response, Version, response};
use isochrone_config::{CacheProfile, OriginSpec, RouteSpec};

use super::*;

fn answered(status: u16, lines: &[(&'static str, &str)]) -> response::Parts {
    let mut parts = Response::builder().status(status).body(()).expect("an answer").into_parts().0;
    parts.headers = fields(lines);
    parts
}

fn plain() -> RoutedRequest {
    get(&table(&[shop(RouteSpec::default(), Vec::new())]), "/a?x=2&b=1", &[])
}

#[test]
fn a_response_is_adapted_to_the_public_site() {
    let mut answer = answered(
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
    plain().receive(&mut answer);
    let expected = [("location", "/login"), ("set-cookie", "a=1"), ("set-cookie", "b=2; Path=/"), ("via", "1.1 edge-1")];
    assert_eq!(answer.headers, fields(&expected));
}

#[test]
fn a_redirect_to_the_same_key_is_private() {
    let errand = plain();
    let is_private = |location: &str| {
        let mut answer = answered(301, &[("location", location), ("cache-control", "max-age=60"), ("cdn-cache-control", "max-age=60")]);
        errand.receive(&mut answer);
        let has_private = answer.headers.get_all("cache-control").iter().any(|value| value == "private");
        assert_eq!(answer.headers.contains_key("cdn-cache-control"), !has_private, "{location}");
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
    let mut answer = answered(101, &[("connection", "upgrade"), ("upgrade", "websocket"), ("sec-websocket-accept", "x")]);
    plain().receive(&mut answer);
    assert_eq!(
        (&answer.headers["upgrade"], &answer.headers["connection"]),
        (&HeaderValue::from_static("websocket"), &HeaderValue::from_static("Upgrade"))
    );
    assert_eq!(answer.headers["sec-websocket-accept"], "x");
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
        let mut answer = answered(200, &lines);
        get(&table, "/", &[]).finish(&mut answer);
        answer.headers
    };
    let expected = [("cdn-cache-control", "max-age=9"), ("etag", "\"x\""), ("x-frame-options", "DENY")];
    assert_eq!(finished(CacheProfile::Safe), fields(&expected));
    assert!(finished(CacheProfile::Rfc9111).contains_key("cache-groups"));
}

#[test]
fn browsers_get_a_lifetime_of_their_own() {
    let route = RouteSpec { browser_ttl: Some(Duration::from_secs(60)), ..RouteSpec::default() };
    let errand = get(&table(&[shop(route, Vec::new())]), "/", &[]);
    let told = |status, lines: &[(&'static str, &str)]| {
        let mut answer = answered(status, lines);
        errand.finish(&mut answer);
        answer.headers.get("cache-control").map(|value| value.to_str().expect("text").to_owned())
    };
    assert_eq!(told(200, &[("cache-control", "s-maxage=9"), ("expires", "0")]).as_deref(), Some("max-age=60"));
    assert_eq!(told(200, &[("age", "1000")]).as_deref(), Some("max-age=1060"), "browsers count the age");
    assert_eq!(told(304, &[]).as_deref(), Some("max-age=60"));
    assert_eq!(told(404, &[]), None);
    for kept in ["private, max-age=5", "No-Store", "max-age=5, no-cache=\"x\""] {
        assert_eq!(told(200, &[("cache-control", kept)]).as_deref(), Some(kept));
    }
}

#[test]
fn via_names_the_protocol_of_the_upstream_response() {
    let mut answer = answered(200, &[("via", "1.1 app")]);
    answer.version = Version::HTTP_2;
    plain().receive(&mut answer);
    assert_eq!(answer.headers, fields(&[("via", "1.1 app"), ("via", "2 edge-1")]));
}
