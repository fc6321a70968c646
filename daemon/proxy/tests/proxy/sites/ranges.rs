//! A partial response is never served as complete, and range requests fill the cache too.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use http::StatusCode;
use isochrone_test_origin::{Origin, OriginRequest, Reply};

use crate::rig::Client;
use crate::rig::sockets::Site;

const MIB: usize = 1 << 20;

/// A file of numbered lines, so that each range identifies its offset.
fn file(length: usize, mark: char) -> Vec<u8> {
    (0..length / 16).flat_map(|line| format!("{line:014}{mark}\n").into_bytes()).collect()
}

/// Serves the whole file or the requested range.
fn serve(request: &OriginRequest, content: &[u8], etag: &str, sent: &AtomicUsize) -> Reply {
    let head =
        |status: &str| Reply::status(status).header("ETag", etag).header("Cache-Control", "max-age=3600").header("Accept-Ranges", "bytes");
    let range_applies = request.header("if-range").is_empty() || request.header("if-range") == etag;
    let Some((first, last)) =
        request.header("range").strip_prefix("bytes=").and_then(|range| range.split_once('-')).filter(|_| range_applies)
    else {
        sent.fetch_add(content.len(), Ordering::Relaxed);
        return head("200 OK").body(content.to_vec());
    };
    let end = content.len() - 1;
    let (first, last) = match (first.parse::<usize>(), last.parse::<usize>()) {
        (Ok(first), Ok(last)) => (first, last.min(end)),
        (Ok(first), Err(_)) => (first, end),
        (Err(_), last) => (content.len().saturating_sub(last.unwrap_or(0)), end),
    };
    sent.fetch_add(last + 1 - first, Ordering::Relaxed);
    head("206 Partial Content")
        .header("Content-Range", &format!("bytes {first}-{last}/{}", content.len()))
        .body(content[first..=last].to_vec())
}

async fn file_server(content: Vec<u8>) -> (Origin, Arc<AtomicUsize>) {
    let sent = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&sent);
    (Origin::start(move |request| serve(request, &content, "\"a\"", &count)).await, sent)
}

#[tokio::test]
async fn a_partial_response_is_never_served_as_complete() {
    let content = file(MIB, 'a');
    let (origin, _) = file_server(content.clone()).await;
    let site = Site::in_front_of(&origin);
    let part = site.fetch("GET", "/film", "Range: bytes=100-199").await;
    assert_eq!((part.status, part.header("content-range")), (StatusCode::PARTIAL_CONTENT, format!("bytes 100-199/{MIB}").as_str()));
    assert!(part.body == content[100..200]);
    let whole = site.get("/film").await;
    assert_eq!((whole.status, whole.body.len()), (StatusCode::OK, MIB));
    assert!(whole.body == content);
}

#[tokio::test]
async fn clients_that_only_request_ranges_fill_the_cache() {
    let content = file(5 * MIB, 'a');
    let (origin, sent) = file_server(content.clone()).await;
    let site = Site::in_front_of(&origin);
    for turn in 0..20 {
        let first = turn * MIB / 4;
        let last = first + MIB / 4 - 1;
        let part = site.fetch("GET", "/film", &format!("Range: bytes={first}-{last}")).await;
        assert_eq!(part.status, StatusCode::PARTIAL_CONTENT);
        assert!(part.body == content[first..=last], "at byte {first}");
    }
    let sent = sent.load(Ordering::Relaxed);
    assert!(sent <= 6 * MIB, "the origin sent {sent} bytes of a file of {}", content.len());
}

#[tokio::test]
async fn a_hundred_bytes_of_a_large_file_do_not_cost_all_of_it() {
    let (origin, sent) = file_server(file(24 * MIB, 'a')).await;
    let site = Site::in_front_of(&origin);
    let part = site.fetch("GET", "/film", "Range: bytes=20000000-20000099").await;
    assert_eq!((part.status, part.body.len()), (StatusCode::PARTIAL_CONTENT, 100));
    let sent = sent.load(Ordering::Relaxed);
    assert!(sent <= 9 * MIB, "the origin sent {sent} bytes for 100");
}

#[tokio::test]
async fn a_file_that_changes_midway_is_never_served_as_a_mix_of_versions() {
    let (old, new) = (file(24 * MIB, 'a'), file(24 * MIB, 'b'));
    let is_new = Arc::new(AtomicBool::new(false));
    let (now, before, after) = (Arc::clone(&is_new), old.clone(), new.clone());
    let origin = Origin::start(move |request| {
        let (content, etag) = if now.load(Ordering::Relaxed) { (&after, "\"b\"") } else { (&before, "\"a\"") };
        serve(request, content, etag, &AtomicUsize::new(0))
    })
    .await;
    let site = Site::in_front_of(&origin);
    site.fetch("GET", "/film", "Range: bytes=0-99").await;
    is_new.store(true, Ordering::Relaxed);
    let whole = site.get("/film").await;
    assert!(!whole.is_whole() || whole.body == old || whole.body == new, "{} bytes of both", whole.body.len());
    let again = site.get("/film").await;
    assert!(again.is_whole() && (again.body == old || again.body == new));
}

#[tokio::test]
async fn a_part_that_contradicts_its_own_range_is_not_stored() {
    let origin = Origin::start(|request| {
        let right = Reply::fresh("0123456789");
        let wrong =
            Reply::status("206 Partial Content").header("Cache-Control", "max-age=60").header("Content-Range", "bytes 0-8/10").body("0123");
        if request.header("range").is_empty() { right } else { wrong }
    })
    .await;
    let site = Site::in_front_of(&origin);
    site.fetch("GET", "/ten", "Range: bytes=0-8").await;
    assert_eq!(site.get("/ten").await.text(), "0123456789");
}
