//! Individual cases of purge receipts, isolation and catch-up.

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::ms;
use super::network::one_way;
use super::world::{World, numbered, ok};
use crate::cache::{Purge, PurgeBatch, PurgeWhat, UrlPattern};
use crate::cluster::{PurgeReceipt, RegionPurged};
use crate::planted::PlantedBug;
use crate::rig::Client;
use crate::rig::memory::in_virtual_time;

fn applied(receipt: &PurgeReceipt) -> (usize, usize, bool) {
    (receipt.regions.iter().filter(|region| region.is_applied()).count(), receipt.regions.len(), receipt.is_settled)
}

#[tokio::test(start_paused = true)]
async fn u1_each_region_confirms_after_its_own_round_trip_and_epochs_grow_wherever_purges_are_accepted() {
    let world = World::new(6, "", numbered).await;
    let receipt = world.purge_tag(0, "a").await;
    for (daemon, RegionPurged { confirmed, took, .. }) in receipt.regions.iter().enumerate() {
        assert!(*confirmed == 2 && *took - 2 * one_way(0, daemon) < ms(5), "{receipt:?}");
    }
    assert_eq!([receipt.epoch.0, world.purge_tag(2, "b").await.epoch.0, world.purge_tag(4, "c").await.epoch.0], [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn u5_a_purge_waits_out_the_lease_of_a_partitioned_region_but_only_once() {
    let world = World::new(3, "", numbered).await;
    for page in ["/a", "/b", "/a", "/a"] {
        world.get(2, page).await;
    }
    world.partition(2);
    assert_eq!(applied(&world.purge_tag(0, "/a").await), (2, 3, true));
    let marked = world.get(2, "/a").await;
    assert!(marked.text() == "1" && marked.has_cache_status("hit") && marked.has_cache_status("detail=isolated"), "{marked:?}");
    sleep(ms(500)).await;
    let began = Instant::now();
    assert!(world.purge_tag(0, "/c").await.is_settled && began.elapsed() < ms(100));
    assert_eq!(applied(&world.purge_tag(2, "/d").await), (1, 3, false));

    // More purges than fit in one heartbeat response.
    for number in 0..3000 {
        drop(world.proxy(1).begin_purge(Purge { what: PurgeWhat::Tag((number % 9).to_string()), soft: false }.into()));
    }
    world.heal().await;
    assert_eq!(world.get(2, "/a").await.text(), "3");
    let kept = world.get(2, "/b").await;
    assert!(kept.has_cache_status("hit") && !kept.has_cache_status("isolated"), "{kept:?}");
}

#[tokio::test(start_paused = true)]
async fn u3_a_daemon_that_starts_from_its_disk_catches_up_before_it_serves_and_keeps_the_rest() {
    let world = World::new(3, "", numbered).await;
    world.get(2, "/a").await;
    world.get(2, "/b").await;
    world.purge_tag(0, "/other").await;
    world.crash(2);
    world.purge_tag(0, "/a").await;
    world.start(2);
    assert_eq!([world.get(2, "/a").await.text(), world.get(2, "/b").await.text()], ["3", "2"]);
}

#[test]
fn u8_a_purge_that_only_restarted_daemons_know_costs_a_peer_no_other_entry() {
    let entries_after = || {
        in_virtual_time(1, async {
            let world = World::new(3, "", numbered).await;
            world.get(2, "/a").await;
            world.get(2, "/b").await;
            world.partition(2);
            world.purge_tag(0, "/a").await;
            for daemon in [0, 1] {
                world.crash(daemon);
                world.start(daemon);
            }
            world.heal().await;
            [world.get(2, "/a").await.has_cache_status("hit"), world.get(2, "/b").await.has_cache_status("hit")]
        })
    };
    assert_eq!(entries_after(), [false, true]);
    assert_eq!(PlantedBug::JournalNotKept.plant_during(entries_after), [false, false]);
}

#[tokio::test(start_paused = true)]
async fn m13_a_stopping_daemon_delivers_the_purges_that_it_accepted_and_refuses_others() {
    let world = World::new(3, "purge = { clients = \"203.0.113.1\" }", numbered).await;
    world.get(1, "/a").await;
    let purge = || PurgeBatch::from(Purge { what: PurgeWhat::Tag("/a".to_owned()), soft: false });
    drop(world.proxy(0).begin_purge(purge()).expect("it accepts purges"));
    world.proxy(0).close_purges().await;
    assert!(!world.proxy(0).accepts_purges() && world.proxy(0).begin_purge(purge()).is_none());
    assert_eq!(world.site(0).fetch("PURGE", "/a", "").await.status, 503);
    world.crash(0);
    assert_eq!(world.get(1, "/a").await.text(), "2");
}

#[tokio::test(start_paused = true)]
async fn m13_a_starting_daemon_holds_requests_and_then_responds_with_503() {
    let world = World::new(1, "", numbered).await;
    world.proxy(0).hold_requests();
    let refused = world.get(0, "unknown.example/").await;
    assert!(refused.status == 503 && refused.has_cache_status("detail=starting"), "{refused:?}");
    let release = async {
        sleep(ms(1000)).await;
        world.proxy(0).release_requests();
    };
    assert_eq!(tokio::join!(world.get(0, "/a"), release).0.status, 200);
}

#[tokio::test(start_paused = true)]
async fn u2_a_disk_tier_that_predates_a_purge_is_not_trusted() {
    let world = World::new(1, "", numbered).await;
    world.get(0, "/a").await;
    world.purge_tag(0, "/other").await;
    let old = world.state().daemons[0].files.after_kill();
    world.purge_tag(0, "/a").await;
    world.crash(0);
    world.state().daemons[0].files = old;
    world.start(0);
    assert_eq!(world.get(0, "/a").await.text(), "2");
}

#[tokio::test(start_paused = true)]
async fn daemons_without_a_cache_are_not_waited_for() {
    let world = World::new(3, "isolation = \"refuse\"", numbered).await;
    for daemon in [1, 2] {
        world.crash(daemon);
        world.state().daemons[daemon].has_no_cache = true;
    }
    sleep(ms(10_000)).await;
    assert_eq!((applied(&world.purge_tag(0, "a").await), world.get(0, "/").await.status.as_u16()), ((1, 1, true), 200));
}

#[tokio::test(start_paused = true)]
async fn purges_of_other_pages_do_not_keep_requests_from_sharing_a_fill() {
    let world = World::new(1, "", |request| numbered(request).after(ms(500))).await;
    let fetch = async |turn: u64| {
        sleep(ms(turn * 10)).await;
        world.purge_tag(0, "other").await;
        world.get(0, "/").await
    };
    join_all((0..20).map(fetch)).await;
    assert_eq!(world.origin_requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn concurrent_refreshes_after_a_soft_purge_are_limited() {
    let world = World::new(1, "stale.while_revalidate = \"1h\"", |request| numbered(request).after(ms(500))).await;
    let pages: Vec<_> = (0..20).map(|page| format!("/{page}")).collect();
    let read_all = || join_all(pages.iter().map(|page| world.get(0, page)));
    read_all().await;
    world.proxy(0).purge(&Purge { what: PurgeWhat::All(true), soft: true }).await;
    for round in 0..5 {
        assert_eq!(read_all().await.iter().filter(|got| got.has_cache_status("updating")).count(), 20 - 4 * round);
        sleep(ms(1000)).await;
    }
    assert_eq!(world.origin_requests(), 40);
}

#[tokio::test(start_paused = true)]
async fn many_patterns_and_prefixes_lose_no_purge_and_spare_what_is_read_meanwhile() {
    let world = World::new(1, "", numbered).await;
    for page in ["/0.png", "/read", "/unread"] {
        world.get(0, page).await;
    }
    for length in 1..200 {
        world.proxy(0).purge(&Purge { what: PurgeWhat::Prefix(format!("shop.example/{}", "x".repeat(length))), soft: false }).await;
    }
    assert!(world.get(0, "/unread").await.has_cache_status("hit"));
    for number in 0..100 {
        let pattern = Some(UrlPattern { path: format!(r"/{number}\.png$"), ..UrlPattern::default() });
        world.proxy(0).purge_for_plugin(PurgeBatch { pattern, ..PurgeBatch::default() }).await;
        assert!(world.get(0, "/read").await.has_cache_status("hit"));
    }
    assert!(world.get(0, "/0.png").await.has_cache_status("purged"));
}

#[tokio::test(start_paused = true)]
async fn a_response_with_too_many_tags_is_not_stored() {
    let tags = |count: &str| (0..count.parse().unwrap()).map(|tag: u32| format!("{tag} ")).collect::<String>();
    let world = World::new(1, "", move |request| ok("max-age=60", "a").header("xkey", &tags(&request.path()[1..]))).await;
    assert!(world.get(0, "/10000").await.has_cache_status("stored") && world.get(0, "/10001").await.has_cache_status("too-large"));
}

#[tokio::test(start_paused = true)]
async fn sweeps_let_an_unread_entry_survive_more_purges_than_the_tables_hold() {
    let world = World::new(1, "", numbered).await;
    world.get(0, "/unread").await;
    for round in 0..40 {
        let targets = (0..500).map(|tag| PurgeWhat::Tag(format!("{round}-{tag}"))).collect();
        world.proxy(0).purge_for_plugin(PurgeBatch { targets, ..PurgeBatch::default() }).await;
        if world.proxy(0).wants_sweep() {
            world.proxy(0).sweep();
        }
    }
    assert!(world.get(0, "/unread").await.has_cache_status("hit") && !world.proxy(0).wants_sweep());
}
