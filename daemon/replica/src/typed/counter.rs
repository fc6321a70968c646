//! A PN-counter, which stores each actor's total increments and decrements.

use std::collections::BTreeMap;

use crdts::pncounter::{Dir, Op};
use crdts::{CmRDT, Dot, PNCounter};
use isochrone_ident::Hlc;
use serde::{Deserialize, Serialize};

use super::change::{Actor, ChangeRefused, ClaimId, Stamp, Upkeep};
use super::delta::StateConflict;

/// A claim: the record that an actor has counted a request, kept to deduplicate retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequestClaim {
    /// When it was counted. Among claims with the same id, the earliest wins.
    pub(crate) at: Hlc,
    /// What it added.
    pub(crate) amount: i64,
    /// The revision of the actor's part that added this claim.
    pub(crate) revision: u64,
}

/// One actor's total contribution. Only that actor changes it, so a higher revision includes all lower ones, and a sender may skip
/// revisions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ActorPart {
    /// Incremented by each change.
    pub(crate) revision: u64,
    /// The time of the latest write.
    pub(crate) latest: Hlc,
    /// The sum of the increments.
    pub(crate) p: u64,
    /// The sum of the decrements.
    pub(crate) n: u64,
    /// Requests that may still be retried.
    pub(crate) claims: BTreeMap<ClaimId, RequestClaim>,
}

impl ActorPart {
    const NONE: Self = Self { revision: 0, latest: Hlc::ZERO, p: 0, n: 0, claims: BTreeMap::new() };

    fn count(&mut self, amount: i64) -> Result<(), ChangeRefused> {
        let side = if amount < 0 { &mut self.n } else { &mut self.p };
        *side = side.checked_add(amount.unsigned_abs()).ok_or(ChangeRefused::CounterOverflow)?;
        self.revise()
    }

    fn revise(&mut self) -> Result<(), ChangeRefused> {
        self.revision = self.revision.checked_add(1).ok_or(ChangeRefused::Exhausted)?;
        Ok(())
    }
}

/// How much of an actor's part a removal has observed (maps only). In a merge, the higher revision wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct RemovalBase {
    pub(crate) revision: u64,
    pub(crate) p: u64,
    pub(crate) n: u64,
}

/// What removals have observed of each actor's part.
pub(crate) type RemovalBases = BTreeMap<Actor, RemovalBase>;

#[derive(Debug, Clone, PartialEq, Eq)]
struct ActorMetadata {
    revision: u64,
    latest: Hlc,
    claims: BTreeMap<ClaimId, RequestClaim>,
}

/// A PN-counter from `crdts`, plus metadata for each actor's part.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct CounterState {
    counts: PNCounter<Actor>,
    metadata: BTreeMap<Actor, ActorMetadata>,
}

impl CounterState {
    /// An actor's whole contribution.
    pub(crate) fn part(&self, actor: &Actor) -> Option<ActorPart> {
        let meta = self.metadata.get(actor)?;
        let (p, n) = self.counted(actor);
        Some(ActorPart { revision: meta.revision, latest: meta.latest, p, n, claims: meta.claims.clone() })
    }

    /// Each actor with its part, in order.
    pub(crate) fn parts(&self) -> impl Iterator<Item = (Actor, ActorPart)> {
        self.metadata.keys().filter_map(|actor| Some((*actor, self.part(actor)?)))
    }

    /// Each actor with its latest write.
    pub(crate) fn latest(&self) -> impl Iterator<Item = (Actor, Hlc)> {
        self.metadata.iter().map(|(actor, meta)| (*actor, meta.latest))
    }

    pub(crate) fn claim(&self, actor: &Actor, id: &ClaimId) -> Option<&RequestClaim> {
        self.metadata.get(actor)?.claims.get(id)
    }

    pub(crate) fn claim_count(&self) -> usize {
        self.metadata.values().map(|meta| meta.claims.len()).sum()
    }

    pub(crate) fn without_claims(&self) -> Self {
        let metadata = self.metadata.iter().map(|(actor, meta)| (*actor, ActorMetadata { claims: BTreeMap::new(), ..*meta }));
        Self { counts: self.counts.clone(), metadata: metadata.collect() }
    }

