//! The operator of a run on nine regions, who keeps changing where namespaces are placed (P8, P9).

use std::sync::Arc;
use std::time::Duration;

use isochrone_edge::{ApplyRequest, Operator};
use isochrone_node::Node;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::shared::{Shared, Stage, lock};

/// Shorter than some moves, so that a change can arrive during one.
const CHANGE_INTERVAL: Duration = Duration::from_secs(3);

const POLICIES: [&str; 6] = [
    "",
    "replicas = 5",
    "replicas_per_region = 1",
    "follow_traffic = true",
    r#"regions = ["eu-west", "eu-central", "eu-north"]"#,
    r#"regions = ["us-east", "us-west", "sa-east", "ap-northeast"]"#,
];
/// It has the three replicas that the checks expect. It differs from all others, so no earlier change can be applied after it.
const LAST_POLICY: &str = r#"regions = ["us-east", "eu-west", "ap-south", "ap-southeast"]"#;

/// Runs at one daemon.
pub(crate) async fn run(shared: Arc<Shared>, node: Node, incarnation: u64) {
    let mut rng = StdRng::seed_from_u64(shared.seed ^ incarnation ^ 0x90_11c1);
    while *lock(&shared.changes_policies) {
        tokio::time::sleep(CHANGE_INTERVAL).await;
        let policies = match shared.stage() {
            Stage::Boot => continue,
            Stage::Work => [(); 4].map(|()| POLICIES[rng.random_range(0..POLICIES.len())]),
            Stage::Heal | Stage::Verify(_) => [LAST_POLICY; 4],
        };
        let text = file_with(&shared.cluster_file, policies);
        let applied = node.apply(ApplyRequest { text, dry_run: false, expected_revision: None }).await;
        shared.record(format_args!("applies {policies:?}: {:?}", applied.as_ref().map(|applied| applied.revision)));
        *lock(&shared.changes_policies) = applied.is_err() || policies[0] != LAST_POLICY;
    }
}

/// Adds the policies of `cache`, `data`, `strong` and `bank`.
fn file_with(file: &str, [cache, data, strong, bank]: [&str; 4]) -> String {
    let tables = [("bank", "strong", bank), ("cache", "eventual", cache), ("data", "eventual", data), ("strong", "strong", strong)];
    tables.into_iter().fold(file.to_owned(), |file, (name, mode, policy)| with_setting(&file, name, mode, policy))
}

/// Adds a line to a namespace's table in a cluster file, or appends such a table.
pub(crate) fn with_setting(file: &str, name: &str, mode: &str, line: &str) -> String {
    let name_line = format!("\nname = \"{name}\"\n");
    if file.contains(&name_line) {
        return file.replace(&name_line, &format!("{name_line}{line}\n"));
    }
    format!("{file}\n[[namespace]]{name_line}mode = \"{mode}\"\n{line}\n")
}
