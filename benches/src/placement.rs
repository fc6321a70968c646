//! `placement`: how far first reads and majority reads travel on nine regions (rules P3, P6 and P8).
//!
//! Each region with traffic reads every key once, so no read copy helps. Even traffic uses the default tables, and a strong read for the
//! majority. The other cases use a namespace that follows its traffic, and a read at level `quorum`. All figures are means over the keys
//! and regions. The *floor* is the round trip to the replicas that the cluster reports for the key.
//!
//! A plain ring gives every set of three regions the same number of keys. The best three regions would hold all of them.

use std::thread;
use std::time::{Duration, Instant};

use crate::Failure;
use crate::admin::{apply, await_drained, get_json};
use crate::cluster::{Cluster, REQUEST_TIMEOUT, Region};
use crate::http_client::{self, HttpConnection};
use crate::setup::Setup;
use crate::table::{Table, verdict};

const CLUSTER_FILE: &str = r#"
[[namespace]]
name = "europe"
mode = "eventual"
follow_traffic = true

[[namespace]]
name = "sydney"
mode = "eventual"
follow_traffic = true
"#;
/// How long a namespace may take to follow its traffic.
const FOLLOW_MAX: Duration = Duration::from_secs(600);

/// The benchmark's options.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct PlacementArgs {
    /// The number of keys that each region reads.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub keys: u32,
    /// Leave out the namespaces that follow their traffic, which takes six minutes.
    #[arg(long)]
    pub only_even: bool,
}

struct TrafficCase {
    label: &'static str,
    /// The regions whose names begin with this have the clients.
    clients: &'static str,
    /// The namespace of the first reads, and that of the majority reads.
    namespaces: [&'static str; 2],
    majority_level: &'static str,
    floors_max_ms: Option<[f64; 2]>,
}

const EVEN: TrafficCase = TrafficCase {
    label: "even",
    clients: "",
    namespaces: ["data", "strong"],
    majority_level: "strong",
    floors_max_ms: Some([57.0, 130.0]),
};
const FOLLOWED: [TrafficCase; 2] = [
    TrafficCase {
        label: "all in Europe",
        clients: "eu-",
        namespaces: ["europe"; 2],
        majority_level: "quorum",
        floors_max_ms: Some([5.0, 30.0]),
    },
    TrafficCase {
        label: "all in Sydney",
        clients: "ap-southeast",
        namespaces: ["sydney"; 2],
        majority_level: "quorum",
        floors_max_ms: None,
    },
];

/// Runs the benchmark and prints its table.
///
/// # Errors
/// Fails if the cluster does not start, a request fails, or a namespace does not follow its traffic in ten minutes.
pub fn run(setup: &Setup, args: PlacementArgs) -> Result<(), Failure> {
    let cluster = Cluster::start_as(setup, &["--regions", "9"].map(String::from))?;
    cluster.await_strong()?;
    let title = format!("placement: nine regions, {} keys, mean ms for a first read / a majority", args.keys);
    let mut table = Table::new(title, &["traffic", "plain ring", "best three regions", "floor", "measured", "target for the floor", ""]);
    table.row(measure(&cluster, &EVEN, args.keys)?);
    if !args.only_even {
        let took = await_following(&cluster)?;
        for case in &FOLLOWED {
            table.row(measure(&cluster, case, args.keys)?);
        }
        table.row(["time to follow", "", "", "", &format!("{} s", took.as_secs()), "", ""]);
    }
    print!("{table}");
    Ok(())
}

impl TrafficCase {
    fn clients<'a>(&self, cluster: &'a Cluster) -> Vec<&'a Region> {
        cluster.regions.iter().filter(|region| region.name.starts_with(self.clients)).collect()
    }
}

/// Sends the traffic of the followed cases until their slots have moved.
fn await_following(cluster: &Cluster) -> Result<Duration, Failure> {
    let placement = || get_json(cluster.regions[0].admin, "/v1/admin/placement");
    apply(&cluster.regions[0], CLUSTER_FILE)?;
    let began = Instant::now();
    let epoch = placement()?["epoch_eventual"].clone();
    while began.elapsed() < FOLLOW_MAX {
        thread::sleep(Duration::from_secs(1));
        for case in &FOLLOWED {
            for region in case.clients(cluster) {
                let mut conn = HttpConnection::connect(region.http, REQUEST_TIMEOUT)?;
                for _ in 0..10 {
                    conn.round_trip(&http_client::get(&format!("/v1/kv/{}/traffic", case.namespaces[0])))?;
                }
            }
        }
        let now = placement()?;
        if now["epoch_eventual"] != epoch && now["slots_moving"] == 0 {
            return Ok(began.elapsed());
        }
    }
    Err(format!("the namespaces have not followed their traffic after {} s", FOLLOW_MAX.as_secs()).into())
}

