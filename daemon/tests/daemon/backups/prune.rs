//! `backup prune` with damaged backups, wrong clocks and failed runs.

use std::fs;
use std::process::Stdio;

use isochrone_test_origin::until;
use serde_json::json;

use super::{Cluster, Running, first_file, flip_middle_byte, scratch, text};

#[test]
fn the_last_backup_that_verifies_is_never_deleted() {
    let (dir, cluster) = (&scratch(), Cluster::start());
    cluster.put("strong/order", "paid");
    let [oldest, good, flipped, cut, unparsed] = &[(); 5].map(|()| cluster.back_up(dir, "--full"));
    flip_middle_byte(&first_file(dir, flipped));
    fs::write(first_file(dir, cut), "").expect("written");
    fs::write(dir.path().join(format!("safe/backups/{unparsed}.json")), "{").expect("written");

    let planned = cluster.run(dir, 7, "backup prune --from safe --keep-daily 1 --dry-run");
    let done = cluster.run(dir, 7, "backup prune --from safe --keep 1");
    for result in [planned, done] {
        assert_eq!((&result["kept"], &result["deleted"]), (&json!([good, unparsed]), &json!([oldest, flipped, cut])));
    }
    assert!(first_file(dir, unparsed).exists());
    cluster.run(dir, 0, &format!("backup verify --from safe --id {good}"));

    flip_middle_byte(&first_file(dir, good));
    assert_eq!(cluster.run(dir, 1, "backup prune --from safe --keep 1")["error"]["title"], "nothing was deleted");
    let fresh = cluster.back_up(dir, "--full");
    assert_eq!(cluster.run(dir, 0, "backup prune --from safe --keep 1")["kept"], json!([fresh]));
    assert_eq!(fs::read_dir(dir.path().join("safe/data")).expect("listed").count(), 1);
    assert_eq!(cluster.command(dir.path(), "backup prune --from safe").output().expect("started").status.code(), Some(2));
}

#[test]
fn a_backup_dated_in_the_future_does_not_pass_for_the_newest() {
    let (dir, cluster) = (&scratch(), Cluster::start());
    cluster.put("strong/order", "open");
    let (manifests, early) = (dir.path().join("safe/backups"), cluster.back_up(dir, ""));
    fs::rename(manifests.join(format!("{early}.json")), manifests.join("29990101T000000.000Z-ffff.json")).expect("renamed");
    cluster.put("strong/order", "paid");
    let newest = cluster.run(dir, 0, "backup --to safe");
    assert_eq!(cluster.run(dir, 0, "backup verify --from safe")["id"], newest["id"]);
    assert_eq!(cluster.run(dir, 0, &format!("backup verify --from safe --at {}", text(&newest["time"])))["id"], newest["id"]);
    assert_eq!(cluster.run(dir, 0, "backup prune --from safe --keep 1")["kept"], json!([newest["id"]]));
}

#[test]
fn the_files_of_failed_runs_are_removed_and_those_of_a_running_one_are_not() {
    let (dir, cluster) = (&scratch(), Cluster::start());
    let runs = || fs::read_dir(dir.path().join("safe/data")).expect("listed").count();
    cluster.put("data/cart", "full");
    let first = cluster.back_up(dir, "");
    cluster.put("strong/large", &"x".repeat(500_000));
    let slow = Running(cluster.command(dir.path(), "backup --to safe --rate 1KiB").stdout(Stdio::null()).spawn().expect("started"));
    until("it is running", || cluster.run(dir, 0, "backup prune --from safe --keep 1 --dry-run")["running"] != json!([]));
    assert_eq!(cluster.run(dir, 0, "backup prune --from safe --keep 1 --abandoned-after 0s")["deleted_files"], 0);
    drop(slow);
    fs::write(dir.path().join("safe/data/notes.txt"), "not ours").expect("written");
    assert_eq!(cluster.run(dir, 0, "backup prune --from safe --keep 1")["deleted_files"], 1);
    assert_eq!(runs(), 2);

    // This run writes the strong keys, and then fails on the base of the eventual ones.
    flip_middle_byte(&first_file(dir, &first));
    cluster.run(dir, 1, "backup --to safe");
    assert_eq!(runs(), 2);

    fs::rename(dir.path().join("safe/backups"), dir.path().join("moved")).expect("moved");
    cluster.run(dir, 3, "backup prune --from safe --keep 1");
    assert_eq!(runs(), 2, "files whose manifests are missing are not leftovers");
}
