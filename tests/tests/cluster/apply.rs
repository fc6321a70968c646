//! `apply` on real daemons with proxies: when it returns, and what it reports.

use std::assert_matches;
use std::net::SocketAddr;
use std::sync::Arc;

use isochrone_node::{Node, NodeParts};
use isochrone_proxy::Proxy;
use serde_json::Value;
use tests::clients::request_queue::Attempt;
use tests::process::{Authority, Daemon, SOON, Spec, try_request, until};

/// A catch-all site that responds with `status` itself, preceded by `others` sites that are slow to compile.
fn sites(others: usize, more: &str, status: u16) -> String {
    let site = |host: &str| format!("[[origin]]\nhosts = '{host}'\nupstreams = 'http://127.0.0.1:1'\n");
    let others: String = (0..others).map(|number| site(&format!("s{number}.test")) + more).collect();
    format!("{others}{}[[origin.rule]]\nmatch = {{ path = '/*' }}\nrespond = {status}\n", site("*"))
}

fn apply(daemon: &Daemon, file: &str) -> (u16, Value) {
    let Attempt::Answered(response) = try_request(daemon.admin, "POST", "/v1/admin/apply", &[], file.as_bytes(), SOON) else {
        panic!("no response")
    };
    (response.status.as_u16(), serde_json::from_slice(&response.body).expect("JSON"))
}

fn warnings(applied: &Value) -> Vec<&str> {
    let lines = applied["changes"].as_array().expect("a list").iter().filter_map(Value::as_str);
    lines.filter(|line| line.starts_with("warning:")).collect()
}

fn proxy_status(daemon: &Daemon) -> u16 {
    let log = daemon.log();
    let line = log.lines().rfind(|line| line.contains("proxy.listen")).expect("the listener is logged");
    let address: SocketAddr = line
        .split_whitespace()
        .find_map(|word| word.split_once("127.0.0.1:")?.1.parse().ok())
        .map(|port: u16| ([127, 0, 0, 1], port).into())
        .expect("its address");
    let Attempt::Answered(response) = try_request(address, "GET", "/", &[], b"", SOON) else { panic!("no response") };
    response.status.as_u16()
}

#[test]
fn apply_returns_when_all_reachable_proxies_have_the_change_and_names_the_others() {
    let (authority, proxy) = (Authority::new(), "[proxy]\nlisten = '127.0.0.1:0'\nthreads = 1\n");
    // The daemon that receives the file has no proxy, and so nothing to compile after the council's decision.
    let first = Daemon::ready(&authority, &Spec::new("us-east", 1));
    let mut second = Daemon::ready(&authority, &Spec::new("eu-west", 2).joining(&first).with(proxy));
    let mut third = Daemon::ready(&authority, &Spec::new("ap-south", 3).joining(&first).with(proxy));
    until("all three vote", || {
        let members = first.admin("GET", "/v1/admin/members", b"").unwrap_or_default().1;
        String::from_utf8_lossy(&members).matches("\"voter\":true").count() == 3
    });

    let (status, applied) = apply(&first, &sites(30, "preset = 'magento'\n", 403));
    assert_eq!((proxy_status(&second), proxy_status(&third)), (403, 403));
    assert_eq!((status, warnings(&applied)), (200, vec![]));

    second.kill();
    second.start_again();
    second.wait_ready();
    assert_eq!(proxy_status(&second), 403, "a daemon is ready only when its sites are");

    third.signal("TERM");
    assert!(third.wait_end().success());
    let (status, applied) = apply(&first, &sites(0, "", 410));
    assert_eq!((status, proxy_status(&second)), (200, 410), "{applied}");
    assert_matches!(warnings(&applied)[..], [line] if line.contains("in ap-south: it is unreachable"), "{applied}");

    let (status, applied) = apply(&first, &sites(1024, "", 404));
    assert_eq!(status, 200, "every release that may be a member reads so many sites: {applied}");

    let new_setting = "[[namespace]]\nname = 'leased'\nmode = 'eventual'\nwrite_lease = false\n";
    let (status, refused) = apply(&first, &(sites(0, "", 404) + new_setting));
    assert_eq!(status, 409, "the absent daemon may be of the previous release");
    assert!(refused["detail"].as_str().expect("text").contains("in ap-south is unreachable"), "{refused}");
}

#[test]
fn a_daemon_without_a_proxy_rejects_rules_that_do_not_compile() {
    let daemon = Daemon::ready(&Authority::new(), &Spec::new("us-east", 1));
    let (status, refused) = apply(&daemon, &sites(0, "", 403).replace("'/*'", "'re:('"));
    assert!((400..500).contains(&status) && refused["detail"].as_str().expect("text").contains("origin *"), "{status} {refused}");
}

/// Callers of the released signature must keep compiling, although the node no longer names the proxy.
const _: fn(NodeParts, NodeParts, &Arc<Proxy>) = |first, second, proxy| {
    drop(Node::start_beside(first, Some(proxy)));
    drop(Node::start_beside(second, None));
};
