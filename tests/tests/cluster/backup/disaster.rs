//! Write, back up under load, lose all three regions, restore, compare.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::Duration;

use serde_json::{Value, json};
use tests::clients::request_queue::Attempt;
use tests::process::{Daemon, regions, try_request, until};

use crate::backup::support::{command, ends, read, samples, send, try_send, write_samples};

const TELLERS: usize = 6;
/// Accounts per teller. A transfer moves one unit from each of the other accounts to the first.
const ACCOUNTS: i64 = 4;
const CLUSTER_FILE: &str = "[[namespace]]\nname = 'bank'\nmode = 'strong'\n[[namespace]]\nname = 'thin'\nmode = 'eventual'\nreplicas = 2\n";

fn cluster() -> Vec<Daemon> {
    regions(&["us-east", "eu-west", "ap-northeast"], |from, to| if from + to == 1 { 5 } else { 25 })
}

fn balances(transfers: i64) -> Vec<i64> {
    (0..ACCOUNTS).map(|account| if account == 0 { (ACCOUNTS - 1) * transfers } else { -transfers }).collect()
}

/// Makes transfers in a loop, and after each one writes its number to a separate key.
fn transfer(daemon: &Daemon, teller: usize, acknowledged: &AtomicI64, is_over: &AtomicBool) {
    while !is_over.load(SeqCst) {
        let number = acknowledged.load(SeqCst) + 1;
        let put = |(account, balance): (usize, i64)| json!({"put": {"ns": "bank", "key": format!("{teller}/{account}"), "text": balance.to_string()}});
        let body = json!({"then": balances(number).into_iter().enumerate().map(put).collect::<Vec<_>>()}).to_string();
        // A transaction with an idempotency key commits through its record, and one without through its intents (T4).
        let name = teller.is_multiple_of(2).then(|| ("idempotency-key", format!("{teller}-{number}")));
        let attempt = try_request(daemon.http, "POST", "/v1/txn", name.as_slice(), body.as_bytes(), Duration::from_secs(10));
        let note = |ns| try_send(daemon, "PUT", &format!("kv/{ns}/note/{teller}"), &json!(number)).is_some();
        if matches!(attempt, Attempt::Answered(response) if response.status == 200) && note("bank") && note("thin") {
            acknowledged.store(number, SeqCst);
        }
    }
}

fn number(daemon: &Daemon, path: &str) -> i64 {
    read(daemon, path).and_then(|value| value.as_i64()).expect(path)
}

fn audit(daemon: &Daemon, acknowledged: [i64; TELLERS]) {
    for (teller, before) in acknowledged.into_iter().enumerate() {
        let found: Vec<_> = (0..ACCOUNTS).map(|account| number(daemon, &format!("kv/bank/{teller}/{account}"))).collect();
        let (transfers, noted) = (-found[1], number(daemon, &format!("kv/bank/note/{teller}")));
        assert_eq!(found, balances(transfers), "B2: half a transaction");
        assert!(noted >= before && (noted..=noted + 1).contains(&transfers), "B1: {before} before, {noted} noted, {transfers} made");
        assert!(number(daemon, &format!("kv/thin/note/{teller}?consistency=quorum")) >= before, "B3");
    }
}

/// Backs up through each region in turn. Returns each backup with the transfer counts acknowledged before it.
fn under_load(old: &[Daemon], back_up: impl Fn(&Daemon) -> Value + Sync) -> Vec<(Value, [i64; TELLERS])> {
    let (acknowledged, is_over) = (&[const { AtomicI64::new(0) }; TELLERS], &AtomicBool::new(false));
    let rounds = std::env::var("BACKUP_ROUNDS").map_or(3, |rounds| rounds.parse().expect("a number"));
    std::thread::scope(|scope| {
        for (teller, count) in acknowledged.iter().enumerate() {
            scope.spawn(move || transfer(&old[teller % old.len()], teller, count, is_over));
        }
        let operator = scope.spawn(|| {
            until("every teller has made a transfer", || acknowledged.iter().all(|count| count.load(SeqCst) > 0));
            let round = |daemon| {
                let before = acknowledged.each_ref().map(|count| count.load(SeqCst));
                (back_up(daemon), before)
            };
            old.iter().cycle().take(rounds).map(round).collect()
        });
        let backups = operator.join();
        is_over.store(true, SeqCst);
        backups.expect("the backups were made")
    })
}

fn token(daemon: &Daemon) -> u64 {
    send(daemon, "POST", "locks/vault", &json!({"owner": "ann", "ttl_ms": 60_000}))["token"].as_u64().expect("a token")
}

#[test]
fn b1_to_b4_a_bank_that_was_backed_up_under_load_survives_the_loss_of_all_regions() {
    let (dir, mut old) = (tempfile::tempdir().expect("a directory"), cluster());
    let run = |code, daemon: &Daemon, words: &str| ends(code, command(dir.path(), daemon, words));
    until("applied", || old[0].admin("POST", "/v1/admin/apply", CLUSTER_FILE.as_bytes()).is_some_and(|(status, _)| status == 200));
    old.iter().zip(1..).for_each(|(daemon, number)| write_samples(daemon, number));
    // Enough data for several pages per replica, with page boundaries at different keys.
    let long = |key: usize| json!(format!("{key:04}").repeat(8_000));
    for key in 0..40 {
        send(&old[0], "PUT", &format!("kv/thin/{key}"), &long(key));
        send(&old[0], "POST", &format!("counters/thin/{key}"), &json!({"add": key}));
    }
    let backups = under_load(&old, |daemon| run(0, daemon, "backup --to safe"));
    let (written, old_token) = (samples(&old[0]), token(&old[1]));
    assert!(run(1, &old[0], "backup --to safe --pause-max 1ms --attempts 1").to_string().contains("--pause-max"));
    old.pop();
    let last = run(7, &old[0], "backup --to safe --catch-up 300ms");
    assert!(last["lags_since"].is_string() && last["keys"] == backups[0].0["keys"], "with a region down: {last}");
    drop(old);

    let new = cluster();
    for ((backup, acknowledged), daemon) in backups.iter().zip(new.iter().cycle()) {
        run(0, daemon, &format!("restore --from safe --replace --at {}", backup["time"].as_str().expect("a time")));
        audit(daemon, *acknowledged);
    }
    new.iter().for_each(|daemon| assert_eq!(samples(daemon), written));
    for key in 0..40 {
        assert!(read(&new[2], &format!("kv/thin/{key}")) == Some(long(key)));
        assert_eq!(read(&new[1], &format!("counters/thin/{key}")), Some(json!({"value": key})));
    }
    let new_token = token(&new[2]);
    assert!(new_token > old_token + 1_000_000, "B4: {new_token} after {old_token}");
    let fenced = try_request(
        new[1].http,
        "PUT",
        "/v1/kv/bank/0/0",
        &[("isochrone-fence", format!("vault={new_token}"))],
        b"0",
        Duration::from_secs(10),
    );
    assert_matches!(fenced, Attempt::Answered(response) if response.status.is_success());
}
