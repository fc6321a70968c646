//! Clients of a namespace with read leases. At every daemon they read a few keys all the time, and write them now and then.

use std::sync::Arc;
use std::time::Duration;

use isochrone_edge::Api;
use isochrone_simulator::world::elapsed;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::bank::transaction;
use super::calls::send;
use super::strong::{call_locally, result_of_failure, revision_of};
use crate::linear::{Demand, Stored};
use crate::model::strong::{StrongOp, StrongResult, value_of};
use crate::shared::{Shared, Stage, lock};

const KEYS: usize = 4;
const READ_PAUSE_MS_MAX: u64 = 80;
/// For each daemon in the cluster. A key is then written every two or three seconds, too rarely to lose its leases for good.
const WRITE_PAUSE_MS_MAX: u64 = 1_500;

fn name(number: usize) -> String {
    format!("flag{}", number % KEYS)
}

/// Spawns a daemon's clients on its simulated host.
pub fn spawn_all(shared: &Arc<Shared>, api: &Api, me: usize, incarnation: u64) {
    let mut seeds = StdRng::seed_from_u64(shared.seed ^ 0x1ea5e ^ (me as u64) << 32 ^ incarnation << 40);
    for number in 0..KEYS {
        tokio::spawn(read(Arc::clone(shared), api.clone(), me, name(number), StdRng::seed_from_u64(seeds.random())));
    }
    tokio::spawn(write(Arc::clone(shared), api.clone(), me, seeds));
}

async fn read(shared: Arc<Shared>, api: Api, me: usize, key: String, mut rng: StdRng) {
    loop {
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..=READ_PAUSE_MS_MAX))).await;
        if matches!(shared.stage(), Stage::Work) {
            call_locally(&shared, &api, me, &key, StrongOp::Read).await;
        }
    }
}

async fn write(shared: Arc<Shared>, api: Api, me: usize, mut rng: StdRng) {
    loop {
        let pause_ms = rng.random_range(1..=WRITE_PAUSE_MS_MAX * shared.shape.nodes.len() as u64);
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        if !matches!(shared.stage(), Stage::Work) {
            continue;
        }
        let number = rng.random_range(0..KEYS);
        let op = match rng.random_range(0..10) {
            0..3 => {
                replace_both(&shared, &api, me, [name(number), name(number + 1)]).await;
                continue;
            }
            3 => StrongOp::Delete(Demand::Anything),
            _ => StrongOp::Put(Demand::Anything),
        };
        call_locally(&shared, &api, me, &name(number), op).await;
    }
}

/// Replaces two keys in one transaction, if both exist.
async fn replace_both(shared: &Shared, api: &Api, me: usize, keys: [String; 2]) {
    let asked = elapsed();
    let ids = keys.each_ref().map(|key| lock(&shared.strong).begin(key, StrongOp::Put(Demand::Present), asked));
    let conditions = keys.each_ref().map(|key| json!({"ns": "strong", "key": key, "exists": true}));
    let put = |(key, id)| json!({"put": {"ns": "strong", "key": key, "text": String::from_utf8_lossy(&value_of(id))}});
    let puts = Vec::from_iter(keys.iter().zip(ids).map(put));
    let response = send(api, transaction(&json!({"if": conditions, "then": puts}), &[])).await;
    assert_ne!(response.status, 400, "{response:?}");
    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    for (index, id) in ids.into_iter().enumerate() {
        let result = match (response.status.as_u16(), body["results"][index]["etag"].as_str().and_then(revision_of)) {
            (200, Some(revision)) => StrongResult::Stored(Stored { revision, created: false }),
            (200 | 412, None) => StrongResult::NotApplied,
            (status, _) => result_of_failure(status),
        };
        shared.record(format_args!("leased {me} transaction {} {result:?}", id.0));
        lock(&shared.strong).end(id, me, asked, elapsed(), result);
    }
}
