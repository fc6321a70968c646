//! `sync` keeps its files when the cluster is replaced, and retries a file that is blocked.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;

use isochrone_test_origin::until;

use super::{Cluster, Running, scratch};

const SYNC: &str = "sync data --prefix app/ --into conf";

fn follow(cluster: &Cluster, dir: &Path, flags: &str) -> Running {
    let mut sync = cluster.command(dir, &format!("{SYNC} {flags}"));
    Running(sync.stdout(Stdio::null()).stderr(File::create(dir.join("log")).expect("made")).spawn().expect("started"))
}

fn read(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).unwrap_or_default()
}

#[test]
fn files_outlive_their_cluster_and_follow_the_one_that_it_is_restored_into() {
    let (scratch, old, new) = (scratch(), Cluster::start(), Cluster::start());
    let dir = scratch.path();
    old.put("data/app/a", "1");
    old.back_up(dir, "");
    let _sync = follow(&old, dir, &format!("--retry 100ms --url {},{}", old.url("http"), new.url("http")));
    until("the file is there", || read(dir, "conf/a") == "1");
    new.put("data/app/b", "2");
    drop(old);
    until("it refuses the new cluster", || read(dir, "log").contains(&format!("--accept-cluster {}", new.id())));
    assert_eq!([read(dir, "conf/a"), read(dir, "conf/b")], ["1", ""]);
    new.run(dir, 0, "restore --from safe --missing-only");
    until("it follows the new cluster", || read(dir, "conf/b") == "2");
    new.write("DELETE", "data/app/a", "");
    until("a delete removes the file", || !dir.join("conf/a").exists());
}

#[test]
fn another_cluster_empties_the_directory_only_when_it_is_accepted_by_its_id() {
    let (dir, old, new) = (&scratch(), Cluster::start(), Cluster::start());
    let (once, ledger) = (&format!("{SYNC} --once"), dir.path().join("conf/.isochrone-sync/ledger"));
    old.put("data/app/a", "1");
    old.run(dir, 0, once);
    new.run(dir, 1, once);
    new.run(dir, 1, &format!("{once} --accept-cluster {}", old.id()));

    // As a release without cluster ids wrote it.
    fs::write(&ledger, r#"{"source":"data/app/","files":["a"],"is_command_owed":false}"#).expect("written");
    new.run(dir, 1, once);
    old.run(dir, 0, once);
    assert!(fs::read_to_string(&ledger).expect("read").contains(&old.id()));

    assert_eq!(new.run(dir, 0, &format!("{once} --accept-cluster {}", new.id()))["removed"], 1);
    assert_eq!(old.run(dir, 0, once)["written"], 1);
    old.write("DELETE", "data/app/a", "");
    assert_eq!(old.run(dir, 0, once)["removed"], 1);
}

#[test]
fn a_blocked_file_is_written_once_it_is_unblocked() {
    let (scratch, cluster) = (scratch(), Cluster::start());
    let dir = scratch.path();
    fs::create_dir_all(dir.join("conf/foreign")).expect("made");
    cluster.put("data/app/foreign", "1");
    cluster.put("data/app/site/a", "1");
    let _sync = follow(&cluster, dir, "--retry 100ms");
    until("the first file is there", || read(dir, "conf/site/a") == "1");
    for (blocked, blocking) in [("site", "site/a"), ("site/b", "site")] {
        cluster.put(&format!("data/app/{blocked}"), "2");
        until("it has failed", || read(dir, "log").contains(&format!("failed \"{blocked}\"")));
        cluster.write("DELETE", &format!("data/app/{blocking}"), "");
        until("it is written", || read(dir, &format!("conf/{blocked}")) == "2");
    }
    fs::remove_dir(dir.join("conf/foreign")).expect("removed");
    until("it is retried without any event", || read(dir, "conf/foreign") == "1");
    assert_eq!(read(dir, "log").matches("failed \"foreign\"").count(), 1);
}
