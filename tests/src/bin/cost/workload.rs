//! The measured simulation: 64 clients, spread over three daemons that are 2 ms apart, write new keys of each kind in turn.
//!
//! Clients call the node directly, so HTTP is not included. The simulated network and disks are, and so is background work during the
//! writes. There are too few writes to start a checkpoint.

use std::time::Duration;

use futures_util::future::join_all;
use isochrone_edge::{Backend, Preconditions, WriteCommand, WriteOp};
use isochrone_ident::{Key, Namespace};
use isochrone_node::Node;
use tests::run::Plan;
use tests::scenario::{Scenario, after_settling, pause, play};
use tests::shared::lock;
use tokio::time::Instant;

use crate::{Failure, valgrind};

pub(crate) const NAMESPACES: [&str; 3] = ["strong", "data", "cache"];
const DAEMONS: usize = 3;
const CLIENTS: usize = 64;
const WRITES_PER_CLIENT: usize = 8;
/// The number of measured writes of each kind.
pub(crate) const WRITES: usize = CLIENTS * WRITES_PER_CLIENT;
const VALUE: &[u8] = &[b'v'; 256];
/// The time for the last writes to reach every replica, in milliseconds.
const REPLICATION_MS: u64 = 15;

/// Writes the first `kinds` namespaces, and prints the packets and syncs of each on a line.
pub(crate) fn run(kinds: usize, instrument: bool) -> Result<(), Failure> {
    play(&Plan::new(1, Duration::from_secs(60)), async move |s| {
        [[0, 1], [0, 2], [1, 2]].into_iter().for_each(|pair| s.set_delay(pair, Duration::from_millis(1)));
        after_settling(0).await;
        if instrument {
            valgrind::start_instrumenting()?;
        }
        for namespace in &NAMESPACES[..kinds] {
            let before = packets_and_syncs(&s);
            join_all((0..DAEMONS).map(|daemon| s.at(daemon, async move |node, _| write_at(&node, daemon, namespace).await))).await;
            pause(REPLICATION_MS).await;
            valgrind::end_of_part();
            let after = packets_and_syncs(&s);
            println!("{} {}", after.0 - before.0, after.1 - before.1);
        }
        // Shutting down is not part of any write.
        std::process::exit(0)
    })
}

async fn write_at(node: &Node, daemon: usize, namespace: &str) {
    let ns = Namespace::new(namespace).expect("a name");
    let level = node.namespace(&ns).expect("it is built in").mode.default_level();
    let client = |client: usize| {
        let (node, ns) = (node.clone(), ns.clone());
        tokio::spawn(async move {
            for number in 0..WRITES_PER_CLIENT {
                let command = WriteCommand {
                    ns: ns.clone(),
                    key: Key::from_slice(format!("cost/{client}/{number}").as_bytes()).expect("a key"),
                    op: WriteOp::Put { value: VALUE.into(), content_type: None, ttl: None },
                    preconditions: Preconditions::default(),
                    idempotency_key: None,
                    fingerprint: 0,
                    level,
                    session: None,
                    deadline: Instant::now() + Duration::from_secs(5),
                };
                node.write(command).await.expect("the write succeeds");
            }
        })
    };
    join_all((daemon..CLIENTS).step_by(DAEMONS).map(client)).await.into_iter().for_each(|ended| ended.expect("the client ends"));
}

fn packets_and_syncs(s: &Scenario) -> (u64, u64) {
    let syncs = lock(&s.world.disks).iter().map(|disks| disks.store.syncs() + disks.strong.syncs()).sum();
    (lock(&s.world.net).packets(), syncs)
}
