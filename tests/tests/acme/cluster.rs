//! Certificates for a cluster.

use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::lock;
use isochrone_test_origin::{Origin, Reply};
use serde_json::{Value, json};
use tests::process::{Daemon, free_address, regions_with, until};
use tests::tls_client::TlsClient;

use crate::internet::{EAB_KEY, Internet, TSIG_SECRET};

struct HttpsCluster {
    daemons: Vec<Daemon>,
    /// The plain and the TLS listener of each.
    addresses: Vec<[SocketAddr; 2]>,
    origin: Origin,
    internet: Internet,
}

impl HttpsCluster {
    fn start(count: usize, requires_binding: bool) -> Self {
        let (internet, addresses) =
            (Internet::start(requires_binding), Vec::from_iter((0..count).map(|_| [free_address(), free_address()])));
        let command = internet.dir.path().join("dns-command").display().to_string();
        let settings = |at: usize| {
            let [plain, tls] = addresses[at];
            format!(
                "[proxy]\nlisten = '{tls}'\nplain_listen = '{plain}'\nthreads = 1\n[certificates]\nacme = true\ndns_command = '{command}'\n"
            )
        };
        let daemons = regions_with(&["a", "b", "c", "d", "e"][..count], |_, _| 20, settings);
        lock(&internet.state.daemons).clone_from(&addresses);
        let origin = internet.runtime.block_on(Origin::start(|request| match request.target.strip_prefix("/ask?domain=") {
            Some(name) if name != "asked.test" => Reply::status("404 Not Found").body(""),
            _ => Reply::fresh("hello"),
        }));
        Self { daemons, addresses, origin, internet }
    }

    fn file(&self, settings: &str, hosts: &[&str], acme: &str) -> String {
        format!(
            "{}{settings}\n[[origin]]\nname = 'site'\nhosts = {hosts:?}\nupstreams = '{}'\nacme = {acme}\n",
            self.internet.acme_table(),
            self.origin.url()
        )
    }

    /// The verified certificate with which a daemon serves the site.
    fn served(&self, daemon: usize, name: &str) -> Option<Vec<u8>> {
        let response = TlsClient::new(&self.internet.root).get(self.addresses[daemon][1], name, "/").ok()?;
        response.text.ends_with("hello").then_some(response.certificate)
    }

    fn wait_for_one_certificate(&self, daemons: &[usize], name: &str) -> Vec<u8> {
        let mut served = Vec::new();
        until(&format!("{daemons:?} serve one certificate for {name}"), || {
            served = daemons.iter().map(|daemon| self.served(*daemon, name)).collect();
            served.iter().all(|own| own.is_some() && *own == served[0])
        });
        served.remove(0).expect("served")
    }

    /// What all daemons have logged about certificates, in order of time.
    fn acme_log(&self) -> String {
        let logs: Vec<String> = self.daemons.iter().map(Daemon::log).collect();
        let mut lines: Vec<&str> = logs.iter().flat_map(|log| log.lines()).filter(|line| line.contains(" isochrone_acme::")).collect();
        lines.sort_unstable();
        lines.join("\n")
    }

    fn output(&self, daemon: usize, words: &[&str]) -> String {
        let output = self.daemons[daemon].cli(words).output().expect("started");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }
}

