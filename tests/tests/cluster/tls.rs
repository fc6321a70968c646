//! The certificate store and session tickets, with real daemons.

use isochrone_ident::NodeId;
use rustls::HandshakeKind;
use tests::process::{Authority, Daemon, Spec, free_address, until};
use tests::tls_client::TlsClient;

#[test]
fn a_session_resumes_at_another_daemon_and_a_bad_file_costs_only_its_own_name() {
    let (authority, addresses, mut daemons) = (Authority::new(), [free_address(), free_address()], Vec::<Daemon>::new());
    for (index, address) in addresses.iter().enumerate() {
        let mut spec =
            Spec::new(["a", "b"][index], index as u128 + 1).with(&format!("[proxy]\nlisten = '{address}'\ntls.directory = 'sites'\n"));
        spec.join.extend(daemons.first().map(|first| first.peer));
        let mut daemon = Daemon::prepare(&authority, &spec, free_address());
        let sites = daemon.dir.path().join("sites");
        std::fs::create_dir(&sites).expect("created");
        for name in ["good.test", "bad.test"] {
            authority.issue("a", NodeId(9), &[name.to_owned()]).write(&sites, name).expect("written");
        }
        std::fs::write(sites.join("bad.test.key"), "").expect("written");
        daemon.start_again();
        daemon.wait_ready();
        daemons.push(daemon);
    }
    for (from, to) in [(0, 1), (1, 0)] {
        until("a ticket of one daemon works at the other", || {
            let client = TlsClient::new(&authority.ca.certificate);
            let kinds = [from, to].map(|index| client.get(addresses[index], "good.test", "/").expect("a response").handshake);
            kinds == [HandshakeKind::Full, HandshakeKind::Resumed]
        });
    }
    assert!(TlsClient::new(&authority.ca.certificate).get(addresses[0], "bad.test", "/").is_err());
    let doctor = daemons[0].cli(&["doctor"]).output().expect("started");
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("bad.test.key") && daemons[0].log().contains("bad.test.key"), "{doctor:?}");
}
