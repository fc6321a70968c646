//! Strong keys under failures of real processes, real disks and an emulated network. The history must be linearizable throughout. Daemons
//! that reach a majority must keep serving, and all must serve after recovery.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use tests::clients::real::ProcessClients;
use tests::linear::Demand;
use tests::model::strong::{StrongOp, StrongResult};
use tests::process::{Authority, Daemon, Spec, free_address, links, mount_namespace_command, until};
use tests::shared::lock;

const REGIONS: [&str; 3] = ["us-east", "eu-west", "ap-northeast"];
const CLIENTS: u64 = 6;
/// How long each failure lasts.
const LASTS: Duration = Duration::from_secs(3);

/// Stops the clients even on a panic, because the scope joins their threads.
struct StopClients<'a>(&'a ProcessClients);

impl Drop for StopClients<'_> {
    fn drop(&mut self) {
        self.0.end();
    }
}

fn start(authority: &Authority, addresses: [SocketAddr; 3], disk_mib: Option<u32>) -> [Daemon; 3] {
    let others = |at: usize| (0..3).filter(move |&other| other != at).map(|other| (REGIONS[other], addresses[other], 3));
    let spec = |at: usize| Spec::new(REGIONS[at], at as u128 + 1).with(&links(others(at)));
    let first = Daemon::start_at(authority, &spec(0), addresses[0]);
    first.wait_ready();
    let second = Daemon::start_at(authority, &spec(1).joining(&first), addresses[1]);
    let third = Daemon::start_at(authority, &Spec { disk_mib, ..spec(2).joining(&first) }, addresses[2]);
    let all = [first, second, third];
    until("all are members and ready", || {
        all.iter().all(|daemon| daemon.members() == 3 && daemon.admin("GET", "/readyz", b"").is_some_and(|(status, _)| status == 200))
    });
    all
}

/// Waits until a daemon accepts a strong write.
fn await_strong_write(clients: &ProcessClients, daemon: usize, when: &str) {
    until(&format!("{} accepts strong writes {when}", REGIONS[daemon]), || {
        let result = clients.request(daemon, &format!("own{daemon}"), StrongOp::Put(Demand::Anything));
        matches!(result, StrongResult::Stored(_))
    });
}

fn cut_off_third(daemons: &[Daemon; 3], cut: &str) {
    for daemon in &daemons[..2] {
        let asked = format!("{{\"region\": \"{}\", \"cut\": \"{cut}\"}}", REGIONS[2]);
        let done = daemon.admin("PUT", "/v1/admin/emulation", asked.as_bytes());
        assert_eq!(done.map(|(status, _)| status), Some(200));
    }
}

/// Injects one failure after another. The unaffected daemons must accept writes during each, and all daemons after it.
fn fail(daemons: &mut [Daemon; 3], clients: &ProcessClients) {
    let last = |goes_on: [usize; 2], when: &str| {
        goes_on.iter().for_each(|&daemon| await_strong_write(clients, daemon, when));
        thread::sleep(LASTS);
        goes_on.iter().for_each(|&daemon| await_strong_write(clients, daemon, when));
    };
    let over = |what: &str| (0..3).for_each(|daemon| await_strong_write(clients, daemon, what));
    over("at first");

    cut_off_third(daemons, "both");
    last([0, 1], "while another region is partitioned");
    cut_off_third(daemons, "none");
    over("after the partition");

    daemons[0].kill();
    last([1, 2], "while another daemon is dead");
    daemons[0].start_again();
    daemons[0].wait_ready();
    over("after a daemon came back");

    daemons[1].signal("STOP");
    last([0, 2], "while another daemon is paused");
    daemons[1].signal("CONT");
    over("after a daemon was paused");

    if mount_namespace_command().is_some() {
        daemons[2].fill_disk(true);
        last([0, 1], "while another daemon's disk is full");
        daemons[2].fill_disk(false);
        over("after a disk was full");
    } else {
        println!("not tried: a full disk, since nothing may be mounted here");
    }

    daemons[..2].iter_mut().for_each(Daemon::kill);
    thread::sleep(LASTS / 3);
    daemons[..2].iter_mut().for_each(Daemon::start_again);
    daemons[..2].iter().for_each(Daemon::wait_ready);
    over("after a majority was dead");
}

#[test]
fn strong_keys_are_linearizable_while_processes_disks_and_links_fail() {
    let disk_mib = mount_namespace_command().map(|_| 256);
    let mut daemons = start(&Authority::new(), [(); 3].map(|()| free_address()), disk_mib);
    let clients = ProcessClients::new(daemons.iter().map(|daemon| daemon.http).collect());
    thread::scope(|scope| {
        let end = StopClients(&clients);
        for seed in 0..CLIENTS {
            let clients = &clients;
            scope.spawn(move || clients.run(seed));
        }
        fail(&mut daemons, &clients);
        drop(end);
    });
    let keys = lock(&clients.history).keys();
    for (daemon, key) in (0..3).flat_map(|daemon| keys.iter().map(move |key| (daemon, key))) {
        until("every key is read", || matches!(clients.request(daemon, key, StrongOp::Read), StrongResult::Read(..)));
    }
    let history = lock(&clients.history);
    assert_eq!(history.check(), Vec::<String>::new());
    assert!(history.acknowledged > 100, "only {} writes were acknowledged", history.acknowledged);
}
