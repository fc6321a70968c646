//! `transfers`: clients in all regions move money between a few shared accounts, compared with etcd at the same distances.
//!
//! A transfer reads two random accounts in one snapshot, and then writes both in a transaction that holds only if neither has changed. A
//! client that loses picks another pair. Only commits count, and the balances must add up afterwards.
//!
//! etcd has a member in each region, behind proxies that add the same delays. Its leader is moved to the first region, which is nearest to
//! the others. Clients use its JSON gateway, whose cost is small beside a round trip.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::Failure;
use crate::cluster::{Cluster, REQUEST_TIMEOUT};
use crate::etcd::Etcd;
use crate::http_client::{self, HttpConnection};
use crate::latency::Latencies;
use crate::measurements::{ISOCHRONE, Measurements, Unit, check_none_failed};
use crate::servers::sample::alternate;
use crate::setup::Setup;
use crate::table::{Table, time};

const OPENING_BALANCE: i64 = 1000;

/// The benchmark's options.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct TransfersArgs {
    /// Seconds for each server.
    #[arg(long, default_value_t = 45, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// The number of regions: 3 or 5.
    #[arg(long, default_value_t = 3)]
    pub regions: u8,
    /// Clients in each region.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=64))]
    pub clients: u8,
    /// The number of accounts.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(2..=32))]
    pub accounts: u32,
    /// Send an Idempotency-Key with each of Isochrone's writing transactions. etcd has no such thing.
    #[arg(long)]
    pub idempotency_keys: bool,
}

/// The API that a client speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Server {
    Isochrone { idempotency_keys: bool },
    Etcd,
}

/// An account as it was read.
struct Account {
    name: String,
    balance: i64,
    /// `None` if the write is unconditional.
    version: Option<Value>,
}

/// The results of one region's clients.
#[derive(Debug, Default)]
struct RegionResults {
    /// The latencies of the transactions that committed, without their reads.
    commits: Latencies,
    conflicts: u64,
    errors: u64,
}

struct Client {
    server: Server,
    conn: HttpConnection,
    rng: StdRng,
}

impl Client {
    fn connect(server: Server, address: SocketAddr, seed: u64) -> Result<Self, Failure> {
        Ok(Self { server, conn: HttpConnection::connect(address, 2 * REQUEST_TIMEOUT)?, rng: StdRng::seed_from_u64(seed) })
    }

    /// Sends a transaction. Returns `None` if the response is an error.
    fn transact(&mut self, headers: &str, body: &Value) -> Result<Option<Value>, Failure> {
        let path = if self.server == Server::Etcd { "/v3/kv/txn" } else { "/v1/txn" };
        let headers = format!("Content-Type: application/json\r\n{headers}");
        let response = self.conn.round_trip(&http_client::with_body("POST", path, &headers, body.to_string().as_bytes()))?;
        Ok(response.is_ok().then(|| serde_json::from_slice(response.body)).transpose()?)
    }

    fn read(&mut self, numbers: impl IntoIterator<Item = u32>) -> Result<Option<Vec<Account>>, Failure> {
        let (names, is_etcd) = (Vec::from_iter(numbers.into_iter().map(name_of)), self.server == Server::Etcd);
        let get = |name: &String| {
            if is_etcd { json!({"request_range": {"key": STANDARD.encode(name)}}) } else { json!({"get": {"ns": "strong", "key": name}}) }
        };
        let request = json!({if is_etcd { "success" } else { "then" }: Vec::from_iter(names.iter().map(get))});
        let Some(response) = self.transact("", &request)? else { return Ok(None) };
        let account = |(index, name): (usize, String)| {
            let (text, version) = if is_etcd {
                let found = &response["responses"][index]["response_range"]["kvs"][0];
                (String::from_utf8(STANDARD.decode(found["value"].as_str()?).ok()?).ok()?, &found["mod_revision"])
            } else {
                (response["results"][index]["text"].as_str()?.to_owned(), &response["results"][index]["etag"])
            };
            Some(Account { name, balance: text.parse().ok()?, version: Some(version.clone()) })
        };
        let accounts: Option<Vec<Account>> = names.into_iter().enumerate().map(account).collect();
        accounts.map(Some).ok_or_else(|| format!("a balance is missing in {response}").into())
    }

