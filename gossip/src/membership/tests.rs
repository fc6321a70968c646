//! Targeted tests for rules that the scenario tests do not exercise. Each fails if its rule is removed.

use foca::{Codec, Header, Message as SwimMessage, PostcardCodec, State};

use super::local_health::{DEFERRALS_MAX, IGNORED_FAILURES_MAX};
use super::timing::PoolTiming;
use super::wire::ParsedDatagram;
use super::*;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn identity(node: u128) -> PoolIdentity {
    let (region, address) = (Region::new("eu-west").expect("a name"), Address::new("a:1").expect("an address"));
    PoolIdentity { incarnation: Incarnation(1), ..PoolIdentity::unconfirmed(NodeId(node), region, address) }
}

/// A pool with `members` members that never respond.
fn unresponsive_pool(members: u128, health: &mut LocalHealth) -> SwimPool {
    let mut pool = SwimPool::new(identity(100), 1000, 1);
    (1..=members).for_each(|node| pool.saw_alive(Duration::ZERO, identity(node), health));
    pool
}

fn count(pool: &SwimPool, state: State) -> usize {
    pool.members().filter(|member| member.state() == state).count()
}

fn degraded() -> LocalHealth {
    let mut health = LocalHealth::default();
    health.lagged(Duration::from_secs(10));
    assert!(health.is_degraded());
    health
}

/// Fires a pool's timers in order, up to the time `until`.
fn run(pool: &mut SwimPool, until: Duration, health: &mut LocalHealth) {
    while let Some(due) = pool.next_timeout().filter(|due| *due <= until) {
        pool.timeout(due, health);
    }
}

#[test]
fn m5_a_degraded_node_ignores_a_limited_number_of_failed_probes() {
    let mut health = degraded();
    let mut pool = unresponsive_pool(1, &mut health);
    let probe = PoolTiming::of(&MeshTuning::FULL, None).probe_period * health.timeout_multiplier();
    run(&mut pool, probe * (u32::from(IGNORED_FAILURES_MAX) + 1), &mut health);
    assert_eq!(count(&pool, State::Suspect), 0);
    run(&mut pool, probe * (u32::from(IGNORED_FAILURES_MAX) + 3), &mut health);
    assert_eq!(count(&pool, State::Suspect), 1);

    let mut health = LocalHealth::default();
    let mut pool = unresponsive_pool(1, &mut health);
    run(&mut pool, PoolTiming::of(&MeshTuning::FULL, None).probe_period * 2, &mut health);
    assert_eq!(count(&pool, State::Suspect), 1, "on a healthy node the first failure counts");
}

#[test]
fn m5_a_degraded_node_defers_declaring_a_suspect_down_a_limited_number_of_times() {
    let timing = PoolTiming::of(&MeshTuning::FULL, None);
    let mut health = LocalHealth::default();
    let mut pool = unresponsive_pool(1, &mut health);
    run(&mut pool, timing.probe_period * 2, &mut health);
    assert_eq!(count(&pool, State::Suspect), 1);
    health.lagged(Duration::from_secs(10));
    let suspicion = timing.suspicion(2);
    run(&mut pool, timing.probe_period * 2 + suspicion + ms(1), &mut health);
    assert_eq!(count(&pool, State::Suspect), 1, "deferred");
    run(&mut pool, timing.probe_period * 2 + suspicion * (u32::from(DEFERRALS_MAX) + 1) + ms(1), &mut health);
    assert_eq!(count(&pool, State::Down), 1, "for {DEFERRALS_MAX} times at most");
}

#[test]
fn m5_timers_are_postponed_by_the_length_of_a_stall() {
    let mut health = LocalHealth::default();
    let mut pool = unresponsive_pool(2, &mut health);
    let due = pool.next_timeout().expect("it probes");
    pool.shift(ms(5000));
    assert_eq!(pool.next_timeout(), Some(due + ms(5000)));
}

fn membership(node: u128, publishers: usize) -> SwimMembership {
    let options = MembershipOptions { me: identity(node), seed: 1, datagram_bytes_max: 1100, publishers, members_max: 100 };
    SwimMembership::new(options, Duration::ZERO)
}

fn pings(membership: &mut SwimMembership) -> usize {
    let is_ping = |(_, bytes): &(NodeId, Bytes)| match ParsedDatagram::decode(bytes) {
        Ok(ParsedDatagram::Pool(data)) => {
            let header: Header<PoolIdentity> = PostcardCodec.decode_header(data).expect("our own");
            matches!(header.message, SwimMessage::Ping(_))
        }
        _ => false,
    };
    std::iter::from_fn(|| membership.poll_send()).filter(is_ping).count()
}

