//! The audit log and the API's JWTs, with real daemons.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use isochrone_test_origin::{Origin, Reply, TokenIssuer};
use serde_json::{Value, json};
use tests::clients::request_queue::Attempt;
use tests::process::{Authority, Daemon, SOON, Spec, free_address, regions, try_request, until};

/// Each event as `region action by actor: details`. `None` without a quorum.
fn events(daemon: &Daemon, flags: &[&str]) -> Option<Vec<String>> {
    let output = daemon.cli(&["audit", "-o", "json"]).args(flags).output().expect("started");
    let text = |line: &str| {
        let event: Value = serde_json::from_str(line).expect("JSON");
        format!("{} {} by {}: {}", event["region"], event["action"], event["actor"], event["details"]).replace('"', "")
    };
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).lines().map(text).collect())
}

/// The lines of a response that has begun.
fn open_stream(to: SocketAddr, request: &str, token: &str, body: &str) -> impl Iterator<Item = String> + use<> {
    let mut stream = TcpStream::connect(to).expect("connected");
    stream.set_read_timeout(Some(SOON)).expect("a timeout");
    let headers = format!("host: localhost\r\nconnection: close\r\nauthorization: Bearer {token}\r\ncontent-length: {}", body.len());
    write!(stream, "{request} HTTP/1.1\r\n{headers}\r\n\r\n{body}").expect("sent");
    let mut lines = BufReader::new(stream).lines().map(|line| line.expect("a line in time"));
    assert_eq!(lines.next().as_deref(), Some("HTTP/1.1 200 OK"));
    lines
}

#[test]
fn a_change_during_a_partition_is_listed_everywhere_even_after_a_crash() {
    let mut daemons = regions(&["a", "b", "c"], |_, _| 1);
    let mut follower = daemons[1].cli(&["audit", "--follow"]).stdout(Stdio::piped()).spawn().expect("started");
    let cut = |how: &str| {
        daemons[..2].iter().for_each(|daemon| {
            drop(daemon.admin("PUT", "/v1/admin/emulation", json!({ "region": "c", "cut": how }).to_string().as_bytes()))
        })
    };
    cut("both");
    assert_eq!(daemons[2].admin("POST", "/v1/admin/reload", b"").map(|(status, _)| status), Some(200));
    assert_eq!((events(&daemons[2], &[]), daemons[2].metric("isochrone_audit_events_pending") > 0.0), (None, true));
    daemons[2].signal("KILL");
    cut("none");
    daemons[2].kill();
    daemons[2].start_again();
    let count = |text: &str| events(&daemons[0], &[]).unwrap_or_default().iter().filter(|event| event.contains(text)).count();
    until("the event is in the cluster, once", || count("c reload by anyone") == 1);
    assert_eq!(count("member.join by its peer certificate"), 3);
    let mut lines = BufReader::new(follower.stdout.take().expect("piped")).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.ends_with("Z c reload by anyone")));
    follower.kill().and_then(|()| follower.wait()).expect("stopped");
    for path in ["/v1/kv/isochrone-audit", "/v1/kv/isochrone-acme/name%2Fa", "/v1/watch/isochrone-acme"] {
        assert_eq!(daemons[0].http("GET", path, b"").map(|(status, _)| status), Some(404), "{path}");
    }
}

