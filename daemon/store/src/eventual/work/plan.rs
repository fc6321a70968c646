//! Plans every entry of a write set before anything is written, so that the set can still be rejected as a whole.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use isochrone_ident::{Kind, Version};
use isochrone_replica::internal::{ObjectChanges, extend_open_lives};
use isochrone_replica::{
    Applied, Causes, Change, ChangeRefused, Conflict, Delta, Record, Stamp, State, Typed, TypedLimits, Upkeep, supersedes,
};

use super::CommitWork;
use super::decoded::DecodedStates;
use super::rows::HeldRecord;
use crate::codec::{StoredOperation, StoredRecord, StoredState, encode};
use crate::eventual::write_set::{Outcome, Placed, Write, WriteSet};

/// The plan for one entry.
pub(super) struct EntryPlan<'s> {
    held: Option<HeldRecord>,
    /// Whether an earlier entry in the set writes the same key, in which case `held` must be looked up again.
    follows: bool,
    verdict: EntryVerdict<'s>,
}

#[allow(clippy::large_enum_variant, reason = "one at a time, on the committer's stack")]
enum EntryVerdict<'s> {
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
enum Replicated {
    State,
    Delta(Delta),
    /// The write has also extended lives that its delta does not name.
    DeltaAndState(Delta),
}