#[test]
fn m5_a_stall_does_not_make_a_probe_due() {
    let mut late = membership(9, 1);
    late.connected(Duration::ZERO, identity(1));
    assert_eq!(pings(&mut late), 0);
    assert!(late.timeout(ms(10_000)).is_some_and(|lag| lag > ms(9000)));
    assert_eq!(pings(&mut late), 0, "the stall must postpone the first probe");
    assert!(late.local_health_score() > 0);
}

#[test]
fn m5_a_node_that_is_alone_in_its_region_recovers_from_a_stall() {
    let mut member = membership(9, 1);
    member.timeout(ms(10_000));
    assert!(member.local_health_score() > 0);
    for _ in 0..8 {
        member.timeout(member.next_timeout());
    }
    assert_eq!(member.local_health_score(), 0);
}

#[test]
fn m5_a_node_that_is_declared_down_rejoins_with_a_newer_identity() {
    let mut member = membership(9, 2);
    member.connected(Duration::ZERO, identity(1));
    let said = |liveness, version: &PoolIdentity| vec![MemberRecord { identity: version.clone(), swim: 0, liveness }];
    member.summary(ms(10), NodeId(1), said(Liveness::Down, &identity(9)), &[]);
    assert_eq!((member.own_record(Liveness::Alive).identity.rejoins, member.rejoined()), (1, 1));
    member.summary(ms(20), NodeId(1), said(Liveness::Down, &identity(9)), &[]);
    assert_eq!(member.rejoined(), 1, "a stale record of an old identity is ignored");
}

/// A sparse node 9 with members in its own region, and with member 50 in us-east, to which it has no link.
fn sparse_member(neighbors: &[u128]) -> SwimMembership {
    let mut member = membership(9, 2);
    member.set_tuning(Duration::ZERO, &MeshTuning::SPARSE);
    neighbors.iter().for_each(|node| member.connected(Duration::ZERO, identity(*node)));
    let remote = PoolIdentity { region: Region::new("us-east").expect("a name"), ..identity(50) };
    member.summary(Duration::ZERO, NodeId(neighbors[0]), vec![MemberRecord { identity: remote, swim: 0, liveness: Liveness::Alive }], &[]);
    member
}

#[test]
fn m16_a_partitioned_region_stays_down_while_another_member_takes_over_as_publisher() {
    let (mut member, mut publisher) = (sparse_member(&[1, 2]), membership(2, 2));
    let remote = |member: &SwimMembership| liveness(member, 50);
    let regions = vec![(Region::new("us-east").expect("a name"), RegionReachability::Silent)];
    member.reach_report(ms(60_000), NodeId(2), ReachReport { by: publisher.next_stamp(), regions }).expect("from its author");
    assert_eq!((member.is_publisher(), remote(&member)), (false, Some(Liveness::Down)));
    member.forget(ms(60_000), NodeId(1));
    for now in [60_000, 61_000, 63_000, 70_000] {
        member.maintenance(ms(now));
        assert_eq!((member.is_publisher(), remote(&member)), (true, Some(Liveness::Down)), "at {now} ms");
    }
    member.connected(ms(71_000), PoolIdentity { region: Region::new("us-east").expect("a name"), ..identity(50) });
    member.maintenance(ms(71_000));
    assert_eq!(remote(&member), Some(Liveness::Alive), "a link ends the verdict");
}

#[test]
fn m16_a_partition_is_reported_four_times_and_to_a_new_member_at_once() {
    let mut publisher = sparse_member(&[20]);
    let mut reports_at = |now, joining: Option<u128>| {
        joining.into_iter().for_each(|node| publisher.connected(ms(now), identity(node)));
        publisher.maintenance(ms(now));
        let is_report = |bytes: &[u8]| matches!(ParsedDatagram::decode(bytes), Ok(ParsedDatagram::Message(GossipMessage::Reach(_))));
        std::iter::from_fn(|| publisher.poll_send()).filter(|(_, bytes)| is_report(bytes)).map(|(to, _)| to.0).collect::<Vec<_>>()
    };
    reports_at(10_000, None);
    assert_eq!([15_000, 15_500, 16_000, 16_500].map(|now| reports_at(now, None)), [[20]; 4]);
    assert_eq!([reports_at(17_000, None), reports_at(17_100, Some(21))], [vec![], vec![20, 21]]);
}

