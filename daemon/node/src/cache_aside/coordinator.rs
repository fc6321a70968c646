//! A key's *coordinator* is the daemon of a region that issues its fill tokens, and accepts the puts that carry one (F1).
//!
//! Two daemons that disagree about it cause only a second database read. What a fill loses to is decided by the merge.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use isochrone_command::internal::{CachePut, FillRelease, FillToken};
use isochrone_command::{Level, Object, Receipt, Refusal, Served, Source, WriteOp, Written};
use isochrone_ident::{Hlc, Kind, Namespace, NodeId, Version, WallMicros};
use isochrone_replica::internal::{FillOrder, TagHash, last_change, stale_window_ms};
use isochrone_replica::{Record, Session};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::messages::{FillPoll, FinishedFill, PollResult, RelayedFill};
use super::tokens::{MissState, NotIssued, OpenFill};
use super::{FillService, KeyName};
use crate::cluster::clock::millis;
use crate::cluster::relay::{RelayedRequest, encode_response};
use crate::cluster::residency::Residency;
use crate::cluster::view::ClusterView;
use crate::eventual::find::{FoundState, KeyLookup};
use crate::eventual::read::check_level;
use crate::eventual::write::PutOptions;
use crate::options::Mutation;
use crate::wire;
use crate::wire::mirror::{Mirrored, Wire};

/// How often expired tokens are dropped, and the keys of older ones are read again.
const MAINTENANCE_PERIOD: Duration = Duration::from_secs(1);
const CONCURRENT_READS: usize = 64;

impl FillService {
    /// The key's first reachable replica in this region, or else a daemon that all of the region's daemons choose. A daemon outside the
    /// regions of a namespace that stays in them uses the nearest of those.
    fn coordinator_of(&self, (ns, key): &KeyName) -> Option<NodeId> {
        let view = self.local.view.load();
        let slot = ClusterView::slot(ns, key.as_bytes());
        let region = match view.residency([ns]) {
            Residency::Outside => &view.members.get(self.local.inside_daemons(std::slice::from_ref(ns)).first()?)?.region,
            _ => &self.local.me.region,
        };
        let is_candidate =
            |node: &NodeId| view.members.get(node).is_some_and(|member| member.region == *region) && self.local.can_relay_to(*node);
        let rank = |node: &NodeId| xxh3_64_with_seed(&node.0.to_le_bytes(), slot.number().into());
        view.replicas(ns, slot)
            .read
            .into_iter()
            .find(is_candidate)
            .or_else(|| view.members.keys().copied().filter(is_candidate).max_by_key(rank))
    }

    async fn relay<T: DeserializeOwned>(&self, daemon: Option<NodeId>, request: RelayedFill, deadline: Instant) -> Result<T, Refusal> {
        let namespaces = vec![request.namespace().clone()];
        let may_write = matches!(request, RelayedFill::Put(_));
        let body = wire::encode(&request.into_wire());
        self.local.relay(RelayedRequest { service: wire::RELAY_FILL, namespaces, daemon, body, may_write, deadline }).await
    }

    /// Runs a request that another daemon has relayed, and returns the encoded result.
    pub(crate) async fn serve_relayed(&self, request: Wire<RelayedFill>) -> Bytes {
        let request = RelayedFill::from_wire(request);
        if let Err(refusal) = self.local.check_inside([request.namespace()]).await {
            return encode_response::<()>(Err(refusal));
        }
        match request {
            RelayedFill::Poll(poll) => encode_response(Box::pin(self.poll_here(poll)).await.map(Mirrored::into_wire)),
            RelayedFill::Put(put) => encode_response(Box::pin(self.put_here(*put)).await.map(Mirrored::into_wire)),
            RelayedFill::Release { ns, key, token } => {
                self.tokens.release(&(ns, key), token.id);
                encode_response(Ok(()))
            }
        }
    }

    /// Polls the key's coordinator. This daemon stands in for one that fails.
    pub(super) async fn poll(&self, poll: FillPoll) -> Result<PollResult, Refusal> {
        let coordinator = self.coordinator_of(&(poll.ns.clone(), poll.key.clone()));
        if let Some(coordinator) = coordinator.filter(|coordinator| *coordinator != self.local.id()) {
            match self.relay(Some(coordinator), RelayedFill::Poll(poll.clone()), poll.deadline).await {
                Ok(result) => return Ok(PollResult::from_wire(result)),
                Err(refusal @ Refusal::Overloaded { .. }) => return Err(refusal),
                Err(refusal) => tracing::debug!(%coordinator, %refusal, "the coordinator of a fill has failed"),
            }
        }
        self.local.check_inside([&poll.ns]).await?;
        self.poll_here(FillPoll { deadline: Instant::now() + self.local.options.read_deadline, ..poll }).await
    }

