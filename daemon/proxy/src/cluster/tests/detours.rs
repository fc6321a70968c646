//! A daemon that cannot reach the origin, and the health check of a site.

use std::sync::Arc;

use futures_util::future::join_all;
use isochrone_test_origin::Reply;
use tokio::time::sleep;

use super::ms;
use super::world::{OPTIONS, World, numbered, ok, origin};
use crate::cluster::ClusterOptions;
use crate::internal::{DaemonHealth, report_daemon_health};
use crate::rig::{Client, request_to};

fn set_route(world: &World, daemons: &[usize], exists: bool) {
    for daemon in daemons {
        world.site(*daemon).set_route(exists);
    }
}

/// The status of the check at each of three daemons.
async fn health(world: &World) -> Vec<u16> {
    let check = || join_all((0..3).map(|daemon| world.get(daemon, "/.well-known/isochrone/health")));
    sleep(ms(1000)).await;
    check().await;
    // A slow verdict is for the next request.
    sleep(ms(4000)).await;
    check().await.iter().map(|response| response.status.as_u16()).collect()
}

fn closing(reply: Reply) -> Reply {
    reply.header("connection", "close").close()
}

#[tokio::test(start_paused = true)]
async fn a_region_without_a_route_to_the_origin_goes_through_another_until_it_has_one() {
    let large: String = (0..600_000).map(|number| format!("{number:07}")).collect();
    let body = large.clone();
    let script = move |request: &isochrone_test_origin::OriginRequest| match request.path() {
        "/large" => closing(ok("no-store", &body)),
        _ => closing(numbered(request)),
    };
    let world = World::new(6, "", script).await;
    let time_post = async || {
        let began = tokio::time::Instant::now();
        assert_eq!(world.site(1).fetch("POST", "/form", "").await.status, 200);
        began.elapsed()
    };
    let direct = time_post().await;
    set_route(&world, &[1, 4, 0], false);
    for _ in 0..5 {
        assert!(time_post().await > direct);
    }
    assert_eq!(world.origin_requests(), 6, "each is sent once");
    assert!(world.get(4, "/large").await.text() == large);
    assert_eq!(world.get(1, "/page").await.text(), world.get(1, "/page").await.text());
    set_route(&world, &[1], true);
    sleep(ms(2000)).await;
    time_post().await;
    assert_eq!(time_post().await, direct, "it still takes the detour");
}

#[tokio::test(start_paused = true)]
async fn a_lost_tunnel_is_not_taken_for_the_end_of_a_response() {
    let endless = Reply::raw("HTTP/1.1 200 OK\r\ncache-control: max-age=60\r\n\r\nfirst").pause(ms(2000)).then("second").close();
    let world = World::new(2, "", move |_| endless.clone()).await;
    set_route(&world, &[1], false);
    // With credentials it skips the home daemon.
    let fetch = || world.site(1).fetch("GET", "/", "Authorization: Basic YTpi");
    assert_eq!(fetch().await.text(), "firstsecond");
    let partition = async {
        sleep(ms(1000)).await;
        world.partition(1);
    };
    let (response, ()) = tokio::join!(biased; fetch(), partition);
    assert_eq!((response.status.as_u16(), response.is_whole()), (200, false));
}

#[tokio::test(start_paused = true)]
async fn the_health_check_withdraws_a_daemon_only_if_another_does_better() {
    let world = World::new(3, "shield = false", numbered).await;
    assert_eq!(health(&world).await, [200, 200, 200]);
    assert_eq!(world.get(0, "other.example/.well-known/isochrone/health").await.status, 421);
    set_route(&world, &[1], false);
    assert_eq!(world.site(1).fetch("POST", "/form", "").await.status, 502, "this site takes no detour");
    assert_eq!(health(&world).await, [200, 503, 200]);
    set_route(&world, &[0, 2], false);
    assert_eq!(health(&world).await, [200, 200, 200], "the origin is down for all");
    set_route(&world, &[0, 2], true);
    world.split(&[0]);
    world.split(&[1]);
    assert_eq!(health(&world).await, [200, 503, 200], "none has a majority");
    assert_eq!(world.origin_requests(), 0);

    let world = World::new(3, "isolation = \"refuse\"", numbered).await;
    set_route(&world, &[1], false);
    world.partition(2);
    assert_eq!(health(&world).await, [200, 200, 503]);
}

#[tokio::test(start_paused = true)]
async fn every_request_gets_the_detour_however_many_upstreams_there_are() {
    let rule = "[[origin.rule]]\nmatch.path = '/*'\nupstreams = ['http://a', 'http://b', 'http://c', 'http://d', 'http://e']";
    let world = World::new(2, rule, numbered).await;
    set_route(&world, &[1], false);
    for _ in 0..10 {
        assert_eq!(world.site(1).upload("POST", "/form", "text").await.status, 200);
        sleep(ms(4000)).await;
    }
    assert_eq!(world.origin_requests(), 10);
}

#[tokio::test(start_paused = true)]
async fn connections_that_bring_no_response_cause_a_detour_or_fail_the_health_check() {
    for (settings, status, checks) in [("", 200, [200, 200, 200]), ("shield = false", 502, [200, 503, 200])] {
        let world = World::new(3, settings, numbered).await;
        world.site(1).set_filtered(true);
        for _ in 0..3 {
            world.site(1).fetch("POST", "/form", "").await;
        }
        assert_eq!(health(&world).await, checks);
        assert_eq!(world.site(1).fetch("POST", "/form", "").await.status, status);
        world.site(1).set_filtered(false);
        assert_eq!(health(&world).await, [200, 200, 200]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_daemon_whose_tls_fails_is_withdrawn_before_any_request() {
    let world = World::new(3, "", numbered).await;
    let file = origin("shop.example", "tls.ca = '/missing.pem'").replace("http:", "https:");
    world.proxy(1).activate(isochrone_config::ClusterSpec::parse(&file, "cluster.toml").unwrap().site_list()).unwrap();
    assert_eq!(health(&world).await, [200, 503, 200]);
}

#[tokio::test(start_paused = true)]
async fn i5_one_sites_streams_leave_the_detour_to_the_others() {
    let script = |request: &isochrone_test_origin::OriginRequest| match request.path() {
        "/events" => Reply::status("200 OK").header("content-type", "text/event-stream").open_chunks(&["data"], ms(0)),
        _ => numbered(request),
    };
    let world = World::with(ClusterOptions { fills: 8, ..OPTIONS }, 2, &origin("chat.example", "cache = 'off'"), script).await;
    set_route(&world, &[1], false);
    let streams = join_all((0..30).map(|_| world.site(1).open(request_to("chat.example", "GET", "/events", "")))).await;
    assert_eq!(streams.iter().filter(|stream| stream.status() == 200).count(), 8);
    assert_eq!(world.site(1).fetch("POST", "/order", "").await.status, 200);
}

struct Draining;

impl DaemonHealth for Draining {
    fn is_draining(&self) -> bool {
        true
    }

    fn lacks_certificate(&self, _: &str) -> bool {
        false
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_daemons_are_not_withdrawn_while_they_drain() {
    let world: Arc<World> = World::new(3, "", numbered).await;
    for daemon in [0, 1] {
        report_daemon_health(&world.proxy(daemon), Draining);
    }
    assert_eq!(health(&world).await, [503, 503, 200]);
    report_daemon_health(&world.proxy(2), Draining);
    assert_eq!(health(&world).await, [200, 200, 200]);
}