fn liveness(member: &SwimMembership, node: u128) -> Option<Liveness> {
    member.record(NodeId(node)).map(|record| record.liveness)
}

#[test]
fn m5_the_late_close_of_a_previous_run_does_not_mark_a_restarted_member_as_left() {
    let mut member = membership(9, 2);
    member.connected(Duration::ZERO, PoolIdentity { incarnation: Incarnation(2), ..identity(1) });
    member.left(ms(10), NodeId(1), Incarnation(1));
    assert_eq!(liveness(&member, 1), Some(Liveness::Alive));
    member.left(ms(20), NodeId(1), Incarnation(2));
    assert_eq!(liveness(&member, 1), Some(Liveness::Left));
}

#[test]
fn m5_a_node_does_not_list_its_own_earlier_identity_as_a_peer() {
    let mut member = membership(9, 2);
    member.connected(Duration::ZERO, identity(1));
    member.local.saw_down(ms(10), PoolIdentity { incarnation: Incarnation(0), ..identity(9) }, &mut member.health);
    assert_eq!([liveness(&member, 1), liveness(&member, 9)], [Some(Liveness::Alive), None]);
}

#[test]
fn m5_a_member_that_missed_an_earlier_refutation_gets_it_directly() {
    let mut health = LocalHealth::default();
    let mut suspect = unresponsive_pool(90, &mut health);
    suspect.suspected(ms(10), NodeId(2), &identity(100), 0, &mut health);
    while suspect.poll_send().is_some() {}
    // Member 1 has restarted since, and knows the suspect with its first number.
    let (mut prober, mut health) = (SwimPool::new(identity(1), 1000, 1), LocalHealth::default());
    prober.saw_alive(Duration::ZERO, identity(100), &mut health);
    run(&mut prober, PoolTiming::of(&MeshTuning::FULL, None).probe_period * 2, &mut health);
    assert_eq!(prober.suspects(), [(identity(100), 0)]);
    suspect.suspected(ms(2000), NodeId(1), &identity(100), 0, &mut health);
    for (_, data) in std::iter::from_fn(|| suspect.poll_send()).filter(|(to, _)| *to == NodeId(1)) {
        prober.datagram(ms(2001), NodeId(100), &identity(100).region, &data, &mut health).expect("valid");
    }
    assert_eq!(prober.suspects(), []);
}

#[test]
fn m5_a_member_that_has_refuted_a_suspicion_is_not_told_that_it_is_down() {
    let timing = PoolTiming::of(&MeshTuning::FULL, None);
    let mut health = LocalHealth::default();
    let mut pool = unresponsive_pool(1, &mut health);
    run(&mut pool, timing.probe_period * 2, &mut health);
    assert_eq!(pool.suspects(), [(identity(1), 0)]);
    pool.heard_alive(timing.probe_period * 2, identity(1), 1, &mut health);
    run(&mut pool, timing.probe_period * 2 + timing.suspicion(2), &mut health);
    for (_, data) in std::iter::from_fn(|| pool.poll_send()) {
        let header: Header<PoolIdentity> = PostcardCodec.decode_header(&data[..]).expect("our own");
        assert_ne!(header.message, SwimMessage::TurnUndead);
    }
}

#[test]
fn m5_a_new_member_learns_from_the_member_list_that_a_peer_has_rejoined() {
    let (mut member, rejoined) = (membership(9, 2), PoolIdentity { rejoins: 2, ..identity(1) });
    member.connected(Duration::ZERO, identity(1));
    member.summary(ms(10), NodeId(1), vec![MemberRecord { identity: rejoined.clone(), swim: 3, liveness: Liveness::Alive }], &[]);
    assert_eq!(Vec::from_iter(member.local.members()), [&Member::new(rejoined, 3, State::Alive)]);
}

#[test]
fn m5_a_member_that_suspects_an_earlier_identity_is_sent_the_current_one() {
    let mut health = LocalHealth::default();
    let mut suspect = unresponsive_pool(1, &mut health);
    suspect.rejoin(ms(10), &mut health);
    while suspect.poll_send().is_some() {}
    suspect.suspected(ms(20), NodeId(1), &identity(100), 0, &mut health);
    let (to, data) = suspect.poll_send().expect("a response");
    let header: Header<PoolIdentity> = PostcardCodec.decode_header(&data[..]).expect("our own");
    assert_eq!((to, header.src.rejoins), (NodeId(1), 1));
}
