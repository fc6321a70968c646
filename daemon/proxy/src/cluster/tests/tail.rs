//! `isochrone tail` across daemons.

use std::sync::{Arc, Mutex};

use futures_util::StreamExt;
use serde_json::Value;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::ms;
use super::world::{World, numbered};
use crate::rig::Client;

/// A client that reads a tail of daemon 0.
struct Watcher {
    events: Arc<Mutex<Vec<Value>>>,
    task: JoinHandle<()>,
}

impl Watcher {
    fn start(world: &World) -> Self {
        let (events, mut tail) = (Arc::new(Mutex::new(Vec::new())), world.proxy(0).tail("").unwrap());
        let read = events.clone();
        let task = tokio::spawn(async move {
            while let Some(lines) = tail.next().await {
                read.lock()
                    .unwrap()
                    .extend(str::from_utf8(&lines).unwrap().lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
            }
        });
        Self { events, task }
    }

    /// What arrives until this much later, as sorted `region state` and `region path`.
    async fn after(&self, millis: u64) -> Vec<String> {
        sleep(ms(millis)).await;
        let text = |event: Value| Some(format!("{} {}", event["region"].as_str()?, event["state"].as_str().or(event["path"].as_str())?));
        let mut texts: Vec<_> = self.events.lock().unwrap().drain(..).filter_map(text).collect();
        texts.sort();
        texts
    }
}

#[tokio::test(start_paused = true)]
async fn a_tail_follows_all_regions_through_a_partition_and_a_restart() {
    let world = World::new(3, "", numbered).await;
    let watchers = || [0, 1, 2].map(|daemon| world.proxy(daemon).tail_watchers());
    let watcher = Watcher::start(&world);
    assert_eq!(watcher.after(1000).await, ["ap-northeast watching", "eu-west watching", "us-east watching"]);
    for daemon in 0..3 {
        world.get(daemon, &format!("/{daemon}")).await;
    }
    assert_eq!(watcher.after(1000).await, ["ap-northeast /2", "eu-west /1", "us-east /0"]);

    world.partition(2);
    assert_eq!(watcher.after(15_000).await, ["ap-northeast unreachable"]);
    assert_eq!(watchers(), [1, 1, 0]);
    world.heal().await;
    assert_eq!(watcher.after(10_000).await, ["ap-northeast watching"]);

    world.crash(1);
    assert_eq!(watcher.after(10_000).await, ["eu-west unreachable"]);
    world.start(1);
    assert_eq!(watcher.after(10_000).await, ["eu-west watching"]);
    world.get(1, "/again").await;
    assert_eq!(watcher.after(1000).await, ["eu-west /again"]);

    watcher.task.abort();
    sleep(ms(1000)).await;
    assert_eq!(watchers(), [0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn events_in_lost_responses_are_counted_as_dropped() {
    let world = World::new(3, "", numbered).await;
    let watcher = Watcher::start(&world);
    watcher.after(500).await;
    world.state().partitions.insert((1, 0));
    world.site(1).fetch("TRACE", "/", "").await;
    sleep(ms(1000)).await;
    world.heal().await;
    sleep(ms(5000)).await;
    let events = watcher.events.lock().unwrap();
    assert_eq!(events.iter().filter_map(|event| event["count"].as_u64()).collect::<Vec<_>>(), [1], "{events:?}");
}
