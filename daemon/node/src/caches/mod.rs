//! The node's services for the proxy's cache: the member list, messaging over the mesh, and persistence of purges.

mod channel;
mod journal;
mod set_copies;

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_command::caches::{CacheHook, CacheMember, CachePeers, ClusterOptions, ClusterParts, PeerChannel, PeerFault};
use isochrone_command::{Datum, Level, TypedRead};
use isochrone_gossip::{Call, Refused, Traffic};
use isochrone_ident::{Incarnation, Key, Kind, Namespace, NodeId, lock};
use isochrone_store::{Durability, FactKey, ReadError, WriteSet};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::wire::CACHES;
use super::wire::refusal::PeerRefusal;
use crate::eventual::read::ReadPath;
use channel::MeshChannel;
use journal::StoredJournal;
use set_copies::SetCopies;

pub(crate) use channel::serve_channel;

/// Which purges the cache has applied.
const PURGES: FactKey = FactKey::fixed("purges");

/// Builds the parts that a proxy needs to join this node's cluster.
///
/// # Errors
/// When the store cannot be read.
pub(crate) fn cluster_parts(context: &Arc<ReadPath>, options: ClusterOptions) -> Result<ClusterParts, ReadError> {
    let (journal, segments) = StoredJournal::open(&context.store, options.journal_bytes)?;
    Ok(ClusterParts {
        me: CacheMember { node: context.local.id(), region: context.local.me.region.as_str().into(), round_trip: None },
        store: context.local.me.store,
        incarnation: context.local.me.incarnation,
        kept: context.store.fact(&PURGES)?,
        peers: Arc::new(MeshPeers {
            context: Arc::downgrade(context),
            background: Handle::current(),
            read_wait: options.lease,
            journal: Arc::new(tokio::sync::Mutex::new(journal)),
            segments: Mutex::new(segments),
            set_copies: Arc::new(SetCopies::open(&context.store)?),
        }),
        options,
    })
}

/// Passes a call from another daemon to the cache.
pub(crate) async fn serve_call(cache: CacheHook, from: NodeId, body: Bytes) -> Result<Bytes, Refused> {
    cache.0.call(from, body).await.ok_or_else(|| Refused("the proxy is starting, or does not support this message".to_owned()))
}

struct MeshPeers {
    context: Weak<ReadPath>,
    background: Handle,
    read_wait: Duration,
    journal: Arc<tokio::sync::Mutex<StoredJournal>>,
    /// The journal segments read at startup, held until the cache takes them.
    segments: Mutex<Vec<Bytes>>,
    set_copies: Arc<SetCopies>,
}

impl MeshPeers {
    /// Runs `work` on the mesh's runtime, because a connection that it opens must not live on a thread that serves clients. Resolves to
    /// `None` once the node has been dropped.
    fn run<F>(&self, work: impl FnOnce(Arc<ReadPath>) -> F) -> BoxFuture<'static, Option<F::Output>>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let task = self.context.upgrade().map(|context| self.background.spawn(work(context)));
        Box::pin(async { task?.await.ok() })
    }
}

impl CachePeers for MeshPeers {
    fn members(&self) -> Vec<CacheMember> {
        let Some(context) = self.context.upgrade().filter(|context| !context.local.is_out_of_cluster()) else { return Vec::new() };
        let (view, peers) = (context.local.view.load(), context.local.mesh.peers());
        let round_trip = |node| peers.get(node).and_then(|peer| peer.round_trip);
        view.members
            .values()
            .map(|member| CacheMember { node: member.node, region: member.region.as_str().into(), round_trip: round_trip(member.node) })
            .collect()
    }

    fn sparse_version(&self) -> Option<u64> {
        let local = &self.context.upgrade().filter(|context| context.local.mesh.is_sparse())?.local;
        let mesh_version = *local.mesh.changed().borrow();
        Some(local.view.load().applied + mesh_version + u64::from(local.is_out_of_cluster()))
    }

    fn reachable_incarnation(&self, member: NodeId) -> Option<Incarnation> {
        self.context.upgrade()?.local.mesh.reachable_incarnation(member)
    }

    fn call(&self, to: NodeId, body: Bytes, deadline: Duration, is_bulk: bool) -> BoxFuture<'static, Result<Bytes, PeerFault>> {
        let call = Call::new(CACHES, body, deadline);
        let response = self.run(|context| async move { context.local.mesh.call(to, if is_bulk { call.bulk() } else { call }).await });
        Box::pin(async {
            match response.await {
                Some(Ok(response)) => Ok(response),
                Some(Err(error)) if PeerRefusal::of(&error) == Some(PeerRefusal::NoService) => Err(PeerFault::NoCache),
                _ => Err(PeerFault::Unanswered),
            }
        })
    }

    fn open(&self, to: NodeId) -> BoxFuture<'static, Option<Box<dyn PeerChannel>>> {
        let opened = self.run(|context| async move { context.local.mesh.open(to, CACHES, Traffic::Bulk).await });
        Box::pin(async { Some(Box::new(MeshChannel(opened.await?.ok()?)) as Box<dyn PeerChannel>) })
    }

    fn keep(&self, kept: Bytes) -> BoxFuture<'static, bool> {
        let write = WriteSet { facts: vec![(PURGES, Some(kept))], durability: Durability::AtOnce, ..WriteSet::default() };
        let is_kept = self.run(|context| async move { context.store.commit(write).await.is_ok() });
        Box::pin(async { is_kept.await == Some(true) })
    }

    fn keep_with_journal(&self, kept: Bytes, segments: Vec<Bytes>) -> BoxFuture<'static, bool> {
        let journal = Arc::clone(&self.journal);
        let is_kept =
            self.run(|context| async move { journal.lock().await.append(&context.store, segments, (PURGES, kept)).await.is_ok() });
        Box::pin(async { is_kept.await == Some(true) })
    }

    fn take_journal(&self) -> Vec<Bytes> {
        std::mem::take(&mut lock(&self.segments))
    }

    fn read_set(&self, name: &str) -> BoxFuture<'static, Option<Vec<Bytes>>> {
        let place = name.split_once('/').and_then(|(ns, key)| Namespace::new(ns).ok().zip(Key::new(key.to_owned()).ok()));
        let (context, deadline) = (self.context.upgrade(), Instant::now() + self.read_wait);
        let name = name.to_owned();
        let copies = Arc::clone(&self.set_copies);
        Box::pin(async move {
            let (ns, key) = place?;
            let context = context?;
            let read = TypedRead { ns, kind: Kind::Set, key, level: Level::Local, session: None, deadline };
            let Ok(served) = context.read_typed(read).await else { return copies.load(&context.store, &name) };
            let members = if let Some(Datum::Set(members)) = served.datum { members } else { Vec::new() };
            copies.save(&context.store, &name, &members).await;
            Some(members)
        })
    }
}
