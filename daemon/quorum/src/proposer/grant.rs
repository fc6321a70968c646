//! The per-key grants that slot promises provide (Q18d, Q18e).

use isochrone_ident::Slot;

use super::memory::{LookupMap, WarmPromise};
use crate::{Accepted, Ballot, KeyName, Phase};

/// The grants of one slot promise. They are kept only in memory and are valid for one phase (Q18e).
#[derive(Debug, Clone)]
pub(super) struct SlotGrant {
    pub(super) phase: Phase,
    pub(super) ballot: Ballot,
    /// The listed keys, and keys whose grant has been used since. Any other key was absent at a quorum, and is granted.
    pub(super) keys: LookupMap<KeyName, GrantedKey>,
}

#[derive(Debug, Clone)]
pub(super) enum GrantedKey {
    /// The key may be proposed once under the slot's ballot, starting from this record.
    Open(Option<Accepted>),
    /// The key was already proposed, is promised to another proposer, or is too large to keep.
    Closed,
}

/// The approximate memory overhead of an entry, excluding its key name and record.
pub(super) const KEY_BYTES: usize = 128;

/// Returns the approximate memory size of a granted key.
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

/// The grants of all slots, with their total size.
#[derive(Debug, Clone, Default)]
pub(super) struct SlotGrants {
    slots: LookupMap<Slot, SlotGrant>,
    bytes: usize,
}

impl SlotGrants {
    /// Returns their approximate memory size.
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

    /// Whether the key has an unused grant in `phase`.
    pub(super) fn is_open(&self, slot: Slot, key: &KeyName, phase: Phase) -> bool {
        let grant = self.slots.get(&slot).filter(|grant| grant.phase == phase);
        grant.is_some_and(|grant| !matches!(grant.keys.get(key), Some(GrantedKey::Closed)))
    }

    /// Revokes a key's grant if another proposer's promise for it is above the slot's ballot.
    pub(super) fn revoke_if_outbid(&mut self, slot: Slot, key: &KeyName, promised: Ballot, bounds: GrantBounds) {
        if self.ballot(slot).is_some_and(|ballot| ballot < promised) {
            self.take(slot, key, None, bounds);
        }
    }

    /// Takes the grant for a key's first write in `phase`, or in any phase for `None`. A grant is used once, and after that the key is
    /// either warm or prepared (Q18d). If the slot's keys or the total size then exceed `bounds`, all grants of the slot end.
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

    /// Planted bug for Q18d: makes the key's grant usable again.
    pub(super) fn restore(&mut self, slot: Slot, key: &KeyName, accepted: Option<Accepted>) {
        if let Some(grant) = self.slots.get_mut(&slot) {
            self.bytes += bytes_of(key, accepted.as_ref());
            let before = grant.keys.insert(key.clone(), GrantedKey::Open(accepted));
            self.bytes -= before.map_or(0, |before| before.bytes(key));
        }
    }

    /// Planted bug for Q18e: takes over the grants of a previous incarnation, as they were first issued.
    pub(super) fn inherit(&mut self, before: &mut Self) {
        for (slot, mut grant) in std::mem::take(&mut before.slots) {
            grant.keys.retain(|_, granted| matches!(granted, GrantedKey::Open(_)));
            self.insert(slot, grant);
        }
    }
}

/// Limits on grants: keys per slot, and bytes over all slots.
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
    fn q18_d_a_promise_above_the_slot_ballot_revokes_the_grant_of_its_key() {
        let slot = Slot::new(7).expect("a slot");
        let me = ProposerId { node: NodeId(1), incarnation: Incarnation(1) };
        let key = |name: &'static str| KeyName { namespace: Namespace::new("n").expect("a name"), key: Key::new(name).expect("a key") };
        let (listed, absent, other) = (key("listed"), key("absent"), key("other"));
        let ballot = Ballot::of_slot(10, me);
        let phase = Phase(2);
        let mut grants = SlotGrants::default();
        grants.insert(slot, SlotGrant { phase, ballot, keys: LookupMap::from_iter([(listed.clone(), GrantedKey::Open(None))]) });
        let bounds = GrantBounds { keys: 2, bytes: usize::MAX };
        grants.revoke_if_outbid(slot, &other, Ballot::of_key(5, me), bounds);
        let is_open = |grants: &SlotGrants| [&listed, &absent, &other].map(|key| grants.is_open(slot, key, phase));
        assert_eq!(is_open(&grants), [true; 3]);
        for key in [&listed, &absent, &absent] {
            grants.revoke_if_outbid(slot, key, Ballot::of_key(20, me), bounds);
        }
        assert_eq!(is_open(&grants), [false, false, true]);
        grants.revoke_if_outbid(slot, &other, Ballot::of_key(20, me), bounds);
        assert_eq!((grants.ballot(slot), grants.bytes()), (None, 0), "exceeding the key limit ends the grants");
    }
}
