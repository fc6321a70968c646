//! Recovery after a kill. The cache directory is copied at some point, and another daemon starts from the copy.

use std::fs;
use std::path::Path;

use isochrone_proxy::cache::{CacheOptions, DiskOptions, Purge, PurgeWhat};
use isochrone_proxy::{Proxy, ProxyParts};
use isochrone_test_origin::{Origin, Reply};

use crate::rig::sockets::Site;
use crate::rig::{Client, site_spec};

const MIB: usize = 1 << 20;

/// A site with a disk tier in `folder`, which outlives it.
fn on_disk(folder: &Path, origin: &Origin, memory_bytes: u64) -> Site {
    let disk = Some(DiskOptions { folder: folder.to_owned(), bytes_max: 256 << 20 });
    let cache = CacheOptions { memory_bytes, disk, ..CacheOptions::default() };
    Site::start(site_spec(&["*"], &origin.url()), |parts| Proxy::new(ProxyParts { cache, ..parts }))
}

/// Copies the directory as a kill would leave it.
fn copy(folder: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    for file in fs::read_dir(folder).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    copy
}

#[tokio::test]
async fn pages_return_after_a_kill_and_what_was_purged_does_not() {
    let origin = Origin::start(|request| Reply::fresh(format!("edition {}", request.number))).await;
    let folder = tempfile::tempdir().unwrap();
    let site = on_disk(folder.path(), &origin, 64 << 20);
    let mut kept = Vec::new();
    for page in 0..20 {
        let target = format!("/{page}");
        kept.push((target.clone(), site.get(&target).await.text()));
    }
    site.proxy.flush().await;
    while let Some((target, text)) = kept.pop() {
        site.proxy.purge(&Purge { what: PurgeWhat::Url(format!("http://site.example{target}")), soft: false }).await;
        let copy = copy(folder.path());
        let after = on_disk(copy.path(), &origin, 64 << 20);
        assert_ne!(after.get(&target).await.text(), text, "{target} was purged");
        if let Some((target, text)) = kept.last() {
            let got = after.get(target).await;
            assert!(got.is_hit() && got.text() == *text, "{target} was not purged");
        }
    }
}

#[tokio::test]
async fn a_large_file_returns_whole_as_a_hit() {
    large_file_returns(64 << 20).await;
}

#[tokio::test]
async fn a_file_that_is_larger_than_memory_returns_whole() {
    large_file_returns(12 << 20).await;
}

async fn large_file_returns(memory_bytes: u64) {
    let content = (0..251).collect::<Vec<u8>>().repeat(20 * MIB / 251);
    let served = content.clone();
    let origin = Origin::start(move |_| Reply::fresh(served.clone()).header("ETag", "\"a\"").header("Accept-Ranges", "bytes")).await;
    let folder = tempfile::tempdir().unwrap();
    let site = on_disk(folder.path(), &origin, memory_bytes);
    assert!(site.get("/film").await.body == content);
    let before = origin.count("/film");
    site.proxy.flush().await;
    let copy = copy(folder.path());
    let after = on_disk(copy.path(), &origin, memory_bytes);
    let part = after.fetch("GET", "/film", "Range: bytes=5000000-7000000").await;
    assert!(part.body == content[5_000_000..=7_000_000]);
    let whole = after.get("/film").await;
    assert!(whole.body == content);
    assert!(part.is_hit() && whole.is_hit(), "{}", whole.header("cache-status"));
    assert_eq!(origin.count("/film"), before, "the origin gets no further request");
}
