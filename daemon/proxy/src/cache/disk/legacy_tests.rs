//! Files in disk format 1, as release 0.3.0 wrote them.

use std::sync::Arc;

use http::uri::Scheme;
use isochrone_config::OriginSpec;
use isochrone_ident::WallMicros;
use isochrone_test_origin::Reply;

use super::super::{Cache, CacheOptions, Content, DiskOptions, Object, Purge, PurgeBatch, PurgeWhat};
use super::CacheFiles;
use super::simulated::SimulatedFiles;
use crate::rig::memory::Site;
use crate::rig::{Client, MemoryOrigin, request_to, site_spec};
use crate::route::CacheKey;
use crate::{Proxy, ProxyParts};

/// `/kept`, `/long`, `/purged`, `/old/1` and `/film` of `shop.example`, and the last slice of `/film`.
const PAGES: &str = "\
    c7000000fc2a351a4a6fff6f00a280a1c4c3dfaf82aea0c4ff83b9c5b692aa01017963616368652d636f6e74726f6c3a206d61782d6167653d333630300d0a76\
    69613a20312e312069736f6368726f6e652d75732d656173742d34613266386639610d0a646174653a205361742c2032362044656320323032362030343a3338\
    3a323320474d540d0a73686f702e6578616d706c652f6b6570740a6767676779c801eff3f995a0f09803bc4780c8ceb40d000080c0ddeec10200000000c80100\
    d999c6ea040000000a70616765202f6b657074ca000000bc37334c31728282008895a393bff0b4b3d0ddd2a4f2e4c8f1a58f03017963616368652d636f6e7472\
    6f6c3a206d61782d6167653d333630300d0a7669613a20312e312069736f6368726f6e652d75732d656173742d34613266386639610d0a646174653a20536174\
    2c2032362044656320323032362030343a33383a323320474d540d0a73686f702e6578616d706c652f6c6f6e670a6767676779c801a2a3fa95a0f09803d80980\
    c8ceb40d000080c0ddeec10200000000c80100d999c6ea0400000100008608b980d5a6bfdbf9deef01cb00000099d1c3538a16913b00dbd3f2f0d49db2e79fdd\
    a7a28b97c1ed80b402017b63616368652d636f6e74726f6c3a206d61782d6167653d333630300d0a7669613a20312e312069736f6368726f6e652d75732d6561\
    73742d34613266386639610d0a646174653a205361742c2032362044656320323032362030343a33383a323320474d540d0a73686f702e6578616d706c652f70\
    75726765640a676767677bc801b5c8fa95a0f09803990580c8ceb40d000080c0ddeec10200000000c80100d999c6ea040000000c70616765202f707572676564\
    c9000000ca2042c778435a110091fda49fcef8fcaecff3ddb1fd8880cddb8901017a63616368652d636f6e74726f6c3a206d61782d6167653d333630300d0a76\
    69613a20312e312069736f6368726f6e652d75732d656173742d34613266386639610d0a646174653a205361742c2032362044656320323032362030343a3338\
    3a323320474d540d0a73686f702e6578616d706c652f6f6c642f310a676767677ac8019592fb95a0f09803e10580c8ceb40d000080c0ddeec10200000000c801\
    00d999c6ea040000000b70616765202f6f6c642f31f90000004db4caa530d67abd00abd4a68cd9a3cb9cacc2998aa38bd5818d9c01019a017669613a20312e31\
    2069736f6368726f6e652d75732d656173742d34613266386639610d0a63616368652d636f6e74726f6c3a206d61782d6167653d333630300d0a657461673a20\
    2231220d0a6163636570742d72616e6765733a2062797465730d0a646174653a205361742c2032362044656320323032362030343a33383a323320474d540d0a\
    73686f702e6578616d706c652f66696c6d0a88018801880188019a01c801b5bafb95a0f09803d60880c8ceb40d000080c0ddeec10200000000c80100d999c6ea\
    040000028a808004bdaed1ca8faacec2d4ceb8cca6d2b7bcc05121000000abcf65208ae0884301b0f6d4efbea4bc8be4ed8ec2d9e3a1f2d9cd010086080afac0\
    fadef691e79d5b510000008d125df605f4bb5306a280a1c4c3dfaf822e00d3018895a393bff0b4b3d001d301d601dbd3f2f0d49db2e79f01a903d70191fda49f\
    cef8fcaecf018005d501abd4a68cd9a3cb9c2cd5068502b0f6d4efbea4bc8be401da082d870400000000000069736f666f6f7431";
/// Purges of the URL `/purged` and of the prefix `/old/`.
const PURGES: &str = "\
    3300000019fd23b98fb04e4e070095a0cd80eacba2a3a40101000003a6b2d8d08ae6bfdb1a1102000003001102000005000000050000000500000004000000";

