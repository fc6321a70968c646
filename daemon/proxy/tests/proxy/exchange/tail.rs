//! `isochrone tail` at one daemon.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use isochrone_proxy::TailError;
use isochrone_proxy::front::SimpleRequest;
use isochrone_test_origin::Reply;
use serde_json::{Value, json};

use crate::rig::Client;
use crate::rig::memory::{Site, client_info};

type Tail = BoxStream<'static, Bytes>;

fn watch(site: &Site, filter: &Value) -> Tail {
    site.proxy.tail(&filter.to_string()).expect("a tail")
}

/// The events of one kind until the stream is idle.
async fn events(tail: &mut Tail, kind: &str) -> Vec<Value> {
    let mut all = Vec::<Value>::new();
    while all.last().is_none_or(|last| last["event"] != "heartbeat") {
        let lines = tail.next().await.expect("an open stream");
        assert!(lines.iter().all(|byte| matches!(byte, b' '..=b'~' | b'\n')), "{lines:?}");
        all.extend(str::from_utf8(&lines).unwrap().lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
    }
    all.retain(|event| kind.split(' ').any(|kind| event["event"] == kind));
    all
}

#[tokio::test(start_paused = true)]
async fn each_request_has_its_rule_key_decision_and_upstream() {
    let settings = "bypass.cookies = ['login']\n[[origin.rule]]\nmatch.path = '/a'\nkey.device = true";
    let site = Site::configured(settings, |request| match request.path() {
        "/a" => Reply::page("hello").header("Cache-Control", "max-age=60").after(Duration::from_millis(30)),
        _ => Reply::page("mine").header("Cache-Control", "private"),
    });
    let mut tail = watch(&site, &json!({ "headers": true }));
    site.get("/a").await;
    let fields = [httparse::Header { name: "Accept", value: b"text/html" }];
    let (host, fields) = (&b"site.example"[..], &fields[..]);
    let simple = SimpleRequest {
        is_head: false,
        target: "/a",
        host,
        accept_encoding: None,
        cookie: None,
        if_none_match: None,
        if_modified_since: None,
        fields,
    };
    assert!(site.fast_path(&simple).is_some());
    site.get("/b").await;
    site.fetch("GET", "/a", "cookie: login=1").await;
    site.fetch("TRACE", "/a", "").await;

    let seen = events(&mut tail, "request").await;
    assert_eq!(
        seen.iter().map(|event| event["decision"].as_str().unwrap()).collect::<Vec<_>>(),
        [
            "nothing was cached under this key; stored",
            "served from the cache",
            "nothing was cached under this key; not stored: the response is marked `private`",
            "the cookie `login` is in `bypass.cookies`",
            "the method is not allowed",
        ]
    );
    for event in &seen[..2] {
        assert_eq!((&event["key"], &event["client"]), (&json!(["site.example/a", "device=desktop"]), &json!("192.0.2.7")));
        assert!(event["rule_name"].as_str().unwrap().starts_with("rule 1") && event["bytes"] == 5, "{event}");
    }
    assert!(seen[0]["tries"][0]["took_ms"].as_f64().unwrap() >= 30.0, "{}", seen[0]);
    assert_eq!(seen[1]["ttl_s"], 60);
    assert_eq!(seen[1]["request_headers"], json!(["accept: text/html"]));
    assert!(seen[1]["response_headers"].to_string().contains("cache-status: isochrone; hit"));
    assert_eq!(site.reports().len(), 5, "the access log gets each request once");
}

#[tokio::test(start_paused = true)]
async fn each_watcher_gets_what_its_filter_selects() {
    let site = Site::new(|request| if request.path() == "/gone" { Reply::status("404 Not Found").body("") } else { Reply::fresh("a") });
    let cases = [
        (json!({ "hosts": ["*.Example"], "paths": ["/caf\u{e9}/*"] }), vec![200, 200]),
        (json!({ "hosts": ["other.example"] }), vec![]),
        (json!({ "statuses": ["4xx", "500"] }), vec![404]),
        (json!({ "cache": ["hit"] }), vec![200]),
        (json!({ "cache": ["miss"], "statuses": ["200"] }), vec![200]),
    ];
    let mut tails: Vec<_> = cases.iter().map(|(filter, _)| watch(&site, filter)).collect();
    for path in ["/caf%C3%A9/a/b?c", "/caf%C3%A9/a/b?c", "/gone"] {
        site.get(path).await;
    }
    for (tail, (filter, statuses)) in tails.iter_mut().zip(&cases) {
        let seen = events(tail, "request").await;
        assert_eq!(&seen.iter().map(|event| event["status"].as_u64().unwrap()).collect::<Vec<_>>(), statuses, "{filter}");
        assert!(seen.iter().all(|event| event.get("request_headers").is_none()));
    }
    for filter in [r#"{"statuses":["6xx"]}"#, r#"{"cache":["warm"]}"#, r#"{"paths":["/["]}"#, r#"{"paths":["a"]}"#, r#"{"x":1}"#, "["] {
        assert!(matches!(site.proxy.tail(filter), Err(TailError::Filter(_))), "{filter}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_secret_is_shown_in_a_url_a_key_or_a_header() {
    let settings = "key.cookies = ['cart']\nkey.headers = ['x-tenant']\nrequest.set = { x-gate = 'SECRET-set' }";
    let site = Site::configured(settings, |request| {
        Reply::fresh("a")
            .header("X-Echo", request.header("x-gate"))
            .header("Set-Cookie", "id=SECRET; Path=/")
            .header("X-Csrf-Token", "SECRET")
            .header("Content-Location", "/a?sig=SECRET")
    });
    let mut tail = watch(&site, &json!({ "headers": true }));
    let headers = "cookie: cart=SECRET; SECRET\nx-tenant: SECRET\nx-forwarded-access-token: SECRET\nreferer: http://a/?code=SECRET\n\
                   user-agent: caf\u{e9}\u{202e}";
    site.fetch("GET", "/a?z=1&token=SECRET", headers).await;
    site.fetch("GET", "/a", "authorization: Bearer SECRET").await;
    site.fetch("PURGE", "/a", "x-purge-key: SECRET\nfastly-key: SECRET").await;
    let seen = events(&mut tail, "request").await;
    let text = json!(seen).to_string();
    assert!(seen.len() == 3 && !text.contains("SECRET"), "{text}");
    for shown in ["cookies=cart=(digest ", "z=1&token=(hidden)", "x-echo: (hidden)", "; Path=/", r"user-agent: caf\\xC3\\xA9\\xE2"] {
        assert!(text.contains(shown), "{shown}: {text}");
    }
}

#[tokio::test(start_paused = true)]
async fn esi_fragments_are_shown_as_misses_and_as_hits() {
    let site = Site::configured("esi = 'always'", |request| match request.path() {
        "/" => Reply::fresh("<esi:include src=\"/menu\"/>").header("Content-Type", "text/html"),
        _ => Reply::fresh("menu").header("Content-Type", "text/plain"),
    });
    let mut tail = watch(&site, &json!({}));
    site.get("/").await;
    site.get("/").await;
    let seen = events(&mut tail, "request").await;
    assert_eq!(
        seen.iter().map(|event| json!([event["path"], event["cache"], event["fragment"]])).collect::<Value>(),
        json!([["/menu", "miss", true], ["/", "miss", false], ["/menu", "hit", true], ["/", "hit", false]])
    );
}

#[tokio::test(start_paused = true)]
async fn a_watcher_that_does_not_read_is_told_how_many_requests_it_missed() {
    let site = Site::new(|_| Reply::fresh("a"));
    let (mut tail, path) = (watch(&site, &json!({})), "/a".repeat(500));
    for _ in 0..2000 {
        site.get(&path).await;
    }
    let seen = events(&mut tail, "request dropped").await;
    let dropped = seen.last().unwrap()["count"].as_u64().expect("a count");
    assert_eq!(seen.len() as u64 - 1 + dropped, 2000);
    site.get("/").await;
    assert_eq!(events(&mut tail, "request dropped").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn watchers_are_limited_and_end_when_the_daemon_stops() {
    let site = Site::new(|_| Reply::fresh("a"));
    let mut tails: Vec<_> = (0..8).map(|_| watch(&site, &json!({}))).collect();
    assert_eq!(site.proxy.tail("").err(), Some(TailError::Busy));
    tails.clear();
    assert_eq!(site.proxy.tail_watchers(), 0);
    let tail = watch(&site, &json!({}));
    site.proxy.close_tails();
    let lines = tail.collect::<Vec<_>>().await.concat();
    assert!(String::from_utf8(lines).unwrap().contains("stopping"));
    assert_eq!(site.proxy.tail("").err(), Some(TailError::Stopping));
}

#[tokio::test(start_paused = true)]
async fn a_hit_allocates_no_more_after_a_tail_than_before_it() {
    let site = Site::new(|_| Reply::fresh("a"));
    site.get("/").await;
    let (host, client, mut head) = (&b"site.example"[..], client_info(), Vec::with_capacity(4096));
    let simple = SimpleRequest {
        is_head: false,
        target: "/",
        host,
        accept_encoding: None,
        cookie: None,
        if_none_match: None,
        if_modified_since: None,
        fields: &[],
    };
    // The least of several, because the test's own list of outcomes grows now and then.
    let mut allocations = || {
        let mut hit =
            || allocation_counter::measure(|| assert!(site.proxy.try_fast_path(&simple, &client, &mut head).is_some())).count_total;
        (0..4).map(|_| hit()).min()
    };
    let before = allocations();
    let tail = watch(&site, &json!({}));
    assert!(allocations() > before);
    drop(tail);
    assert_eq!(allocations(), before);
}
