//! Runs the current build on the recorded data and traffic of releases. `cargo roll` runs the releases themselves.

use std::process::Command;
use std::sync::Arc;

use isochrone_ident::{Hlc, Key, Kind, Namespace, Version, WallMicros};
use isochrone_pins::StreamKind::{Call, Channel};
use isochrone_pins::{releases, releases_dir};
use isochrone_placement::slot_of;
use isochrone_replica::{Live, Record};
use isochrone_store::internal::ReplicaStore;
use isochrone_store::{Driver, Medium, Placed, Store, StoreOptions, Write, WriteSet};
use tests::process::{Authority, Daemon, Spec, binary, until};
use tests::upgrade::client::{TokenRequest, look, token_settings};
use tests::upgrade::retries::FirstAttempts;
use tests::upgrade::{fleet, record, replay};

fn on_first_release(authority: &Authority) -> Daemon {
    let mut daemon = record::unpack(authority, &releases_dir().join("85aa0eb"));
    fleet::run(&mut daemon, &binary());
    daemon
}

fn restart(daemon: &mut Daemon) {
    daemon.kill();
    fleet::run(daemon, &binary());
}

/// Whether `isochrone upgrade` succeeds, and what it prints.
fn upgrade(daemon: &Daemon, action: &str) -> (bool, String) {
    let ended =
        Command::new(binary()).args(["upgrade", action, "--admin-url", &format!("http://{}", daemon.admin)]).output().expect("runs");
    (ended.status.success(), String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned())
}

#[test]
fn the_data_directory_of_a_crashed_release_opens_without_loss() {
    for release in releases() {
        let mut daemon = record::unpack(&Authority::new(), &release);
        fleet::run(&mut daemon, &binary());
        record::compare_responses(&daemon, &release);
    }
}

#[test]
fn m3_a_recorded_node_joins_and_is_served() {
    let (replication, quorum, read, list, fetch) = (Channel(2), Channel(11), Call(3), Call(4), Call(5));
    for release in releases() {
        // Which node lists keys at a peer depends on the placement.
        let has_list =
            isochrone_pins::RecordedStream::all_of(&release).iter().any(|stream| (stream.from, stream.to, stream.kind) == (2, 1, list));
        let kinds: Vec<_> = [replication, quorum, read, fetch].into_iter().chain(has_list.then_some(list)).collect();
        assert_eq!(replay::unserved(&release, &kinds).expect("it joins"), [].into());
    }
}

#[test]
fn an_idempotency_record_in_the_old_format_is_recognised_before_and_after_the_finish() {
    // Without tokens, a daemon stores idempotency records the way the first release does with tokens.
    let mut daemon = on_first_release(&Authority::new());
    let early = FirstAttempts::send(daemon.http, "early");
    fleet::edit_settings(&daemon, |text| text + &token_settings());
    restart(&mut daemon);
    early.retry(daemon.http);
    let late = FirstAttempts::send(daemon.http, "late");
    assert_eq!(daemon.admin("POST", "/v1/admin/upgrade/finish", b"").expect("a response").0, 401);
    TokenRequest::new("POST /v1/admin/upgrade/finish", "").succeed(daemon.admin);
    restart(&mut daemon);
    assert_eq!(look(daemon.admin, "/v1/admin/upgrade")["state"], "finished");
    early.retry(daemon.http);
    late.retry(daemon.http);
}

#[test]
fn an_upgrade_is_finished_only_when_every_member_responds() {
    let authority = Authority::new();
    let first = on_first_release(&authority);
    let mut second = Daemon::ready(&authority, &Spec::new("eu-west", 2).joining(&first));
    second.signal("TERM");
    assert!(second.wait_end().success());
    let (is_done, said) = upgrade(&first, "finish");
    assert!(!is_done && said.contains("in eu-west is unreachable"), "{said}");
    second.start_again();
    until("both respond", || look(first.admin, "/v1/admin/upgrade")["state"] == "ready");
    assert!(upgrade(&first, "status").1.contains("daemons can still be downgraded"));
    let (is_done, said) = upgrade(&first, "finish");
    assert!(is_done && said.starts_with("finished"), "{said}");
}

