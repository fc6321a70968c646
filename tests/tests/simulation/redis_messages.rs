//! Messages follow their writes (R13).

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use isochrone_command::{Mailbox, RedisBackend, SubscriptionKind};
use isochrone_node::Mutation;
use isochrone_simulator::shape::Shape;
use tests::redis::{CACHE, Connection, PAIR};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;
use tokio::time::timeout;

use super::redis_scenarios::{DAEMONS, plan};

const MESSAGES: u64 = 24;
const KEYS: u64 = 8;

/// Writes a number through one daemon, and publishes it through another.
async fn write_and_publish(s: &Scenario, database: u32, [writer, publisher]: [usize; 2]) {
    for number in 0..MESSAGES {
        pause(200).await;
        for (daemon, command) in [(writer, format!("SET key{} {number}", number % KEYS)), (publisher, format!("PUBLISH changed {number}"))]
        {
            let reply = s.at(daemon, async move |node, _| Connection::open(&node).send(database, &command).await).await;
            assert!(reply.text().is_some(), "{reply}");
        }
    }
}

/// Requires every message, in order. Returns how often its key was older.
async fn count_stale_reads(s: &Scenario, database: u32, daemon: usize) -> usize {
    s.at(daemon, async move |node, _| {
        let mailbox = Arc::new(Mailbox::new(1, 1 << 20));
        node.channels().subscribe(&node.databases()[database as usize].namespace, SubscriptionKind::Channel, "changed".into(), &mailbox);
        let mut stale = 0;
        for number in 0..MESSAGES {
            timeout(Duration::from_secs(7), poll_fn(|context| mailbox.poll_ready(context, true))).await.expect("a message");
            assert_eq!(mailbox.pop().expect("a message").payload, number.to_string());
            let read = Connection::open(&node).send(database, &format!("GET key{}", number % KEYS)).await;
            stale += usize::from(read.number() < Some(number));
        }
        stale
    })
    .await
}

#[test]
fn r13_every_subscriber_reads_what_was_written_before_the_message() {
    let stale_reads = |mutation| {
        play(&Plan { shape: Some(Shape::of(4, 2, false, 1)), ..plan(mutation) }, async |s| {
            s.settle(8).await;
            pause(5_000).await;
            // Retransmissions delay the writer's replication, and not the publisher's messages.
            for receiver in [1, 2, 3, 5, 6, 7] {
                lock(&s.world.net).lose(0, receiver, 100_000);
            }
            let mut stale = Vec::new();
            for database in [CACHE, PAIR] {
                let subscribers = join_all((0..8).map(|daemon| count_stale_reads(&s, database, daemon)));
                stale.push(tokio::join!(subscribers, write_and_publish(&s, database, [0, 4])).0.iter().sum::<usize>());
            }
            stale
        })
    };
    assert_eq!(stale_reads(None), [0, 0]);
    assert_ne!(stale_reads(Some(Mutation::MessageBeforeWrites)), [0, 0]);
}

#[test]
fn r13_a_message_is_delivered_although_its_write_cannot_arrive() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        pause(5_000).await;
        for receiver in [1, 4] {
            lock(&s.world.net).cut(0, receiver, true);
        }
        let (stale, ()) = tokio::join!(count_stale_reads(&s, CACHE, 1), write_and_publish(&s, CACHE, [0, 3]));
        assert!(stale > 0, "every write has arrived");
    });
}