fn mean(values: impl IntoIterator<Item = f64>) -> f64 {
    let values = Vec::from_iter(values);
    values.iter().sum::<f64>() / values.len() as f64
}

/// The mean round trip from the clients to the nearest replica, or with `rank` 1 to the second nearest.
fn floor_ms(cluster: &Cluster, clients: &[&Region], replicas: &[String], rank: usize) -> f64 {
    mean(clients.iter().map(|client| {
        let mut one_way = Vec::from_iter(replicas.iter().map(|replica| cluster.one_way(&client.name, replica)));
        one_way.sort_unstable();
        2e3 * one_way[rank].as_secs_f64()
    }))
}

fn measure(cluster: &Cluster, case: &TrafficCase, keys: u32) -> Result<[String; 7], Failure> {
    let clients = case.clients(cluster);
    let name = |index: usize| cluster.regions[index].name.clone();
    let count = cluster.regions.len();
    let triples = Vec::from_iter((0..count).flat_map(|a| (0..a).flat_map(move |b| (0..b).map(move |c| [a, b, c].map(name)))));
    let mut figures = Vec::new();
    for (rank, (ns, level)) in case.namespaces.into_iter().zip(["local", case.majority_level]).enumerate() {
        let replicas = |number| cluster.regions[0].replicas_of(ns, &format!("{level}/{number}"));
        let replicas = (0..keys).map(replicas).collect::<Result<Vec<_>, _>>()?;
        let path = |number: usize| format!("/v1/kv/{ns}/{level}/{number}");
        // A writer that is no replica would keep a read copy.
        mean_time_ms(&Vec::from_iter(&cluster.regions), |region| {
            let own = replicas.iter().enumerate().filter(|(_, replicas)| replicas[0] == region.name);
            own.map(|(number, _)| http_client::put(&path(number), &[b'x'; 100])).collect()
        })?;
        await_drained(cluster, REQUEST_TIMEOUT)?;
        let header = format!("Isochrone-Consistency: {level}");
        let measured =
            mean_time_ms(&clients, |_| (0..replicas.len()).map(|number| http_client::with_header(&path(number), &header)).collect())?;
        let of_triples = || triples.iter().map(|triple| floor_ms(cluster, &clients, triple, rank));
        let floor = mean(replicas.iter().map(|replicas| floor_ms(cluster, &clients, replicas, rank)));
        figures.push([mean(of_triples()), of_triples().fold(f64::MAX, f64::min), floor, measured]);
    }
    let pair = |column: usize| format!("{:.0} / {:.0}", figures[0][column], figures[1][column]);
    let (target, is_met) = case.floors_max_ms.map_or((String::new(), ""), |[first, majority]| {
        (format!("{first} / {majority}"), verdict(figures[0][2].round() <= first && figures[1][2].round() <= majority))
    });
    Ok([case.label.to_owned(), pair(0), pair(1), pair(2), pair(3), target, is_met.to_owned()])
}

/// The regions send their requests at the same time, each one after the other.
fn mean_time_ms(regions: &[&Region], requests: impl Fn(&Region) -> Vec<Vec<u8>> + Sync) -> Result<f64, Failure> {
    let send = |region: &Region| -> Result<Vec<f64>, Failure> {
        let mut conn = HttpConnection::connect(region.http, REQUEST_TIMEOUT)?;
        let timed = |request: &Vec<u8>| {
            let began = Instant::now();
            let response = conn.round_trip(request)?;
            if !response.is_ok() {
                return Err(format!("{} returned {}: {}", region.name, response.status, String::from_utf8_lossy(response.body)).into());
            }
            Ok(1e3 * began.elapsed().as_secs_f64())
        };
        requests(region).iter().map(timed).collect()
    };
    let times = thread::scope(|scope| {
        let threads = Vec::from_iter(regions.iter().map(|region| scope.spawn(|| send(region))));
        threads.into_iter().map(|thread| thread.join().map_err(|_| "a client panicked")?).collect::<Result<Vec<_>, Failure>>()
    })?;
    Ok(mean(times.into_iter().flatten()))
}
