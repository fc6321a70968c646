//! The encoding of the strong tables' row keys and values.
//!
//! A row key is the slot (2 bytes, big endian), the generation (4 bytes, big endian), the namespace, a zero byte and the key. So the keys
//! of one generation of a slot form one range, sorted by name. The value is sealed like all values in this crate. It starts with a
//! [`KeyHead`], so that listings and indices need not copy the value.

use isochrone_ident::{Kind, Slot, WallMicros};
use isochrone_quorum::{Ballot, Content, Intent, KeyName, KeyState, Revision};
use serde::{Deserialize, Serialize};

use crate::codec::{CorruptBytes, name_row, parse_name_row, seal, unseal};

/// The offset of the namespace in a row key.
const NAME_AT: usize = 6;

/// The number of times that a slot has been wiped. Rows of an earlier generation count as absent, and are deleted in the background.
pub(super) type SlotGeneration = u32;

/// A key's metadata, which can be read without its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyHead {
    pub(super) standing: RowStanding,
    pub(super) ballot: Ballot,
    pub(super) revision: Revision,
    pub(super) value_bytes: u64,
    pub(super) expires: Option<WallMicros>,
}

/// What a key's row contains. Variants are stored by index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RowStanding {
    /// Only a promise.
    Promised,
    /// A tombstone.
    Tombstone,
    /// A value.
    Live,
    /// A transaction's write intent. The key's value depends on that transaction's record.
    Marked,
}

impl KeyHead {
    pub(super) fn of(state: &KeyState) -> Self {
        let promised = Self { standing: RowStanding::Promised, ballot: Ballot::NONE, revision: Revision(0), value_bytes: 0, expires: None };
        let Some(accepted) = &state.accepted else { return promised };
        let envelope = &accepted.envelope;
        let standing = match (&envelope.intent, &envelope.content) {
            (Some(Intent::Write { .. }), _) => RowStanding::Marked,
            (_, Content::Tombstone) => RowStanding::Tombstone,
            _ => RowStanding::Live,
        };
        let value_bytes = match &envelope.content {
            Content::Live(value) => value.bytes.len() as u64,
            other => other.bytes() as u64,
        };
        Self { standing, ballot: accepted.ballot, revision: envelope.revision, value_bytes, expires: envelope.content.due() }
    }

    /// Whether there is, or may be, a value.
    pub(super) fn is_live(&self) -> bool {
        matches!(self.standing, RowStanding::Live | RowStanding::Marked)
    }
}

/// Seals a key's state under the key `row`, overwriting `out`.
pub(super) fn seal_state(row: &[u8], head: &KeyHead, state: &KeyState, out: &mut Vec<u8>) {
    seal(row, &(head, state), out);
}

/// Decodes the head of what [`seal_state`] wrote under the same row key.
pub(super) fn unseal_head(row: &[u8], sealed: &[u8]) -> Result<KeyHead, CorruptBytes> {
    unseal(row, sealed)
}

/// Decodes the state that [`seal_state`] wrote under the same row key.
pub(super) fn unseal_state(row: &[u8], sealed: &[u8]) -> Result<KeyState, CorruptBytes> {
    unseal::<(KeyHead, KeyState)>(row, sealed).map(|(_, state)| state)
}

/// Builds a key's row key.
pub(super) fn key_row(slot: Slot, generation: SlotGeneration, name: &KeyName, out: &mut Vec<u8>) {
    name_row(&name.namespace, Kind::Value, name.key.as_bytes(), out);
    out.splice(..0, prefix(slot, generation));
}

/// Returns the common prefix of the row keys of one generation of a slot.
pub(super) fn prefix(slot: Slot, generation: SlotGeneration) -> [u8; NAME_AT] {
    let (slot, generation) = (slot.number().to_be_bytes(), generation.to_be_bytes());
    [slot[0], slot[1], generation[0], generation[1], generation[2], generation[3]]
}

/// Returns the namespace and key part of a row key, which is the key of the `names` table.
pub(super) fn name_of_row(row: &[u8]) -> Result<&[u8], CorruptBytes> {
    row.get(NAME_AT..).ok_or(CorruptBytes)
}