#[test]
fn a1_a2_a6_one_order_serves_three_regions_and_a_partitioned_one_keeps_its_certificate() {
    let mut cluster = HttpsCluster::start(3, false);
    cluster.daemons[0].apply(&cluster.file("challenges = 'http-01'", &["shop.test"], "true"));
    let first = cluster.wait_for_one_certificate(&[0, 1, 2], "shop.test");
    cluster.daemons[0].apply(&cluster.file("challenges = 'tls-alpn-01'", &["shop.test", "alpn.test"], "true"));
    cluster.wait_for_one_certificate(&[0, 1, 2], "alpn.test");
    assert_eq!(["/sign-me-up", "/order-plz"].map(|path| cluster.internet.accepted(path)), [1, 2]);

    let cut = |daemons: &[Daemon], how: &str| {
        daemons[..2].iter().for_each(|daemon| {
            drop(daemon.admin("PUT", "/v1/admin/emulation", json!({ "region": "c", "cut": how }).to_string().as_bytes()))
        });
    };
    cut(&cluster.daemons, "both");
    lock(&cluster.internet.state.daemons).truncate(2);
    cluster.daemons[2].kill();
    cluster.daemons[2].start_again();
    let renewed = cluster.output(1, &["acme", "renew", "shop.test"]);
    assert!(renewed.starts_with("renewed: "), "{renewed}");
    assert_ne!(cluster.wait_for_one_certificate(&[0, 1], "shop.test"), first);
    assert_eq!(cluster.wait_for_one_certificate(&[2], "shop.test"), first);
    cut(&cluster.daemons, "none");
    assert_ne!(cluster.wait_for_one_certificate(&[0, 1, 2], "shop.test"), first);

    // The start of a P-256 key in PKCS #8: as bytes, and in base64.
    let clear: [&[u8]; 2] = [b"\x30\x81\x87\x02\x01\x00\x30\x13", b"MIGHAgEAMBMG"];
    let data = cluster.daemons[0].dir.path().join("data");
    let files = [data.join("certificates"), data].into_iter().flat_map(std::fs::read_dir).flatten().flatten();
    for (path, bytes) in files.filter_map(|entry| Some((entry.path(), std::fs::read(entry.path()).ok()?))) {
        assert!(!clear.iter().any(|key| bytes.windows(key.len()).any(|window| window == *key)), "A4: {} has a key", path.display());
    }
}

#[test]
fn a1_another_daemon_finishes_the_order_of_one_that_is_killed_at_any_step() {
    let (mut cluster, mut names) = (HttpsCluster::start(3, false), Vec::new());
    let steps = [
        ("/sign-me-up", "1.test"),
        ("/order-plz", "2.test"),
        ("/authZ/", "3.test"),
        ("/chalZ/", "4.test"),
        ("/finalize-order/", "5.test"),
        ("/certZ/", "6.test"),
    ];
    for (step, name) in steps {
        let (killed, http, pids) =
            (Arc::new(Mutex::new(None)), cluster.daemons[0].http, Vec::from_iter(cluster.daemons.iter().map(Daemon::pid)));
        let (victim, addresses) = (killed.clone(), cluster.addresses.clone());
        let kill_the_holder = move || {
            let (_, body) =
                tests::process::request(http, "GET", &format!("/v1/locks/isochrone-acme%2Fname%2F{name}"), b"").expect("a response");
            let owner = serde_json::from_slice::<Value>(&body).expect("JSON")["owner"].as_str().expect("it is held").to_owned();
            let index = usize::from_str_radix(owner.trim_start_matches("node "), 16).expect("an id") - 1;
            tests::process::signal(pids[index], "KILL");
            until("its listeners are closed", || addresses[index].iter().all(|address| TcpStream::connect(address).is_err()));
            *lock(&victim) = Some(index);
        };
        *lock(&cluster.internet.state.interruption) = Some((step, Box::new(kill_the_holder)));
        names.push(name);
        drop(cluster.daemons[0].admin("POST", "/v1/admin/apply", cluster.file("", &names, "true").as_bytes()));
        until(step, || lock(&killed).is_some());
        let dead = lock(&killed).expect("killed");
        cluster.wait_for_one_certificate(&[(dead + 1) % 3, (dead + 2) % 3], name);
        cluster.daemons[dead].kill();
        cluster.daemons[dead].start_again();
        cluster.daemons[dead].wait_ready();
        cluster.wait_for_one_certificate(&[0, 1, 2], name);
    }
    // The account and the order whose responses were lost are made again. No certificate is issued twice.
    let accepted = ["/sign-me-up", "/order-plz", "/finalize-order/"].map(|path| cluster.internet.accepted(path));
    assert_eq!(accepted, [2, 7, 6], "{}\n{}", cluster.internet.history(), cluster.acme_log());
}