    /// Puts back a claim that [`Self::without_claims`] has left out. Returns `None` if the actor is unknown.
    pub(crate) fn restore_claim(&mut self, actor: &Actor, id: ClaimId, claim: RequestClaim) -> Option<()> {
        self.metadata.get_mut(actor)?.claims.insert(id, claim);
        Some(())
    }

    fn counted(&self, actor: &Actor) -> (u64, u64) {
        let sum = |op: Op<Actor>| op.dot.counter;
        (sum(self.counts.inc_many(*actor, 0)), sum(self.counts.dec_many(*actor, 0)))
    }

    /// Stores an actor's part if it is newer. Returns `false` if it was already known.
    ///
    /// # Errors
    /// [`StateConflict`] if it contradicts the actor's known history (E3). Nothing has changed.
    pub(crate) fn put(&mut self, actor: Actor, part: &ActorPart) -> Result<bool, StateConflict> {
        let (p, n) = self.counted(&actor);
        if let Some(meta) = self.metadata.get(&actor) {
            if part.revision < meta.revision {
                return Ok(false);
            }
            if part.revision == meta.revision {
                let same = (part.p, part.n, part.latest) == (p, n, meta.latest) && part.claims == meta.claims;
                return if same { Ok(false) } else { Err(StateConflict) };
            }
        }
        if part.p < p || part.n < n {
            return Err(StateConflict);
        }
        // E2: an actor's part is a running total, so its operations need no order, and the validation of `crdts` accepts them all.
        self.counts.apply(Op { dot: Dot::new(actor, part.p), dir: Dir::Pos });
        self.counts.apply(Op { dot: Dot::new(actor, part.n), dir: Dir::Neg });
        self.metadata.insert(actor, ActorMetadata { revision: part.revision, latest: part.latest, claims: part.claims.clone() });
        Ok(true)
    }

    pub(crate) fn join(&mut self, other: &Self) -> Result<bool, StateConflict> {
        let mut changed = false;
        for (actor, part) in other.parts() {
            changed |= self.put(actor, &part)?;
        }
        Ok(changed)
    }

    /// Returns the writing actor's part with `add` counted.
    pub(crate) fn incremented(
        &self,
        add: i64,
        claim: Option<ClaimId>,
        stamp: &Stamp,
        claims_max: usize,
    ) -> Result<ActorPart, ChangeRefused> {
        let mut part = self.part(&stamp.actor).unwrap_or(ActorPart::NONE);
        part.count(add)?;
        part.latest = part.latest.max(stamp.version.hlc);
        if let Some(id) = claim {
            if part.claims.len() >= claims_max {
                return Err(ChangeRefused::TooManyClaims { max: claims_max });
            }
            part.claims.insert(id, RequestClaim { at: stamp.version.hlc, amount: add, revision: part.revision });
        }
        Ok(part)
    }

    pub(crate) fn has_claim(&self, id: &ClaimId) -> bool {
        self.metadata.values().any(|meta| meta.claims.contains_key(id))
    }

    pub(crate) fn claims(&self) -> impl Iterator<Item = (ClaimId, Actor, RequestClaim)> {
        self.metadata.iter().flat_map(|(actor, meta)| meta.claims.iter().map(|(id, claim)| (*id, *actor, *claim)))
    }

    /// What a removal at this replica observes, which is every actor's current part.
    pub(crate) fn observed(&self) -> RemovalBases {
        let base = |(actor, meta): (&Actor, &ActorMetadata)| {
            let (p, n) = self.counted(actor);
            (*actor, RemovalBase { revision: meta.revision, p, n })
        };
        self.metadata.iter().map(base).collect()
    }

    /// The total that removals have not observed, without deduplicating claims.
    fn counted_beyond(&self, bases: &RemovalBases) -> i128 {
        let one = |actor: &Actor| {
            let (p, n) = self.counted(actor);
            let base = bases.get(actor).copied().unwrap_or_default();
            i128::from(p.saturating_sub(base.p)) - i128::from(n.saturating_sub(base.n))
        };
        self.metadata.keys().map(one).sum()
    }

