//! Rate limits and denied addresses.

use tokio::time::sleep;

use super::ms;
use super::world::{World, numbered};
use crate::rig::Client;

#[tokio::test(start_paused = true)]
async fn a_rate_limit_applies_per_daemon_or_cluster_wide() {
    // For 20 s, each daemon is sent a request every 10 ms, or every 100 ms.
    let cases = [
        ("", 10, 3100..=3150),
        (", scope = \"cluster\"", 10, 1000..=1150),
        (", scope = \"cluster\"", 100, 600..=600),
        (", dry_run = true", 10, 6000..=6000),
    ];
    for (more, pause_ms, expected) in cases {
        let (world, mut passed) = (World::new(3, &format!("rate_limit = {{ requests = 50{more} }}"), numbered).await, 0);
        for _ in 0..20_000 / pause_ms {
            for daemon in 0..3 {
                let got = world.get(daemon, "/").await;
                passed += u32::from(got.status == 200);
                assert!(got.status == 200 || got.status == 429 && got.headers.contains_key("retry-after"));
            }
            sleep(ms(pause_ms)).await;
        }
        assert!(expected.contains(&passed), "{more}: {passed}");
        assert_eq!(world.site(0).for_address("203.0.113.2").get("/").await.status, 200);
    }
}

#[tokio::test(start_paused = true)]
async fn denied_addresses_get_no_hit_and_the_last_read_of_a_set_applies() {
    let world = World::new(1, "deny = [\"198.51.100.0/24\", \"kv:data/blocked\"]", numbered).await;
    let sets =
        [(None, 503), (Some(vec![]), 200), (Some(vec!["nonsense".into(), "203.0.113.0/30".into()]), 403), (None, 403), (Some(vec![]), 200)];
    for (set, status) in sets {
        world.state().denied = set;
        sleep(ms(300)).await;
        assert_eq!(world.get(0, "/").await.status, status);
        assert_eq!(world.site(0).for_address("198.51.100.7").get("/").await.status, 403);
    }
}

#[tokio::test(start_paused = true)]
async fn i8_requests_wait_for_the_first_read_of_a_deny_list_and_the_health_check_fails_without_it() {
    let world = World::new(1, "deny = \"kv:data/blocked\"", numbered).await;
    let health = || world.get(0, "/.well-known/isochrone/health");
    health().await;
    assert!(world.get(0, "/").await.cache_status().ends_with("detail=deny-list"));
    assert_eq!(health().await.status, 503);

    let read = async {
        sleep(ms(1000)).await;
        world.state().denied = Some(vec![super::world::CLIENT.into()]);
    };
    let (denied, other, ()) = tokio::join!(biased; world.get(0, "/"), world.site(0).for_address("198.51.100.7").get("/"), read);
    assert_eq!([denied.status, other.status, health().await.status], [403, 200, 200]);
}
