//! Load balancing, and the state that survives a configuration change.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use http::header;
use isochrone_config::{BalanceSpec, HealthSpec};
use isochrone_test_origin::{SOON, until_async};
use tokio::time::sleep;

use super::*;

const URLS: [&str; 3] = ["http://10.0.0.1", "http://10.0.0.2", "http://10.0.0.3"];

fn serve_all(net: &MemoryNet) -> Vec<Origin> {
    ["10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"].map(|address| serve(net, address, move |_| ok(address))).into()
}

#[tokio::test(start_paused = true)]
async fn equal_upstreams_share_requests_and_backups_wait() {
    let net = MemoryNet::default();
    let seen = serve_all(&net);
    let mut spec = origin_of(&URLS);
    spec.upstreams[2].backup = true;
    let pool = upstreams(&net).pool(&spec);
    for _ in 0..2000 {
        fetch_text(&pool, get("/")).await;
    }
    let share = seen[0].total() as f64 / 2000.0;
    assert!((share - 0.5).abs() < 0.05, "{share}");
    assert_eq!(seen[2].total(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_backup_is_used_when_no_other_upstream_is_healthy() {
    let net = MemoryNet::default();
    let backup = serve(&net, "10.0.0.3:80", |_| ok("backup"));
    let mut spec = origin_of(&URLS);
    spec.upstreams[2].backup = true;
    spec.transfer.tries = 3;
    let pool = upstreams(&net).pool(&spec);
    for _ in 0..20 {
        assert_eq!(fetch_text(&pool, get("/")).await.1, "backup");
    }
    assert_eq!(backup.total(), 20);
}

#[tokio::test(start_paused = true)]
async fn clients_targets_and_cookies_keep_their_upstream() {
    let net = MemoryNet::default();
    serve_all(&net);
    let upstreams = upstreams(&net);
    for balance in [BalanceSpec::Client, BalanceSpec::Uri, BalanceSpec::Cookie("session".to_owned())] {
        let mut spec = origin_of(&URLS);
        spec.transfer.balance = balance.clone();
        let pool = upstreams.pool(&spec);
        let mut used = std::collections::HashSet::new();
        for number in 0..30_u8 {
            let fetch = async || {
                let mut request = get(&format!("/{number}"));
                request.headers_mut().insert(header::COOKIE, format!("a=b; session={number}").parse().unwrap());
                let sending = Sending { client: IpAddr::from([203, 0, 113, number]), ..sending() };
                text(pool.send(request, sending).await.unwrap().response.into_body()).await
            };
            let first = fetch().await;
            assert!([fetch().await, fetch().await].iter().all(|again| *again == first), "{balance:?}");
            used.insert(first);
        }
        assert_eq!(used.len(), 3, "{balance:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn health_checks_take_an_upstream_out_and_bring_it_back_slowly() {
    let net = MemoryNet::default();
    let is_well = Arc::new(AtomicBool::new(true));
    let replies = Arc::clone(&is_well);
    let first = serve(&net, "10.0.0.1:80", move |request| {
        let is_bad = request.raw.starts_with("GET /health") && !replies.load(Ordering::Relaxed);
        if is_bad { Reply::exact("HTTP/1.1 500 Oh\r\nContent-Length: 0\r\n\r\n") } else { ok("") }
    });
    serve(&net, "10.0.0.2:80", |_| ok(""));
    let mut spec = origin_of(&URLS[..2]);
    spec.health =
        Some(HealthSpec { path: "/health".to_owned(), every: Duration::from_secs(5), timeout: Duration::from_secs(2), down: 2, up: 2 });
    let pool = upstreams(&net).pool(&spec);
    assert!(pool.health()[0].is_up, "unknown is well");
    sleep(Duration::from_secs(20)).await;
    let checks = first.requests();
    assert!((3..=5).contains(&checks.len()), "{}", checks.len());
    assert_eq!(checks[0].raw, "GET /health HTTP/1.1\r\nuser-agent: isochrone-health\r\nhost: shop.example\r\n\r\n");

    is_well.store(false, Ordering::Relaxed);
    sleep(Duration::from_secs(11)).await;
    let health = pool.health();
    assert_eq!((health[0].is_up, health[0].reason.as_deref()), (false, Some("GET /health: it responded with 500 Internal Server Error")));
    is_well.store(true, Ordering::Relaxed);
    until_async("the upstream is up", SOON, || pool.health()[0].is_up).await;
    let before = first.total();
    for _ in 0..200 {
        fetch_text(&pool, get("/")).await;
    }
    let share = first.total() - before;
    assert!((5..50).contains(&share), "it returns with a small share: {share}");
}

#[tokio::test(start_paused = true)]
async fn a_change_of_settings_keeps_connections_and_health_of_upstreams_that_stay() {
    let net = MemoryNet::default();
    let opened = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&opened);
    serve(&net, "10.0.0.1:80", move |request| {
        counted.fetch_add(u64::from(request.earlier_requests == 0), Ordering::Relaxed);
        ok("")
    });
    let upstreams = upstreams(&net);
    let mut spec = origin_of(&["http://10.0.0.9", URLS[0]]);
    for round in 0..50 {
        spec.upstreams[0].weight = 1 + round % 2;
        let pool = upstreams.pool(&spec);
        assert!(Arc::ptr_eq(&pool, &upstreams.pool(&spec)));
        assert_eq!(fetch_text(&pool, get("/")).await.0, 200);
    }
    assert_eq!(opened.load(Ordering::Relaxed), 1);
    assert!(!upstreams.pool(&spec).health()[0].is_up, "what failed stays out");
}

#[tokio::test(start_paused = true)]
async fn unused_pools_are_dropped() {
    let net = MemoryNet::default();
    let seen = serve_all(&net);
    let upstreams = upstreams(&net);
    let mut spec = origin_of(&URLS[..1]);
    spec.health = Some(HealthSpec { path: "/".to_owned(), every: Duration::from_secs(5), timeout: Duration::from_secs(2), down: 2, up: 2 });
    let _ = upstreams.pool(&spec);
    sleep(Duration::from_secs(1000)).await;
    let checks = seen[0].total();
    assert!((55..=70).contains(&checks), "checked for five minutes: {checks}");
    let held = upstreams.pool(&spec);
    sleep(Duration::from_secs(1000)).await;
    assert!(seen[0].total() > checks + 190, "not while the pool is in use");
    drop(held);
}

#[tokio::test(start_paused = true)]
async fn a_changed_timeout_keeps_the_verdict_of_health_checks_until_they_are_removed() {
    let net = MemoryNet::default();
    serve(&net, "10.0.0.1:80", |_| Reply::exact("HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n"));
    let upstreams = upstreams(&net);
    let mut spec = origin_of(&URLS[..1]);
    let second = Duration::from_secs(1);
    spec.health = Some(HealthSpec { path: "/health".to_owned(), every: second, timeout: second, down: 2, up: 2 });
    assert!(upstreams.pool(&spec).health()[0].is_up);
    sleep(5 * second).await;
    spec.transfer.first_byte_timeout += second;
    assert!(!upstreams.pool(&spec).health()[0].is_up);
    spec.health = None;
    assert!(upstreams.pool(&spec).health()[0].is_up, "nothing could bring it back otherwise");
}

#[tokio::test(start_paused = true)]
async fn a_preferred_upstream_is_chosen_while_it_is_healthy() {
    let net = MemoryNet::default();
    serve_all(&net);
    let pool = upstreams(&net).pool(&origin_of(&[URLS[0], URLS[1], "http://10.0.0.9"]));
    let tried = async |url: &str| {
        let mut request = get("/");
        request.extensions_mut().insert(crate::message::PreferredUpstream(url.into()));
        send(&pool, request).await.unwrap().tries.iter().map(|attempt| attempt.upstream.to_string()).collect::<Vec<_>>()
    };
    for _ in 0..10 {
        assert_eq!((tried(URLS[0]).await, tried(URLS[1]).await), (vec![URLS[0].to_owned()], vec![URLS[1].to_owned()]));
    }
    for _ in 0..3 {
        assert_eq!(tried("http://10.0.0.9").await[0], "http://10.0.0.9");
    }
    assert_ne!(tried("http://10.0.0.9").await[0], "http://10.0.0.9", "it has failed three times");
}
