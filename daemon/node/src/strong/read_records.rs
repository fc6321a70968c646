//! The large records that acceptors have sent for this daemon's reads. The next read of such a key names the record's ballot, and acceptors
//! that still hold it do not send it again. A replica names its own record instead.

use foldhash::fast::RandomState;
use isochrone_ident::{Namespace, lock};
use isochrone_quorum::{Accepted, AcceptorResponse, Answer, KeyName};
use moka::sync::Cache;

use super::QuorumEngine;

/// A smaller record fits into the packet of its response anyway.
const RECORD_BYTES_MIN: usize = 1 << 10;

pub(super) struct ReadRecords(Cache<KeyName, Accepted, RandomState>);

impl ReadRecords {
    pub(super) fn new(bytes_max: usize) -> Self {
        let weigh =
            |key: &KeyName, record: &Accepted| u32::try_from(key.key.as_bytes().len() + record.envelope.bytes()).unwrap_or(u32::MAX);
        Self(Cache::builder().max_capacity(bytes_max as u64).weigher(weigh).build_with_hasher(RandomState::default()))
    }

    pub(super) fn get(&self, key: &KeyName) -> Option<Accepted> {
        self.0.get(key)
    }

    pub(super) fn drop_namespace(&self, ns: &Namespace) {
        self.0.iter().filter(|(key, _)| key.namespace == *ns).for_each(|(key, _)| self.0.invalidate(&*key));
    }
}

impl QuorumEngine {
    /// Call this with each response for the proposer, before that gets it.
    pub(super) fn remember_read(&self, response: &Answer) {
        if let AcceptorResponse::Shown { state, .. } = &response.told
            && let Some(record) = state.accepted.as_ref().filter(|record| record.envelope.bytes() >= RECORD_BYTES_MIN)
            && let Some((slot, key)) = { lock(&self.proposer).key_of(response.tag) }
            && self.configuration(slot).is_some_and(|configuration| configuration.joined(self.me).is_none())
        {
            self.read_records.0.insert(key, record.clone());
        }
    }
}
