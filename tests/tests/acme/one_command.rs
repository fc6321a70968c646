//! `isochrone proxy --domain`, in a browser.

use std::path::Path;
use std::process::{Command, Stdio};

use isochrone_ident::lock;
use isochrone_test_origin::{Origin, Reply};
use tests::process::{binary, free_address, until};
use tests::tls_client::TlsClient;

use crate::internet::{Internet, Running};

const PAGE: &str = "<body><script>document.write('over ' + performance.getEntriesByType('navigation')[0].nextHopProtocol + \
                    ' at ' + location.protocol)</script>";

fn run(command: &mut Command) -> String {
    let output = command.output().expect("tests/tests/acme/run installs the program");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Adds a root to Chromium's trust store in a home directory.
fn trust(home: &Path, root: &str) {
    let store = home.join(".pki/nssdb");
    std::fs::create_dir_all(&store).and_then(|()| std::fs::write(store.join("root.pem"), root)).expect("written");
    for arguments in ["-N --empty-password", "-A -n pebble -t C,, -i root.pem"] {
        run(Command::new("certutil").args(["-d", "sql:."]).args(arguments.split(' ')).current_dir(&store));
    }
}

#[test]
fn one_command_gives_chromium_a_site_over_http_2_and_3_and_a_restart_needs_no_ca() {
    let (internet, [plain, tls, admin]) = (Internet::start(false), [(); 3].map(|()| free_address()));
    let (home, origin) =
        (internet.dir.path(), internet.runtime.block_on(Origin::start(|_| Reply::fresh(PAGE).header("Content-Type", "text/html"))));
    lock(&internet.state.daemons).push([plain, tls]);
    let start = |flags: &str| {
        let running = Running(
            Command::new(binary()).arg("proxy").args(flags.split(' ')).current_dir(home).stdout(Stdio::null()).spawn().expect("started"),
        );
        let mut certificate = None;
        until("the site has a certificate", || {
            certificate = TlsClient::new(&internet.root).get(tls, "shop.test", "/").ok().map(|response| response.certificate);
            certificate.is_some()
        });
        (running, certificate)
    };
    let listeners = format!("--listen {tls} --set proxy.plain_listen={plain} --admin-listen {admin} --data-dir site");
    let (running, first) = start(&format!(
        "--to {} --domain shop.test --acme-directory {} --acme-ca ca.crt {listeners}",
        origin.url(),
        internet.pebble_directory
    ));

    trust(home, &internet.root);
    // Chromium ignores `Alt-Svc` for a certificate from a private root, unless it is told to use QUIC.
    let force_quic = format!("--origin-to-force-quic-on=shop.test:{}", tls.port());
    for (flag, url, expected) in
        [("--disable-quic", ("http", plain), "over h2 at https:"), (&force_quic, ("https", tls), "over h3 at https:")]
    {
        let mut chromium = Command::new("chromium-headless-shell");
        chromium.env("HOME", home).args([
            "--no-sandbox",
            "--dump-dom",
            "--timeout=30000",
            "--host-resolver-rules=MAP shop.test 127.0.0.1, MAP * ~NOTFOUND",
            flag,
        ]);
        let page = run(chromium.arg(format!("{}://shop.test:{}/", url.0, url.1.port())));
        assert!(page.contains(expected), "{flag}: {page}");
    }

    drop(running);
    lock(&internet.servers).clear();
    assert_eq!(start("--data-dir site").1, first);
}
