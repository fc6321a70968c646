//! The simulated replacements for a daemon's mesh and store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_ident::{Incarnation, NodeId};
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
pub(super) struct DaemonRun {
    pub(super) world: Arc<World>,
    pub(super) me: usize,
    pub(super) start: u64,
}

impl DaemonRun {
    pub(super) fn is_running(&self) -> bool {
        let daemon = &self.world.state().daemons[self.me];
        daemon.starts == self.start && daemon.site.is_some()
    }

    /// The latency of a message, or `None` if it is lost.
    fn delay(&self, to: usize) -> Option<Duration> {
        let (is_running, state) = (self.is_running(), &mut *self.world.state());
        let is_lost = !is_running || to != self.me && (state.partitions.contains(&(self.me, to)) || state.rng.random_bool(state.loss));
        (!is_lost).then(|| one_way(self.me, to) + ms(state.rng.random_range(0..=state.jitter_ms)))
    }

    async fn travel(&self, to: usize) {
        match self.delay(to) {
            Some(delay) => sleep(delay).await,
            None => std::future::pending().await,
        }
    }
}

impl CachePeers for DaemonRun {
    fn members(&self) -> Vec<CacheMember> {
        let count = if self.is_running() { self.world.state().daemons.len() } else { 0 };
        (0..count).map(|daemon| member(self.me, daemon)).collect()
    }

    /// Gossip takes up to a second.
    fn sparse_version(&self) -> Option<u64> {
        let is_running = self.is_running();
        self.world.state().is_sparse.then(|| if is_running { self.world.began.elapsed().as_secs() } else { u64::MAX })
    }

    fn reachable_incarnation(&self, member: NodeId) -> Option<Incarnation> {
        let (state, to) = (self.world.state(), member.0 as usize);
        let is_up = state.daemons[to].site.is_some() || state.daemons[to].has_no_cache;
        (is_up && !state.partitions.contains(&(self.me, to))).then_some(Incarnation(state.daemons[to].starts))
    }

    fn call(&self, to: NodeId, body: Bytes, deadline: Duration, _: bool) -> BoxFuture<'static, Result<Bytes, PeerFault>> {
        let (daemon_run, to) = (self.clone(), to.0 as usize);
        let exchange = async move {
            daemon_run.travel(to).await;
            let fault = if daemon_run.world.state().daemons[to].has_no_cache { PeerFault::NoCache } else { PeerFault::Unanswered };
            let (other, proxy) = daemon_run.world.running(to).ok_or(fault)?;
            let response = proxy.handle_peer_call(NodeId(daemon_run.me as u128), &body).await;
            other.travel(daemon_run.me).await;
            response.ok_or(fault)
        };
        Box::pin(async move { timeout(deadline, exchange).await.unwrap_or(Err(PeerFault::Unanswered)) })
    }

    fn open(&self, to: NodeId) -> BoxFuture<'static, Option<Box<dyn PeerChannel>>> {
        let channel = self.world.running(to.0 as usize).map(|(other, proxy)| {
            let (there, back) = (mpsc::channel(16), mpsc::channel(16));
            let near = ChannelEnd { daemon_run: self.clone(), to: other.me, out: there.0, incoming: back.1 };
            let far = ChannelEnd { daemon_run: other, to: self.me, out: back.0, incoming: there.1 };
            tokio::spawn(async move { proxy.handle_peer_channel(Box::new(far)).await });
            Box::new(near) as Box<dyn PeerChannel>
        });
        Box::pin(std::future::ready(channel))
    }

    fn keep(&self, kept: Bytes) -> BoxFuture<'static, bool> {
        self.keep_with_journal(kept, Vec::new())
    }

    fn take_journal(&self) -> Vec<Bytes> {
        self.world.state().daemons[self.me].journal.clone()
    }

    fn keep_with_journal(&self, kept: Bytes, segments: Vec<Bytes>) -> BoxFuture<'static, bool> {
        let (daemon_run, sync_ms) = (self.clone(), self.world.state().daemons[self.me].sync_ms);
        Box::pin(async move {
            sleep(ms(sync_ms)).await;
            let is_kept = daemon_run.is_running() && !daemon_run.world.state().daemons[daemon_run.me].is_full;
            if is_kept {
                let machine = &mut daemon_run.world.state().daemons[daemon_run.me];
                machine.kept = Some(kept);
                machine.journal.extend(segments);
            }
            is_kept
        })
    }

    fn read_set(&self, _: &str) -> BoxFuture<'static, Option<Vec<Bytes>>> {
        Box::pin(std::future::ready(self.world.state().denied.clone()))
    }
}

struct ChannelEnd {
    daemon_run: DaemonRun,
    to: usize,
    out: mpsc::Sender<(Instant, Bytes)>,
    incoming: mpsc::Receiver<(Instant, Bytes)>,
}

impl PeerChannel for ChannelEnd {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Option<()>> {
        Box::pin(async { self.out.send((Instant::now() + self.daemon_run.delay(self.to)?, frame)).await.ok() })
    }

    fn receive(&mut self) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async {
            let (due, frame) = self.incoming.recv().await?;
            sleep_until(due).await;
            Some(frame)
        })
    }

    fn finish(&mut self) {}

    fn split(mut self: Box<Self>) -> Option<[Box<dyn PeerChannel>; 2]> {
        let (out, incoming) = mpsc::channel(1);
        let sending = Self { daemon_run: self.daemon_run.clone(), to: self.to, out: std::mem::replace(&mut self.out, out), incoming };
        Some([Box::new(sending), self])
    }
}
