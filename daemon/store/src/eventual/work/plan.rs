//! Plans the typed entries of a write set before anything is written, so that the set can still be rejected as a whole. A write of a value
//! is never rejected, and is planned when its turn comes.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use isochrone_ident::{Kind, Version};
use isochrone_replica::internal::{ObjectChanges, evicts_edits, extend_open_lives, lacks_base, oldest_write, replaces};
use isochrone_replica::{Applied, Causes, Change, ChangeRefused, Conflict, Delta, Record, Stamp, Typed, TypedLimits, Upkeep, supersedes};

use super::CommitWork;
use super::rows::HeldRecord;
use crate::codec::{StoredOperation, encode};
use crate::eventual::collections::CollectionUpdate;
use crate::eventual::write_set::{Outcome, Placed, Write, WriteSet};

/// The plan for one entry.
pub(super) struct EntryPlan<'s> {
    held: Option<HeldRecord>,
    /// Whether an earlier entry in the set writes the same key, in which case `held` must be looked up again.
    follows: bool,
    verdict: EntryVerdict<'s>,
    /// The pages that change, if the key is an indexed collection and stays one.
    update: Option<CollectionUpdate>,
}

#[allow(clippy::large_enum_variant, reason = "one at a time, on the committer's stack")]
pub(super) enum EntryVerdict<'s> {
    /// The stored record already includes the write.
    Keep,
    /// An earlier write is missing (E2).
    Gap,
    Put {
        record: Cow<'s, Record>,
        replicated: Replicated,
    },
    /// The write conflicts with the stored record (E2, E3).
    Contradicts(Conflict),
}

/// What the replicas need of a write.
pub(super) enum Replicated {
    State,
    /// An eviction has taken edits, which is logged even if a peer sent the write (C2).
    EvictedEdits,
    Delta(Delta),
    /// The write has also extended lives that its delta does not name.
    DeltaAndState(Delta),
}

impl<'s> EntryVerdict<'s> {
    /// Gives the new record the causal dependencies of the stored one, plus `more` (E9).
    fn caused_by(self, held: Option<&Record>, more: Option<&Arc<Causes>>) -> Self {
        let Self::Put { record, replicated } = self else { return self };
        let held = held.and_then(|held| held.causes.clone());
        Self::Put { record: Cow::Owned(record.into_owned().caused_by(held).also_caused_by(more.cloned())), replicated }
    }

    const fn put(record: Record) -> Self {
        Self::Put { record: Cow::Owned(record), replicated: Replicated::State }
    }

    const fn put_unchanged(record: &'s Record) -> Self {
        Self::Put { record: Cow::Borrowed(record), replicated: Replicated::State }
    }
}

/// The records produced by earlier entries of the set, by row key.
type PlanOverlay = BTreeMap<Vec<u8>, Record>;

