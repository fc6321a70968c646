//! What an answer has shown to a session, no daemon takes back (E9), although the next request is there long before the write.

use std::time::Duration;

use http::Method;
use tests::run::Plan;
use tests::scenario::{SETTLED, Scenario, after_settling, pause, play};
use tests::shape::Shape;

const NEAR: usize = 0;
const FAR: usize = 1;

/// Asks within a session, which goes on with the answer's token.
async fn within(s: &Scenario, session: &mut String, daemon: usize, method: Method, path: &str, body: &str) -> (u16, String) {
    let fields = [("content-type", "application/json"), ("isochrone-session", session.as_str())];
    let answer = s.ask(daemon, method, path, if session.is_empty() { &fields[..1] } else { &fields }, body).await;
    answer.text("isochrone-session").unwrap_or_default().clone_into(session);
    (answer.status.as_u16(), String::from_utf8_lossy(&answer.body).trim_end().to_owned())
}

#[test]
fn e9_a_session_finds_elsewhere_what_a_listing_or_a_change_has_shown_it() {
    play(&Plan { shape: Some(Shape::of(2, 1, false, 1)), ..Plan::new(1, SETTLED * 2) }, async |s| {
        s.set_delay([NEAR, FAR], Duration::from_millis(150));
        after_settling(0).await;

        // A change answers with what the session has changed before, wherever that was.
        let mut session = String::new();
        for (daemon, add, sum) in [(NEAR, 5, 5), (FAR, 1, 6), (NEAR, 1, 7)] {
            let answer = within(&s, &mut session, daemon, Method::POST, "/v1/counters/data/c", &format!("{{\"add\": {add}}}")).await;
            assert_eq!(answer.1, format!("{{\"value\":{sum}}}"));
        }

        // A listing that lacks a key has shown that it is gone.
        s.put(NEAR, "data/old", "x").await;
        pause(1_000).await;
        s.ask(NEAR, Method::DELETE, "/v1/kv/data/old", &[], "").await;
        session.clear();
        assert_eq!(within(&s, &mut session, NEAR, Method::GET, "/v1/kv/data?prefix=old", "").await, (200, String::new()));
        assert_eq!(s.value(FAR, "data/old").await, "x", "without the session");
        assert_eq!(within(&s, &mut session, FAR, Method::GET, "/v1/kv/data/old", "").await.0, 404);
    });
}
