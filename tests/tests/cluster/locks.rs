//! Locks of one daemon: for how long they are held, and that only the holder's token is good, whoever has written the key before (L5).

use std::time::Duration;

use http::Method;
use serde_json::{Value, json};
use tests::clients::calls::Answer;
use tests::clients::desks::Visit;
use tests::process::{Authority, Daemon, Spec, ask};
use tests::run::Plan;
use tests::scenario::{pause, play};
use tests::shape::Shape;

const DOOR: &str = "/v1/locks/door";

struct Scene(Daemon);

impl Scene {
    fn ask(&self, method: &str, path: &str, fields: &[(&str, String)], body: &[u8]) -> Answer {
        match ask(self.0.http, method, path, fields, body, Duration::from_secs(10)) {
            Visit::Answered(answer) => answer,
            Visit::Nobody | Visit::Lost => panic!("{method} {path} was not answered"),
        }
    }

    /// Asks for the lock, and waits in line for it.
    fn wait(&self, path: &str, ttl_ms: u64) -> Value {
        let answer = self.ask("POST", path, &[], json!({"owner": "x", "ttl_ms": ttl_ms, "wait_ms": 20_000}).to_string().as_bytes());
        serde_json::from_slice(&answer.body).expect("JSON")
    }

    /// Takes the lock: its token and its lease.
    fn acquire(&self) -> (u64, String) {
        let body = self.wait(DOOR, 60_000);
        (body["token"].as_u64().expect("a token"), body["lease"].as_str().expect("a lease").to_owned())
    }

    /// Writes the room under that token: the status, and the token that the answer names.
    fn write(&self, token: u64, more: &[(&str, String)]) -> (u16, Option<String>) {
        let fields = [&[("isochrone-fence", format!("door={token}"))], more].concat();
        let answer = self.ask("PUT", "/v1/kv/strong/room", &fields, b"x");
        (answer.status.as_u16(), answer.text("isochrone-fence").map(str::to_owned))
    }

    fn commit(&self, token: u64) -> u16 {
        let body = json!({"then": [{"put": {"ns": "strong", "key": "hall", "text": "x"}}]}).to_string();
        self.ask("POST", "/v1/txn", &[("isochrone-fence", format!("door={token}"))], body.as_bytes()).status.as_u16()
    }
}

fn scene() -> Scene {
    let scene = Scene(Daemon::start(&Authority::new(), &Spec::new("us-east", 1)));
    scene.0.wait_ready();
    scene
}

#[test]
fn who_gets_a_lock_after_a_wait_has_nearly_all_of_its_time_before_it() {
    let left = play(&Plan { shape: Some(Shape::of(1, 1, false, 1)), ..Plan::new(1, Duration::from_secs(60)) }, async |s| {
        let wait = async |ttl_ms: u64| -> Value {
            let body = json!({"owner": "x", "ttl_ms": ttl_ms, "wait_ms": 20_000}).to_string();
            serde_json::from_slice(&s.ask(0, Method::POST, DOOR, &[], &body).await.body).expect("JSON")
        };
        s.settle(1).await;
        let release = format!("{DOOR}?lease={}", wait(60_000).await["lease"].as_str().expect("a lease"));
        let (got, ()) = tokio::join!(wait(6_000), async {
            // The waiter has renewed itself once meanwhile, and is about to do it again.
            pause(3_800).await;
            assert_eq!(s.ask(0, Method::DELETE, &release, &[], "").await.status, 204);
        });
        got["expires_in_ms"].as_u64().expect("a time")
    });
    assert!((5_000..=5_700).contains(&left), "{left} ms of 6000 are left");
}

#[test]
fn l5_a_token_is_good_while_its_holder_holds_the_lock_and_one_that_never_was_is_not() {
    let scene = scene();
    let named = [("idempotency-key", "first".to_owned())];

    let (ann, lease) = scene.acquire();
    assert_eq!(scene.write(ann + 1_000_000, &[]), (412, Some(format!("door={ann}"))), "nobody was ever given that token");
    assert_eq!(scene.write(ann, &named).0, 201);
    assert_eq!((scene.commit(ann), scene.commit(ann + 1)), (200, 412));

    assert_eq!(scene.ask("DELETE", &format!("{DOOR}?lease={lease}"), &[], b"").status, 204);
    assert_eq!(scene.write(ann, &[]), (412, None), "nobody holds the lock");
    assert_eq!(scene.write(ann, &named).0, 201, "a repeat is told how the first one ended");
    assert_eq!(scene.write(ann, &[("idempotency-key", "second".to_owned())]).0, 412);

    let (bo, _) = scene.acquire();
    assert_eq!(scene.write(ann, &[]), (412, Some(format!("door={bo}"))), "although bo has written nothing yet");
    assert_eq!((scene.write(bo, &[]).0, scene.commit(ann), scene.commit(bo)), (204, 412, 200));
}
