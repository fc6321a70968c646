//! The CPU time of a hit with a JWT or a signed URL, compared with a plain hit at the same daemon.
//!
//! Requests carry a browser's headers. Each URL has a token of its own, which was seen before and is as long as a typical RS256 token.

use std::path::Path;
use std::time::Duration;

use isochrone_auth::signed_url::{SigningKey, sign};
use isochrone_test_origin::{TokenIssuer, free_address};
use serde_json::json;

use super::ProxyArgs;
use super::origin::Origin;
use super::proxies::start_daemon;
use super::sites::{BROWSER_HEADERS, verify_hits, warm_up_hits};
use crate::Failure;
use crate::servers::contender::{Contender, Load};
use crate::servers::sample::{Figure, Sample, median, ratio};
use crate::servers::server::{Endpoint, Server};
use crate::servers::targets::Bound;
use crate::servers::wrk::Replay;
use crate::setup::Setup;
use crate::table::Table;

const URLS: usize = 1000;
const KEY: &str = "the key that signs the benchmark's URLs";
/// The first label of each site's host.
const SITES: [&str; 3] = ["plain", "jwt", "signed"];

fn requests(site: &str, issuer: &TokenIssuer) -> Vec<String> {
    let request = |number: usize| {
        let (host, target) = (format!("{site}.example"), format!("/shop/offers/item-{number}"));
        let target = if site == "signed" { sign(&SigningKey::new(KEY.as_bytes()), &host, &target, 4_102_444_800) } else { target };
        let token = issuer.token(json!({ "sub": format!("user-{number:04}"), "scope": "x".repeat(390) }));
        let token = if site == "jwt" { format!("Authorization: Bearer {token}\r\n") } else { String::new() };
        format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n{BROWSER_HEADERS}{token}\r\n")
    };
    (0..URLS).map(request).collect()
}

pub(super) fn measure(setup: &Setup, dir: &Path, args: &ProxyArgs) -> Result<Table, Failure> {
    let dir = dir.join("access");
    let issuer = TokenIssuer::new(1);
    let address = free_address();
    let origin = Origin::with_page(&dir, &format!("if ($uri = /jwks) {{ return 200 '{}'; }}", issuer.jwks()))?;
    let upstream = format!("http://{}", origin.at.address);
    let access = [
        String::new(),
        format!("access.jwt = {{ jwks_url = '{upstream}/jwks', issuer = 'id', audience = 'shop' }}"),
        format!("access.signed_url.key = \"{KEY}\""),
    ];
    let site = |(site, access)| format!("[[origin]]\nhosts = '{site}.example'\nupstreams = '{upstream}'\n{access}\n");
    let daemon =
        start_daemon(setup, &dir, &format!("listen = '{address}'"), Some(&SITES.iter().zip(access).map(site).collect::<String>()))?;
    let (at, mut contenders) = (Endpoint { pid: daemon.pid(), address }, Vec::new());
    for requests in SITES.map(|site| requests(site, &issuer)) {
        warm_up_hits(at, &requests)?;
        let load = Load::Replay(Replay { address, requests, connections: args.connections });
        contenders.push(Contender { server: Server::Isochrone, at, load });
    }
    let mut rounds: [Vec<Sample>; 3] = Default::default();
    for site in (0..args.rounds as usize * 3).map(|turn| (turn / 3 + turn) % 3) {
        let before = origin.requests()?;
        let round = contenders[site].measure(&dir, Duration::from_secs(args.seconds))?;
        verify_hits(&round, origin.requests()?.saturating_sub(before + 1))?;
        rounds[site].push(round);
    }
    let mut table =
        Table::of_targets(format!("CPU per hit with access control: {URLS} URLs, {} rounds of {} s", args.rounds, args.seconds));
    for (site, own) in SITES.iter().zip(&rounds) {
        table.note(
            format!("{site}: CPU"),
            format!("{:.2} us", median(own.iter().map(|round| round.figure(Figure::Cpu))).unwrap_or_default()),
        );
    }
    for (site, own) in SITES.iter().zip(&rounds).skip(1) {
        Bound::AtMost(1.5).add_verdict(&mut table, format!("{site} / plain"), ratio(own, &rounds[0], Figure::Cpu));
    }
    Ok(table)
}
