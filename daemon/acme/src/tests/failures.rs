//! A failure delays only what it concerns: a name, an account, or a CA.

use super::ca::DAY;
use super::cluster::ModelCluster;
use super::{HOUR, NAME, agree, pass, started};

/// Starts three daemons with forty names, and adds [`NAME`] an hour later. Returns whether that gets its certificate within 20 s.
async fn serves_a_later_name(cluster: &ModelCluster) -> bool {
    let others: Vec<_> = (0..40).map(|number| format!("slow{number}.tenants.test")).collect();
    let mut names: Vec<_> = others.iter().map(String::as_str).collect();
    cluster.start_all("", &names).await;
    pass(HOUR).await;
    names.push(NAME);
    for daemon in 0..3 {
        let file = isochrone_config::ClusterSpec::parse("acme.directory = 'https://first/directory'", "test").expect("a valid file");
        cluster.service(daemon).configure(file.acme(), &names.iter().map(|name| (*name).to_owned()).collect()).await;
    }
    pass(20).await;
    agree(cluster, NAME, 0..3)
}

#[tokio::test(start_paused = true)]
async fn a5_names_that_are_limited_refused_or_fail_at_the_ca_delay_no_other() {
    for refusal in [(429, "rateLimited", "/new-order"), (403, "unauthorized", "/new-order"), (500, "serverInternal", "/finalize")] {
        let cluster = ModelCluster::new(3);
        cluster.state().cas[0].name_refusals.insert(".tenants.test", refusal);
        assert!(serves_a_later_name(&cluster).await, "{refusal:?}");
        assert_eq!(cluster.state().cas[0].accounts.len(), 1, "{refusal:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a5_orders_that_stay_pending_delay_no_other() {
    let cluster = ModelCluster::new(3);
    cluster.state().cas[0].has_slow_orders = true;
    let names: Vec<_> = (0..40).map(|number| format!("slow{number}.test")).collect();
    cluster.start_all("", &names.iter().map(String::as_str).collect::<Vec<_>>()).await;
    pass(30).await;
    cluster.state().allowed.insert("new.customers.test");
    let before = cluster.now();
    cluster.service(0).obtain("new.customers.test").await;
    assert!(agree(&cluster, "new.customers.test", 0..1) && cluster.now() < before + 5);
}

#[tokio::test(start_paused = true)]
async fn a_rate_limited_name_goes_to_the_fallback() {
    let cluster = started(3, "fallback.directory = 'https://second/directory'").await;
    cluster.state().cas[0].refusal = Some((429, "rateLimited", "/new-order"));
    pass(20).await;
    assert!(agree(&cluster, NAME, 0..3));
}

#[tokio::test(start_paused = true)]
async fn an_operators_renewal_ignores_every_back_off_once() {
    for refusal in [(503, "serverInternal", "/"), (429, "rateLimited", "/new-order")] {
        let cluster = started(3, "").await;
        cluster.state().cas[0].refusal = Some(refusal);
        cluster.state().cas[0].retry_after = Some(DAY);
        pass(60).await;
        let before = cluster.state().cas[0].requests;
        assert_eq!(cluster.service(1).renew_now(NAME).await, Ok(true));
        pass(HOUR).await;
        let requests = cluster.state().cas[0].requests - before;
        assert!((1..=3).contains(&requests), "{refusal:?}: {requests}");
        cluster.state().cas[0].refusal = None;
        assert_eq!(cluster.service(1).renew_now(NAME).await, Ok(true));
        pass(5).await;
        assert!(agree(&cluster, NAME, 0..3), "{refusal:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_deactivated_account_and_one_with_another_binding_are_replaced() {
    let binding = |id: &str| format!("eab = {{ key_id = '{id}', hmac_key = 'c2VjcmV0' }}");
    let cluster = started(3, &binding("old")).await;
    pass(10).await;
    cluster.state().cas[0].deactivated_through = 1;
    cluster.start_all(&binding("old"), &["a.test"]).await;
    pass(30).await;
    assert!(agree(&cluster, "a.test", 0..3));
    assert_eq!(cluster.state().cas[0].accounts.len(), 2);
    cluster.start_all(&binding("new"), &["b.test", "c.test"]).await;
    pass(10).await;
    assert!(agree(&cluster, "b.test", 0..3) && agree(&cluster, "c.test", 0..3));
    assert_eq!(cluster.state().cas[0].accounts.len(), 3);
}
