//! Purges in a sparse mesh: relays, grantors and members without a cache (U9, U10).
//!
//! Daemon `n` is in region `n % 3`, so daemons 0 to 5 are the relays, and 0 to 11 the grantors.

use std::sync::Arc;

use tokio::time::sleep;

use super::ms;
use super::world::{OPTIONS, World, numbered};
use crate::planted::PlantedBug;
use crate::rig::Client;
use crate::rig::memory::in_virtual_time;

async fn sparse_world(daemons: usize) -> Arc<World> {
    let world = World::new(daemons, "shield = false", numbered).await;
    world.state().is_sparse = true;
    sleep(2 * OPTIONS.lease).await;
    world
}

/// Whether `reader` still serves a page, without saying that it is isolated, after a purge at `purger` has settled. The purge is sent
/// `gossip_ms` after `side` was partitioned.
async fn serves_purged_page(reader: usize, side: &[usize], purger: usize, gossip_ms: u64) -> bool {
    let world = sparse_world(21).await;
    let before = world.get(reader, "/a").await;
    world.split(side);
    sleep(ms(gossip_ms)).await;
    let receipt = world.purge_tag(purger, "/a").await;
    let after = world.get(reader, "/a").await;
    receipt.is_settled && after.text() == before.text() && !after.has_cache_status("isolated")
}

#[tokio::test(start_paused = true)]
async fn u9_a_purge_reaches_every_cache_through_the_relays_even_if_one_is_dead() {
    let world = sparse_world(21).await;
    world.crash(1);
    let receipt = world.purge_tag(20, "/a").await;
    let confirmed = Vec::from_iter(receipt.regions.iter().map(|region| (&*region.region, region.confirmed)));
    assert_eq!((receipt.is_settled, confirmed), (true, vec![("ap-northeast", 7), ("us-east", 7), ("eu-west", 6)]));
    assert!(receipt.regions[1].took < ms(2 * 83 + 20), "{receipt:?}");
    assert!((2..21).all(|daemon| !world.proxy(daemon).is_isolated()));
}

#[test]
fn u9_a_lease_from_a_partitioned_relay_ends_with_the_relays_own() {
    let scenario = || in_virtual_time(1, serves_purged_page(18, &[0, 3, 6, 9, 12, 15, 18], 1, 0));
    assert_eq!((scenario(), PlantedBug::RelayExtendsLease.plant_during(scenario)), (false, true));
}

#[test]
fn u10_a_majority_of_the_caches_cannot_settle_a_purge_without_the_grantors() {
    let scenario = || in_virtual_time(1, serves_purged_page(0, &[0, 1, 2, 3, 4, 5, 6], 20, 2000));
    assert_eq!((scenario(), PlantedBug::GrantorsNotAwaited.plant_during(scenario)), (false, true));
}

#[test]
fn u9_a_purge_whose_push_was_lost_is_fetched_by_the_relays() {
    let is_purged_elsewhere = || {
        in_virtual_time(1, async {
            let world = sparse_world(21).await;
            let before = world.get(19, "/a").await;
            world.partition(20);
            assert!(!world.purge_tag(20, "/a").await.is_settled);
            // Only the latest push is repeated.
            world.purge_tag(20, "/b").await;
            world.heal().await;
            sleep(OPTIONS.lease).await;
            world.get(19, "/a").await.text() != before.text()
        })
    };
    assert_eq!((is_purged_elsewhere(), PlantedBug::NoReverseSync.plant_during(is_purged_elsewhere)), (true, false));
}

#[tokio::test(start_paused = true)]
async fn members_without_a_cache_are_neither_relays_nor_grantors_until_they_restart_with_one() {
    let world = sparse_world(21).await;
    for daemon in 0..9 {
        world.crash(daemon);
        world.state().daemons[daemon].has_no_cache = true;
    }
    sleep(2 * OPTIONS.lease).await;
    let confirmed = async || {
        let receipt = world.purge_tag(20, "/a").await;
        assert!(receipt.is_settled && receipt.regions.iter().all(|region| region.is_applied()), "{receipt:?}");
        receipt.regions.iter().map(|region| region.confirmed).sum::<usize>()
    };
    assert_eq!(confirmed().await, 12);
    assert!((9..21).all(|daemon| !world.proxy(daemon).is_isolated()));
    world.state().daemons[1].has_no_cache = false;
    world.start(1);
    sleep(OPTIONS.lease).await;
    assert_eq!(confirmed().await, 13);
}

#[tokio::test(start_paused = true)]
async fn an_unsafe_request_invalidates_its_url_in_every_region() {
    let world = sparse_world(21).await;
    let before = world.get(19, "/a").await;
    world.site(20).fetch("POST", "/a", "").await;
    sleep(ms(1000)).await;
    assert_ne!(world.get(19, "/a").await.text(), before.text());
}