#[test]
fn a_new_cluster_has_nothing_to_finish() {
    let authority = Authority::new();
    let first = Daemon::ready(&authority, &Spec::new("us-east", 1));
    let second = Daemon::ready(&authority, &Spec::new("eu-west", 2).joining(&first));
    // Poll the metric, because a status request would itself tell the daemon the format.
    until("the joining daemon learns the format by itself", || second.metric("isochrone_node_cluster_format") == 8.0);
    assert!(upgrade(&second, "status").1.starts_with("finished"));
}

#[test]
fn tokens_and_invalidations_begin_with_the_finish() {
    let daemon = on_first_release(&Authority::new());
    let send = |line: &str| TokenRequest::new(line, "").send(daemon.http).expect("a response");
    let put = |key: &str| TokenRequest::new(format!("PUT /v1/kv/cache/{key}"), "value").with("cache-tag", "tag").succeed(daemon.http);
    put("early");
    assert_eq!(send("GET /v1/kv/cache/missing?fill").text("isochrone-fill"), None);
    let refused = send("POST /v1/invalidate/cache?tag=tag");
    assert!(refused.status == 503 && String::from_utf8_lossy(&refused.body).contains("upgrade finish"), "{refused:?}");

    assert!(upgrade(&daemon, "finish").0);
    until("a miss gets a token", || send("GET /v1/kv/cache/missing?fill&wait=0").text("isochrone-fill").is_some());
    put("late");
    assert_eq!(send("POST /v1/invalidate/cache?tag=tag").status, 200);
    assert_eq!(["early", "late"].map(|key| send(&format!("GET /v1/kv/cache/{key}")).status.as_u16()), [200, 404]);
    assert_eq!(send("POST /v1/invalidate/cache?prefix=early").status, 200);
    assert_eq!(send("GET /v1/kv/cache/early").status, 404);
}

#[test]
fn the_data_of_every_release_is_served_at_the_format_of_0_5_0_until_the_finish() {
    for release in releases() {
        let mut daemon = record::unpack(&Authority::new(), &release);
        fleet::run(&mut daemon, &binary());
        assert_eq!(daemon.metric("isochrone_node_cluster_format"), 7.0, "{}", release.display());
        restart(&mut daemon);
        record::compare_responses(&daemon, &release);
    }
}

/// Writes `entry-0` and so on into the tables, where 0.4.0 and earlier kept evictable keys.
#[tokio::main]
async fn write_evictable_keys_into_tables(daemon: &Daemon, count: usize) {
    let options = StoreOptions::new(Driver::Thread, Arc::new(|| WallMicros(0)), Arc::new(|error| panic!("{error}")));
    let store = Store::open(Medium::File(daemon.dir.path().join("data/data.redb")), options).expect("opens");
    store.allow_cache_files(false);
    let ns = Namespace::new("cache").expect("a name");
    let entry = |number: usize| {
        let key = Key::new(format!("entry-{number}")).expect("a key");
        let live = Live { value: number.to_string().into(), content_type: None, expires_at: None };
        let write = Write::Merge(Record::live(Version { hlc: Hlc(1), ..Version::default() }, live));
        Placed { slot: slot_of(&ns, key.as_bytes()), ns: ns.clone(), kind: Kind::Value, key, write, evictable: true }
    };
    store.commit(WriteSet::of((0..count).map(entry).collect())).await.expect("commits");
    store.close().await;
}

#[test]
fn the_evictable_keys_of_0_4_0_move_to_cache_files_and_survive_a_kill_meanwhile() {
    let mut daemon = record::unpack(&Authority::new(), &releases_dir().join("d9b8d92"));
    write_evictable_keys_into_tables(&daemon, 200);
    let cache_files = daemon.dir.path().join("data/data.redb-cache");
    assert!(!cache_files.exists());
    let assert_whole =
        |daemon: &Daemon| (0..200).for_each(|number| assert_eq!(look(daemon.http, &format!("/v1/kv/cache/entry-{number}")), number));
    fleet::run(&mut daemon, &binary());
    restart(&mut daemon);
    assert_whole(&daemon);
    until("the keys are in a cache file", || daemon.metric("isochrone_store_cache_file_bytes") > 0.0);
    restart(&mut daemon);
    assert_whole(&daemon);
    assert!(cache_files.exists());
}
