//! What this daemon has seen of keys lately, for the procedures that it runs: committed states (T6), and when sessions were renewed (L3).

use std::sync::Mutex;
use std::time::Duration;

use isochrone_ident::{WallMicros, lock};
use isochrone_placement::slot_of;
use isochrone_quorum::{Content, Envelope, KeyName, Revision};
use tokio::time::Instant;

use super::QuorumEngine;
use super::latest::LatestByKey;

/// An older state has most likely been replaced, and a transaction that begins from it would have to begin again.
const RECALLED_FOR: Duration = Duration::from_secs(10);
/// Larger values are read each time.
const VALUE_BYTES_MAX: usize = 2048;

/// Tells one renewal of a session from every other.
type SessionRenewal = (Revision, WallMicros);

/// States of the keys that were met last.
#[derive(Debug, Default)]
pub(super) struct RecalledStates {
    committed: Mutex<LatestByKey<(Revision, Option<Content>, Instant)>>,
    renewals: Mutex<LatestByKey<(SessionRenewal, u64)>>,
}

fn renewal_of(envelope: &Envelope) -> Option<SessionRenewal> {
    envelope.session().map(|session| (envelope.revision, session.renewed))
}

impl RecalledStates {
    /// The key has had this state.
    pub(super) fn note(&self, key: &KeyName, revision: Revision, content: &Content) {
        let is_kept = matches!(content, Content::Live(_) | Content::Tombstone) && content.bytes() <= VALUE_BYTES_MAX;
        let mut committed = lock(&self.committed);
        if committed.get(key).is_none_or(|(known, ..)| *known <= revision) {
            committed.put(key, (revision, is_kept.then(|| content.clone()), Instant::now()));
        }
    }

    /// This register is proposed. If it is a session, its holder has sent that renewal by now.
    pub(super) fn note_session(&self, key: &KeyName, envelope: &Envelope, now_micros: impl FnOnce() -> u64) {
        let Some(renewal) = renewal_of(envelope) else { return };
        let mut renewals = lock(&self.renewals);
        if renewals.get(key).is_none_or(|(known, _)| *known != renewal) {
            renewals.put(key, (renewal, now_micros()));
        }
    }

    /// When this very renewal was first proposed here.
    pub(super) fn renewed_micros(&self, key: &KeyName, envelope: &Envelope) -> Option<u64> {
        let (known, micros) = *lock(&self.renewals).get(key)?;
        (Some(known) == renewal_of(envelope)).then_some(micros)
    }
}

impl QuorumEngine {
    /// The last committed state of a key that was seen here, unless it is likely to have been replaced.
    pub(super) fn recall(&self, key: &KeyName) -> Option<(Revision, Content)> {
        let (revision, content, at) = lock(&self.recalled.committed).get(key)?.clone();
        let is_current = at.elapsed() < RECALLED_FOR && self.held(slot_of(&key.namespace, key.key.as_bytes()), key) <= revision;
        content.filter(|_| is_current).map(|content| (revision, content))
    }
}
