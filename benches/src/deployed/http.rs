//! Reads of 1,000 values of 1 KiB with a token, beside nginx's `proxy_cache`, which gets the same requests and checks no token.

use std::path::Path;
use std::time::Duration;

use isochrone_test_origin::free_address;

use super::{DeployedArgs, REGIONS, await_replication, measure, pids_of};
use crate::admin::bearer;
use crate::bare::BareServer;
use crate::cluster::REQUEST_TIMEOUT;
use crate::fleet::{CLIENT_TOKEN, Fleet};
use crate::http_client::{self, HttpConnection};
use crate::measurements::Measurements;
use crate::proxy::origin::Origin;
use crate::proxy::proxies::start_nginx;
use crate::servers::sample::{self, alternate};
use crate::servers::server::Server;
use crate::servers::wrk::Replay;
use crate::{Failure, debian};

const KEYS: u32 = 1000;
const CONNECTIONS: u32 = 64;

pub(super) fn record(fleet: &Fleet, args: &DeployedArgs, dir: &Path, measurements: &mut Measurements) -> Result<(), Failure> {
    debian::ensure("wrk", || debian::version("wrk", "-v"))?;
    let authorization = bearer(CLIENT_TOKEN);
    let paths = Vec::from_iter((0..KEYS).map(|number| format!("/v1/kv/cache/read/{number:06}")));
    let mut writer = HttpConnection::connect(fleet.daemons[0].http, REQUEST_TIMEOUT)?;
    for path in &paths {
        let status = writer.round_trip(&http_client::with_body("PUT", path, &authorization, &[b'r'; 1024]))?.status;
        if status / 100 != 2 {
            return Err(format!("a write returned {status}").into());
        }
    }
    await_replication(fleet)?;

    let origin = Origin::start(dir)?;
    let nginx_address = free_address();
    let site = format!("server {{ listen {nginx_address} reuseport; location / {{ proxy_pass http://origin/new/; }} }}\n");
    let nginx = start_nginx(&dir.join("nginx"), origin.at.address, &site, nginx_address, args.budget_mib)?;
    let bare = BareServer::start(dir)?;

    let requests = Vec::from_iter(paths.iter().map(|path| format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{authorization}\r\n")));
    let replay = |address| Replay { address, requests: requests.clone(), connections: CONNECTIONS };
    let loads = [fleet.daemons[0].http, nginx_address, bare.at.address].map(replay);
    let pids = [pids_of(fleet), vec![nginx.pid()], vec![bare.at.pid]];
    for load in &loads {
        load.run(dir, Duration::from_secs(2))?;
    }
    let fetched = origin.requests()?;
    let samples: [_; 3] =
        alternate(args.rounds, |side, _| measure(&pids[side], || loads[side].run(dir, Duration::from_secs(args.seconds))))?;
    if origin.requests()? > fetched + 1 {
        return Err("nginx has missed its cache".into());
    }
    let label = format!("read, regions of {}", fleet.daemons.len() / REGIONS as usize);
    for (server, samples) in [Server::Isochrone, Server::NginxCache, Server::Bare].into_iter().zip(samples) {
        sample::record(measurements, &label, &server.to_string(), &samples)?;
    }
    Ok(())
}