    /// Writes the accounts unless one has changed. Returns whether it committed, or `None` after an error.
    fn write(&mut self, accounts: &[Account]) -> Result<Option<bool>, Failure> {
        let read = accounts.iter().filter_map(|account| Some((&account.name, account.version.as_ref()?)));
        let balances = accounts.iter().map(|account| (&account.name, account.balance.to_string()));
        let response = match self.server {
            Server::Etcd => {
                let unchanged = read.map(|(name, version)| json!({"key": STANDARD.encode(name), "target": "MOD", "mod_revision": version}));
                let puts =
                    balances.map(|(name, text)| json!({"request_put": {"key": STANDARD.encode(name), "value": STANDARD.encode(text)}}));
                self.transact("", &json!({"compare": Vec::from_iter(unchanged), "success": Vec::from_iter(puts)}))?
            }
            Server::Isochrone { idempotency_keys } => {
                let unchanged = read.map(|(name, version)| json!({"ns": "strong", "key": name, "etag": version}));
                let puts = balances.map(|(name, text)| json!({"put": {"ns": "strong", "key": name, "text": text}}));
                let header = if idempotency_keys { format!("Idempotency-Key: {:x}\r\n", self.rng.random::<u128>()) } else { String::new() };
                self.transact(&header, &json!({"if": Vec::from_iter(unchanged), "then": Vec::from_iter(puts)}))?
            }
        };
        Ok(response.map(|response| response["committed"] == true || response["succeeded"] == true))
    }

    fn transfer_until(mut self, accounts: u32, end: Instant) -> Result<RegionResults, Failure> {
        let mut results = RegionResults::default();
        while Instant::now() < end {
            let from = self.rng.random_range(0..accounts);
            let to = (from + self.rng.random_range(1..accounts)) % accounts;
            let Some(mut pair) = self.read([from, to])? else {
                results.errors += 1;
                continue;
            };
            pair.iter_mut().zip([-1, 1]).for_each(|(account, amount)| account.balance += amount);
            let started = Instant::now();
            match self.write(&pair)? {
                Some(true) => results.commits.record(started.elapsed()),
                Some(false) => results.conflicts += 1,
                None => results.errors += 1,
            }
        }
        Ok(results)
    }
}

fn name_of(account: u32) -> String {
    format!("bench/account/{account}")
}

/// Runs the benchmark and prints its results.
///
/// # Errors
/// Fails if a cluster cannot be started, a connection fails, or money is lost.
pub fn run(setup: &Setup, args: TransfersArgs) -> Result<(), Failure> {
    let Rounds { names, etcd_version, sides } = measure_rounds(setup, args, 1)?;
    let [ours, theirs] = sides.map(|mut rounds| rounds.remove(0));
    let title = format!("Transfers between {} accounts in {} s, {} clients in each region", args.accounts, args.seconds, args.clients);
    let mut table = Table::new(title, &["of", "region", "commits", "conflicts", "errors", "median of a commit"]);
    for (server, results) in [("Isochrone", &ours), (etcd_version.as_str(), &theirs)] {
        for (region, RegionResults { commits, conflicts, errors }) in names.iter().zip(results) {
            let [count, conflicts, errors] = [commits.count(), *conflicts, *errors].map(|count| count.to_string());
            table.row([server.to_owned(), region.clone(), count, conflicts, errors, time(commits.quantile(0.5))]);
        }
    }
    let [commits, target] = [&ours, &theirs].map(|results| results.iter().map(|region| region.commits.count()).sum::<u64>());
    let mut targets = Table::of_targets("Transfers compared with etcd");
    targets.add_verdict("our commits", format!(">= {target}"), commits.to_string(), commits >= target);
    targets.expect_zero("our errors", ours.iter().map(|region| region.errors).sum());
    println!("{table}\n{targets}");
    Ok(())
}

