//! Clusters of councils in virtual time.
#![allow(clippy::unwrap_used)] // a panic is how a test reports failure

mod epochs;
mod harness;
mod recovery;
mod slow_disks;

use std::assert_matches;
use std::time::Duration;

use harness::{Cluster, TIMEOUT, file, member};
use isochrone_council::{BootstrapError, Command, JoinError, ProposeError, Refusal, Role, StartError};
use isochrone_ident::{Epoch, NodeId, Slot, StoreId};
use isochrone_placement::ClassPlacement;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use tokio::time::{Instant, sleep};

const THREE: [&str; 3] = ["us", "eu", "ap"];

#[tokio::test(start_paused = true)]
async fn a_cluster_of_one_works_at_once() {
    let mut cluster = Cluster::new(1);
    let council = cluster.start(member(1, "us")).await;
    assert!(!council.is_initialised());
    council.bootstrap("hello".into(), 3).await.unwrap();
    let state = council.state();
    assert_eq!((&*state.file.text, state.file.revision), ("hello", 1));
    assert_eq!(state.placement.eventual.epoch, Epoch(1));
    assert_eq!(state.placement.strong.epoch, Epoch(1));
    let replicas: Vec<_> = state.placement.eventual.read_set(Slot::of_hash(5)).collect();
    assert_eq!(replicas, [NodeId(1)]);
    assert_eq!(council.status().role, Role::Leader);
    assert_eq!(council.bootstrap("again".into(), 3).await, Err(BootstrapError::AlreadyFounded));
    council.propose(file("more", None), TIMEOUT).await.unwrap();
    assert_eq!(council.state().file.revision, 2);
}

#[tokio::test(start_paused = true)]
async fn a_second_daemon_learns_and_a_third_makes_three_voters() {
    let mut cluster = Cluster::new(2);
    cluster.start(member(1, "us")).await.bootstrap(String::new(), 3).await.unwrap();
    cluster.start(member(2, "eu")).await;
    cluster.join(2, 1).await;
    cluster.until(2, |c| c.state().members.len() == 2).await;
    assert_eq!(cluster.node(2).status().role, Role::Learner);
    cluster.start(member(3, "ap")).await;
    cluster.join(3, 2).await; // through a learner
    for n in 1..=3 {
        cluster.until(n, |c| c.state().voters.len() == 3 && c.state().members.len() == 3).await;
    }
    cluster.settle(3).await;
    let state = cluster.node(3).state();
    assert_eq!(state.placement.eventual.read_set(Slot::of_hash(9)).count(), 3);
}