    /// Reads a key as a client would, and tells its open tokens.
    async fn read(&self, name @ (ns, key): &KeyName, session: &Session, deadline: Instant) -> Result<FoundState, Refusal> {
        let view = self.local.view.load_full();
        let Some(spec) = view.namespace(ns) else { return Err(Refusal::NoSuchNamespace(ns.clone())) };
        check_level(spec, Level::Local)?;
        let slot = ClusterView::slot(ns, key.as_bytes());
        let wanted =
            KeyLookup { spec, slot, ns, kind: Kind::Value, key, session, has_token: !session.is_empty(), refuses_large: false, deadline };
        let began = self.local.now();
        let found = self.reads.find_for_client(Level::Local, &view, &wanted).await?;
        let complete_through = found.age_ms.map_or(0, |age_ms| began.0.saturating_sub(age_ms.saturating_mul(1000)));
        let has_lost = |miss: &MissState| self.final_order(name, &[], miss, found.record.as_ref()).is_none();
        self.tokens.record_read(name, Hlc::at(WallMicros(complete_through)), has_lost);
        Ok(found)
    }

    /// The time of a key's latest change, which may be a flush.
    fn last_change(&self, ns: &Namespace, record: Option<&Record>) -> Hlc {
        let flush = self.local.flushes.of(ns).map(|flush| flush.hlc);
        record.map(last_change).max(flush).unwrap_or_default()
    }

    /// The order of a fill with these tags, or `None` if it has lost to the key's record or to an invalidation.
    fn final_order(&self, (ns, key): &KeyName, tags: &[TagHash], miss: &MissState, record: Option<&Record>) -> Option<FillOrder> {
        let mut order = miss.order;
        let mut is_lost = order.loses_to(self.last_change(ns, record));
        self.local.flushes.invalidations.table().for_each_match(ns, key.as_bytes(), tags, |invalidated| {
            if invalidated.sequence <= miss.invalidations {
                order.follow(invalidated.time);
            } else {
                is_lost |= invalidated.time >= miss.order.safe();
            }
        });
        (!is_lost).then_some(order)
    }

    async fn poll_here(&self, FillPoll { ns, key, session, fill_time, deadline }: FillPoll) -> Result<PollResult, Refusal> {
        let name = (ns, key);
        let (ns, key) = &name;
        let read_at = Instant::now();
        let hold = self.watermarks.holds.hold(self.local.stamps.issue_untracked(self.local.now()).hlc);
        let found = self.read(&name, &session, deadline).await?;

        let now = self.local.now();
        let seen = self.last_change(ns, found.record.as_ref());
        let may_be_stale = found.record.as_ref().is_some_and(|record| stale_window_ms(record) > 0);
        let receipt = self.reads.receipt(&found, session);
        let object = self.reads.object(ns, key.as_bytes(), found.record, now);
        if object.as_ref().is_some_and(|object| !may_be_stale || object.expires_at.is_none_or(|at| now < at)) {
            return Ok(PollResult::Value(Served { object, receipt, source: found.source }));
        }

        self.local.stamps.observe(seen, now).map_err(|ahead| Refusal::NotReady { detail: ahead.to_string().into() })?;
        let miss_time = self.watermarks.miss_time();
        let mut order = FillOrder::new(miss_time.safe);
        order.follow(seen);
        let fill = OpenFill {
            id: miss_time.clock,
            miss: MissState { order, invalidations: self.local.flushes.invalidations.table().sequence() },
            issued_at: Instant::now(),
            expires_at: Instant::now() + fill_time,
            hold: (!self.local.options.has_planted_bug(Mutation::FillWithoutHold)).then_some(hold),
            is_lost: false,
            is_ending: false,
            has_waiters: false,
        };
        let token = |id| FillToken { coordinator: self.local.id(), id };
        match self.tokens.issue(&name, fill, read_at) {
            Ok(()) => Ok(PollResult::Token { token: token(miss_time.clock), finished: self.tokens.finished(&name) }),
            Err(NotIssued::Busy { latest, finished }) => {
                Ok(PollResult::Busy { latest: token(latest), finished: finished.map(|fill| *fill) })
            }
            Err(NotIssued::Refused(refusal)) => Err(refusal),
        }
    }