impl<'s> EntryVerdict<'s> {
    /// Gives the new record the causal dependencies of the stored one, plus `more` (E9).
    fn caused_by(self, held: Option<&StoredRecord<'_>>, more: Option<&Arc<Causes>>) -> Self {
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
    /// Plans every entry of a set, or rejects the whole set.
    pub(super) fn plan<'s>(&mut self, set: &'s WriteSet) -> Result<Result<Vec<EntryPlan<'s>>, ChangeRefused>, redb::Error> {
        let mut overlay = PlanOverlay::new();
        let mut plans = Vec::with_capacity(set.entries.len());
        // Strictly sorted entries cannot contain a key twice.
        let may_repeat = !set.entries.is_sorted_by(|one, next| (one.slot, one.kind, &one.key) < (next.slot, next.kind, &next.key));
        for placed in &set.entries {
            let plan = match self.plan_one(placed, &overlay)? {
                Ok(plan) => plan,
                Err(refused) => return Ok(Err(refused)),
            };
            if may_repeat && let EntryVerdict::Put { record, .. } = &plan.verdict {
                overlay.insert(self.row.clone(), record.as_ref().clone());
            }
            plans.push(plan);
        }
        Ok(Ok(plans))
    }

    fn plan_one<'s>(&mut self, placed: &'s Placed, overlay: &PlanOverlay) -> Result<Result<EntryPlan<'s>, ChangeRefused>, redb::Error> {
        self.set_row(placed);
        if !overlay.contains_key(&self.row)
            && let Some(plan) = self.plan_by_version(placed)
        {
            return Ok(Ok(plan));
        }
        let (held, follows, verdict) = match overlay.get(&self.row) {
            Some(record) => {
                let stored = StoredRecord::of(record, None);
                self.decoded.keep(&stored, record, self.options.memory_bytes_max);
                (None, true, decide(placed, Some(&stored), self.decoded))
            }
            None => match self.inspect_row(|stored| decide(placed, stored.as_ref(), self.decoded))? {
                Some((held, verdict)) => (Some(held), false, verdict),
                None => (None, false, decide(placed, None, self.decoded)),
            },
        };
        Ok(verdict.map(|verdict| EntryPlan { held, follows, verdict }))
    }

    /// Plans a write to a cached value without reading that, if one of the two versions includes the other.
    fn plan_by_version<'s>(&self, placed: &'s Placed) -> Option<EntryPlan<'s>> {
        let Write::Merge(record) = &placed.write else { return None };
        if !placed.evictable || placed.kind != Kind::Value || record.kind() != Kind::Value {
            return None;
        }
        let held = self.held_in_cache()?;
        let version = held.version()?;
        let verdict = match (supersedes(record.version, version), supersedes(version, record.version)) {
            (true, false) => EntryVerdict::put_unchanged(record),
            (false, true) => EntryVerdict::Keep,
            _ => return None,
        };
        Some(EntryPlan { held: Some(held), follows: false, verdict })
    }

    /// Executes the plan for one entry.
    pub(super) fn execute_plan(&mut self, placed: &Placed, plan: EntryPlan<'_>, set: &WriteSet) -> Result<Outcome, redb::Error> {
        self.set_row(placed);
        let held = if plan.follows { self.held()? } else { plan.held };
        let before = held.and_then(|held| held.before);
        let after = before.map(|before| before.version).unwrap_or_default();
        let kept = Outcome { before, after, taken: false, gap: false, logged: None, state: None };
        match plan.verdict {
            EntryVerdict::Keep => Ok(kept),
            EntryVerdict::Gap => Ok(Outcome { gap: true, ..kept }),
            EntryVerdict::Contradicts(conflict) => {
                self.meters.conflicts.increment(1);
                tracing::error!(ns = %placed.ns, kind = %placed.kind, key = %placed.key, %conflict, "rejected a conflicting write");
                Ok(kept)
            }
            EntryVerdict::Put { record, replicated } => {
                self.report_if_corrupt(held.as_ref(), placed);
                self.put(placed, &record, held.as_ref());
                let delta = match &replicated {
                    Replicated::State => None,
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
                let mut logged = set.log.then(|| self.append(&operation));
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

/// Plans one entry. `held` is the stored record, or `None` if that is absent or corrupt.
fn decide<'s>(placed: &'s Placed, held: Option<&StoredRecord<'_>>, decoded: &DecodedStates) -> Result<EntryVerdict<'s>, ChangeRefused> {
    let typed = || held.and_then(|held| Some((held.version, decoded.take(held)?)));
    let verdict = match &placed.write {
        Write::Merge(record) if is_of_another_kind(record, placed.kind) => EntryVerdict::Contradicts(Conflict(record.version)),
        Write::Merge(record) => merge(record, held),
        Write::Apply { version, delta, .. } if delta.kind() != placed.kind => EntryVerdict::Contradicts(Conflict(*version)),
        Write::Apply { delta, causes, .. } if let Some(changes) = ObjectChanges::of(delta) => {
            match held.and_then(|held| held.to_record().ok()).filter(|held| changes.builds_on(held)) {
                Some(held) => merge_decoded(changes.to_record().caused_by(causes.clone()), &held),
                None => EntryVerdict::Gap,
            }
        }
        Write::Apply { version, delta, causes } => apply(*version, delta, &typed()).caused_by(held, causes.as_ref()),
        Write::Prune(upkeep) => prune(*upkeep, typed()).caused_by(held, None),
        Write::Change { change: asked, stamp, limits, causes } => {
            let verdict = change(placed.kind, asked, *stamp, limits, &typed())?;
            return Ok(verdict.caused_by(held, causes.as_ref()));
        }
    };
    Ok(verdict)
}

fn is_of_another_kind(record: &Record, kind: Kind) -> bool {
    record.as_typed().map_or(Kind::Value, Typed::kind) != kind
}

/// Merges a record into the stored one (E4, E8). This is like [`Record::merge`], but avoids copying a losing value out of its page.
fn merge<'s>(record: &'s Record, held: Option<&StoredRecord<'_>>) -> EntryVerdict<'s> {
    let Some(held) = held else { return EntryVerdict::put_unchanged(record) };
    let both_are_values = !matches!(held.state, StoredState::Typed { .. }) && !matches!(record.state, State::Typed(_));
    if both_are_values && held.version > record.version {
        return EntryVerdict::Keep;
    }
    if both_are_values && held.version < record.version {
        return EntryVerdict::put_unchanged(record);
    }
    let Ok(held) = held.to_record() else { return EntryVerdict::put_unchanged(record) };
    merge_decoded(record.clone(), &held)
}

fn merge_decoded(record: Record, held: &Record) -> EntryVerdict<'static> {
    match held.clone().merge(record) {
        Ok(merged) if merged == *held => EntryVerdict::Keep,
        Ok(merged) => EntryVerdict::put(merged),
        Err(conflict) => EntryVerdict::Contradicts(conflict),
    }
}

/// The stored typed state and its version.
type HeldState = Option<(Version, Arc<Typed>)>;

/// Applies another daemon's write (E2). A delta that is already included may still raise the version, so that replicas with the same writes
/// have the same version.
fn apply(version: Version, delta: &Delta, held: &HeldState) -> EntryVerdict<'static> {
    let state = held.as_ref().map(|(_, state)| state.as_ref());
    let later = held.as_ref().map_or(version, |(held, _)| version.max(*held));
    match (Typed::apply(state, delta), held) {
        (Ok(Applied::Changed(next)), _) => EntryVerdict::put(Record::typed(later, next)),
        (Ok(Applied::Covered), Some((known, state))) if later > *known => {
            EntryVerdict::put(Record { version: later, state: State::Typed(Arc::clone(state)), causes: None })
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
    held: &HeldState,
) -> Result<EntryVerdict<'static>, ChangeRefused> {
    let state = held.as_ref().map(|(_, state)| state.as_ref());
    let (mut next, delta) = Typed::change(state, kind, change, &stamp, limits)?;
    let replicated = match (kind, extend_open_lives(&mut next, &stamp)) {
        (Kind::Counter, _) => Replicated::State,
        (_, false) => Replicated::Delta(delta),
        (_, true) => Replicated::DeltaAndState(delta),
    };
    let version = held.as_ref().map_or(stamp.version, |(held, _)| stamp.version.max(*held));
    Ok(EntryVerdict::Put { record: Cow::Owned(Record::typed(version, next)), replicated })
}

fn prune(upkeep: Upkeep, held: HeldState) -> EntryVerdict<'static> {
    let Some((version, state)) = held else { return EntryVerdict::Keep };
    let mut pruned = (*state).clone();
    if pruned.prune(&upkeep) { EntryVerdict::put(Record::typed(version, pruned)) } else { EntryVerdict::Keep }
}