impl CommitWork<'_> {
    /// Plans every typed entry of a set, or rejects the whole set.
    pub(super) fn plan<'s>(&mut self, set: &'s WriteSet) -> Result<Result<Vec<Option<EntryPlan<'s>>>, ChangeRefused>, redb::Error> {
        let mut overlay = PlanOverlay::new();
        let mut plans = Vec::with_capacity(set.entries.len());
        // Strictly sorted entries cannot contain a key twice.
        let may_repeat = !set.entries.is_sorted_by(|one, next| (one.slot, one.kind, &one.key) < (next.slot, next.kind, &next.key));
        for placed in &set.entries {
            if placed.kind == Kind::Value && !matches!(placed.write, Write::Change { .. }) {
                plans.push(None);
                continue;
            }
            let plan = match self.plan_typed(placed, &overlay)? {
                Ok(plan) => plan,
                Err(refused) => return Ok(Err(refused)),
            };
            if may_repeat && let EntryVerdict::Put { record, .. } = &plan.verdict {
                overlay.insert(self.row.clone(), record.as_ref().clone());
            }
            plans.push(Some(plan));
        }
        Ok(Ok(plans))
    }

    fn plan_typed<'s>(&mut self, placed: &'s Placed, overlay: &PlanOverlay) -> Result<Result<EntryPlan<'s>, ChangeRefused>, redb::Error> {
        self.set_row(placed);
        let earlier = overlay.get(&self.row);
        let held = if earlier.is_some() { None } else { self.held_for(placed)? };
        let record = earlier.or(held.as_ref().and_then(|held| held.record.as_ref()));
        let verdict = match &placed.write {
            Write::Change { change: requested, stamp, limits, causes } => {
                change(placed.kind, requested, *stamp, limits, record).map(|verdict| verdict.caused_by(record, causes.as_ref()))
            }
            _ => Ok(decide(placed, record)),
        };
        Ok(verdict.map(|verdict| EntryPlan { held, follows: earlier.is_some(), verdict, update: None }))
    }

    fn plan_value<'s>(&mut self, placed: &'s Placed, is_local: bool) -> Result<EntryPlan<'s>, redb::Error> {
        let mut held = self.held_for(placed)?;
        let mut planned = held.as_ref().and_then(|held| Some((decide_by_version(placed, held.version()?)?, None)));
        if planned.is_none()
            && let Some(held) = &mut held
            && let Some((index, head)) = held.indexed.as_deref()
        {
            if held.before.is_some() {
                planned = self.plan_indexed(placed, index, head)?.ok();
            }
            if planned.is_none() {
                // Anti-entropy restores it once its slot's digest lacks it.
                if self.collections.mark_damaged(index.id) {
                    self.recount.insert(placed.slot);
                }
                held.mark_corrupt();
                // An edit has only the elements that it changes, and must not take the place of the others.
                let is_edit =
                    is_local && matches!(&placed.write, Write::Merge(record) if record.as_object().is_some() && !placed.write.deletes());
                planned = is_edit.then_some((EntryVerdict::Gap, None));
            }
        }
        let (verdict, update) = planned.unwrap_or_else(|| (decide(placed, held.as_ref().and_then(|held| held.record.as_ref())), None));
        Ok(EntryPlan { held, follows: false, verdict, update })
    }

    /// The record at `self.row`, decoded if the write needs that.
    fn held_for(&self, placed: &Placed) -> Result<Option<HeldRecord>, redb::Error> {
        match self.inspect_row(|version| decide_by_version(placed, version).is_none())? {
            None if placed.evictable => self.held_spilled(),
            held => Ok(held),
        }
    }

    /// Executes one entry.
    pub(super) fn execute_plan<'s>(
        &mut self,
        placed: &'s Placed,
        plan: Option<EntryPlan<'s>>,
        set: &WriteSet,
    ) -> Result<Outcome, redb::Error> {
        self.set_row(placed);
        let plan = match plan {
            Some(plan) => plan,
            None => self.plan_value(placed, set.log)?,
        };
        let held = if plan.follows { self.held()? } else { plan.held };
        let before = held.as_ref().and_then(|held| held.before);
        let after = before.map(|before| before.version).unwrap_or_default();
        let kept = Outcome { before, after, taken: false, gap: false, logged: None, state: None };
        match plan.verdict {
            EntryVerdict::Keep => {
                match &held {
                    // The daemon may have become a replica of a write that it had spilled.
                    Some(held @ HeldRecord { is_spilled: true, record: Some(record), .. }) if oldest_write(record).is_some() => {
                        self.put(placed, record, Some(held), None)
                    }
                    Some(held) => self.update_layout(placed, held),
                    None => {}
                }
                Ok(kept)
            }
            EntryVerdict::Gap => Ok(Outcome { gap: true, ..kept }),
            EntryVerdict::Contradicts(conflict) => {
                self.meters.conflicts.increment(1);
                tracing::error!(ns = %placed.ns, kind = %placed.kind, key = %placed.key, %conflict, "rejected a conflicting write");
                Ok(kept)
            }
            EntryVerdict::Put { record, replicated } => {
                self.report_if_corrupt(held.as_ref(), placed);
                self.put(placed, &record, held.as_ref(), plan.update);
                let delta = match &replicated {
                    Replicated::State | Replicated::EvictedEdits => None,
                    Replicated::Delta(delta) | Replicated::DeltaAndState(delta) => Some(encode(delta)),
                };
                let operation = StoredOperation {
                    slot: placed.slot,
                    ns: placed.ns.as_str(),
                    key: placed.key.as_bytes(),
                    version: record.version,
                    kind: placed.kind,
                    delta: delta.as_deref(),
                    request: set.answers.first().map(|kept| kept.key.as_bytes()),
                };
                let is_logged = set.log || matches!(replicated, Replicated::EvictedEdits);
                let mut logged = is_logged.then(|| self.append(&operation));
                if set.log && matches!(replicated, Replicated::DeltaAndState(_)) {
                    logged = Some(self.append(&StoredOperation { delta: None, request: None, ..operation }));
                }
                let after = record.version;
                let state = matches!(placed.write, Write::Change { .. }).then(|| record.into_owned());
                Ok(Outcome { after, taken: true, logged, state, ..kept })
            }
        }
    }

    /// Reports that a corrupt record is being replaced. It counts as lost, so any write from a client or a peer replaces it.
    fn report_if_corrupt(&self, held: Option<&HeldRecord>, placed: &Placed) {
        if held.is_some_and(|held| held.before.is_none()) {
            self.meters.corrupt.add(1);
            tracing::warn!(ns = %placed.ns, kind = %placed.kind, key = %placed.key, "a corrupt record was replaced");
        }
    }
}

