//! Home daemons, the shield, slices, hot pages and warming.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::join_all;
use http::HeaderMap;
use tokio::time::sleep;

use super::ms;
use super::world::{World, in_halves, numbered, ok};
use crate::rig::Client;

const SHIELD: &str = "shield = true";

#[tokio::test(start_paused = true)]
async fn h2_the_origin_gets_one_request_per_region_or_one_in_total_if_shielded_or_slow() {
    for (settings, head_ms, requests) in [("", 5, 3), (SHIELD, 5, 1), ("", 500, 1), ("shield = false", 500, 3)] {
        let world = World::new(6, settings, move |request| numbered(request).after(ms(head_ms))).await;
        // Each daemon learns how long the origin takes.
        join_all((0..6).map(|daemon| world.site(daemon).fetch("POST", "/form", ""))).await;
        for page in ["/a", "/b", "/c", "/d"] {
            let before = world.origin_requests();
            let all = join_all((0..60).map(|client| world.get(client % 6, page))).await;
            assert!(all.iter().all(|got| got.status == 200 && !got.headers.contains_key("surrogate-key")));
            assert_eq!(world.origin_requests() - before, requests, "{settings} {head_ms} {page}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_gets_the_headers_that_a_304_updated_at_its_home() {
    let updated = [("content-type", "text/css"), ("content-language", "de"), ("last-modified", "Thu, 02 Jan 2020 00:00:00 GMT")];
    let world = World::new(3, &format!("{SHIELD}\nstale.while_revalidate = \"0s\""), move |request| {
        if request.number == 1 {
            return ok("max-age=2", "a").header("etag", "\"1\"").header("content-type", "text/plain");
        }
        let not_modified = in_halves("304 Not Modified", "max-age=2", "a", 0).header("etag", "\"1\"");
        updated.iter().fold(not_modified, |reply, (name, value)| reply.header(name, value))
    })
    .await;
    join_all((0..3).map(|daemon| world.get(daemon, "/"))).await;
    sleep(ms(3000)).await;
    for daemon in 0..3 {
        let response = world.get(daemon, "/").await;
        assert_eq!(response.status, 200);
        for (name, value) in updated {
            assert_eq!(response.headers.get(name).map(http::HeaderValue::as_bytes), Some(value.as_bytes()), "{name} at {daemon}");
        }
    }
    assert_eq!(world.origin_requests(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_copy_expires_with_its_original_whatever_set_the_lifetime() {
    let handler = [
        ("", ok("max-age=60", "a")),
        ("", ok("max-age=0", "a").header("surrogate-control", "max-age=60")),
        ("cache.default_ttl = \"1min\"", ok("public", "a")),
        ("cache.ttl = \"1min\"", ok("max-age=1", "a")),
    ];
    for (settings, response) in handler {
        let world = World::new(3, &format!("{SHIELD}\n{settings}"), move |_| response.clone()).await;
        for daemon in 0..3 {
            world.get(daemon, "/").await;
            sleep(ms(19_000)).await;
        }
        assert!(
            join_all((0..3).map(|daemon| world.get(daemon, "/"))).await.iter().all(|got| got.has_cache_status("hit"))
                && world.origin_requests() == 1
        );
        sleep(ms(4000)).await;
        assert!(
            join_all((0..3).map(|daemon| world.get(daemon, "/"))).await.iter().all(|got| got.has_cache_status("fwd"))
                && world.origin_requests() == 2
        );
    }
}

#[tokio::test(start_paused = true)]
async fn private_responses_are_not_shared_and_variants_stay_separate() {
    let world = World::new(3, SHIELD, |request| match request.find_header("x-shop") {
        Some(shop) => ok("max-age=60", shop).header("vary", "x-shop"),
        None => numbered(request).header("set-cookie", &format!("s={}", request.number)),
    })
    .await;
    let all = join_all((0..12).map(|client| world.get(client % 3, "/cart"))).await;
    assert_eq!((all.iter().map(|got| &got.headers["set-cookie"]).collect::<BTreeSet<_>>().len(), world.origin_requests()), (12, 12));
    let fetch = async |client: usize| {
        let header = format!("X-Shop: {}", client % 2);
        assert_eq!(world.site(client % 3).fetch("GET", "/", &header).await.text(), (client % 2).to_string());
    };
    join_all((0..12).map(fetch)).await;
}

#[tokio::test(start_paused = true)]
async fn a_fill_survives_the_death_of_its_home_and_is_never_a_mixture() {
    for (dies_ms, changes, expected) in [(500, false, Some("1111")), (2500, false, Some("1111")), (2500, true, None)] {
        let body = move |number: usize| if changes { number.to_string().repeat(4) } else { "1111".to_owned() };
        let world = World::new(3, SHIELD, move |request| {
            in_halves("200 OK", "max-age=60", body(request.number), 1000).header("xkey", "a").after(ms(1000))
        })
        .await;
        let home =
            join_all((0..3).map(|daemon| world.get(daemon, "/"))).await.iter().position(|got| !got.has_cache_status("home")).unwrap();
        world.purge_tag(0, "a").await;
        let (got, ()) = tokio::join!(world.get((home + 1) % 3, "/"), async {
            sleep(ms(dies_ms)).await;
            world.crash(home);
        });
        assert_eq!((got.is_whole().then(|| got.text()).as_deref(), world.origin_requests()), (expected, 3), "{dies_ms}");
    }
}

/// The refresh cannot be completed, because the origin has a newer version by then. That is no reason to serve the stale entry.
#[tokio::test(start_paused = true)]
async fn i7_a_home_that_dies_during_a_refresh_does_not_count_as_a_failed_origin() {
    for (control, dies_ms, expected) in [("max-age=60", 550, None), ("max-age=60, stale-if-error=600", 250, Some("4444"))] {
        let world = World::new(3, SHIELD, move |request| {
            let number = request.number.to_string();
            in_halves("200 OK", control, number.repeat(4), 300).header("etag", &format!("\"{number}\""))
        })
        .await;
        let home =
            join_all((0..3).map(|daemon| world.get(daemon, "/"))).await.iter().position(|got| !got.has_cache_status("home")).unwrap();
        sleep(ms(61_000)).await;
        let daemon = (home + 1) % 3;
        let (interrupted, ()) = tokio::join!(world.get(daemon, "/"), async {
            sleep(ms(dies_ms)).await;
            world.crash(home);
        });
        assert_eq!(interrupted.is_whole().then(|| interrupted.text()).as_deref(), expected, "{interrupted:?}");
        let next = world.get(daemon, "/").await;
        assert_eq!(next.text(), "4444", "{next:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn h3_a_large_file_reaches_all_regions_from_one_response_of_the_origin() {
    let file: Bytes = (0..9_u32 << 18).flat_map(u32::to_le_bytes).collect();
    let at_origin = file.clone();
    let world = World::new(3, SHIELD, move |request| {
        let respond =
            |status: &str, body: &[u8]| in_halves(status, "max-age=3600", body, 0).header("etag", "\"1\"").header("accept-ranges", "bytes");
        let Some((first, last)) = request.find_header("range").and_then(|range| range[6..].split_once('-')) else {
            return respond("200 OK", &at_origin);
        };
        let body = &at_origin[first.parse::<usize>().unwrap()..=last.parse().unwrap()];
        respond("206 Partial Content", body).header("content-range", &format!("bytes {first}-{last}/{}", at_origin.len()))
    })
    .await;
    for daemon in 0..3 {
        assert!(world.get(daemon, "/film").await.whole().body == file);
    }
    assert_eq!(world.origin_requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_writer_reads_its_change_immediately_and_other_clients_soon_after() {
    let world = World::new(3, SHIELD, numbered).await;
    for daemon in 0..3 {
        join_all((0..3).map(|daemon| world.get(daemon, "/"))).await;
        let changed: usize = world.site(daemon).fetch("POST", "/", "").await.text().parse().unwrap();
        for reader in [daemon, 0, 1, 2] {
            assert!(world.get(reader, "/").await.text().parse::<usize>().unwrap() > changed);
            sleep(ms(1000)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_hot_page_never_misses_in_any_region_and_a_cold_one_expires() {
    let world = World::new(3, SHIELD, |request| ok("max-age=20", request.number.to_string())).await;
    let everywhere = |page| join_all((0..3).map(|daemon| world.get(daemon, page)));
    everywhere("/cold").await;
    everywhere("/hot").await;
    for _ in 0..600 {
        assert!(everywhere("/hot").await.iter().all(|got| got.has_cache_status("hit")));
        sleep(ms(100)).await;
    }
    assert_eq!(world.origin_requests(), 2 + 3);
    assert!(world.get(0, "/cold").await.has_cache_status("fwd"));
}

#[tokio::test(start_paused = true)]
async fn warming_fills_every_daemon_with_one_request_and_why_reports_each() {
    let (world, url) = (World::new(6, "", numbered).await, "http://shop.example/a".parse().unwrap());
    assert!(world.proxy(1).warm_everywhere(&url).await.iter().all(|report| report["cached"] == true));
    world.partition(5);
    let report = world.proxy(0).why_everywhere(&url, &HeaderMap::new()).await;
    let count = |name: &str, value: &str| report.iter().filter(|one| one[name] == value).count();
    assert_eq!((world.origin_requests(), count("next", "hit"), count("error", "no response")), (1, 5, 1));
}
