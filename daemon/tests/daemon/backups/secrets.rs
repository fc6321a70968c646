//! A backup says which secrets it holds in clear.

use super::{Cluster, scratch};

#[test]
fn a_backup_warns_only_if_the_cluster_file_has_secrets() {
    let dir = scratch();
    let cluster = Cluster::start();
    let warnings = || {
        let output = cluster.command(dir.path(), "backup --to safe").output().expect("started");
        assert!(output.status.success());
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert!(!warnings().contains("in clear"));
    let site = "[[origin]]\nhosts = 'shop.example'\nupstreams = 'http://127.0.0.1:1'\n[[origin.rule]]\nmatch.path = '/files/*'";
    std::fs::write(dir.path().join("cluster.toml"), format!("{site}\naccess.signed_url.key = '{}'", "k".repeat(32))).expect("written");
    cluster.run(&dir, 0, "apply cluster.toml");
    assert!(warnings().contains("the secrets of signed_url in clear"));
}
