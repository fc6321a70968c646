//! What a transaction does, once its keys have been read: a function of the request and of what was read.

use std::collections::BTreeMap;
use std::sync::Arc;

use isochrone_ident::WallMicros;
use serde::{Deserialize, Serialize};

use super::{Given, TransactionAnswer};
use crate::{Content, Envelope, Expect, Fence, KeyName, Revision, Saga, Value};

/// What must hold of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The key.
    pub key: KeyName,
    /// What must hold.
    pub expect: Expect,
}

/// What is done with a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deed {
    /// Its value is read, as it is after the operations before this one.
    Get,
    /// A value is stored.
    Put(Value),
    /// The value is removed.
    Delete,
    /// A saga moves on (T5a).
    Record(Arc<Saga>),
}

/// One operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// The key.
    pub key: KeyName,
    /// What is done with it.
    pub deed: Deed,
}

/// A transaction, as a client asks for it: if all conditions hold `then`, else `or_else`; all of it at one moment, or nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionRequest {
    /// What the client called it, as a number and a digest of what it asks; `None`: it cannot be repeated.
    pub name: Option<(u128, u64)>,
    /// Until when it may be carried out: its beginning plus the retry window.
    pub until: WallMicros,
    /// What must hold for `then`.
    pub conditions: Vec<Condition>,
    /// What is done where all conditions hold.
    pub then: Vec<Operation>,
    /// What is done where one does not.
    pub or_else: Vec<Operation>,
    /// A lock's token that is shown with every write (L5).
    pub fence: Option<Fence>,
    /// The most bytes of values that it may read, all together.
    pub read_bytes_max: u64,
}

/// What was read: by key, the register, or that there is none.
pub(super) type TransactionReads = BTreeMap<KeyName, Option<Arc<Envelope>>>;

/// What is to be done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TransactionPlan {
    held: bool,
    /// What each key that is written will hold.
    pub(super) writes: BTreeMap<KeyName, Content>,
    given: Vec<PlanDraft>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum PlanDraft {
    Given(Given),
    /// The revision is known once the key is marked: every put of one key in a transaction has the same.
    Put(KeyName),
    /// A read of what the transaction itself has put.
    Own(KeyName, Value),
}

impl TransactionRequest {
    /// Every key that it may look at or write, once each.
    #[must_use]
    pub fn keys(&self) -> Vec<KeyName> {
        let conditions = self.conditions.iter().map(|condition| &condition.key);
        let mut keys: Vec<KeyName> =
            conditions.chain(self.then.iter().chain(&self.or_else).map(|operation| &operation.key)).cloned().collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// A key of which a revision is expected that never comes back, given revisions that keys have reached.
    pub(super) fn outdated_key(&self, reached: impl Fn(&KeyName) -> Option<Revision>) -> Option<&KeyName> {
        let is_past = |condition: &&Condition| reached(&condition.key).is_some_and(|revision| condition.expect.is_past(revision));
        self.conditions.iter().find(is_past).map(|condition| &condition.key)
    }

    /// Whether it can write anything at all.
    #[must_use]
    pub fn may_write(&self) -> bool {
        self.then.iter().chain(&self.or_else).any(|operation| operation.deed != Deed::Get)
    }
}

/// Decides which branch runs, and carries it out on paper.
pub(super) fn plan(request: &TransactionRequest, reads: &TransactionReads, now: WallMicros, skew_micros: u64) -> TransactionPlan {
    let live = |key: &KeyName| {
        let envelope = reads.get(key)?.as_ref()?;
        envelope.live(now, skew_micros).map(|value| (envelope.revision, value.clone()))
    };
    let found = |key: &KeyName| {
        let envelope = reads.get(key)?.as_ref()?;
        envelope.is_present(now, skew_micros).then_some(envelope.revision)
    };
    let holds = |condition: &Condition| condition.expect.holds(found(&condition.key));
    let held = request.conditions.iter().all(holds);
    let mut writes: BTreeMap<KeyName, Content> = BTreeMap::new();
    let given = |Operation { key, deed }: &Operation| match deed {
        Deed::Get => match writes.get(key) {
            Some(Content::Live(value)) => PlanDraft::Own(key.clone(), value.clone()),
            Some(_) => PlanDraft::Given(Given::Got(None)),
            None => PlanDraft::Given(Given::Got(live(key))),
        },
        Deed::Put(value) => {
            writes.insert(key.clone(), Content::Live(value.clone()));
            PlanDraft::Put(key.clone())
        }
        Deed::Record(saga) => {
            writes.insert(key.clone(), Content::Saga(Arc::clone(saga)));
            PlanDraft::Put(key.clone())
        }
        Deed::Delete => {
            writes.insert(key.clone(), Content::Tombstone);
            PlanDraft::Given(Given::Deleted)
        }
    };
    let given = if held { &request.then } else { &request.or_else }.iter().map(given).collect();
    TransactionPlan { held, writes, given }
}

impl TransactionPlan {
    /// Bytes of the values that the client is given.
    pub(super) fn read_bytes(&self) -> u64 {
        let got = |draft: &PlanDraft| match draft {
            PlanDraft::Given(Given::Got(Some((_, value)))) => value.bytes.len() as u64,
            _ => 0,
        };
        self.given.iter().map(got).sum()
    }

    /// What the client is told, once it is known which revisions the keys will have.
    pub(super) fn answer(&self, becomes: &BTreeMap<KeyName, Revision>) -> TransactionAnswer {
        let revision = |key| becomes.get(key).copied().unwrap_or_default();
        let given = self.given.iter().map(|draft| match draft {
            PlanDraft::Given(given) => given.clone(),
            PlanDraft::Put(key) => Given::Put(revision(key)),
            PlanDraft::Own(key, value) => Given::Got(Some((revision(key), value.clone()))),
        });
        TransactionAnswer { held: self.held, given: given.collect() }
    }
}
