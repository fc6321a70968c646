//! The simulated replacements for a daemon's mesh and store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_ident::NodeId;
use rand::RngExt;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::ms;
use super::world::World;
use crate::cluster::{CacheMember, CachePeers, PeerChannel, PeerFault};

const REGIONS: [&str; 3] = ["us-east", "eu-west", "ap-northeast"];

/// Daemon `n` is in region `n % 3`, with the published delays between them.
pub(super) fn one_way(from: usize, to: usize) -> Duration {
    ms([[1, 38, 83], [38, 1, 116], [83, 116, 1]][from % 3][to % 3])
}

pub(super) fn member(seen_from: usize, daemon: usize) -> CacheMember {
    CacheMember { node: NodeId(daemon as u128), region: REGIONS[daemon % 3].into(), round_trip: Some(2 * one_way(seen_from, daemon)) }
}

/// One run of one daemon. After it crashes, it can reach neither its peers nor its disk.
#[derive(Clone)]
pub(super) struct Life {
    pub(super) world: Arc<World>,
    pub(super) me: usize,
    pub(super) start: u64,
}

impl Life {
    pub(super) fn lasts(&self) -> bool {
        let daemon = &self.world.state().daemons[self.me];
        daemon.starts == self.start && daemon.proxy.is_some()
    }

    /// The latency of a message, or `None` if it is lost.
    fn delay(&self, to: usize) -> Option<Duration> {
        let (lasts, state) = (self.lasts(), &mut *self.world.state());
        let is_lost = !lasts || state.cuts.contains(&(self.me, to)) || state.chance.random_bool(state.loss);
        (!is_lost).then(|| one_way(self.me, to) + ms(state.chance.random_range(0..=state.jitter_ms)))
    }

    async fn travel(&self, to: usize) {
        match self.delay(to) {
            Some(delay) => sleep(delay).await,
            None => std::future::pending().await,
        }
    }
}

impl CachePeers for Life {
    fn members(&self) -> Vec<CacheMember> {
        let count = if self.lasts() { self.world.state().daemons.len() } else { 0 };
        (0..count).map(|daemon| member(self.me, daemon)).collect()
    }

    fn call(&self, to: NodeId, body: Bytes, deadline: Duration, _: bool) -> BoxFuture<'static, Result<Bytes, PeerFault>> {
        let (life, to) = (self.clone(), to.0 as usize);
        let exchange = async move {
            life.travel(to).await;
            let fault = if life.world.state().daemons[to].has_no_cache { PeerFault::NoCache } else { PeerFault::Unanswered };
            let (other, proxy) = life.world.running(to).ok_or(fault)?;
            let answer = proxy.answer_call(NodeId(life.me as u128), &body).await;
            other.travel(life.me).await;
            answer.ok_or(fault)
        };
        Box::pin(async move { timeout(deadline, exchange).await.unwrap_or(Err(PeerFault::Unanswered)) })
    }

    fn open(&self, to: NodeId) -> BoxFuture<'static, Option<Box<dyn PeerChannel>>> {
        let channel = self.world.running(to.0 as usize).map(|(other, proxy)| {
            let (there, back) = (mpsc::channel(16), mpsc::channel(16));
            let near = ChannelEnd { life: self.clone(), to: other.me, out: there.0, coming: back.1 };
            let far = ChannelEnd { life: other, to: self.me, out: back.0, coming: there.1 };
            tokio::spawn(async move { proxy.answer_channel(Box::new(far)).await });
            Box::new(near) as Box<dyn PeerChannel>
        });
        Box::pin(std::future::ready(channel))
    }

    fn keep(&self, kept: Bytes) -> BoxFuture<'static, bool> {
        let (life, sync_ms) = (self.clone(), self.world.state().daemons[self.me].sync_ms);
        Box::pin(async move {
            sleep(ms(sync_ms)).await;
            let is_kept = life.lasts() && !life.world.state().daemons[life.me].is_full;
            if is_kept {
                life.world.state().daemons[life.me].kept = Some(kept);
            }
            is_kept
        })
    }

    fn read_set(&self, _: &str) -> BoxFuture<'static, Option<Vec<Bytes>>> {
        Box::pin(std::future::ready(self.world.state().denied.clone()))
    }
}

struct ChannelEnd {
    life: Life,
    to: usize,
    out: mpsc::Sender<(Instant, Bytes)>,
    coming: mpsc::Receiver<(Instant, Bytes)>,
}

impl PeerChannel for ChannelEnd {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Option<()>> {
        Box::pin(async { self.out.send((Instant::now() + self.life.delay(self.to)?, frame)).await.ok() })
    }

    fn receive(&mut self) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async {
            let (due, frame) = self.coming.recv().await?;
            sleep_until(due).await;
            Some(frame)
        })
    }

    fn finish(&mut self) {}
}
