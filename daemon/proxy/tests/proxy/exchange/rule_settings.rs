//! Conditions on values and the scheme, fixed responses, the limit on request bodies, `cache.ignore_vary` and `log`.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use isochrone_proxy::account::{AccessLog, LogFormat, LogOptions, LogSink, Samples};
use isochrone_test_origin::Reply;
use tokio::time::sleep;

use super::access_rules::{LOGIN, SIGNED_IN, rule, site};
use crate::rig::memory::Site;
use crate::rig::{Client, request, respond};

fn when(condition: &str, settings: &str) -> String {
    format!("\n[[origin.rule]]\nmatch.{condition}\n{settings}\n")
}

#[tokio::test(start_paused = true)]
async fn rules_match_values_as_applications_read_them_and_the_scheme() {
    let rules = [
        when("query_value.q = 'a b'", "respond = 201"),
        when("cookie_value.plan = 'pro*'", "respond = 202"),
        when("scheme = 'https'", "respond = 203"),
    ];
    let site = site(&rules.concat());
    assert_eq!(site.proxy.table().warnings(), []);
    for (target, headers, status) in [
        ("/?q=a+b", "", 201),
        ("/?x&%71=%61%20b", "", 201),
        ("/?q=c&q=a+b", "", 201),
        ("/?q=a%2Bb", "", 200),
        ("/?qq=a+b", "", 200),
        ("/", "cookie: myplan=pro; plan=free", 200),
        ("/", "cookie: a=1\ncookie: plan=\"%70ro=2\"", 202),
    ] {
        assert_eq!(site.fetch("GET", target, headers).await.status, status, "{target} {headers}");
    }
    assert_eq!(site.get_https("/", "").await.status, 203);
}

#[tokio::test(start_paused = true)]
async fn i8_a_repeated_parameter_gets_no_exception_from_access() {
    let site = site(&format!("{LOGIN}{}", when("query_value.action = 'view'", "access = 'off'")));
    assert_eq!(site.get("/?action=view").await.status, 200);
    assert_eq!(site.get("/?action=view&action=delete").await.status, 401);
    assert_eq!(site.get("/?action=delete&action=view").await.status, 401);
    site.configure(&(when("query_value.action = 'edit'", LOGIN) + &when("query_value.action = 'delete'", "respond = 403")));
    assert_eq!(site.get("/?action=view&action=delete").await.status, 403);
    assert_eq!(site.fetch("GET", "/?action=edit&action=delete", SIGNED_IN).await.status, 400);
}

#[tokio::test(start_paused = true)]
async fn i8_a_fixed_body_is_for_admitted_clients_only() {
    let rules = [
        rule("/robots.txt", &["access = 'off'", r#"respond_body = "User-agent: *\nDisallow: /{path}\n""#]),
        rule(
            "/keys",
            &[r#"respond_body = '{"a":1}'"#, "response.set = { Content-Type = 'application/json', Cache-Control = 'max-age=60' }"],
        ),
        rule("/old", &["respond = 404", "respond_body = 'gone'"]),
    ];
    let site = site(&format!("{LOGIN}{}", rules.concat()));
    let robots = site.get("/robots.txt").await;
    assert_eq!(robots.text(), "User-agent: *\nDisallow: /{path}\n");
    assert_eq!(robots.header("content-type"), "text/plain; charset=utf-8");
    assert_eq!(site.get("/old").await.text(), "gone");
    assert_eq!(site.origin_requests(), 0);
    let keys = site.fetch("GET", "/keys", SIGNED_IN).await;
    assert_eq!([&keys.text(), keys.header("content-type")], [r#"{"a":1}"#, "application/json"]);
    assert!(keys.header("cache-control").starts_with("private"));
    assert_eq!(site.get("/keys").await.status, 401);
}

#[tokio::test(start_paused = true)]
async fn a_body_over_the_limit_gets_413_and_never_reaches_the_origin_whole() {
    let settings = format!("request.body_bytes = '1KiB'\nmax_fails = 1{}", rule("/upload", &["request.body_bytes = '0B'"]));
    let site = Site::configured(&settings, |request| Reply::page(request.body.len().to_string()));
    for (path, length, status) in [("/", 1024, 200), ("/", 1025, 413), ("/", 90_000, 413), ("/upload", 90_000, 200)] {
        for headers in [String::new(), format!("content-length: {length}")] {
            let frames = [1000, length - 1000].map(|bytes| Ok(Frame::data(Bytes::from(vec![b'a'; bytes]))));
            let upload = request("POST", path, &headers).map(|_| StreamBody::new(futures_util::stream::iter(frames)).boxed_unsync());
            let response = site.send(upload).await;
            assert_eq!(response.status, status, "{path} {length} {headers}");
            assert!(response.text().contains(&if status == 200 { length.to_string() } else { "larger than 1KiB".to_owned() }));
        }
    }
    assert_eq!(site.origin_requests(), 4);
    assert!(site.proxy.upstream_health()["site"][0].is_up);
}

#[tokio::test(start_paused = true)]
async fn an_ignored_vary_header_selects_no_variant_even_after_a_304() {
    let site = Site::configured("cache.ignore_vary = 'User-Agent'", |request| {
        let status = if request.find_header("if-none-match").is_some() { 304 } else { 200 };
        respond(status, "cache-control: max-age=60\netag: \"1\"\nvary: User-Agent, X-Tone", "")
    });
    for round in 1..=2 {
        site.fetch("GET", "/", "user-agent: one").await;
        assert_eq!(site.fetch("GET", "/", "user-agent: other").await.header("vary"), "User-Agent, X-Tone");
        site.fetch("GET", "/", "x-tone: dark").await;
        assert_eq!(site.origin_requests(), 2 * round);
        sleep(Duration::from_secs(61)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_rule_keeps_its_hits_and_misses_out_of_the_access_log() {
    let site = site(&rule("/health", &["log = false"]));
    for path in ["/health", "/health", "/page"] {
        site.get(path).await;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    let samples = Samples { hit: 1.0, error: 1.0, other: 1.0 };
    let log = AccessLog::start(LogOptions {
        format: LogFormat::Combined,
        sink: LogSink::File(file.path().into()),
        samples,
        region: String::new(),
    })
    .unwrap();
    assert_eq!(site.reports().len(), 3);
    site.reports().iter().for_each(|outcome| log.log(outcome));
    drop(log);
    let text = std::fs::read_to_string(file.path()).unwrap();
    assert!(text.lines().count() == 1 && text.contains("/page"), "{text}");
}
