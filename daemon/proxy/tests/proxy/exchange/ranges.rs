//! Ranges of small and large files: correct bytes, few upstream requests, and never a mix of versions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use http_body_util::BodyExt;
use isochrone_test_origin::{OriginRequest, Reply};
use tokio::time::sleep;

use crate::rig::memory::Site;
use crate::rig::{Client, head, request, respond};

const MIB: u64 = 1 << 20;

/// The bytes of a file. Each group of eight encodes its offset and the file's version.
fn bytes(version: u8, range: std::ops::Range<u64>) -> Vec<u8> {
    range.map(|place| ((place / 8) >> ((place % 8) * 8)) as u8 ^ version).collect()
}

/// The requested range in a file of `length` bytes.
fn requested_range(seen: &OriginRequest, length: u64) -> Option<std::ops::Range<u64>> {
    let (first, last) = seen.find_header("range")?.strip_prefix("bytes=")?.split_once('-')?;
    Some(match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first), last) => first..last.map_or(length, |last| length.min(last + 1)),
        (Err(_), suffix) => length.saturating_sub(suffix.unwrap())..length,
    })
}

/// A file server's response, in chunks with a short delay each.
fn file(seen: &OriginRequest, version: u8, length: u64) -> Reply {
    let headers = format!("etag: \"{version}\"\naccept-ranges: bytes\ncache-control: max-age=60");
    if seen.find_header("if-none-match") == Some(&format!("\"{version}\"")) {
        return head(304, &headers);
    }
    let range = requested_range(seen, length);
    let (status, sent) = range.map_or((200, 0..length), |range| (206, range));
    let placed = if status == 206 { format!("content-range: bytes {}-{}/{length}\n", sent.start, sent.end - 1) } else { String::new() };
    let script = head(status, &format!("content-length: {}\n{placed}{headers}", sent.end - sent.start));
    let starts = (sent.start..sent.end).step_by(256 << 10);
    starts.fold(script, |script, start| {
        script.pause(Duration::from_micros(100)).then(bytes(version, start..(start + (256 << 10)).min(sent.end)))
    })
}

#[tokio::test(start_paused = true)]
async fn ranges_are_served_from_the_stored_response() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60", "hello world"));
    for _ in 0..2 {
        for (range, part, text) in [("0-4", "bytes 0-4/11", "hello"), ("6-", "bytes 6-10/11", "world"), ("-3", "bytes 8-10/11", "rld")] {
            let got = site.fetch("GET", "/", &format!("range: bytes={range}")).await;
            assert_eq!((got.status.as_u16(), got.header("content-range"), got.text().as_str()), (206, part, text));
        }
        assert_eq!(site.fetch("GET", "/", "range: bytes=11-").await.status.as_u16(), 416);
    }
    assert_eq!(site.get("/").await.text(), "hello world");
    assert_eq!(site.origin_requests(), 1);
}

/// A known bug in other caches: clients that only send ranges never fill the cache.
#[tokio::test(start_paused = true)]
async fn ranges_alone_fill_the_cache() {
    let length = 5 * MIB;
    let site = Site::new(move |seen| file(seen, 1, length));
    for part in 0..20 {
        let start = (part * 7 % 20) * length / 20;
        let got = site.fetch("GET", "/", &format!("range: bytes={start}-{}", start + 999)).await;
        assert_eq!(got.whole().body, bytes(1, start..start + 1000));
    }
    let sent: u64 =
        site.origin.requests().iter().map(|seen| requested_range(seen, length).map_or(length, |range| range.end - range.start)).sum();
    assert!(sent <= length + MIB, "{sent}");
}

