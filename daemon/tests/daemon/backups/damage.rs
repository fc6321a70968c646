//! Restores from damaged files, and from files of an earlier version.

use std::fs;

use serde_json::Value;

use super::{Cluster, first_file, flip_middle_byte, scratch};

const KEYS: usize = 40;

/// Four of these fill a block.
fn value(key: usize, version: usize) -> String {
    format!("{key:03}{version}").repeat(5000)
}

fn put_all(cluster: &Cluster, version: usize) {
    (0..KEYS).for_each(|key| cluster.put(&format!("data/{key}"), &value(key, version)));
}

fn count_at(cluster: &Cluster, version: usize) -> usize {
    (0..KEYS).filter(|key| cluster.get(&format!("data/{key}")) == Some(value(*key, version))).count()
}

#[test]
fn a_damaged_block_loses_only_its_own_keys() {
    let (dir, old, new) = (&scratch(), Cluster::start(), Cluster::start());
    put_all(&old, 1);
    flip_middle_byte(&first_file(dir, &old.back_up(dir, "")));
    assert!(new.run(dir, 1, "restore --from safe").to_string().contains("--skip-damaged"));
    assert_eq!(count_at(&new, 1), 0);
    new.run(dir, 7, "restore --from safe --skip-damaged");
    assert_eq!(count_at(&new, 1), KEYS - 4);
    new.run(dir, 1, "backup --to safe --full");

    put_all(&old, 2);
    old.run(dir, 7, "restore --from safe --skip-damaged --replace");
    assert_eq!((count_at(&old, 1), count_at(&old, 2)), (KEYS - 4, 4), "the lost keys are not deleted");
}

#[test]
fn a_damaged_increment_yields_older_values_but_overwrites_nothing_with_them() {
    let (dir, old, new) = (&scratch(), Cluster::start(), Cluster::start());
    put_all(&old, 1);
    old.back_up(dir, "");
    put_all(&old, 2);
    let increment = first_file(dir, &old.back_up(dir, ""));
    flip_middle_byte(&increment);
    assert_eq!(new.run(dir, 7, "restore --from safe --skip-damaged")["changes"]["data"]["uncertain"]["count"], 4);
    assert_eq!((count_at(&new, 1), count_at(&new, 2)), (4, KEYS - 4));

    fs::remove_file(increment).expect("removed");
    old.run(dir, 7, "restore --from safe --skip-damaged --replace");
    assert_eq!(count_at(&old, 2), KEYS);
}

#[test]
fn a_backup_without_blocks_or_cluster_id_is_restored_and_continued() {
    const MANIFEST: &str = include_str!("without_blocks.json");
    const FILE: &[u8] = b"\x28\xb5\x2f\xfd\x00\x48\x91\x00\x00\xa3\x17\x00\x05\x6f\x72\x64\x65\x72\x01\x00\x04\x70\x61\x69\x64\x00\x00";
    let (dir, cluster) = (&scratch(), Cluster::start());
    let id = super::text(&serde_json::from_str::<Value>(MANIFEST).expect("JSON")["backup"]["id"]);
    for (path, bytes) in [(dir.path().join(format!("safe/backups/{id}.json")), MANIFEST.as_bytes()), (first_file(dir, &id), FILE)] {
        fs::create_dir_all(path.parent().expect("a folder")).expect("made");
        fs::write(path, bytes).expect("written");
    }
    cluster.run(dir, 1, "backup --to safe");
    cluster.run(dir, 0, "restore --from safe");
    assert_eq!(cluster.get("strong/order").as_deref(), Some("paid"));
    assert_eq!(cluster.run(dir, 0, "backup --to safe")["new_bytes"], 0);
}
