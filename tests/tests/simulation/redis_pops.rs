//! Blocking pops reply in time, and take nothing for a client that has left (R12).

use std::time::Duration;

use futures_util::future::join_all;
use tests::redis::{Connection, Reply, STRONG};
use tests::scenario::{Scenario, pause, play};
use tokio::time::{Instant, timeout};

use super::redis_scenarios::{DAEMONS, FAR, plan, set_partition};

const JOBS: u64 = 120;

async fn send(s: &Scenario, command: String) -> Reply {
    s.at(0, async move |node, _| Connection::open(&node).send(STRONG, &command).await).await
}

/// Runs four workers at each daemon for 20 s, of which some keep disconnecting. Returns the jobs that they got.
async fn work(s: &Scenario, command: &'static str, reply_time_max: Duration) -> Vec<u64> {
    let worker = |number: usize| {
        s.at(number % DAEMONS, async move |node, _| {
            let until = Instant::now() + Duration::from_secs(20);
            let leaves = number.is_multiple_of(5);
            let wait = if leaves { Duration::from_millis(100 + 20 * number as u64) } else { reply_time_max };
            let mut connection = Connection::open(&node);
            let mut jobs = Vec::new();
            while Instant::now() < until {
                match timeout(wait, connection.send(STRONG, command)).await {
                    Ok(Reply::Nil) => {}
                    Ok(reply) => jobs.push(reply.clone().into_parts(2)[1].number().unwrap_or_else(|| panic!("{reply}"))),
                    Err(_) => {
                        assert!(leaves, "no reply after {wait:?}");
                        connection = Connection::open(&node);
                        pause(1_000).await;
                    }
                }
            }
            jobs
        })
    };
    join_all((0..4 * DAEMONS).map(worker)).await.concat()
}

#[test]
fn r12_each_job_reaches_one_worker_in_time() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        pause(5_000).await;
        let produce = async {
            for (queue, jobs) in [("default", 0..JOBS / 2), ("critical", JOBS / 2..JOBS)] {
                pause(2_000).await;
                send(&s, jobs.fold(format!("LPUSH {queue}"), |command, job| format!("{command} {job}"))).await;
            }
        };
        let (mut jobs, ()) = tokio::join!(work(&s, "BRPOP critical default 2", Duration::from_secs(3)), produce);
        jobs.sort_unstable();
        assert_eq!(jobs, Vec::from_iter(0..JOBS));
    });
}

#[test]
fn r12_a_pop_without_a_majority_ends_in_time_and_reports_the_outage() {
    play(&plan(None), async |s| {
        s.settle(DAEMONS).await;
        pause(5_000).await;
        send(&s, "LPUSH jobs 1".to_owned()).await;
        set_partition(&s, true);
        let mut reply = Reply::Nil;
        for _ in 0..4 {
            let pop = async |node, _| timeout(Duration::from_secs(2), Connection::open(&node).send(STRONG, "BRPOP jobs 1")).await;
            reply = s.at(FAR[0], pop).await.expect("a reply");
        }
        assert!(reply.to_string().starts_with("CLUSTERDOWN"), "{reply}");
        set_partition(&s, false);
        pause(15_000).await;
        assert_eq!(send(&s, "LRANGE jobs 0 -1".to_owned()).await.to_string(), "[1]");
    });
}
