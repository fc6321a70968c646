//! The messages between a lease holder and an acceptor.

use isochrone_ident::{Incarnation, Slot};
use serde::{Deserialize, Serialize};

use crate::{Ballot, Content, Envelope, Intent, KeyName, Revision, Scope, Value};

/// Identifies a lease among those of one holder. Later leases have higher ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LeaseId(pub u64);

/// Identifies a term among those of one acceptor. Later terms have higher ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TermId {
    /// The acceptor's run.
    pub incarnation: Incarnation,
    /// The term's number in that run.
    pub number: u64,
}

/// An acceptor's promise to honour the leases of a term for some time (Q25).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermExtension {
    /// The term.
    pub term: TermId,
    /// Echoed from the request.
    pub sent_micros: u64,
    /// How long the promise holds after the request arrived.
    pub valid_micros: u64,
}

/// What a read of a leased key returns.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LeasedValue {
    /// The revision of the last write, or 0 if the key has no register.
    pub revision: Revision,
    /// The value, even if it has expired. `None` if the key is missing.
    pub value: Option<Value>,
}

impl LeasedValue {
    /// Returns `None` for a register that is not a client's key.
    pub(crate) fn of(envelope: &Envelope) -> Option<Self> {
        let value = match &envelope.content {
            Content::Live(value) => Some(value.clone()),
            Content::Tombstone => None,
            Content::Lock(_) | Content::Session(_) | Content::Transaction(_) | Content::Saga(_) => return None,
        };
        Some(Self { revision: envelope.revision, value })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.value.as_ref().map_or(0, |value| value.bytes.len())
    }

    /// Whether a transaction could change what a read returns without changing the register (T2a).
    pub(crate) const fn is_undecided(envelope: &Envelope) -> bool {
        matches!(envelope.intent, Some(Intent::Write { .. }))
    }
}

/// A message from a holder to an acceptor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseRequest {
    /// Requests a lease. It replaces the holder's earlier lease of the key, and extends the term.
    Acquire {
        /// Slot, phase and table (Q4).
        scope: Scope,
        /// The key.
        key: KeyName,
        /// The new lease.
        lease: LeaseId,
        /// The holder's clock.
        sent_micros: u64,
    },
    /// Extends the term.
    Renew {
        /// The holder's clock.
        sent_micros: u64,
    },
    /// The holder no longer uses this lease, or an earlier one of the key.
    Release {
        /// The key's slot.
        slot: Slot,
        /// The key.
        key: KeyName,
        /// The lease.
        lease: LeaseId,
    },
    /// The holder is stopping, and never uses a lease again.
    End,
}

/// A message from an acceptor to a holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseResponse {
    /// The acceptor keeps the key at this ballot until the lease is released or its term expires.
    Issued {
        /// The key's slot.
        slot: Slot,
        /// The key.
        key: KeyName,
        /// The lease.
        lease: LeaseId,
        /// The term that the lease belongs to.
        extension: TermExtension,
        /// The accepted ballot, or [`Ballot::NONE`].
        ballot: Ballot,
        /// What that ballot carries.
        value: LeasedValue,
    },
    /// The key cannot be leased now.
    Denied {
        /// The key.
        key: KeyName,
        /// The lease.
        lease: LeaseId,
    },
    /// The response to [`LeaseRequest::Renew`]. It names a new term if the previous one has expired.
    Renewed(TermExtension),
    /// A request is waiting for the release of this lease.
    Revoke {
        /// The key's slot.
        slot: Slot,
        /// The key.
        key: KeyName,
        /// The lease.
        lease: LeaseId,
    },
}
