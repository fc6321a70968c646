//! How purges are read: spellings, receipts and previews.

use std::sync::Arc;

use super::world::{World, ok};
use crate::cache::{PurgeBatch, PurgeWhat};
use crate::rig::Client;

const CMS: &str = "192.0.2.5";

async fn world(settings: &str) -> Arc<World> {
    World::new(1, settings, |request| ok("max-age=3600", request.number.to_string()).header("purge-cache-tags", "all")).await
}

async fn wordpress() -> Arc<World> {
    world("preset = 'wordpress'\npurge = { clients = '192.0.2.5' }").await
}

fn resolved(world: &World, what: PurgeWhat) -> PurgeBatch {
    let table = world.proxy(0).table();
    table.resolve_purge(vec![what], false, &table.all_rights()).expect("a valid purge")
}

#[tokio::test(start_paused = true)]
async fn the_receipt_says_how_the_purge_was_read() {
    let world = wordpress().await;
    let many = format!("xkey: {}", (0..100).map(|tag| format!("{tag} ")).collect::<String>());
    let cases = [
        ("PURGE", "/a?z=1&b=%7e", "", "url shop.example/a?b=~&z=1"),
        ("PURGE", "/purge/", "", "url shop.example/, url shop.example/purge/"),
        ("SOFTPURGE", "/a/.*", "", "prefix shop.example/a/ (soft)"),
        ("PURGE", "/purgeall", "", "everything in origin shop.example"),
        ("PURGE", "/", many.as_str(), "tag 0, tag 1, tag 2, tag 3, tag 4, tag 5, tag 6, tag 7 and 92 more in origin shop.example"),
    ];
    for (method, target, headers, read_as) in cases {
        let got = world.site(0).for_address(CMS).fetch(method, target, headers).await;
        assert_eq!(got.headers["isochrone-purge-read-as"], read_as);
        assert_eq!(got.text(), format!("purged\nread as: {read_as}\n"));
    }
    let odd = resolved(&world, PurgeWhat::Tag("é\u{1b}[2J".to_owned()));
    assert_eq!(world.proxy(0).table().describe_purge(&odd), "tag %C3%A9%1B[2J in all origins");
}

#[tokio::test(start_paused = true)]
async fn a_post_named_purge_can_be_read() {
    let (open, closed) = (wordpress().await, world("preset = 'wordpress'").await);
    for (world, target, headers) in [(&closed, "/purge/feed/", ""), (&open, "/purge/", ""), (&open, "/purge/2/", "Accept: text/html,*/*")] {
        let got = world.site(0).fetch("GET", target, headers).await;
        assert!(got.status == 200 && got.has_cache_status("stored"), "{target}: {}", got.status);
        assert!(!got.headers.contains_key("purge-cache-tags"));
    }
    assert!(open.site(0).for_address(CMS).get("/purge/").await.headers.contains_key("isochrone-purge"));
}

#[tokio::test(start_paused = true)]
async fn a_preview_lists_what_a_purge_removes_and_removes_nothing() {
    let world = world("").await;
    let paths = ["/a/3", "/a/1", "/a/2?x=1&b=2", "/a/2?b=2&x=1", "/b"];
    for path in paths {
        world.get(0, path).await;
    }
    let (proxy, batch) = (world.proxy(0), resolved(&world, PurgeWhat::Prefix("shop.example/a/".to_owned())));
    let preview = proxy.preview_purge(&batch, 2);
    assert_eq!(preview.urls, ["shop.example/a/1", "shop.example/a/2?b=2&x=1"]);
    assert_eq!((preview.total, preview.responses), (3, 4));
    for path in paths {
        assert!(world.get(0, path).await.has_cache_status("hit"), "{path}");
    }
    proxy.purge_for_plugin(batch).await;
    assert_eq!(proxy.preview_purge(&resolved(&world, PurgeWhat::Tag("all".to_owned())), 2).urls, ["shop.example/b"]);
}