#[test]
fn a5_five_daemons_share_the_back_off_and_all_report_why() {
    let cluster = HttpsCluster::start(5, false);
    cluster.internet.state.is_refusing.store(true, Ordering::Relaxed);
    cluster.daemons[0].apply(&cluster.file("", &["a.test", "b.test", "c.test", "away.test"], "true"));
    std::thread::sleep(Duration::from_secs(20));
    // Each name may have had an order in flight. After that there is one attempt at 10 s.
    let requests = cluster.internet.state.requests.load(Ordering::Relaxed);
    assert!((1..=4 + 1).contains(&requests), "{requests}");
    assert!(cluster.output(4, &["acme", "status"]).contains("503 Service Unavailable"));
    cluster.internet.state.is_refusing.store(false, Ordering::Relaxed);
    cluster.daemons[0].apply(&cluster.file("email = 'ops@shop.test'", &["a.test", "away.test"], "true"));
    cluster.wait_for_one_certificate(&[0, 1, 2, 3, 4], "a.test");
    for words in [&["acme", "status"][..], &["status"], &["doctor"], &["acme", "renew", "away.test"]] {
        until(&format!("{words:?} says why"), || cluster.output(3, words).contains("127.0.0.9"));
    }
    until("the metrics show it", || cluster.daemons[2].metric("isochrone_acme_certificate_failing") == 1.0);
    assert!(cluster.daemons.iter().any(|daemon| daemon.log().contains("cannot get a certificate")));
}

#[test]
fn wildcards_use_rfc_2136_or_a_command_with_an_account_that_needs_binding() {
    let cluster = HttpsCluster::start(1, true);
    let (dns, command) = (cluster.internet.dns, cluster.internet.dir.path().join("dns-command"));
    let binding = format!("eab = {{ key_id = 'customer', hmac_key = '{EAB_KEY}' }}\n");
    let update = |secret: &str| format!("{binding}dns = {{ server = '{dns}', tsig_name = 'acme', tsig_secret = '{secret}', wait = '0s' }}");
    for (settings, expected) in
        [(update(TSIG_SECRET).replace(&binding, ""), "externalAccountRequired"), (update("d3Jvbmc="), "check the TSIG key")]
    {
        cluster.daemons[0].apply(&cluster.file(&settings, &["*.one.test"], "true"));
        until(expected, || cluster.output(0, &["acme", "status"]).contains(expected));
    }
    cluster.daemons[0].apply(&cluster.file(&update(TSIG_SECRET), &["*.one.test"], "true"));
    cluster.wait_for_one_certificate(&[0], "any.one.test");
    let script = format!(
        "#!/bin/sh\necho $1 >>$0.log\n[ $1 = present ] && verb=add || verb=delete\n\
         printf 'server 127.0.0.1 {}\\nupdate %s %s 1 TXT \"%s\"\\nsend\\n' $verb $2 $3 | nsupdate -y hmac-sha256:acme:{TSIG_SECRET}\n",
        dns.port()
    );
    std::fs::write(&command, script).and_then(|()| std::fs::set_permissions(&command, PermissionsExt::from_mode(0o700))).expect("written");
    cluster.daemons[0].apply(&cluster.file(&format!("{binding}dns.wait = '0s'"), &["*.two.test"], "true"));
    cluster.wait_for_one_certificate(&[0], "any.two.test");
    assert_eq!(std::fs::read_to_string(command.with_extension("log")).expect("it has run"), "present\ncleanup\n");
    assert_eq!(cluster.served(0, "any.one.test"), None, "a name that has left the file is no longer served");
}

#[test]
fn the_first_handshake_gets_a_certificate_only_for_a_name_that_is_allowed() {
    let cluster = HttpsCluster::start(2, false);
    cluster.daemons[0].apply(&cluster.file("", &["*"], &format!("{{ ask = '{}/ask', allow = 'kv:data/domains' }}", cluster.origin.url())));
    assert_eq!(
        cluster.daemons[1].http("POST", "/v1/sets/data/domains", br#"{"add": ["Listed.test"]}"#).map(|(status, _)| status),
        Some(200)
    );
    assert_eq!((cluster.served(1, "unknown.test"), cluster.internet.state.requests.load(Ordering::Relaxed)), (None, 0));
    for name in ["asked.test", "listed.test"] {
        let certificate = cluster.served(1, name);
        assert_eq!(Some(cluster.wait_for_one_certificate(&[0, 1], name)), certificate, "{name}");
    }
    assert_eq!(cluster.internet.accepted("/order-plz"), 2);
}
