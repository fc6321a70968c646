//! Clusters of the real service against a model CA, in virtual time.

mod ca;
mod cluster;
mod failures;

use std::time::Duration;

use crate::CertificateState;
use ca::{DAY, LIFETIME};
use cluster::ModelCluster;

const NAME: &str = "shop.test";
const HOUR: i64 = 3600;

async fn pass(seconds: i64) {
    tokio::time::sleep(Duration::from_secs(seconds.unsigned_abs())).await;
}

/// Whether these daemons serve one certificate that has not expired.
fn agree(cluster: &ModelCluster, name: &str, daemons: std::ops::Range<usize>) -> bool {
    let served = &cluster.served(name)[daemons];
    served.iter().all(|own| {
        own.as_ref().zip(served[0].as_ref()).is_some_and(|(own, first)| own.key.cert == first.key.cert && cluster.now() < own.not_after)
    })
}

async fn started(daemons: usize, settings: &str) -> ModelCluster {
    let cluster = ModelCluster::new(daemons);
    cluster.start_all(settings, &[NAME]).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a1_a2_one_account_and_one_order_for_each_name_serve_all_daemons() {
    for challenge in ["http-01", "tls-alpn-01"] {
        let (cluster, names) = (ModelCluster::new(5), ["a.test", "b.test", "c.test"]);
        cluster.start_all(&format!("challenges = '{challenge}'"), &names).await;
        pass(10).await;
        assert!(names.iter().all(|name| agree(&cluster, name, 0..5)), "{:?}", cluster.service(0).status());
        let ca = &cluster.state().cas[0];
        assert_eq!((ca.accounts.len(), ca.orders.len()), (1, 3));
    }
}

#[tokio::test(start_paused = true)]
async fn a1_another_daemon_finishes_wherever_the_first_one_dies_or_stalls() {
    for stall in [DAY, 17] {
        let mut steps = 0;
        loop {
            let cluster = ModelCluster::new(3);
            cluster.state().daemons[0].freeze = Some((steps, Duration::from_secs(stall.unsigned_abs())));
            for daemon in 0..3 {
                cluster.start(daemon, "", if daemon == 0 { &[NAME] } else { &[] }).await;
            }
            pass(5).await;
            for daemon in 1..3 {
                cluster.start(daemon, "", &[NAME]).await;
            }
            pass(30).await;
            assert!(agree(&cluster, NAME, usize::from(stall == DAY)..3), "step {steps}: {:?}", cluster.service(1).status());
            let state = cluster.state();
            // An account or an order is lost if the daemon stops between the CA's response and its own write.
            assert!(state.cas[0].issued_at().len() == 1 && state.cas[0].accounts.len() + state.cas[0].orders.len() <= 3, "step {steps}");
            if state.daemons[0].freeze.is_some() {
                break;
            }
            steps += 1;
        }
        assert!(steps > 50, "{steps}");
    }
}

/// Checks every six hours of a year that all daemons have a valid certificate. Returns the times between issuances.
async fn run_for_a_year(cluster: &ModelCluster) -> Vec<i64> {
    for quarter in 0..365 * 4 {
        pass(6 * HOUR).await;
        assert!(cluster.served(NAME).iter().all(|own| own.as_ref().is_some_and(|own| cluster.now() + 7 * DAY < own.not_after)));
        if quarter % 100 == 99 {
            cluster.start(quarter % 3, "", &[NAME]).await;
        }
    }
    cluster.state().cas[0].issued_at().windows(2).map(|pair| pair[1] - pair[0]).collect()
}

#[tokio::test(start_paused = true)]
async fn a3_without_renewal_information_each_certificate_is_renewed_with_a_third_left() {
    let cluster = started(3, "").await;
    let ages = run_for_a_year(&cluster).await;
    assert!(ages.len() == 12 && ages.iter().all(|age| (0..10).contains(&(age - LIFETIME * 2 / 3))), "{ages:?}");
    assert_eq!(cluster.state().cas[0].orders.len(), 13);
}

#[tokio::test(start_paused = true)]
async fn a3_renewal_follows_the_cas_window_and_its_early_revocation() {
    let cluster = started(3, "").await;
    cluster.state().cas[0].window = Some((20 * DAY, 22 * DAY));
    let ages = run_for_a_year(&cluster).await;
    assert!(ages.len() >= 16 && ages.iter().all(|age| (20 * DAY..22 * DAY + 10).contains(age)), "{ages:?}");
    assert!(ages.iter().any(|age| (age - ages[0]).abs() > HOUR), "the time in the window is random");
    assert!(cluster.state().cas[0].orders[1..].iter().all(|order| order.request["replaces"].is_string()));
    assert!(cluster.state().cas[0].requests < 365 * 10, "one daemon fetches the window for all");
    cluster.state().cas[0].window = Some((-2, -1));
    pass(6 * HOUR + 60).await;
    assert!(cluster.state().cas[0].issued_at().len() > ages.len() + 1);
}

#[tokio::test(start_paused = true)]
async fn a5_five_daemons_with_fifty_names_call_a_ca_that_is_down_at_most_15_times_in_the_first_hour() {
    let (cluster, names): (_, Vec<_>) = (ModelCluster::new(5), (0..50).map(|number| format!("{number}.test")).collect());
    cluster.state().cas[0].refusal = Some((503, "serverInternal", "/"));
    cluster.start_all("", &names.iter().map(String::as_str).collect::<Vec<_>>()).await;
    pass(HOUR).await;
    let first_hour = cluster.state().cas[0].requests;
    pass(HOUR).await;
    let second_hour = cluster.state().cas[0].requests - first_hour;
    assert!((9..=15).contains(&first_hour) && (1..=2).contains(&second_hour), "{first_hour}, {second_hour}");
    assert!(cluster.service(4).status().iter().all(|status| status.error.as_ref().is_some_and(|why| why.contains("the model says no"))));
    cluster.state().cas[0].refusal = None;
    pass(HOUR + 300).await;
    assert!(names.iter().all(|name| agree(&cluster, name, 0..5)));
}

#[tokio::test(start_paused = true)]
async fn a5_a_name_that_points_elsewhere_gets_five_orders_in_an_hour_and_delays_no_other() {
    let cluster = ModelCluster::new(5);
    cluster.state().cas[0].elsewhere.insert("away.test");
    cluster.start_all("", &["away.test", NAME]).await;
    pass(10).await;
    assert!(agree(&cluster, NAME, 0..5));
    pass(HOUR).await;
    assert_eq!(cluster.state().cas[0].orders.len(), 5 + 1);
    assert!(cluster.state().cas[0].requests <= 70, "{}", cluster.state().cas[0].requests);
    let status = cluster.service(3).status().remove(0);
    assert!(status.state == CertificateState::Missing && status.error.as_ref().is_some_and(|why| why.contains("DNS")), "{status:?}");
    cluster.state().cas[0].elsewhere.clear();
    assert_eq!(cluster.service(3).renew_now("away.test").await, Ok(true));
    pass(10).await;
    assert!(agree(&cluster, "away.test", 0..5));
}

#[tokio::test(start_paused = true)]
async fn a5_the_old_certificate_stays_while_a_rate_limit_lasts() {
    let cluster = started(3, "").await;
    pass(29 * DAY).await;
    cluster.state().cas[0].refusal = Some((429, "rateLimited", "/new-order"));
    cluster.state().cas[0].retry_after = Some(3 * DAY);
    pass(DAY + HOUR).await;
    let requests = cluster.state().cas[0].requests;
    cluster.state().cas[0].refusal = None;
    pass(2 * DAY).await;
    assert!(agree(&cluster, NAME, 0..3) && cluster.state().cas[0].requests == requests);
    assert!(cluster.service(1).status()[0].error.as_ref().is_some_and(|why| why.contains("rateLimited")));
    pass(DAY).await;
    assert_eq!(cluster.state().cas[0].issued_at().len(), 2);
    assert_eq!(cluster.service(1).status()[0].error, None);
}

#[tokio::test(start_paused = true)]
async fn the_fallback_ca_gets_its_own_binding_and_profile_when_the_first_one_is_down() {
    let settings = "email = 'ops@shop.test'\n[acme.fallback]\ndirectory = 'https://second/directory'\nprofile = 'short'\n\
                    eab = { key_id = 'customer', hmac_key = 'c2VjcmV0' }";
    let cluster = started(3, settings).await;
    cluster.state().cas[0].refusal = Some((503, "serverInternal", "/"));
    pass(30).await;
    assert!(agree(&cluster, NAME, 0..3));
    {
        let second = &cluster.state().cas[1];
        assert_eq!(
            (&second.orders[0].request["profile"], &second.accounts[0]["contact"][0]),
            (&"short".into(), &"mailto:ops@shop.test".into())
        );
        assert!(second.accounts[0]["externalAccountBinding"]["signature"].is_string());
    }
    cluster.state().cas[0].refusal = None;
    pass(31 * DAY).await;
    assert_eq!(cluster.state().cas.each_ref().map(|ca| ca.issued_at().len()), [1, 1], "the renewal tries the first CA again");
}

#[tokio::test(start_paused = true)]
async fn a6_a_partitioned_daemon_blocks_no_renewal_and_serves_its_certificate_after_a_restart() {
    let cluster = started(3, "").await;
    pass(29 * DAY).await;
    let old = cluster.served(NAME)[2].clone().expect("issued");
    cluster.state().daemons[2].is_partitioned = true;
    cluster.start(2, "", &[NAME]).await;
    pass(DAY + 60).await;
    assert_eq!(cluster.served(NAME)[2].as_ref().map(|own| &own.key.cert), Some(&old.key.cert));
    assert!(agree(&cluster, NAME, 0..2) && !agree(&cluster, NAME, 0..3));
    cluster.state().daemons[2].is_partitioned = false;
    pass(10).await;
    assert!(agree(&cluster, NAME, 0..3) && cluster.state().cas[0].orders.len() == 2);
}

#[tokio::test(start_paused = true)]
async fn a4_the_store_alone_opens_no_key_and_a_new_daemon_gets_the_seal_key_from_its_peers() {
    let cluster = started(3, "").await;
    pass(10).await;
    let wipe = |daemon: usize| {
        let own = &mut cluster.state().daemons[daemon];
        (own.records, own.seal_keys) = Default::default();
    };
    wipe(0);
    cluster.start(0, "", &[NAME]).await;
    pass(1).await;
    assert!(agree(&cluster, NAME, 0..3) && cluster.state().cas[0].orders.len() == 1);
    (0..3).for_each(wipe);
    cluster.start_all("", &[NAME]).await;
    pass(50).await;
    assert!(cluster.served(NAME).iter().all(Option::is_none), "the records are still there, but useless");
    pass(100).await;
    assert!(agree(&cluster, NAME, 0..3) && cluster.state().cas[0].orders.len() == 2);
}

#[tokio::test(start_paused = true)]
async fn only_allowed_names_get_a_certificate_on_demand_and_only_while_they_are_allowed() {
    let (cluster, name) = (ModelCluster::new(3), "a.customers.test");
    cluster.start_all("", &[]).await;
    cluster.state().allowed.extend([name, "other.test"]);
    for refused in ["b.customers.test", "b.customers.test", "other.test", "a b.customers.test"] {
        cluster.service(0).obtain(refused).await;
    }
    let asks = cluster.state().asks;
    assert_eq!((asks, cluster.state().cas[0].requests), (1, 0));
    let services = [0, 1].map(|daemon| cluster.service(daemon));
    tokio::join!(services[0].obtain(name), services[1].obtain(name));
    assert!(agree(&cluster, name, 0..2));
    pass(31 * DAY).await;
    assert!(agree(&cluster, name, 0..3) && cluster.state().cas[0].orders.len() == 2);
    cluster.state().allowed.clear();
    pass(31 * DAY).await;
    assert!(cluster.served(name).iter().all(Option::is_none) && cluster.state().cas[0].orders.len() == 2);
}
