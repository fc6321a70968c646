//! Removing a member permanently loses no data.

mod commands;

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tests::clients::request_queue::Attempt;
use tests::process::{Daemon, regions, try_request, until};

const REGIONS: [&str; 4] = ["us-east", "eu-west", "ap-northeast", "sa-east"];
/// The number of keys written to a namespace with one replica.
const KEYS: usize = 60;

/// Requests a member's removal, and retries until the response is final. `more` is appended to the path.
fn remove(by: &Daemon, number: usize, more: &str) -> (u16, String) {
    let mut last = (0, String::new());
    until("the removal is decided", || {
        let response = by.admin("DELETE", &format!("/v1/admin/members/{number:032x}{more}"), b"");
        last = response.map_or((0, String::new()), |(status, body)| (status, String::from_utf8_lossy(&body).into_owned()));
        !matches!(last.0, 0 | 503)
    });
    last
}

fn is_whole(daemon: &Daemon) -> bool {
    (0..KEYS).all(|key| daemon.get(&format!("/v1/kv/near/k{key}")).is_some())
}

#[test]
fn a_member_hands_over_its_data_before_removal_and_an_unreachable_sole_replica_is_not_removed() {
    let mut daemons = regions(&REGIONS, |_, _| 2);
    let near = b"[[namespace]]\nname = \"near\"\nmode = \"eventual\"\nreplicas = 1\n";
    assert_eq!(daemons[0].admin("POST", "/v1/admin/apply", near).map(|(status, _)| status), Some(200));
    until("the namespace is there", || {
        daemons.iter().all(|daemon| daemon.http("GET", "/v1/kv/near", b"").is_some_and(|(status, _)| status == 200))
    });
    for key in 0..KEYS {
        assert_eq!(daemons[1].put(&format!("/v1/kv/near/k{key}"), b"v"), 204);
    }
    until("each is where it belongs", || is_whole(&daemons[0]));

    // A client keeps writing to the departing member until it is removed.
    let is_removed = AtomicBool::new(false);
    let acknowledged = thread::scope(|scope| {
        let (leaving, is_removed) = (&daemons[3], &is_removed);
        let writer = scope.spawn(move || {
            let mut taken = 0;
            while !is_removed.load(Ordering::Acquire) {
                taken += usize::from(leaving.put(&format!("/v1/kv/data/w{taken}"), b"v") == 204);
            }
            taken
        });
        // 404 means that an earlier attempt succeeded after it had timed out.
        assert_matches!(remove(&daemons[0], 4, "").0, 204 | 404);
        is_removed.store(true, Ordering::Release);
        writer.join().expect("no panic")
    });
    assert!(!daemons[3].wait_end().success());
    assert!(daemons[3].log().contains("removed from the cluster"));
    assert!(is_whole(&daemons[0]), "the keys that only it held were moved first");
    until("every write that it acknowledged is with the others", || {
        (0..acknowledged).all(|write| daemons[0].get(&format!("/v1/kv/data/w{write}")).is_some())
    });

    until("no slot moves", || daemons[..3].iter().all(|daemon| daemon.holders() == 3));
    daemons[2].kill();
    let mut refused = (0, String::new());
    until("it is known to be unreachable", || {
        refused = remove(&daemons[0], 3, "");
        refused.0 == 409
    });
    assert!(refused.1.contains("has the only replica of namespace `near`"), "{refused:?}");
    assert_matches!(remove(&daemons[0], 3, "?lost=true").0, 204 | 404);
    until("the others go on without it", || daemons[..2].iter().all(|daemon| daemon.holders() == 2));
}

#[test]
fn a_member_that_has_just_died_is_removed_at_the_first_attempt() {
    let mut daemons = regions(&REGIONS, |_, _| 2);
    daemons[3].kill();
    let attempt = try_request(daemons[0].admin, "DELETE", &format!("/v1/admin/members/{:032x}", 4), &[], b"", Duration::from_secs(90));
    let Attempt::Answered(response) = attempt else { panic!("no response") };
    assert_eq!(response.status, 204, "{:?}", response.body);
}