/// A known bug in other caches: a 206 is stored and served as the whole file.
#[tokio::test(start_paused = true)]
async fn a_partial_response_is_never_served_as_the_whole_file() {
    for length in [3 * MIB, 9 * MIB] {
        let site = Site::new(move |seen| file(seen, 1, length));
        let start = 2 * MIB + 5;
        assert_eq!(site.fetch("GET", "/", &format!("range: bytes={start}-{}", start + 9)).await.whole().body, bytes(1, start..start + 10));
        let got = site.get("/").await;
        assert_eq!((got.status.as_u16(), got.header("content-length")), (200, length.to_string().as_str()));
        assert!(got.whole().body == bytes(1, 0..length));
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_file_is_read_once_and_kept_in_slices() {
    let length = 9 * MIB + 17;
    let site = Site::new(move |seen| file(seen, 1, length));
    let got = site.get("/").await;
    assert_eq!(got.cache_status(), "isochrone; fwd=uri-miss; stored");
    assert!(got.whole().body == bytes(1, 0..length));
    assert_eq!(site.origin_requests(), 1);
    let got = site.fetch("GET", "/", &format!("range: bytes={}-{}", MIB - 5, 5 * MIB + 5)).await;
    assert_eq!(got.cache_status(), "isochrone; hit; ttl=60");
    assert!(got.whole().body == bytes(1, MIB - 5..5 * MIB + 6));
    assert_eq!(site.origin_requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_range_of_a_large_file_touches_its_slices_alone() {
    let length = 100 * MIB;
    let site = Site::new(move |seen| file(seen, 1, length));
    let start = 50 * MIB + MIB / 2;
    let readers = join_all((0..10).map(|_| site.fetch("GET", "/", "range: bytes=52953088-54001663"))).await;
    assert!(readers.into_iter().all(|got| got.whole().body == bytes(1, start..start + MIB)));
    let requests: Vec<_> = site.origin.requests().iter().map(|seen| seen.find_header("range").unwrap().to_owned()).collect();
    assert_eq!(requests, ["bytes=52428800-54525951"], "one request for the two slices");
}

/// A known bug in other caches: the background refresh of a slice fetches the whole file.
#[tokio::test(start_paused = true)]
async fn a_stale_file_is_refreshed_by_slices_too() {
    let length = 20 * MIB;
    let site = Site::new(move |seen| file(seen, 1, length));
    let range = "range: bytes=5242880-5242889";
    site.fetch("GET", "/", range).await;
    sleep(Duration::from_secs(61)).await;
    site.origin.change(move |seen| file(seen, 2, length));
    assert_eq!(site.fetch("GET", "/", range).await.whole().body, bytes(2, 5 * MIB..5 * MIB + 10));
    assert!(site.origin.requests().iter().all(|seen| requested_range(seen, length).is_some_and(|range| range.end - range.start <= MIB)));
}

#[tokio::test(start_paused = true)]
async fn a_file_that_changes_while_it_is_read_is_never_mixed() {
    let length = 12 * MIB;
    let version = Arc::new(AtomicU64::new(1));
    let site = Site::new({
        let version = version.clone();
        move |seen| file(seen, version.load(Ordering::Relaxed) as u8, length)
    });
    site.fetch("GET", "/", "range: bytes=3145728-3145800").await;
    let mut reading = site.open(request("GET", "/", "range: bytes=3145728-")).await.into_body();
    let first = reading.frame().await.unwrap().unwrap().into_data().unwrap();
    assert!(bytes(1, 3 * MIB..4 * MIB).starts_with(&first));
    sleep(Duration::from_secs(1)).await;
    version.store(2, Ordering::Relaxed);
    assert!(reading.collect().await.is_err());
    let again = site.get("/").await;
    assert!(again.whole().body == bytes(2, 0..length));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_seeks_leaves_the_rest_of_the_file_at_the_origin() {
    let length = 30 * MIB;
    let site = Site::new(move |seen| file(seen, 1, length));
    let got = site.fetch("GET", "/", "range: bytes=-10").await;
    assert_eq!(got.whole().body, bytes(1, length - 10..length));
    sleep(Duration::from_secs(1)).await;
    assert!(site.proxy.report().large_bytes < 10 * MIB);
}

#[tokio::test(start_paused = true)]
async fn private_files_are_sent_in_ranges_too() {
    let site = Site::new(|seen| match seen.find_header("range") {
        Some("bytes=0-4") => respond(206, "cache-control: private\ncontent-range: bytes 0-4/11", "hello"),
        _ => respond(200, "cache-control: private", "hello world"),
    });
    for _ in 0..2 {
        let got = site.fetch("GET", "/", "range: bytes=0-4").await;
        assert_eq!((got.status.as_u16(), got.text().as_str()), (206, "hello"));
    }
}

#[tokio::test(start_paused = true)]
async fn i4_a_download_goes_on_at_a_server_that_has_another_etag_and_sends_chunks() {
    const FILE_BYTES: usize = 9 << 20;
    let site = Site::new(|request| {
        let bounds = request.find_header("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        let (first, last) = bounds.map_or((0, FILE_BYTES - 1), |(first, last)| (first.parse().unwrap(), last.parse().unwrap()));
        let range = bounds.map(|_| format!("content-range: bytes {first}-{last}/{FILE_BYTES}")).unwrap_or_default();
        let server = if request.number <= 3 { "a" } else { "b" };
        let headers = format!("cache-control: max-age=60\netag: \"{server}\"\ntransfer-encoding: chunked\n{range}");
        let length = last - first + 1;
        let reply = crate::rig::head(if bounds.is_some() { 206 } else { 200 }, &headers);
        reply.then(format!("{length:x}\r\n{}\r\n0\r\n\r\n", "x".repeat(length)))
    });
    assert_eq!(site.fetch("GET", "/", "range: bytes=6291456-6291459").await.text(), "xxxx");
    let got = site.get("/").await;
    assert_eq!((got.header("etag"), got.text().len()), ("\"a\"", FILE_BYTES));
}
