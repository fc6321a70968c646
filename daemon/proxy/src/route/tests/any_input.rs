//! Any input from clients, origins or configuration files gives a well-defined result.

use http::{Method, Response, Version};
use isochrone_config::{CacheKeySpec, QueryKeySpec, RouteSpec, RuleMatch};
use proptest::prelude::*;

use super::*;

const NAMES: [&str; 18] = [
    "host",
    "connection",
    "upgrade",
    "te",
    "via",
    "cdn-loop",
    "cookie",
    "accept",
    "accept-encoding",
    "accept-language",
    "user-agent",
    "max-forwards",
    "forwarded",
    "x-forwarded-for",
    "x-forwarded-proto",
    "x-forwarded-host",
    "x-host",
    "x_host",
];

/// An origin that uses every setting that looks at requests.
fn busy() -> OriginSpec {
    let key = CacheKeySpec {
        scheme: Some(true),
        query: Some(QueryKeySpec::Drop(texts(&["@marketing"]))),
        cookies: Some(texts(&["a*"])),
        fields: Some(texts(&["x-host", "te"])),
        device: Some(true),
        languages: Some(texts(&["en", "fr"])),
        ..CacheKeySpec::default()
    };
    let route = RouteSpec {
        key,
        bypass_cookies: Some(texts(&["s*"])),
        rewrite: Some("/new{path}?p={path}&{query}".to_owned()),
        ..RouteSpec::default()
    };
    let moved = RouteSpec { redirect: Some("https://{host}{path}".to_owned()), ..RouteSpec::default() };
    let stripped = RouteSpec { strip_prefix: Some("/b".to_owned()), ..RouteSpec::default() };
    OriginSpec { hosts: texts(&["*"]), ..shop(route, vec![rule(on_path("/a/*"), moved), rule(on_path("/b*"), stripped)]) }
}

fn value() -> impl Strategy<Value = Vec<u8>> {
    let meaningful = prop::sample::select(vec![
        "upgrade",
        "trailers",
        "h2c, x",
        "for=1.2.3.4;proto=https",
        "10.0.0.2",
        "[::1]:1",
        "a=1; s",
        "fr;q=0.5",
        "0",
        "shop.example:1",
    ]);
    prop_oneof![prop::collection::vec(any::<u8>(), 0..12), meaningful.prop_map(|text| text.as_bytes().to_vec())]
}

fn lines() -> impl Strategy<Value = HeaderMap> {
    let line = (prop::sample::select(NAMES.to_vec()), value());
    prop::collection::vec(line, 0..10).prop_map(|lines| {
        let readable =
            lines.into_iter().filter_map(|(name, value)| Some((HeaderName::from_static(name), HeaderValue::from_bytes(&value).ok()?)));
        readable.fold(HeaderMap::new(), |mut headers, (name, value)| {
            headers.append(name, value);
            headers
        })
    })
}

proptest! {
    #[test]
    fn every_request_is_routed_or_gets_a_direct_response(
        target in "(http://[a-z.:0-9\\[\\]]{0,8})?/?([ab/.%;?&=\\\\é]|%2[ef5F]|%5c){0,12}",
        headers in lines(),
        response_headers in lines(),
        location in "(https?:)?/{0,3}[a-z.]{0,12}(:[0-9]{0,6})?[/?#a-z]{0,6}",
        method in prop::sample::select(vec![Method::GET, Method::POST, Method::OPTIONS]),
        version in prop::sample::select(vec![Version::HTTP_10, Version::HTTP_11, Version::HTTP_2]),
        client in prop::sample::select(vec![CLIENT, BALANCER]),
    ) {
        let Ok(target) = target.parse::<http::Uri>() else { return Ok(()) };
        let table = table(&[busy()]);
        let (mut head, ()) = Request::new(()).into_parts();
        (head.uri, head.headers, head.method, head.version) = (target, headers, method, version);
        drop(table.purge_request(&head, &client_info(client)));
        drop(table.trace(&head, &client_info(client)));
        if let Prepared::Errand(request) = table.prepare(head, &client_info(client)) {
            prop_assert!(request.head.uri.path().starts_with(['/', '*']) && request.target.authority().is_some());
            prop_assert_eq!(request.head.headers.get_all("host").iter().count(), 1);
            let (mut response, ()) = Response::builder().status(302).header("location", &location).header("set-cookie", &location).body(()).expect("a response").into_parts();
            response.headers.extend(response_headers);
            request.receive(&mut response);
            request.finish(&mut response);
        }
    }

    #[test]
    fn every_setting_is_accepted_or_reported(text in "(re:)?([*a/{}\\[\\]?\\\\.:@,é-]|host|path|query|https://|10\\.0\\.0\\.0/8){0,8}") {
        let key = CacheKeySpec { query: Some(QueryKeySpec::Only(vec![text.clone()])), cookies: Some(vec![text.clone()]), fields: Some(vec![text.clone()]), languages: Some(vec![text.clone()]), ..CacheKeySpec::default() };
        let route = RouteSpec {
            key,
            strip_prefix: Some(text.clone()),
            rewrite: Some(text.clone()),
            redirect: Some(text.clone()),
            request_fields: [(text.clone(), text.clone())].into(),
            ..RouteSpec::default()
        };
        let when = RuleMatch { path: vec![text.clone()], method: vec![text.clone()], cookie: vec![text.clone()], query: vec![text.clone()], client: vec![text.clone()], fields: [(text.clone(), text.clone())].into() };
        let mut origin = shop(RouteSpec::default(), vec![rule(when, route), rule(on_path(&text), RouteSpec { redirect: Some(text.clone()), ..RouteSpec::default() })]);
        origin.hosts.push(text.clone());
        origin.transfer.host = Some(text.clone());
        origin.upstreams[0].url = text;
        if let Ok(table) = Table::new(&[origin].iter().collect(), TableSettings::default()) {
            drop(table.trace(&head("GET", "/a/a?a", &[]), &client_info(CLIENT)));
        }
    }
}
