//! Elections on disks that sync slowly. These run in real time, because a sync blocks its thread.

use std::time::Duration;

use crate::harness::{Cluster, TIMEOUT, file};

const SYNC_TIME: Duration = Duration::from_millis(400);

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_sole_voter_with_a_slow_disk_leads_after_a_restart() {
    let mut cluster = Cluster::of(1, &["us"]).await;
    cluster.stop(1).await;
    cluster.set_sync_time(SYNC_TIME);
    let council = cluster.restart(1).await;
    council.propose(file("next", None), TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn voters_with_slow_disks_replace_their_leader() {
    let cluster = Cluster::of(2, &["us", "us", "us"]).await;
    // The change from one voter to three must be complete, or no majority exists without the first.
    cluster.settle_strong(1).await;
    let leader = cluster.leader().await;
    cluster.set_sync_time(SYNC_TIME);
    cluster.stop(leader).await;
    cluster.node(leader % 3 + 1).propose(file("next", None), TIMEOUT).await.unwrap();
}