/// Plans a write to a value without the stored state, if one of the two versions includes the other.
fn decide_by_version(placed: &Placed, held: Version) -> Option<EntryVerdict<'_>> {
    let Write::Merge(record) = &placed.write else { return None };
    if placed.kind != Kind::Value || record.kind() != Kind::Value {
        return None;
    }
    match (supersedes(record.version, held) || replaces(record, held), supersedes(held, record.version)) {
        (true, false) => Some(EntryVerdict::put_unchanged(record)),
        (false, true) => Some(EntryVerdict::Keep),
        _ => None,
    }
}

/// Plans an entry other than a client's change. `held` is the stored record, or `None` if that is absent or corrupt.
pub(super) fn decide<'s>(placed: &'s Placed, held: Option<&Record>) -> EntryVerdict<'s> {
    match &placed.write {
        Write::Merge(record) if record.kind() != placed.kind => EntryVerdict::Contradicts(Conflict(record.version)),
        Write::Merge(record) => held.map_or_else(|| EntryVerdict::put_unchanged(record), |held| merge(record.clone(), held)),
        Write::Apply { version, delta, .. } if delta.kind() != placed.kind => EntryVerdict::Contradicts(Conflict(*version)),
        Write::Apply { delta, causes, .. } if let Some(changes) = ObjectChanges::of(delta) => {
            match held.filter(|held| changes.builds_on(held)) {
                Some(held) => merge(changes.to_record().caused_by(causes.clone()), held),
                None => EntryVerdict::Gap,
            }
        }
        Write::Apply { delta, .. } if placed.evictable && lacks_base(held, delta) => EntryVerdict::Gap,
        Write::Apply { version, delta, causes } => apply(*version, delta, held).caused_by(held, causes.as_ref()),
        Write::Prune(upkeep) => prune(*upkeep, held).caused_by(held, None),
        Write::Change { stamp, .. } => EntryVerdict::Contradicts(Conflict(stamp.version)),
    }
}

/// Merges a record into the stored one (E4, E8).
fn merge(record: Record, held: &Record) -> EntryVerdict<'static> {
    let replicated = if evicts_edits(held, &record) { Replicated::EvictedEdits } else { Replicated::State };
    match held.clone().merge(record) {
        Ok(merged) if merged == *held => EntryVerdict::Keep,
        Ok(merged) => EntryVerdict::Put { record: Cow::Owned(merged), replicated },
        Err(conflict) => EntryVerdict::Contradicts(conflict),
    }
}

/// Applies another daemon's write (E2). A delta that is already included may still raise the version, so that replicas with the same writes
/// have the same version.
fn apply(version: Version, delta: &Delta, held: Option<&Record>) -> EntryVerdict<'static> {
    let state = held.and_then(Record::as_typed);
    let later = held.map_or(version, |held| version.max(held.version));
    match (Typed::apply(state, delta), held) {
        (Ok(Applied::Changed(next)), _) => EntryVerdict::put(Record::typed(later, next)),
        (Ok(Applied::Covered), Some(held)) if later > held.version => {
            EntryVerdict::put(Record { version: later, state: held.state.clone(), causes: None })
        }
        (Ok(Applied::Covered), _) => EntryVerdict::Keep,
        (Ok(Applied::Gap), _) => EntryVerdict::Gap,
        (Err(conflict), _) => EntryVerdict::Contradicts(conflict),
    }
}

/// Executes a client's write on the stored state. The operation log needs the delta, except for a counter, whose record is enough.
fn change(
    kind: Kind,
    change: &Change,
    stamp: Stamp,
    limits: &TypedLimits,
    held: Option<&Record>,
) -> Result<EntryVerdict<'static>, ChangeRefused> {
    let state = held.and_then(Record::as_typed);
    let (mut next, delta) = Typed::change(state, kind, change, &stamp, limits)?;
    let replicated = match (kind, extend_open_lives(&mut next, &stamp)) {
        (Kind::Counter, _) => Replicated::State,
        (_, false) => Replicated::Delta(delta),
        (_, true) => Replicated::DeltaAndState(delta),
    };
    let version = held.map_or(stamp.version, |held| stamp.version.max(held.version));
    Ok(EntryVerdict::Put { record: Cow::Owned(Record::typed(version, next)), replicated })
}

fn prune(upkeep: Upkeep, held: Option<&Record>) -> EntryVerdict<'static> {
    let Some((version, mut pruned)) = held.and_then(|held| Some((held.version, held.as_typed()?.clone()))) else {
        return EntryVerdict::Keep;
    };
    if pruned.prune(&upkeep) { EntryVerdict::put(Record::typed(version, pruned)) } else { EntryVerdict::Keep }
}
