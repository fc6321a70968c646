//! Deltas: the effect of one write, as sent to the replicas.

use bytes::Bytes;
use crdts::VClock;
use isochrone_ident::{Hlc, Kind, Version, WallMicros};
use serde::{Deserialize, Serialize};

use super::Typed;
use super::change::Actor;
use super::counter::{ActorPart, RemovalBases};
use super::dots::DottedMember;
use super::map::MapElement;
use super::register::RegisterSibling;
use crate::internal::ObjectChanges;

/// Two parts of a state contradict each other (E3). The caller adds the version and returns a [`Conflict`](crate::Conflict).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StateConflict;

/// Where a write falls in its actor's sequence of writes (E2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeltaFit {
    Next,
    Covered,
    Gap,
}

/// The effect of one write on a typed key.
///
/// One daemon's deltas for a set, map or register must be applied in order. A counter's delta carries the actor's whole contribution, so
/// order does not matter and only the latest is needed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Delta(pub(crate) DeltaBody);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum DeltaBody {
    Counter(Vec<LifePart>),
    Set(MembersWrite<Bytes>),
    Map(MembersWrite<MapElement>, Vec<FieldPart>),
    Register(MembersWrite<RegisterSibling>),
    /// Since cluster format 4.
    Object(ObjectChanges),
}

impl DeltaBody {
    /// The bytes that it adds, and the bytes that it removes.
    pub(crate) fn weight(&self) -> (usize, usize) {
        fn of<M: DottedMember>(write: &MembersWrite<M>) -> (usize, usize) {
            (write.added.iter().map(M::bytes).sum(), write.removed.iter().map(|removed| removed.member.bytes()).sum())
        }
        match self {
            Self::Counter(_) | Self::Object(_) => (0, 0),
            Self::Set(write) => of(write),
            Self::Map(write, _) => of(write),
            Self::Register(write) => of(write),
        }
    }
}

impl Delta {
    /// The kind of key that it is for.
    #[must_use]
    pub const fn kind(&self) -> Kind {
        match &self.0 {
            DeltaBody::Counter(_) => Kind::Counter,
            DeltaBody::Set(_) => Kind::Set,
            DeltaBody::Map(..) => Kind::Map,
            DeltaBody::Register(_) => Kind::Register,
            DeltaBody::Object(_) => Kind::Value,
        }
    }

    /// The latest timestamp in the delta. No correct daemon's clock is behind it by more than the skew bound (E4).
    #[must_use]
    pub fn latest(&self) -> Hlc {
        let of_parts = |parts: &[LifePart]| parts.iter().map(|part| part.part.latest.max(part.life.hlc)).max().unwrap_or(Hlc::ZERO);
        match &self.0 {
            DeltaBody::Counter(parts) => of_parts(parts),
            DeltaBody::Set(write) => write.latest(),
            DeltaBody::Map(write, _) => write.latest(),
            DeltaBody::Register(write) => write.latest(),
            DeltaBody::Object(changes) => changes.to_record().latest(),
        }
    }

    pub(crate) const fn of_changes(changes: ObjectChanges) -> Self {
        Self(DeltaBody::Object(changes))
    }

    pub(crate) const fn as_changes(&self) -> Option<&ObjectChanges> {
        if let DeltaBody::Object(changes) = &self.0 { Some(changes) } else { None }
    }

    /// The oldest life that it writes to.
    pub(crate) fn life(&self) -> Option<Version> {
        match &self.0 {
            DeltaBody::Counter(parts) => parts.iter().map(|part| part.life).min(),
            DeltaBody::Set(write) => Some(write.life),
            DeltaBody::Map(write, _) => Some(write.life),
            DeltaBody::Register(write) => Some(write.life),
            DeltaBody::Object(_) => None,
        }
    }
}

/// One actor's part of a counter, in one life of the key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct LifePart {
    pub(crate) life: Version,
    pub(crate) expires_at: Option<WallMicros>,
    pub(crate) actor: Actor,
    pub(crate) part: ActorPart,
}

/// One write to a dotted set. It uses the dot `first` for itself and one more for each added member, all within the life `life`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct MembersWrite<M> {
    pub(crate) life: Version,
    pub(crate) expires_at: Option<WallMicros>,
    pub(crate) actor: Actor,
    pub(crate) first: u64,
    pub(crate) at: Hlc,
    pub(crate) removed: Vec<RemovedDots<M>>,
    pub(crate) added: Vec<M>,
}

impl<M> MembersWrite<M> {
    fn latest(&self) -> Hlc {
        self.at.max(self.life.hlc)
    }

    /// Its last dot, or `None` on overflow.
    pub(crate) fn last(&self) -> Option<u64> {
        self.first.checked_add(u64::try_from(self.added.len()).ok()?)
    }
}

/// The dots of a member that a removal has observed, in any life of the key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct RemovedDots<M> {
    pub(crate) life: Version,
    pub(crate) member: M,
    pub(crate) dots: VClock<Actor>,
}

/// A write's effect on a counter field of a map.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct FieldPart {
    pub(crate) life: Version,
    pub(crate) name: Bytes,
    /// The writer's part, if the write incremented the field.
    pub(crate) part: Option<(Actor, ActorPart)>,
    /// What the write observed, if it removed the field.
    pub(crate) bases: RemovalBases,
}

/// The result of applying a [`Delta`].
#[derive(Debug, Clone, PartialEq)]
pub enum Applied {
    /// The new state.
    Changed(Typed),
    /// The state already includes the delta.
    Covered,
    /// An earlier delta is missing, so nothing was applied: skipping it would lose it permanently (E2). The caller must pull the key's
    /// state.
    Gap,
}