/// Records the rate of commits for the report, in all regions together.
pub(crate) fn record(setup: &Setup, args: TransfersArgs, rounds: u32, measurements: &mut Measurements) -> Result<(), Failure> {
    let Rounds { sides, .. } = measure_rounds(setup, args, rounds)?;
    for (server, rounds) in [ISOCHRONE, "etcd"].into_iter().zip(sides) {
        for regions in rounds {
            check_none_failed(&format!("transactions of {server}"), regions.iter().map(|region| region.errors).sum())?;
            let commits: u64 = regions.iter().map(|region| region.commits.count()).sum();
            measurements.add("committed transfers", Unit::PerSecond, server, [commits as f64 / args.seconds as f64]);
        }
    }
    Ok(())
}

struct Rounds {
    /// The regions' names.
    names: Vec<String>,
    etcd_version: String,
    /// Isochrone's results and etcd's, by round and region.
    sides: [Vec<Vec<RegionResults>>; 2],
}

fn measure_rounds(setup: &Setup, args: TransfersArgs, rounds: u32) -> Result<Rounds, Failure> {
    let cluster = Cluster::start_as(setup, &["--regions".to_owned(), args.regions.to_string()])?;
    cluster.await_strong()?;
    let names: Vec<String> = cluster.regions.iter().map(|region| region.name.clone()).collect();
    let one_way: Vec<Vec<Duration>> = names.iter().map(|from| names.iter().map(|to| cluster.one_way(from, to)).collect()).collect();
    let scratch = setup.scratch()?;
    let etcd = Etcd::start_apart(scratch.path(), &one_way)?;
    etcd.move_leader(0)?;
    let addresses: Vec<SocketAddr> = cluster.regions.iter().map(|region| region.http).collect();
    let sides = alternate(rounds, |side, _| match side {
        0 => measure(Server::Isochrone { idempotency_keys: args.idempotency_keys }, &addresses, args),
        _ => measure(Server::Etcd, &etcd.addresses(), args),
    })?;
    Ok(Rounds { names, etcd_version: etcd.version.clone(), sides })
}

fn measure(server: Server, addresses: &[SocketAddr], args: TransfersArgs) -> Result<Vec<RegionResults>, Failure> {
    let mut banker = Client::connect(server, addresses[0], u64::MAX)?;
    let opening =
        Vec::from_iter((0..args.accounts).map(|number| Account { name: name_of(number), balance: OPENING_BALANCE, version: None }));
    banker.write(&opening)?.ok_or("the accounts cannot be created")?;
    let end = Instant::now() + Duration::from_secs(args.seconds);
    let mut regions = Vec::from_iter(addresses.iter().map(|_| RegionResults::default()));
    thread::scope(|scope| {
        let client =
            |number: usize| Client::connect(server, addresses[number % addresses.len()], number as u64)?.transfer_until(args.accounts, end);
        let clients = Vec::from_iter((0..addresses.len() * usize::from(args.clients)).map(|number| scope.spawn(move || client(number))));
        clients.into_iter().enumerate().try_for_each(|(number, client)| {
            let (results, region) = (client.join().map_err(|_| "a client panicked")??, &mut regions[number % addresses.len()]);
            region.commits.add(&results.commits);
            region.conflicts += results.conflicts;
            region.errors += results.errors;
            Ok::<_, Failure>(())
        })
    })?;
    let closing = Client::connect(server, addresses[0], 0)?.read(0..args.accounts)?.ok_or("the accounts cannot be read")?;
    match closing.iter().map(|account| account.balance - OPENING_BALANCE).sum() {
        0_i64 => Ok(regions),
        difference => Err(format!("the balances of {server:?} are off by {difference}").into()),
    }
}