#[tokio::test(start_paused = true)]
async fn three_regions_are_one_placed_cluster_within_four_seconds() {
    let begun = Instant::now();
    let cluster = Cluster::of(26, &THREE).await;
    cluster.settle(2).await;
    assert!(begun.elapsed() < Duration::from_secs(4), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn joining_twice_changes_nothing() {
    let cluster = Cluster::of(3, &THREE).await;
    let before = cluster.node(2).state().members.clone();
    cluster.join(2, 3).await;
    assert_eq!(cluster.node(2).state().members, before);
}

#[tokio::test(start_paused = true)]
async fn m11_a_member_that_a_join_has_placed_again_is_not_removed_as_one_that_holds_nothing() {
    let mut cluster = Cluster::of(3, &THREE).await;
    let leaver = cluster.node(3);
    let move_away = async |cluster: &Cluster| {
        cluster.settle(3).await;
        leaver.move_away(NodeId(3), TIMEOUT).await.unwrap();
        cluster.settle_strong(3).await;
        assert!(leaver.state().moved_away().contains(&NodeId(3)));
    };
    move_away(&cluster).await;
    cluster.start(member(4, "sa")).await;
    cluster.join(4, 1).await;
    cluster.until(1, |c| c.state().is_placed(NodeId(3))).await;
    assert_eq!(leaver.remove_unplaced(NodeId(3), TIMEOUT).await, Err(Refusal::StillMoving.into()));
    assert!(cluster.node(1).state().members.contains_key(&NodeId(3)));
    move_away(&cluster).await;
    cluster.node(1).remove_unplaced(NodeId(3), TIMEOUT).await.unwrap();
    assert!(cluster.node(1).state().is_removed(NodeId(3)));
}

#[tokio::test(start_paused = true)]
async fn a_dead_leader_is_replaced_within_three_seconds() {
    for seed in 0..10 {
        let cluster = Cluster::of(seed, &THREE).await;
        let old = cluster.leader().await;
        let begun = Instant::now();
        cluster.isolate(&[old]);
        let new = cluster.leader_but(&[old]).await;
        assert_ne!(new, old);
        assert!(begun.elapsed() < Duration::from_secs(3), "seed {seed}: {:?}", begun.elapsed());
        cluster.node(new).propose(file("after", None), TIMEOUT).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_leader_rejects_proposals_and_they_are_never_applied() {
    let cluster = Cluster::of(4, &THREE).await;
    let old = cluster.leader().await;
    cluster.isolate(&[old]);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.node(old).status().leader, None);
    let refused = cluster.node(old).propose(file("lost", None), Duration::from_secs(3)).await;
    assert_eq!(refused, Err(ProposeError::NoLeader));
    let new = cluster.leader_but(&[old]).await;
    cluster.node(new).propose(file("kept", Some(1)), TIMEOUT).await.unwrap();
    cluster.heal();
    cluster.until(old, |c| &*c.state().file.text == "kept").await;
    assert_eq!(cluster.node(old).state().file.revision, 2);
}

#[tokio::test(start_paused = true)]
async fn a_proposal_caught_by_a_partition_has_an_unknown_outcome() {
    let cluster = Cluster::of(5, &THREE).await;
    let leader = cluster.leader().await;
    cluster.isolate(&[leader]); // it still believes in its majority
    let outcome = cluster.node(leader).propose(file("caught", None), Duration::from_millis(900)).await;
    assert_eq!(outcome, Err(ProposeError::OutcomeUnknown));
}

#[tokio::test(start_paused = true)]
async fn a_proposal_whose_responses_are_lost_applies_once() {
    let cluster = Cluster::of(6, &THREE).await;
    let leader = cluster.leader().await;
    let follower = (1..=3).find(|&n| n != leader).unwrap();
    let other = 6 - leader - follower;
    cluster.cut(leader, follower);
    let council = cluster.node(follower);
    let proposing = tokio::spawn(async move { council.propose(file("once", Some(1)), TIMEOUT).await });
    cluster.until(other, |c| c.state().file.revision == 2).await;
    cluster.heal();
    proposing.await.unwrap().unwrap();
    sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.node(follower).state().file.revision, 2, "a second application would have been refused or counted");
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_member_does_not_depose_the_leader_when_it_returns() {
    let cluster = Cluster::of(7, &THREE).await;
    let leader = cluster.leader().await;
    let term = cluster.node(leader).status().term;
    let away = (1..=3).find(|&n| n != leader).unwrap();
    cluster.isolate(&[away]);
    sleep(Duration::from_secs(60)).await;
    cluster.heal();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(cluster.leader().await, leader);
    assert_eq!(cluster.node(leader).status().term, term);
}

#[tokio::test(start_paused = true)]
async fn a_one_way_partition_from_the_leader_heals_into_one_leader() {
    let cluster = Cluster::of(8, &THREE).await;
    let leader = cluster.leader().await;
    for n in (1..=3).filter(|&n| n != leader) {
        cluster.cut(leader, n);
    }
    let new = cluster.leader_but(&[leader]).await;
    assert_ne!(new, leader);
    cluster.heal();
    sleep(Duration::from_secs(5)).await;
    cluster.leader().await;
}

#[tokio::test(start_paused = true)]
async fn after_a_restart_the_state_is_there_before_anybody_is_reached() {
    let mut cluster = Cluster::of(9, &THREE).await;
    cluster.settle(1).await;
    cluster.node(1).propose(file("durable", None), TIMEOUT).await.unwrap();
    cluster.until(2, |c| &*c.state().file.text == "durable").await;
    sleep(Duration::from_secs(1)).await; // the commit index travels with a heartbeat
    let before = cluster.node(2).state();
    cluster.stop(2).await;
    cluster.isolate(&[2]);
    let council = cluster.restart(2).await;
    let after = council.state();
    assert_eq!(after.members, before.members);
    assert_eq!(after.placement, before.placement);
    assert_eq!(&*after.file.text, "durable");
    cluster.heal();
    cluster.join(2, 1).await; // reports its new incarnation
    cluster.until(1, |c| c.state().members[&NodeId(2)].incarnation.0 == 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_whole_cluster_that_stops_comes_back() {
    let mut cluster = Cluster::of(10, &THREE).await;
    cluster.node(1).propose(file("kept", None), TIMEOUT).await.unwrap();
    for n in 1..=3 {
        cluster.stop(n).await;
    }
    for n in 1..=3 {
        cluster.restart(n).await;
    }
    let leader = cluster.leader().await;
    assert_eq!(&*cluster.node(leader).state().file.text, "kept");
    cluster.node(2).propose(file("more", None), TIMEOUT).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_cluster_of_one_restarts_alone() {
    let mut cluster = Cluster::of(11, &["us"]).await;
    cluster.stop(1).await;
    let council = cluster.restart(1).await;
    assert!(council.is_initialised());
    council.propose(file("more", None), TIMEOUT).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_removed_member_is_refused_for_ever_and_its_successor_is_taken() {
    let mut cluster = Cluster::of(12, &["us", "eu", "ap", "eu"]).await;
    cluster.settle(1).await;
    cluster.node(1).propose(Command::Remove(NodeId(2)), TIMEOUT).await.unwrap();
    for n in [1, 3, 4] {
        cluster.until(n, |c| c.state().is_removed(NodeId(2)) && !c.state().voters.contains(&NodeId(2))).await;
    }
    let gone = Refusal::Removed(NodeId(2), StoreId(1002));
    assert_eq!(cluster.join_once(2, 1).await, Err(JoinError::Refused(gone)));
    assert!(cluster.state_requested_by(2, 1).await.unwrap_err().to_string().contains("removed"));
    assert!(cluster.state_requested_by(3, 1).await.is_ok());
    cluster.settle(1).await;
    assert!(!cluster.node(1).state().placement.eventual.current().members().contains(&NodeId(2)));

    cluster.stop(2).await;
    cluster.forget_disk(2);
    let successor = isochrone_council::Member { store: StoreId(77), ..member(2, "eu") };
    cluster.start(successor).await;
    cluster.join(2, 3).await;
    cluster.until(2, |c| c.state().members.contains_key(&NodeId(2))).await;
}

#[tokio::test(start_paused = true)]
async fn a_taken_id_is_refused() {
    let mut cluster = Cluster::of(13, &THREE).await;
    cluster.stop(2).await;
    cluster.forget_disk(2);
    let lost_disk = isochrone_council::Member { store: StoreId(77), ..member(2, "eu") };
    cluster.start(lost_disk).await;
    assert_eq!(cluster.join_once(2, 1).await, Err(JoinError::Refused(Refusal::IdTaken(NodeId(2)))));
    sleep(Duration::from_secs(5)).await;
    assert!(!cluster.node(2).is_initialised(), "the council does not mistake it for the member");

    cluster.node(1).propose(Command::Remove(NodeId(2)), TIMEOUT).await.unwrap();
    cluster.settle(1).await;
    cluster.join(2, 3).await;
    cluster.until(2, |c| c.state().voters.len() == 3 && c.state().members.len() == 3).await;
}

/// The time after which an unreachable member is retired.
const TOO_LONG: Duration = Duration::from_secs(600);
const AWAY: fn(&mut isochrone_council::CouncilOptions) = |o| o.away_max = TOO_LONG;

#[tokio::test(start_paused = true)]
async fn a_member_that_is_away_for_too_long_is_retired_and_comes_back_empty() {
    let mut cluster = Cluster::tuned_of(27, &THREE, AWAY).await;
    cluster.settle(1).await;
    let away = cluster.leader().await; // even the leader
    let here = away % 3 + 1;
    cluster.stop(away).await;
    sleep(TOO_LONG - Duration::from_secs(60)).await;
    let state = cluster.node(here).state();
    assert!(state.members.contains_key(&NodeId(away)), "not before its time");
    assert!(cluster.node(here).status().away[&NodeId(away)] > TOO_LONG - Duration::from_secs(70));
    sleep(Duration::from_secs(70)).await;
    cluster.until(here, |c| c.state().is_retired(NodeId(away), StoreId(away + 1000))).await;
    cluster.settle(here).await;
    assert!(!cluster.node(here).state().placement.eventual.current().members().contains(&NodeId(away)), "E7: filled elsewhere");
    assert!(cluster.node(here).status().away.is_empty());

    cluster.restart(away).await;
    let refusal = Refusal::Retired(NodeId(away), StoreId(away + 1000));
    assert_eq!(cluster.join_once(away, here).await, Err(JoinError::Refused(refusal)), "it never resurrects");
    cluster.stop(away).await;
    cluster.forget_disk(away);
    let region = THREE[away as usize - 1];
    cluster.start(isochrone_council::Member { store: StoreId(77), ..member(away, region) }).await;
    cluster.join(away, here).await;
    cluster.until(away, |c| c.state().members.len() == 3 && c.state().voters.len() == 3).await;
    cluster.settle(here).await;
    assert!(cluster.node(away).state().is_retired(NodeId(away), StoreId(away + 1000)), "its new store learns of it");
}

#[tokio::test(start_paused = true)]
async fn q15_the_bootstrap_node_with_an_empty_disk_does_not_use_the_vote_of_its_lost_store() {
    let mut cluster = Cluster::tuned(31, AWAY);
    cluster.start(member(1, THREE[0])).await.bootstrap("file".into(), 3).await.unwrap();
    // Each of these entries is replicated on its own, so for many round trips a new member knows node 1 as the only voter.
    for n in 0..8 {
        cluster.node(1).propose(file(&n.to_string().repeat(600_000), None), TIMEOUT).await.unwrap();
    }
    for n in [2, 3] {
        cluster.start(member(n, THREE[n as usize - 1])).await;
        cluster.join(n, 1).await;
    }
    cluster.until(2, |c| c.state().voters.len() == 3).await;
    cluster.settle(1).await;
    cluster.stop(1).await;
    sleep(TOO_LONG + Duration::from_secs(60)).await;
    cluster.until(2, |c| c.state().is_retired(NodeId(1), StoreId(1001))).await;
    cluster.settle(2).await;
    let term = cluster.node(2).status().term;

    cluster.forget_disk(1);
    cluster.start(isochrone_council::Member { store: StoreId(77), ..member(1, THREE[0]) }).await;
    cluster.join(1, 2).await;
    cluster.until(1, |c| c.state().is_retired(NodeId(1), StoreId(1001)) && c.state().voters.len() == 3).await;
    assert_eq!(cluster.node(1).status().term, term, "there was an election");
}

#[tokio::test(start_paused = true)]
async fn a_change_of_voters_that_timed_out_is_completed_before_the_next_one() {
    let mut cluster = Cluster::tuned_of(32, &THREE, |o| o.replace_voter_after = Duration::from_secs(1)).await;
    for (n, region) in [(4, "sa"), (5, "af"), (6, "oc")] {
        cluster.start(member(n, region)).await;
    }
    tokio::join!(cluster.join(4, 1), cluster.join(5, 1), cluster.join(6, 1));
    // The leader has appended the joint configuration of three and five voters, and gets no response for longer than it waits.
    cluster.until(1, |c| c.status().voters.len() == 5).await;
    for n in 2..=6 {
        cluster.cut(n, 1);
    }
    cluster.stop(2).await;
    sleep(Duration::from_secs(3)).await;
    cluster.heal();
    for n in [1, 3, 4, 5, 6] {
        cluster.until(n, |c| c.state().voters == [1, 3, 4, 5, 6].map(NodeId).into()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn nobody_is_retired_without_a_majority_and_the_count_restarts_after_its_return() {
    let mut cluster = Cluster::tuned_of(28, &["us", "eu", "ap", "sa", "af"], AWAY).await;
    cluster.settle(1).await;
    let leader = cluster.leader().await;
    let others: Vec<u128> = (1..=5).filter(|&n| n != leader).collect();
    for &n in &others[..3] {
        cluster.stop(n).await;
    }
    sleep(2 * TOO_LONG).await;
    assert_eq!(cluster.node(leader).state().members.len(), 5, "two of five decide nothing");
    cluster.restart(others[0]).await;
    sleep(TOO_LONG / 2).await;
    assert_eq!(cluster.node(leader).state().members.len(), 5, "a leader that was alone has no idea how long the others were away");
    sleep(TOO_LONG / 2 + Duration::from_secs(60)).await;
    cluster.until(leader, |c| c.state().members.len() == 3).await; // the second is retired once it blocks the first one's rebalance
    cluster.settle(leader).await;
    let left: Vec<u128> = cluster.node(leader).state().members.keys().map(|n| n.0).collect();
    assert!(left.contains(&leader) && left.contains(&others[0]) && left.contains(&others[3]), "{left:?}");
}

#[tokio::test(start_paused = true)]
async fn retired_stores_are_in_the_snapshot() {
    let mut cluster = Cluster::tuned_of(29, &THREE, |o| (o.away_max, o.snapshot_every) = (TOO_LONG, 8)).await;
    cluster.settle(1).await;
    cluster.stop(3).await;
    cluster.leader_but(&[3]).await;
    sleep(TOO_LONG + Duration::from_secs(60)).await;
    cluster.until(1, |c| c.state().members.len() == 2).await;
    for n in 0..30 {
        cluster.node(1).propose(file(&n.to_string(), None), TIMEOUT).await.unwrap();
    }
    cluster.stop(2).await;
    cluster.restart(2).await;
    assert!(cluster.node(2).state().is_retired(NodeId(3), StoreId(1003)));
    cluster.start(member(4, "sa")).await;
    cluster.join(4, 1).await;
    cluster.until(4, |c| c.state().is_retired(NodeId(3), StoreId(1003))).await;
}

#[tokio::test(start_paused = true)]
async fn the_leader_can_be_removed() {
    let cluster = Cluster::of(14, &["us", "eu", "ap", "sa"]).await;
    let old = cluster.leader().await;
    let other = old % 4 + 1;
    // A member that a strong majority depends on cannot be removed until the strong slots have moved.
    let is_spread = |strong: &ClassPlacement| !strong.is_moving() && strong.current().members().len() == 4;
    cluster.until(other, |c| is_spread(&c.state().placement.strong)).await;
    cluster.until(old, |c| is_spread(&c.state().placement.strong)).await;
    cluster.node(other).propose(Command::Remove(NodeId(old)), TIMEOUT).await.unwrap();
    let new = cluster.leader_but(&[old]).await;
    assert_ne!(new, old);
    cluster.until(new, |c| c.state().voters.len() == 3 && !c.state().voters.contains(&NodeId(old))).await;
    cluster.node(other).propose(file("more", None), TIMEOUT).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn of_two_edits_of_one_revision_one_is_refused() {
    let cluster = Cluster::of(15, &THREE).await;
    cluster.node(2).propose(file("a", Some(1)), TIMEOUT).await.unwrap();
    let second = cluster.node(3).propose(file("b", Some(1)), TIMEOUT).await;
    assert_eq!(second, Err(ProposeError::Refused(Refusal::RevisionConflict { expected: 1, actual: 2 })));
    assert_eq!(&*cluster.node(3).state().file.text, "a");
}

#[tokio::test(start_paused = true)]
async fn a_joiner_begins_an_epoch_that_the_movers_complete() {
    let mut cluster = Cluster::of(16, &THREE).await;
    cluster.settle(1).await;
    let before = cluster.node(1).state().placement.eventual.epoch;
    cluster.start(member(4, "sa")).await;
    cluster.join(4, 2).await;
    cluster.until(1, |c| c.state().placement.eventual.is_moving()).await;
    cluster.until(1, |c| !c.state().placement.strong.is_moving()).await; // strong slots hold nothing yet
    let class = cluster.node(1).state().placement.eventual.clone();
    assert_eq!(class.epoch, before);
    let (some, rest): (Vec<_>, Vec<_>) = class.moving_slots().partition(|s| s.number() < 100);
    let moved = |slots| Command::Moved { class: isochrone_council::SlotClass::Eventual, from: before, slots };
    cluster.node(3).propose(moved(some.clone()), TIMEOUT).await.unwrap();
    cluster.node(2).propose(moved(some), TIMEOUT).await.unwrap(); // idempotent
    assert!(cluster.node(2).state().placement.eventual.is_moving());
    cluster.node(4).propose(moved(rest), TIMEOUT).await.unwrap();
    let after = cluster.node(4).state().placement.eventual.clone();
    assert_eq!((after.epoch, after.is_moving()), (Epoch(before.0 + 1), false));
}

#[tokio::test(start_paused = true)]
async fn a_member_that_dies_during_a_move_can_be_removed_and_the_move_completed() {
    let mut cluster = Cluster::of(17, &THREE).await;
    cluster.settle(1).await;
    cluster.start(member(4, "sa")).await;
    cluster.join(4, 2).await;
    cluster.until(1, |c| c.state().placement.eventual.is_moving()).await;
    cluster.stop(4).await;
    cluster.node(1).propose(Command::Remove(NodeId(4)), TIMEOUT).await.unwrap();
    cluster.settle(1).await;
    assert_eq!(cluster.node(1).state().placement.eventual.current().members().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_late_joiner_gets_a_snapshot_and_logs_stay_bounded() {
    let mut cluster = Cluster::tuned_of(18, &THREE, |o| (o.snapshot_every, o.snapshot_chunk_bytes) = (16, 2048)).await;
    cluster.settle(1).await;
    for n in 0..80 {
        cluster.node(1).propose(file(&format!("{n}").repeat(500), None), TIMEOUT).await.unwrap();
    }
    let status = cluster.node(1).status();
    assert!(status.snapshot_index.unwrap() + 16 >= status.applied_index.unwrap(), "{status:?}");
    cluster.start(member(4, "sa")).await;
    cluster.join(4, 1).await;
    cluster.until(4, |c| c.state().file.revision == 81).await;
    assert!(cluster.node(4).status().snapshot_index.is_some());
    cluster.stop(4).await;
    let council = cluster.restart(4).await;
    assert_eq!(council.state().file.revision, 81);
}

#[tokio::test(start_paused = true)]
async fn large_files_are_purged_from_the_log_long_before_it_has_many_entries() {
    let mut cluster = Cluster::of(18, &["us", "eu"]).await;
    cluster.settle(1).await;
    for _ in 0..36 {
        cluster.node(1).propose(file(&"#".repeat(isochrone_council::FILE_BYTES_MAX), None), TIMEOUT).await.unwrap();
        sleep(Duration::from_millis(200)).await;
    }
    for node in [1, 2] {
        let status = cluster.node(node).status();
        assert!(status.snapshot_index.unwrap() + 16 >= status.applied_index.unwrap(), "{status:?}");
    }
    // The first entries are gone, so a new member gets the leader's snapshot.
    cluster.start(member(3, "sa")).await;
    cluster.join(3, 1).await;
    cluster.until(3, |c| c.state().file.revision == 37).await;
    assert_eq!(cluster.node(3).status().snapshot_index, cluster.node(1).status().snapshot_index);
}

#[tokio::test(start_paused = true)]
async fn five_voters_outlive_two() {
    let cluster = Cluster::of(19, &["us", "eu", "ap", "sa", "af"]).await;
    let leader = cluster.leader().await;
    let second = leader % 5 + 1;
    cluster.isolate(&[leader, second]);
    let new = cluster.leader_but(&[leader, second]).await;
    cluster.node(new).propose(file("three", None), TIMEOUT).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_stays_down_is_replaced_by_a_living_member() {
    let cluster = Cluster::tuned_of(20, &["us", "eu", "ap", "eu"], |o| o.replace_voter_after = Duration::from_secs(5)).await;
    let leader = cluster.leader().await;
    let voters = cluster.node(leader).state().voters.clone();
    let down = [2, 4].into_iter().find(|&n| voters.contains(&NodeId(n)) && n != leader).unwrap_or(3);
    cluster.stop(down).await;
    cluster.until(leader, |c| c.state().voters.len() == 3 && !c.state().voters.contains(&NodeId(down))).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_of_another_council_is_refused() {
    let mut cluster = Cluster::of(21, &THREE).await;
    let stranger = cluster.start(member(9, "us")).await;
    stranger.bootstrap("mine".into(), 3).await.unwrap();
    let error = cluster.join_once(9, 1).await.unwrap_err();
    assert!(error.to_string().contains("another council"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn the_state_can_be_asked_for_before_joining() {
    let mut cluster = Cluster::of(22, &THREE).await;
    cluster.start(member(4, "us")).await;
    let net = cluster.net.clone();
    let call =
        move |body, deadline| -> futures_util::future::BoxFuture<'static, _> { Box::pin(net.call(NodeId(4), NodeId(2), body, deadline)) };
    let state = cluster.node(4).state_via(call, TIMEOUT).await.unwrap();
    assert_eq!(state.members.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_journal_of_another_cluster_does_not_start() {
    let cluster = Cluster::tuned_of(23, &["us"], |o| o.snapshot_every = 8).await;
    for n in 0..20 {
        cluster.node(1).propose(file(&n.to_string(), None), TIMEOUT).await.unwrap();
    }
    cluster.stop(1).await;
    let error = cluster.start_as(member(1, "us"), "other").await.err().unwrap();
    assert_matches!(error, StartError::OtherCluster { .. }, "{error}");
}

#[test]
fn hostile_bytes_are_refused_and_the_council_lives() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let cluster = runtime.block_on(async {
        let cluster = Cluster::tuned_of(25, &THREE, |o| o.snapshot_every = 8).await;
        let leader = cluster.leader().await;
        cluster.isolate(&[leader]);
        let new = cluster.leader_but(&[leader]).await;
        for n in 0..30 {
            cluster.node(new).propose(file(&n.to_string(), None), TIMEOUT).await.unwrap();
        }
        cluster.heal();
        cluster.node(leader).propose(file("asks", None), TIMEOUT).await.unwrap();
        cluster
    });
    let sent = cluster.recorded();
    assert!(sent.len() > 50, "{}", sent.len());
    let strategy = (prop::sample::select(sent), prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4), any::<bool>());
    let mut runner =
        TestRunner::new_with_rng(Config { cases: 2_000, ..Config::default() }, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    type Sent = (NodeId, Vec<u8>);
    type Change = (prop::sample::Index, u8);
    let hurt = |((from, mut body), changes, cut): (Sent, Vec<Change>, bool)| {
        for (at, byte) in changes {
            let at = at.index(body.len());
            if cut { body.truncate(at.max(1)) } else { body[at] ^= byte }
        }
        let council = cluster.node(2);
        let call = async move { tokio::time::timeout(Duration::from_millis(50), council.handle(from, body.into())).await };
        drop(runtime.block_on(call)); // any response will do, but no panic
        Ok(())
    };
    runner.run(&strategy, hurt).unwrap();
    let unharmed = |status: isochrone_council::CouncilStatus| status.role != Role::Stopped;
    assert!(unharmed(cluster.node(2).status()));
    runtime.block_on(async {
        let noise: Vec<u8> = (0..200).collect();
        assert!(cluster.node(2).handle(NodeId(1), noise.into()).await.is_err());
        cluster.node(2).propose(file("alive", None), TIMEOUT).await.unwrap();
    });
}

/// The externally visible history: when each node first recognized each leader.
async fn trace(seed: u64) -> Vec<(u128, u128, Option<u128>, u64)> {
    let cluster = Cluster::of(seed, &THREE).await;
    let begun = Instant::now();
    let mut seen = Vec::new();
    for round in 0..3 {
        let leader = cluster.leader().await;
        cluster.isolate(&[leader]);
        for _ in 0..4_000 {
            for n in 1..=3 {
                let status = cluster.node(n).status();
                let now = (n, status.leader.map(|l| l.0), status.term);
                if seen.iter().rev().find(|(_, m, _, _)| *m == n).is_none_or(|&(_, m, l, t)| (m, l, t) != now) {
                    seen.push((begun.elapsed().as_millis(), now.0, now.1, now.2));
                }
            }
            sleep(Duration::from_millis(1)).await;
        }
        cluster.heal();
        let text = format!("round {round}");
        cluster.node(1 + round % 3).propose(file(&text, None), TIMEOUT).await.unwrap();
    }
    seen
}

#[test]
fn the_same_seed_gives_the_same_history_and_another_seed_another() {
    let run = |seed| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(trace(seed))
    };
    let first = run(42);
    assert!(first.len() > 10, "{first:?}");
    assert_eq!(first, run(42));
    assert_ne!(first, run(43));
}
