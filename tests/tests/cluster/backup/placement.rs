//! Backups of namespaces that have a placement of their own.

use serde_json::json;
use tests::process::{Daemon, regions, until};

use crate::backup::support::{command, ends, read, try_send};

const CLUSTER_FILE: &str = "
[[namespace]]
name = 'orders'
mode = 'strong'
regions = ['us-east']
replicas = 1

[[namespace]]
name = 'patients'
mode = 'strong'
regions = ['eu-west']
replicas = 1
stay_in_regions = true
";
const INSIDE: usize = 1;
const OUTSIDE: usize = 2;

fn cluster() -> Vec<Daemon> {
    regions(&["us-east", "eu-west", "ap-northeast"], |_, _| 5)
}

#[test]
fn p9_p10_namespaces_with_their_own_regions_are_backed_up_anywhere_and_restored_inside() {
    let dir = tempfile::tempdir().expect("a directory");
    let run = |code, daemon: &Daemon, words: &str| ends(code, command(dir.path(), daemon, words));
    let paths: Vec<_> = ["orders", "patients", "strong"].iter().flat_map(|ns| (0..10).map(move |key| format!("kv/{ns}/{key}"))).collect();

    let old = cluster();
    until("applied", || old[0].admin("POST", "/v1/admin/apply", CLUSTER_FILE.as_bytes()).is_some_and(|(status, _)| status == 200));
    for path in &paths {
        until(path, || try_send(&old[OUTSIDE], "PUT", path, &json!(path)).is_some());
    }
    assert_eq!(run(0, &old[OUTSIDE], "backup --to safe")["keys"], paths.len());
    drop(old);

    let new = cluster();
    let refusal = run(7, &new[OUTSIDE], "restore --from safe").to_string();
    assert!(refusal.contains("restore it through a daemon in one of its `regions`"), "{refusal}");
    assert_eq!(read(&new[INSIDE], "kv/patients/0"), None);
    run(0, &new[INSIDE], "restore --from safe");
    for path in &paths {
        assert_eq!(read(&new[OUTSIDE], path), Some(json!(path)));
    }
}