/// Parses a row key.
pub(super) fn parse_key_row(row: &[u8]) -> Result<(Slot, SlotGeneration, KeyName), CorruptBytes> {
    let (slot, rest) = row.split_first_chunk::<2>().ok_or(CorruptBytes)?;
    let (generation, name) = rest.split_first_chunk::<4>().ok_or(CorruptBytes)?;
    let slot = Slot::new(u16::from_be_bytes(*slot)).map_err(|_| CorruptBytes)?;
    Ok((slot, u32::from_be_bytes(*generation), parse_name(name)?))
}

/// Parses a key of the `names` table.
pub(super) fn parse_name(name: &[u8]) -> Result<KeyName, CorruptBytes> {
    match parse_name_row(name)? {
        (namespace, Kind::Value, key) => Ok(KeyName { namespace, key }),
        _ => Err(CorruptBytes),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use bytes::Bytes;
    use isochrone_ident::{Incarnation, Key, Namespace, NodeId};
    use isochrone_quorum::{Accepted, Envelope, ProposerId};
    use proptest::prelude::*;

    use super::*;

    fn name(text: &[u8]) -> KeyName {
        let key = Key::new(Bytes::copy_from_slice(text)).expect("a key");
        KeyName { namespace: Namespace::new("data").expect("a name"), key }
    }

    fn ballot(counter: u64) -> Ballot {
        Ballot { counter, proposer: ProposerId { node: NodeId(3), incarnation: Incarnation(4) } }
    }

    fn tombstone(counter: u64) -> KeyState {
        let envelope = Envelope {
            revision: Revision(counter),
            content: Content::Tombstone,
            fences: BTreeMap::new(),
            floor: 0,
            ring: Vec::new(),
            intent: None,
        };
        KeyState { promised: ballot(counter), accepted: Some(Accepted { ballot: ballot(counter), envelope: Arc::new(envelope) }) }
    }

    #[test]
    fn the_bytes_of_a_head_on_disk_never_change() {
        let head =
            KeyHead { standing: RowStanding::Live, ballot: ballot(5), revision: Revision(6), value_bytes: 7, expires: Some(WallMicros(8)) };
        assert_eq!(postcard::to_vec(&head), Ok(vec![2, 5, 3, 4, 6, 7, 1, 8]));
    }

    #[test]
    fn a_state_reads_back_under_its_own_name_only() {
        let state = tombstone(9);
        let mut sealed = Vec::new();
        seal_state(b"row", &KeyHead::of(&state), &state, &mut sealed);
        assert_eq!(unseal_state(b"row", &sealed), Ok(state.clone()));
        assert_eq!(unseal_head(b"row", &sealed), Ok(KeyHead::of(&state)));
        assert_eq!(unseal_state(b"other", &sealed), Err(CorruptBytes));
    }

    proptest! {
        #[test]
        fn rows_order_by_slot_then_generation_then_name(a in 0u16..4096, b in 0u16..4096, g: u32, h: u32, x: [u8; 3], y: [u8; 3]) {
            let (mut one, mut two) = (Vec::new(), Vec::new());
            key_row(Slot::new(a).expect("below 4096"), g, &name(&x), &mut one);
            key_row(Slot::new(b).expect("below 4096"), h, &name(&y), &mut two);
            prop_assert_eq!(one.cmp(&two), (a, g, x).cmp(&(b, h, y)));
            let (slot, generation, back) = parse_key_row(&one).expect("a row");
            prop_assert_eq!((slot.number(), generation, back), (a, g, name(&x)));
        }

        #[test]
        fn arbitrary_bytes_never_cause_a_panic(bytes: Vec<u8>) {
            let _ = parse_key_row(&bytes);
            let _ = unseal_state(b"row", &bytes);
            let _ = unseal_head(b"row", &bytes);
        }

        #[test]
        fn any_flipped_bit_is_noticed(at: prop::sample::Index, bit in 0..8) {
            let mut sealed = Vec::new();
            seal_state(b"row", &KeyHead::of(&tombstone(9)), &tombstone(9), &mut sealed);
            let at = at.index(sealed.len());
            sealed[at] ^= 1u8 << bit;
            prop_assert_eq!(unseal_state(b"row", &sealed), Err(CorruptBytes));
            prop_assert_eq!(unseal_head(b"row", &sealed), Err(CorruptBytes));
        }
    }
}
