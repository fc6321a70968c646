//! Recovers the writes of a strong key between two reads of it. The register's ring lists the chosen revisions, and the values are in the
//! journals of the daemons that handled the writes.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isochrone_command::revision_version;
use isochrone_gossip::{Call, Traffic};
use isochrone_ident::{Hlc, Incarnation, NodeId, Version};
use isochrone_quorum::{Content, Effect, Envelope, KeyName, Revision, settled_max};
use isochrone_replica::ChangeRecord;

use crate::strong::journal::{ChosenWrite, JournalRequest, revision_of_step, steps_of_print};
use crate::watch::WatchService;
use crate::wire;

/// A register's ring lists every write for at least this long. Even a request without an idempotency key stays for six seconds past its
/// deadline.
pub(super) const RING_MS: u64 = 5_000;
/// The delays before each query of the journals. The daemon that handled a write may learn that it was chosen later than this one does.
const PAUSES_MS: [u64; 4] = [0, 20, 100, 400];

/// What is known about a strong key's undelivered writes.
#[derive(Debug, Clone, Default)]
pub(super) struct UndeliveredWrites {
    /// The last delivered revision.
    pub(super) after: Option<Revision>,
    /// The revisions that some replica has accepted, each with its earliest accept time.
    pub(super) accepted: BTreeMap<Revision, Hlc>,
}

/// A write that precedes the one that a read returned.
#[derive(Debug, Clone)]
pub(super) struct EarlierWrite {
    /// What journals and cursors list it as.
    pub(super) revision: Revision,
    pub(super) version: Version,
    /// A time by which it had been accepted.
    pub(super) at: Hlc,
    /// `None` if no reachable daemon still has it.
    pub(super) write: Option<ChosenWrite>,
}

impl UndeliveredWrites {
    pub(super) fn record(&mut self, noted: &ChangeRecord) {
        self.accepted.entry(Revision(noted.version.hlc.0)).and_modify(|at| *at = noted.at.min(*at)).or_insert(noted.at);
    }

    /// Reconstructs the collected tombstone (Q16) of a key that no replica has. Returns `None` if it was already delivered, or was accepted
    /// too recently to have been collected.
    pub(super) fn forgotten(&self, now: Hlc) -> Option<Envelope> {
        let (&revision, at) = self.accepted.last_key_value()?;
        let is_undelivered = Some(revision) > self.after && at.wall().plus_millis(RING_MS) < now.wall();
        is_undelivered.then(|| Envelope {
            revision,
            content: Content::Tombstone,
            fences: BTreeMap::new(),
            floor: 0,
            ring: Vec::new(),
            intent: None,
        })
    }

    fn first(&self, shown: Revision) -> Revision {
        self.after.map(|delivered| Revision(delivered.0 + 1)).or(self.accepted.keys().next().copied()).unwrap_or(shown)
    }

    /// The undelivered writes before `shown`, and the steps of those and of `shown`, in order.
    fn earlier(&self, envelope: &Envelope, shown: Revision, now: Hlc, ring: usize) -> Vec<EarlierWrite> {
        let write = |(revision, at): (Revision, Hlc)| EarlierWrite { revision, version: revision_version(revision.0), at, write: None };
        let mut earlier: Vec<EarlierWrite> = self.passed_over(envelope, shown, now, ring).into_iter().map(write).collect();
        for listed in envelope.ring.iter().filter(|listed| (self.first(shown)..=shown).contains(&listed.revision)) {
            let at = self.accepted.get(&listed.revision).copied().unwrap_or(now);
            for step in steps_of_print(listed.id.print) {
                // It sorts between two revisions, and satisfies no precondition.
                let version = Version { incarnation: Incarnation(step), ..revision_version(listed.revision.0 - 1) };
                earlier.push(EarlierWrite { revision: revision_of_step(listed.revision, step), version, at, write: None });
            }
        }
        earlier.sort_by_key(|write| write.version);
        earlier
    }

    /// The undelivered revisions below `shown` that were or may have been chosen.
    fn passed_over(&self, envelope: &Envelope, shown: Revision, now: Hlc, ring: usize) -> BTreeMap<Revision, Hlc> {
        let first = self.first(shown);
        let is_write = |effect| matches!(effect, Effect::Created | Effect::Replaced | Effect::Deleted | Effect::Settled);
        let chosen = envelope.ring.iter().filter(|listed| is_write(listed.effect)).map(|listed| listed.revision);
        let is_expiry = |revision| envelope.ring.iter().any(|listed| listed.revision == revision && listed.effect == Effect::Expired);
        let aged = self.accepted.iter().filter(|(revision, at)| at.wall().plus_millis(RING_MS) < now.wall() && !is_expiry(**revision));
        // The ring keeps only the last few transaction writes. If all of those are new, there may have been more.
        let mut settled = envelope.ring.iter().rev().filter(|listed| listed.effect == Effect::Settled);
        let crowded_out = settled.nth(settled_max(ring) - 1).map(|oldest| Revision(oldest.revision.0.saturating_sub(1)));
        let all = chosen.chain(aged.map(|(revision, _)| *revision)).chain(crowded_out).filter(|revision| (first..shown).contains(revision));
        all.map(|revision| (revision, self.accepted.get(&revision).copied().unwrap_or(now))).collect()
    }
}

impl WatchService {
    /// The undelivered writes of a key before revision `shown`, in order.
    pub(super) async fn earlier_writes(
        &self,
        key: KeyName,
        envelope: &Envelope,
        shown: Revision,
        undelivered: &UndeliveredWrites,
    ) -> Vec<EarlierWrite> {
        let passed = undelivered.earlier(envelope, shown, Hlc::at(self.local.now()), self.local.options.strong.ring);
        let (mut request, mut found) =
            (JournalRequest { key, revisions: passed.iter().map(|write| write.revision).collect() }, BTreeMap::new());
        for pause_ms in PAUSES_MS {
            found.extend(self.strong_path.journal.find(&request));
            request.revisions.retain(|revision| !found.contains_key(revision));
            if request.revisions.is_empty() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            let in_reach = self.local.others().into_iter().filter(|&peer| self.strong_path.strong.round_trip_micros(peer).is_some());
            let mut pending: FuturesUnordered<_> = in_reach.map(|peer| self.journal_of(peer, &request)).collect();
            while found.len() < passed.len()
                && let Some(response) = pending.next().await
            {
                found.extend(response.unwrap_or_default());
            }
        }
        passed.into_iter().map(|earlier| EarlierWrite { write: found.remove(&earlier.revision), ..earlier }).collect()
    }

    async fn journal_of(&self, peer: NodeId, request: &JournalRequest) -> Option<Vec<(Revision, ChosenWrite)>> {
        let call = Call {
            service: wire::JOURNAL,
            class: Traffic::Foreground,
            deadline: self.strong_path.strong.deadline(),
            body: wire::encode(request),
            retries: false,
        };
        wire::read(&self.local.mesh.ask(peer, call).await.ok()?).ok()
    }
}
