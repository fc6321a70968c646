//! The pre-rendered response of a fresh hit equals the one that the asynchronous phases build.

use std::time::Duration;

use isochrone_config::RouteSpec;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use tokio::time::sleep;

use crate::rig::memory::{Site, in_virtual_time};
use crate::rig::{Client, ClientResponse, respond};

const RESPONSE_HEADERS: [&str; 10] = [
    "ETag: \"1\"",
    "last-modified: Wed, 31 Dec 2025 00:00:00 GMT",
    "Content-Type: text/html",
    "content-language: de",
    "vary: x-tone",
    "Vary: Accept-Encoding",
    "expires: Fri, 02 Jan 2026 00:00:00 GMT",
    "Cache-Tag: news",
    "surrogate-key: news",
    "X-Own: 7",
];
const CONDITIONS: [&str; 6] = [
    "",
    "if-none-match: \"1\"",
    "if-none-match: W/\"1-gzip\"",
    "if-none-match: \"2\"",
    "if-modified-since: Wed, 31 Dec 2025 00:00:00 GMT",
    "cookie: theme=dark",
];
/// A directive that changes nothing for a fresh entry, but keeps the request off the pre-rendered path.
const SLOW_PATH: &str = "cache-control: stale-if-error=0";

fn routes() -> Vec<RouteSpec> {
    let browser_ttl = RouteSpec { browser_ttl: Some(Duration::from_mins(5)), ..RouteSpec::default() };
    let mut headers = RouteSpec::default();
    headers.response_fields.extend([("x-own".to_owned(), "8".to_owned()), ("x-frame-options".to_owned(), "DENY".to_owned())]);
    headers.response_fields.insert("x-cache".to_owned(), "{cache_status} for {client_ip} at {uri}".to_owned());
    vec![RouteSpec::default(), RouteSpec { compress: Some(false), ..RouteSpec::default() }, browser_ttl, headers]
}

fn comparable(got: ClientResponse) -> (u16, Vec<String>, Vec<u8>) {
    let mut headers: Vec<_> = got.headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
    headers.sort();
    (got.status.as_u16(), headers, got.whole().body.to_vec())
}

proptest! {
    #[test]
    fn both_paths_give_the_same_response(
        route in select(routes()),
        status in select(vec![200, 200, 200, 204, 301, 404]),
        cache_control in select(vec!["max-age=60", "s-maxage=60, max-age=0", "max-age=60, no-transform", "public, max-age=60, immutable"]),
        headers in subsequence(RESPONSE_HEADERS.to_vec(), 0..=RESPONSE_HEADERS.len()),
        length in select(vec![0, 300, 3000]),
        method in select(vec!["GET", "HEAD"]),
        encoding in select(vec!["", "accept-encoding: gzip", "accept-encoding: br;q=0, identity"]),
        condition in select(CONDITIONS.to_vec()),
    ) {
        let (fast, slow) = in_virtual_time(1, async {
            let headers = format!("cache-control: {cache_control}\n{}", headers.join("\n"));
            let body = "a".repeat(if status == 204 { 0 } else { length });
            let site = Site::with(move |_| respond(status, &headers, &body), |spec| spec.route = route.clone());
            // The first request stores the entry and the second has it compressed.
            for _ in 0..2 {
                site.fetch("GET", "/", encoding).await;
                sleep(Duration::from_secs(2)).await;
            }
            let request = format!("{encoding}\n{condition}");
            (site.fetch(method, "/", &request).await, site.fetch(method, "/", &format!("{request}\n{SLOW_PATH}")).await)
        });
        prop_assert!(fast.cache_status().contains("; hit"), "{}", fast.cache_status());
        prop_assert_eq!(comparable(fast), comparable(slow));
    }
}