    /// Executes a put with cache options. `None` if its token is no longer valid.
    pub(crate) async fn put(&self, put: CachePut) -> Result<Option<Written>, Refusal> {
        self.local.traffic.count_key(&put.write.ns, put.write.key.as_bytes(), true);
        let coordinator = put.token.map(|token| token.coordinator);
        let is_here = match coordinator {
            Some(coordinator) => coordinator == self.local.id(),
            None => self.local.residency([&put.write.ns]).await? == Residency::Inside,
        };
        if is_here {
            return self.put_here(put).await;
        }
        if coordinator.is_some_and(|coordinator| !self.local.is_reachable(coordinator)) {
            return Ok(None);
        }
        let deadline = put.write.deadline;
        match self.relay(coordinator, RelayedFill::Put(Box::new(put)), deadline).await {
            Err(Refusal::NoReplica { .. } | Refusal::NotReady { .. }) if coordinator.is_some() => Ok(None),
            written => written.map(Mirrored::from_wire),
        }
    }

    async fn put_here(&self, CachePut { write, tags, stale_window, token }: CachePut) -> Result<Option<Written>, Refusal> {
        let tags = Vec::from_iter(tags.iter().map(|tag| TagHash::of(tag)));
        let mut options = Box::new(PutOptions { tags, stale_window_ms: millis(stale_window), fill: None, hold: None });
        let Some(token) = token else { return self.writes.write_with(write, Some(options)).await.map(Some) };

        let name = (write.ns.clone(), write.key.clone());
        let Some(mut fill) = self.tokens.begin_put(&name, token.id) else { return Ok(None) };
        fill.finished = self.finished_fill(token, &write.op);
        let order = self.final_order(&name, &options.tags, &fill.miss, self.reads.known_record(&name.0, &name.1).as_ref());
        let has_lost = std::mem::replace(&mut fill.is_lost, true);
        if has_lost || order.is_none() {
            return Ok(None);
        }
        options.fill = order;
        options.hold = fill.hold.take().map(Arc::new);
        let written = self.writes.write_with(write, Some(options)).await?;
        fill.is_lost = false;
        Ok(Some(written))
    }

    /// A fill's value as waiting clients get it if the cache does not have it. It has expired, so that no cache downstream keeps it.
    fn finished_fill(&self, token: FillToken, op: &WriteOp) -> Option<FinishedFill> {
        let WriteOp::Put { value, content_type, .. } = op else { return None };
        let version = Version { hlc: token.id, node: token.coordinator, incarnation: self.local.me.incarnation };
        let object = Object { value: value.clone(), content_type: content_type.clone(), version, expires_at: Some(self.local.now()) };
        let receipt = Receipt { consistency: Level::Local, region: self.local.me.region.clone(), age_ms: None, session: None, path: None };
        Some(FinishedFill { token, served: Served { object: Some(object), receipt, source: Source::ForwardedMiss } })
    }

    /// Gives a token back. If its coordinator cannot be told, it expires.
    pub(crate) async fn release(&self, FillRelease { ns, key, token, deadline }: FillRelease) {
        if token.coordinator == self.local.id() {
            self.tokens.release(&(ns, key), token.id);
        } else if self.local.is_reachable(token.coordinator) {
            let _ = self.relay::<()>(Some(token.coordinator), RelayedFill::Release { ns, key, token }, deadline).await;
        }
    }

    /// Drops expired tokens. Reads the keys of slow fills again, so that those need not hold back the stable time (F3). Runs forever.
    pub(crate) async fn maintain_tokens(self: Arc<Self>) {
        loop {
            let began = Instant::now();
            sleep(MAINTENANCE_PERIOD).await;
            let Some(slow) = self.tokens.expire(began) else {
                self.tokens.issued.notified().await;
                continue;
            };
            let service = &*self;
            let read = |name| async move { drop(service.read(&name, &Session::default(), Instant::now() + MAINTENANCE_PERIOD).await) };
            let _ = timeout(MAINTENANCE_PERIOD, stream::iter(slow).for_each_concurrent(CONCURRENT_READS, read)).await;
        }
    }
}