#[test]
fn jwts_get_their_rights_and_the_log_names_who_applied_purged_and_restored() {
    let (runtime, issuer, proxy) = (tokio::runtime::Runtime::new().expect("a runtime"), TokenIssuer::new(1), free_address());
    let keys = runtime.block_on(Origin::start(|_| Reply::page(TokenIssuer::new(1).jwks().to_string())));
    // The hash of `root`.
    let root = "[[auth.token]]\nname = 'root'\nsha256 = '4813494d137e1631bba301d5acab6e7bb7aa74ce1185d456565ef51d737677b2'\n\
                rights = [{ namespace = '*', allow = ['admin'] }]\n";
    let daemon =
        Daemon::ready(&Authority::new(), &Spec::new("a", 1).with(&format!("[proxy]\nlisten = '{proxy}'\n[auth]\nmode = 'tokens'\n{root}")));
    let entry = |name: &str, rest: &str| {
        format!("[[jwt_token]]\nname = '{name}'\njwks_url = '{}'\nissuer = 'id'\naudience = 'shop'\n{rest}\n", keys.url())
    };
    let staff = entry("staff", "rights = [{ namespace = 'data', allow = ['read'] }]");
    let ops = entry("ops", "require = { group = 'ops' }\nrights = [{ namespace = '*', allow = ['admin'] }]");
    let site = "[[origin]]\nname = 'site'\nhosts = '*'\nupstreams = 'http://127.0.0.1:9'\npurge.clients = '127.0.0.1'\n";
    let send = |to, token: &str, request: &str, body: &str| {
        let (method, path) = request.split_once(' ').expect("a method and a path");
        let Attempt::Answered(response) =
            try_request(to, method, path, &[("authorization", format!("Bearer {token}"))], body.as_bytes(), SOON)
        else {
            panic!("no response")
        };
        format!("{} {}", response.status.as_u16(), String::from_utf8_lossy(&response.body))
    };
    let expect = |to, token: &str, request: &str, body: &str, expected: &str| {
        let response = send(to, token, request, body);
        assert!(response.starts_with(expected) || (expected.len() > 3 && response.contains(expected)), "{request}: {response}");
    };
    expect(daemon.admin, "root", "POST /v1/admin/apply", &format!("{staff}{ops}{site}"), "200");
    let (alice, bob) = (issuer.token(json!({ "sub": "alice", "group": "ops" })), issuer.token(json!({ "sub": "bob" })));
    expect(daemon.http, &alice, "PUT /v1/kv/data/a", "value", "20");
    expect(daemon.http, &bob, "GET /v1/kv/data/a", "", "200 value");
    expect(daemon.http, &bob, "PUT /v1/kv/data/a", "", "`staff:bob` lacks the right `write`");
    expect(daemon.admin, &bob, "GET /v1/admin/audit", "", "403");
    expect(daemon.http, &issuer.token(json!({ "exp": 5 })), "GET /v1/kv/data/a", "", "the token has expired");
    expect(daemon.http, &TokenIssuer::new(2).token(json!({})), "GET /v1/kv/data/a", "", "401");
    expect(daemon.admin, &alice, "POST /v1/admin/purge", r#"{"tag": "front"}"#, "200");
    expect(daemon.admin, &alice, "POST /v1/admin/apply", "not TOML", "4");
    expect(proxy, "", "PURGE /page", "", "200");
    let backup = daemon.dir.path().join("backup").display().to_string();
    for words in [&["backup", "--to", &backup][..], &["restore", "--from", &backup, "--namespace", "data", "--replace", "--yes"]] {
        expect(daemon.http, &alice, "PUT /v1/kv/data/a", words[0], "20");
        let output = daemon.cli(words).args(["--token", &alice]).output().expect("started");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    let mut tail = open_stream(daemon.admin, "POST /v1/admin/tail", &alice, "{}");
    let mut watch = open_stream(daemon.http, "GET /v1/watch/data", &bob, "");
    expect(daemon.admin, &alice, "POST /v1/admin/apply", &format!("{staff}{site}"), "200");
    expect(proxy, "", "GET /later", "", "502");
    expect(daemon.http, "root", "PUT /v1/kv/data/later", "", "20");
    assert!(!tail.any(|line| line.contains("later")), "a stream ends with its right");
    assert!(watch.any(|line| line.contains("later")), "a token that is still valid is verified again");
    expect(daemon.admin, &alice, "GET /v1/admin/status", "", "403");
    let listed = events(&daemon, &["--token", "root", "--since", "1h"]).expect("listed");
    let expected = [
        "member.join",
        "apply by token root: [revision 2,+ jwt_token ops,+ jwt_token staff,+ origin site]",
        "purge by token staff:alice: [tag",
        "purge by client 127.0.0.1",
        "restore by token staff:alice: [writing into the namespace data]",
        "apply by token staff:alice: [revision 3,- jwt_token ops]",
    ];
    assert!(expected.iter().all(|text| listed.iter().any(|event| event.contains(text))), "{listed:#?}");
    assert_eq!(listed.iter().filter(|event| event.contains("apply")).count(), 2, "{listed:#?}");
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(events(&daemon, &["--token", "root", "--since", "1s"]), Some(Vec::new()));
}
