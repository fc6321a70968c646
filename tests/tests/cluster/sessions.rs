//! A session never loses what a response has shown it (E9), even if its next request reaches another daemon long before the write does.

use std::time::Duration;

use http::Method;
use isochrone_simulator::shape::Shape;
use tests::run::Plan;
use tests::scenario::{SETTLED, Scenario, after_settling, pause, play};

const NEAR: usize = 0;
const FAR: usize = 1;

/// Sends a request with the session's token, and replaces the token with the one in the response.
async fn within(s: &Scenario, session: &mut String, daemon: usize, method: Method, path: &str, body: &str) -> (u16, String) {
    let headers = [("content-type", "application/json"), ("isochrone-session", session.as_str())];
    let response = s.request(daemon, method, path, if session.is_empty() { &headers[..1] } else { &headers }, body).await;
    response.text("isochrone-session").unwrap_or_default().clone_into(session);
    (response.status.as_u16(), String::from_utf8_lossy(&response.body).trim_end().to_owned())
}

#[test]
fn e9_a_session_sees_at_other_daemons_what_a_listing_or_an_update_returned() {
    play(&Plan { shape: Some(Shape::of(2, 1, false, 1)), ..Plan::new(1, SETTLED * 2) }, async |s| {
        s.set_delay([NEAR, FAR], Duration::from_millis(150));
        after_settling(0).await;

        // The response to an update includes the session's earlier updates at any daemon.
        let mut session = String::new();
        for (daemon, add, sum) in [(NEAR, 5, 5), (FAR, 1, 6), (NEAR, 1, 7)] {
            let response = within(&s, &mut session, daemon, Method::POST, "/v1/counters/data/c", &format!("{{\"add\": {add}}}")).await;
            assert_eq!(response.1, format!("{{\"value\":{sum}}}"));
        }

        // A listing that omits a key counts as a read of its deletion.
        s.put(NEAR, "data/old", "x").await;
        pause(1_000).await;
        s.request(NEAR, Method::DELETE, "/v1/kv/data/old", &[], "").await;
        session.clear();
        assert_eq!(within(&s, &mut session, NEAR, Method::GET, "/v1/kv/data?prefix=old", "").await, (200, String::new()));
        assert_eq!(s.value(FAR, "data/old").await, "x", "without the session");
        assert_eq!(within(&s, &mut session, FAR, Method::GET, "/v1/kv/data/old", "").await.0, 404);
    });
}