    /// Returns this actor's part without its expired claims, or `None` if there is nothing to drop.
    ///
    /// A claim that lost to an earlier one with the same id is subtracted permanently once its retry window is over. That is only safe for
    /// a counter that no removal observes (`settles`). The winning claim is dropped one window later, when the loser has certainly dropped
    /// its own.
    pub(crate) fn without_expired_claims(&self, upkeep: &Upkeep, lives: &[&Self], settles: bool) -> Option<ActorPart> {
        let mut part = self.part(&upkeep.actor)?;
        let over = |claim: &RequestClaim, windows: u64| {
            let ms = upkeep.claim_ms.saturating_mul(windows).saturating_add(upkeep.skew_ms.saturating_mul(2));
            claim.at.wall().plus_millis(ms) < upkeep.stable.wall()
        };
        let ids: Vec<(ClaimId, RequestClaim)> = part.claims.iter().map(|(id, claim)| (*id, *claim)).collect();
        let mut changed = false;
        for (id, claim) in ids {
            let duplicates = || {
                lives
                    .iter()
                    .flat_map(|life| life.claims())
                    .filter(|(other, actor, c)| *other == id && (*actor, *c) != (upkeep.actor, claim))
            };
            let is_loser = duplicates().any(|(_, actor, c)| (c.at, actor) < (claim.at, upkeep.actor));
            if is_loser && settles && over(&claim, 1) {
                if claim.amount == i64::MIN || part.count(-claim.amount).is_err() {
                    continue;
                }
            } else if duplicates().next().is_some() || !over(&claim, 2) {
                continue;
            }
            part.claims.remove(&id);
            changed = true;
        }
        (changed && part.revise().is_ok()).then_some(part)
    }
}

/// The value of a counter across several lives: what each actor counted beyond what removals observed, minus the claims that lost to an
/// earlier one with the same id.
pub(crate) fn sum(lives: &[(&CounterState, &RemovalBases)]) -> i128 {
    let counted: i128 = lives.iter().map(|(counter, bases)| counter.counted_beyond(bases)).sum();
    counted - lost_claims(lives)
}

fn lost_claims(lives: &[(&CounterState, &RemovalBases)]) -> i128 {
    let duplicates = duplicates(lives);
    if duplicates.is_empty() {
        return 0;
    }
    let mut first: BTreeMap<ClaimId, (Hlc, Actor)> = BTreeMap::new();
    let is_duplicate = |(id, ..): &(ClaimId, Actor, RequestClaim)| duplicates.binary_search(id).is_ok();
    let claims = || lives.iter().flat_map(|(counter, bases)| counter.claims().filter(is_duplicate).map(move |claim| (claim, *bases)));
    for ((id, actor, claim), _) in claims() {
        let mark = (claim.at, actor);
        let earliest = first.entry(id).or_insert(mark);
        *earliest = mark.min(*earliest);
    }
    let loses = |id: &ClaimId, actor: &Actor, claim: &RequestClaim| first.get(id).is_some_and(|earliest| *earliest != (claim.at, *actor));
    let unseen =
        |actor: &Actor, claim: &RequestClaim, bases: &RemovalBases| bases.get(actor).is_none_or(|base| claim.revision > base.revision);
    claims()
        .filter(|((id, actor, claim), bases)| loses(id, actor, claim) && unseen(actor, claim, bases))
        .map(|((_, _, claim), _)| i128::from(claim.amount))
        .sum()
}

/// The ids shared by several claims, in order. There are usually none among thousands of claims.
fn duplicates(lives: &[(&CounterState, &RemovalBases)]) -> Vec<ClaimId> {
    let mut ids: Vec<ClaimId> = lives.iter().flat_map(|(counter, _)| counter.claims()).map(|(id, ..)| id).collect();
    // Each actor's ids are already sorted, which the stable sort exploits.
    ids.sort();
    ids.windows(2).filter(|two| two[0] == two[1]).map(|two| two[0]).collect()
}

/// Saturates a sum to the 64 bits that a client sees. No single writer overflows a counter, but concurrent writers in several regions can.
pub(crate) fn saturated(sum: i128) -> i64 {
    i64::try_from(sum).unwrap_or(if sum < 0 { i64::MIN } else { i64::MAX })
}