fn released_contents() -> [(&'static str, Vec<u8>); 3] {
    let byte = |pair: &[u8]| u8::from_str_radix(str::from_utf8(pair).expect("ASCII"), 16).expect("hexadecimal");
    let decode = |text: &str| text.as_bytes().chunks(2).map(byte).collect::<Vec<_>>();
    let bodies = ("x".repeat(1030) + &"7".repeat(10)).into_bytes();
    [("0000000000.bodies-v1", bodies), ("0000000000.pages-v1", decode(PAGES)), ("0000000001.purges-v1", decode(PURGES))]
}

fn released_files() -> Arc<SimulatedFiles> {
    let files = Arc::new(SimulatedFiles::default());
    for (name, bytes) in released_contents() {
        files.append(name, &bytes).expect("it fits");
    }
    files
}

fn cache_on(files: &Arc<SimulatedFiles>) -> Cache {
    Cache::with_files(CacheOptions::default(), files.clone(), 1 << 30).expect("simulated files can be read")
}

fn key(path: &str, rest: &str) -> CacheKey {
    CacheKey::new("shop.example", path, rest)
}

async fn take(cache: &Cache, path: &str) -> Option<Object> {
    Some(Object::clone(&cache.take_legacy(&key(path, "")).await?.variants[0]))
}

#[tokio::test]
async fn format_1_entries_are_never_recalled_and_can_be_taken_once() {
    let files = released_files();
    // A start that takes nothing leaves them as they are.
    drop(cache_on(&files));
    let cache = cache_on(&files);
    for (path, body) in [("/kept", "page /kept".to_owned()), ("/long", "x".repeat(1030))] {
        assert!(cache.load_from_disk(&key(path, "")).await.is_none(), "{path}");
        let object = take(&cache, path).await.expect("it was written");
        assert_eq!(object.body.joined().expect("it is in memory"), body);
        assert_eq!(object.fields["cache-control"], "max-age=3600");
        assert!(cache.entry(&key(path, "")).is_none() && take(&cache, path).await.is_none());
        cache.store(&key(path, "https"), object).expect("no purge matches it");
    }
    drop(cache);
    let cache = cache_on(&files);
    assert!(take(&cache, "/kept").await.is_none());
    assert!(cache.take_legacy(&key("/kept", "https")).await.is_none(), "it is in format 2 now");
    assert!(cache.load_from_disk(&key("/kept", "https")).await.is_some());
}

#[tokio::test]
async fn purges_of_both_formats_apply_to_format_1_entries() {
    let cache = cache_on(&released_files());
    cache.purge(&Purge { what: PurgeWhat::Url("shop.example/kept".to_owned()), soft: false }, isochrone_ident::WallMicros(1));
    for path in ["/purged", "/old/1", "/kept"] {
        assert!(take(&cache, path).await.is_none(), "{path}");
    }
    assert!(take(&cache, "/long").await.is_some());
}

#[tokio::test]
async fn a_sweep_keeps_format_1_entries_and_their_purges() {
    let (files, options) = (released_files(), CacheOptions { memory_bytes: 1 << 20, ..CacheOptions::default() });
    let cache = Cache::simulated(options.clone(), files.clone());
    for round in 0..10 {
        let targets = (0..700).map(|at| PurgeWhat::Url(format!("shop.example/news/{round}-{at}"))).collect();
        super::purge_tests::purge_and_sweep(&cache, &PurgeBatch { targets, ..PurgeBatch::default() }).await;
    }
    let cache = Cache::simulated(options, files.after_kill());
    assert!(take(&cache, "/kept").await.is_some());
    assert!(take(&cache, "/purged").await.is_none() && take(&cache, "/old/1").await.is_none());
}

#[tokio::test]
async fn the_slices_of_a_format_1_entry_stay_readable() {
    let cache = cache_on(&released_files());
    let Content::Slices(set) = take(&cache, "/film").await.expect("it was written").body.content else { panic!("it is sliced") };
    assert_eq!(cache.load_slice_from_disk(&set, 8).await.expect("it was written").joined().expect("it is in memory"), "7777777777");
}

/// The status of a plain HTTP request that may not go upstream, at a proxy that starts on the released files.
async fn status_after_upgrade(only_scheme: Option<Scheme>, path: &str) -> u16 {
    let folder = tempfile::tempdir().expect("a directory");
    for (name, bytes) in released_contents() {
        std::fs::write(folder.path().join(name), bytes).expect("written");
    }
    // A minute after the files were written.
    let wall = Arc::new(|| WallMicros(1_798_259_963_000_000));
    let cache = CacheOptions { disk: Some(DiskOptions { folder: folder.path().into(), bytes_max: 1 << 30 }), ..CacheOptions::default() };
    let origin = MemoryOrigin::start(Box::new(|_| Reply::hang_up()));
    let site = Site::start(&origin, |parts| Proxy::new(ProxyParts { wall, cache, ..parts }));
    site.activate(&OriginSpec { name: "shop".to_owned(), ..site_spec(&["*"], "http://origin.internal") });
    if let Some(scheme) = only_scheme {
        site.proxy.serve_only(scheme);
    }
    site.send(request_to("shop.example", "GET", path, "cache-control: only-if-cached")).await.status.as_u16()
}

#[tokio::test]
async fn i2_format_1_entries_stay_hits_only_where_their_scheme_is_known() {
    assert_eq!(status_after_upgrade(Some(Scheme::HTTP), "/kept").await, 200);
    assert_eq!(status_after_upgrade(Some(Scheme::HTTP), "/purged").await, 504);
    assert_eq!(status_after_upgrade(Some(Scheme::HTTPS), "/kept").await, 504);
    assert_eq!(status_after_upgrade(None, "/kept").await, 504);
}
