//! What heartbeats repair and pass on.

use tokio::time::{Instant, sleep};

use super::ms;
use super::world::{OPTIONS, World, numbered};
use crate::cluster::RegionPurged;

#[tokio::test(start_paused = true)]
async fn u1_caches_whose_disks_take_longer_than_a_push_waits_still_confirm() {
    for is_sparse in [false, true] {
        let world = World::new(3, "", numbered).await;
        world.state().is_sparse = is_sparse;
        world.state().daemons.iter_mut().for_each(|machine| machine.sync_ms = 600);
        sleep(2 * OPTIONS.lease).await;
        let began = Instant::now();
        let receipt = world.purge_tag(0, "a").await;
        assert!(receipt.is_settled && receipt.regions.iter().all(RegionPurged::is_applied), "{receipt:?}");
        assert!(began.elapsed() < ms(2000), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn u9_a_cache_that_reaches_one_of_five_gets_its_lease_and_the_purges_from_that_one() {
    let world = World::new(5, "shield = false", numbered).await;
    let before = world.get(2, "/a").await;
    world.partition(2);
    world.state().partitions.retain(|link| ![(2, 1), (1, 2)].contains(link));
    sleep(2 * OPTIONS.lease).await;
    assert!(world.purge_tag(0, "/a").await.is_settled);
    assert!(!world.proxy(2).is_isolated());
    assert_ne!(world.get(2, "/a").await.text(), before.text());
    // The two cannot keep renewing each other's lease.
    world.split(&[1, 2]);
    sleep(OPTIONS.lease).await;
    assert!(world.proxy(1).is_isolated() && world.proxy(2).is_isolated());
}
