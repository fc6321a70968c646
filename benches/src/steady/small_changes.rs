//! Small changes to large keys: `EXPIRE` of a session, and `HSET` on a large hash.
//!
//! Each is measured on a small key and on a large one. The cost is independent of the size if the large one costs at most twice as much.
//! Commands are pipelined, so that they share syncs. For durable keys, Redis has `appendfsync always`.

use std::time::Duration;

use redis::Cmd;

use super::client::{Client, Database};
use super::report::{Report, Target};
use super::traffic::{ReplicatedRedis, sent_by_daemons, sent_to_replicas};
use super::writes::written_when_quiet;
use super::{SteadyArgs, noise};
use crate::Failure;
use crate::cluster::Cluster;
use crate::redis_load::{Load, RANDOM, Server, compare};
use crate::resp::Sync;
use crate::setup::Setup;

const SESSIONS: u64 = 2000;
const SMALL_BYTES: u64 = 100;
const DISK_BYTES: u64 = 20_000;
const REPLICATED_BYTES: u64 = 1500;
const FIELDS: [u64; 2] = [100, 10_000];
const HASH_WRITES: u64 = 10_000;
/// Long enough for a write to become stable, so that the next one is sent without it.
const SETTLE_PAUSE: Duration = Duration::from_secs(5);

fn session_key(value_bytes: u64, number: u64) -> String {
    format!("session:{value_bytes}:{number}")
}

fn sessions(value_bytes: u64) -> impl Iterator<Item = Cmd> {
    let value = noise(value_bytes);
    (0..SESSIONS).map(move |number| Cmd::set_ex(session_key(value_bytes, number), &value, 3600))
}

fn expires(value_bytes: u64) -> impl Iterator<Item = Cmd> {
    (0..SESSIONS).map(move |number| Cmd::expire(session_key(value_bytes, number), 7200))
}

/// Runs `prepare` and then `changes`, and returns by how much each of the changes has raised `counter`.
fn cost_of_each(
    client: &mut Client,
    prepare: impl Iterator<Item = Cmd>,
    changes: impl Iterator<Item = Cmd>,
    mut counter: impl FnMut(&mut Client) -> Result<u64, Failure>,
) -> Result<f64, Failure> {
    client.run_all(prepare)?;
    let before = counter(client)?;
    let count = client.query_all::<redis::Value>(changes)?.len();
    Ok((counter(client)? - before) as f64 / count as f64)
}

/// Adds the costs for a small key and for a large one, each of both servers.
fn add_by_size(report: &mut Report, labels: [String; 2], [small, large]: [[f64; 2]; 2]) {
    let [small_label, large_label] = labels;
    report.add(small_label, small, Target::None);
    report.add(large_label, large, Target::AtMost(2.0 * small[0]));
}

/// Measures both servers at the same time, because each spends most of it waiting for its disk to become quiet.
fn on_both(servers: &[Server; 2], measure: impl Fn(&Server) -> Result<f64, Failure> + std::marker::Sync) -> Result<[f64; 2], Failure> {
    std::thread::scope(|scope| {
        let theirs = scope.spawn(|| measure(&servers[1]));
        Ok([measure(&servers[0])?, theirs.join().map_err(|_| "the measurement of Redis panicked")??])
    })
}

pub(super) fn expire(setup: &Setup, report: &mut Report) -> Result<(), Failure> {
    for (name, database, sync) in [("cached", Database::Cache, Sync::EverySecond), ("durable", Database::Durable, Sync::Always)] {
        let scratch = setup.scratch()?;
        let servers = [Server::isochrone(setup, scratch.path(), "")?, Server::redis(scratch.path(), sync, &[])?];
        let written = |value_bytes| {
            on_both(&servers, |server| {
                let mut client = Client::open(server.address, database)?;
                cost_of_each(&mut client, sessions(value_bytes), expires(value_bytes), |_| written_when_quiet(server))
            })
        };
        let labels = [format!("bytes written for EXPIRE of a {name} session of {SMALL_BYTES} bytes"), format!("of {DISK_BYTES} bytes")];
        add_by_size(report, labels, [written(SMALL_BYTES)?, written(DISK_BYTES)?]);
    }
    expire_between_regions(setup, report)
}

fn expire_between_regions(setup: &Setup, report: &mut Report) -> Result<(), Failure> {
    let cluster = Cluster::start_stable(setup)?;
    let mut ours = Client::open(cluster.region(0).redis.ok_or("`dev` reported no Redis listener")?, Database::Cache)?;
    let mut replicated = ReplicatedRedis::start(setup)?;
    let mut sent = |value_bytes| -> Result<[f64; 2], Failure> {
        let by_daemons = |_: &mut Client| sent_by_daemons(&cluster);
        ours.run_all(sessions(value_bytes))?;
        std::thread::sleep(SETTLE_PAUSE);
        Ok([
            cost_of_each(&mut ours, std::iter::empty(), expires(value_bytes), by_daemons)?,
            cost_of_each(&mut replicated.client, sessions(value_bytes), expires(value_bytes), sent_to_replicas)?,
        ])
    };
    let labels =
        [format!("bytes sent to two regions for EXPIRE of a session of {SMALL_BYTES} bytes"), format!("of {REPLICATED_BYTES} bytes")];
    add_by_size(report, labels, [sent(SMALL_BYTES)?, sent(REPLICATED_BYTES)?]);
    Ok(())
}

pub(super) fn hash(setup: &Setup, args: &SteadyArgs, report: &mut Report) -> Result<(), Failure> {
    let scratch = setup.scratch()?;
    let servers = [Server::isochrone(setup, scratch.path(), "")?, Server::redis(scratch.path(), Sync::Always, &[])?];
    let written = |fields: u64| {
        // Fields are named as `redis-benchmark` names them.
        let set = move |number: u64| Cmd::hset(format!("hash:{fields}"), format!("{:012}", number % fields), number);
        on_both(&servers, |server| {
            let mut client = Client::open(server.address, Database::Durable)?;
            cost_of_each(&mut client, (0..fields).map(set), (fields..fields + HASH_WRITES).map(set), |_| written_when_quiet(server))
        })
    };
    let [few, many] = FIELDS;
    let labels = [format!("bytes written for a durable HSET on {few} fields"), format!("on {many} fields")];
    add_by_size(report, labels, [written(few)?, written(many)?]);
    let command = format!("--dbnum 1 HSET hash:{many} {RANDOM} {RANDOM}");
    let load = |server| Load { server, command: command.clone(), range: many, pipeline: 1, requests: HASH_WRITES };
    let rates = compare(&servers.each_ref().map(load), args.rounds, scratch.path())?.map(|sample| sample.per_second);
    report.add("those per second, from 50 connections", rates, Target::AtLeast(0.7 * rates[1]));
    Ok(())
}
