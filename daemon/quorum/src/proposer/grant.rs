//! Q18d, e: what slots' promises grant.

use std::collections::BTreeMap;

use isochrone_ident::Slot;

use super::memory::WarmPromise;
use crate::{Accepted, Ballot, KeyName, Phase};

/// What a slot's promise grants. Lives in memory, in one phase (Q18e).
#[derive(Debug, Clone)]
pub(super) struct SlotGrant {
    pub(super) phase: Phase,
    pub(super) ballot: Ballot,
    /// Listed keys, and those that were granted since. A key that is not in it was absent at a quorum and is granted.
    pub(super) keys: BTreeMap<KeyName, GrantedKey>,
}

#[derive(Debug, Clone)]
pub(super) enum GrantedKey {
    /// May be proposed once under the slot's ballot, from this.
    Open(Option<Accepted>),
    /// Proposed already, or promised to somebody else, or too large to be kept.
    Closed,
}

/// What a list holds of a key beside its name and its record, about.
pub(super) const KEY_BYTES: usize = 128;

/// About how many bytes a key of a grant takes.
pub(super) fn bytes_of(key: &KeyName, accepted: Option<&Accepted>) -> usize {
    KEY_BYTES + key.key.as_bytes().len() + accepted.map_or(0, |accepted| accepted.envelope.bytes())
}

impl GrantedKey {
    fn bytes(&self, key: &KeyName) -> usize {
        match self {
            Self::Open(accepted) => bytes_of(key, accepted.as_ref()),
            Self::Closed => bytes_of(key, None),
        }
    }
}

/// The grants of all slots, counted together.
#[derive(Debug, Clone, Default)]
pub(super) struct SlotGrants {
    slots: BTreeMap<Slot, SlotGrant>,
    bytes: usize,
}

impl SlotGrants {
    /// About how many bytes they take.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The slot's ballot under which its keys are granted.
    pub(super) fn ballot(&self, slot: Slot) -> Option<Ballot> {
        self.slots.get(&slot).map(|grant| grant.ballot)
    }

    pub(super) fn insert(&mut self, slot: Slot, grant: SlotGrant) {
        self.end(slot);
        self.bytes += grant.keys.iter().map(|(key, granted)| granted.bytes(key)).sum::<usize>();
        self.slots.insert(slot, grant);
    }

    /// Ends the grants of a slot.
    pub(super) fn end(&mut self, slot: Slot) -> Option<SlotGrant> {
        let grant = self.slots.remove(&slot)?;
        self.bytes -= grant.keys.iter().map(|(key, granted)| granted.bytes(key)).sum::<usize>();
        Some(grant)
    }

    /// A floor at or above the slot's ballot ends the grants (Q18g).
    pub(super) fn end_at_floor(&mut self, slot: Slot, floor: u64) {
        if self.slots.get(&slot).is_some_and(|grant| grant.ballot.counter <= floor) {
            self.end(slot);
        }
    }

    /// Whether a key would be given in that phase.
    pub(super) fn is_open(&self, slot: Slot, key: &KeyName, phase: Phase) -> bool {
        let grant = self.slots.get(&slot).filter(|grant| grant.phase == phase);
        grant.is_some_and(|grant| !matches!(grant.keys.get(key), Some(GrantedKey::Closed)))
    }

    /// Somebody else was promised that ballot for a key: if it is above the slot's, the key is no longer granted.
    pub(super) fn exceed(&mut self, slot: Slot, key: &KeyName, promised: Ballot, bounds: GrantBounds) {
        if self.ballot(slot).is_some_and(|ballot| ballot < promised) {
            self.take(slot, key, None, bounds);
        }
    }

    /// What a grant gives for a key's first write in that phase, or in any for `None`. Given once: after that the key is warm, or prepared (Q18d). A slot
    /// in which more than so many keys were given, or with which all grants are too large, is granted no longer.
    pub(super) fn take(&mut self, slot: Slot, key: &KeyName, phase: Option<Phase>, bounds: GrantBounds) -> Option<WarmPromise> {
        let grant = self.slots.get_mut(&slot).filter(|grant| phase.is_none_or(|phase| grant.phase == phase))?;
        let (ballot, phase) = (grant.ballot, phase.unwrap_or(grant.phase));
        let before = grant.keys.insert(key.clone(), GrantedKey::Closed);
        let count = grant.keys.len();
        self.bytes += bytes_of(key, None);
        self.bytes -= before.as_ref().map_or(0, |before| before.bytes(key));
        if count > bounds.keys || self.bytes > bounds.bytes {
            self.end(slot);
        }
        match before.unwrap_or(GrantedKey::Open(None)) {
            GrantedKey::Open(accepted) => Some(WarmPromise { phase, ballot, accepted }),
            GrantedKey::Closed => None,
        }
    }

    /// Breaks Q18d on purpose: the key may be given again.
    pub(super) fn give_back(&mut self, slot: Slot, key: &KeyName, accepted: Option<Accepted>) {
        if let Some(grant) = self.slots.get_mut(&slot) {
            self.bytes += bytes_of(key, accepted.as_ref());
            let before = grant.keys.insert(key.clone(), GrantedKey::Open(accepted));
            self.bytes -= before.map_or(0, |before| before.bytes(key));
        }
    }

    /// Breaks Q18e on purpose: takes over the grants of a life before, as they were given.
    pub(super) fn inherit(&mut self, before: &mut Self) {
        for (slot, mut grant) in std::mem::take(&mut before.slots) {
            grant.keys.retain(|_, granted| matches!(granted, GrantedKey::Open(_)));
            self.insert(slot, grant);
        }
    }
}

/// How much is granted: keys of a slot, and bytes of all.
#[derive(Debug, Clone, Copy)]
pub(super) struct GrantBounds {
    pub(super) keys: usize,
    pub(super) bytes: usize,
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Incarnation, Key, Namespace, NodeId};

    use super::*;
    use crate::ProposerId;

    #[test]
    fn q18_d_a_key_that_somebody_was_promised_above_the_slots_ballot_is_no_longer_granted() {
        let slot = Slot::new(7).expect("a slot");
        let me = ProposerId { node: NodeId(1), incarnation: Incarnation(1) };
        let key = |name: &'static str| KeyName { namespace: Namespace::new("n").expect("a name"), key: Key::new(name).expect("a key") };
        let (listed, absent, other) = (key("listed"), key("absent"), key("other"));
        let ballot = Ballot::of_slot(10, me);
        let phase = Phase(2);
        let mut grants = SlotGrants::default();
        grants.insert(slot, SlotGrant { phase, ballot, keys: BTreeMap::from([(listed.clone(), GrantedKey::Open(None))]) });
        let bounds = GrantBounds { keys: 2, bytes: usize::MAX };
        grants.exceed(slot, &other, Ballot::of_key(5, me), bounds);
        let is_open = |grants: &SlotGrants| [&listed, &absent, &other].map(|key| grants.is_open(slot, key, phase));
        assert_eq!(is_open(&grants), [true; 3]);
        for key in [&listed, &absent, &absent] {
            grants.exceed(slot, key, Ballot::of_key(20, me), bounds);
        }
        assert_eq!(is_open(&grants), [false, false, true]);
        grants.exceed(slot, &other, Ballot::of_key(20, me), bounds);
        assert_eq!((grants.ballot(slot), grants.bytes()), (None, 0), "more keys than are remembered");
    }
}
