//! What one write changes, as it travels to the replicas.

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

/// Two parts of a state cannot both be true (E3). Becomes a [`Conflict`](crate::Conflict) once it is known where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StateClash;

/// Where a write stands in the order of its actor's (E2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeltaFit {
    Next,
    Covered,
    Gap,
}

/// What one write changes in a typed key. Of one daemon, the deltas of a set, a map or a register are applied in the order in which they were made; a
/// counter's carry all that the actor has contributed, so that of several only the last is needed, in any order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Delta(pub(crate) DeltaBody);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum DeltaBody {
    Counter(Vec<LifePart>),
    Set(MembersWrite<Bytes>),
    Map(MembersWrite<MapElement>, Vec<FieldPart>),
    Register(MembersWrite<RegisterSibling>),
}

impl DeltaBody {
    /// Bytes of what it adds, and of what it takes away.
    pub(crate) fn weight(&self) -> (usize, usize) {
        fn of<M: DottedMember>(write: &MembersWrite<M>) -> (usize, usize) {
            (write.added.iter().map(M::bytes).sum(), write.removed.iter().map(|removed| removed.member.bytes()).sum())
        }
        match self {
            Self::Counter(_) => (0, 0),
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
        }
    }

    /// The latest time in it, which no honest daemon's clock is behind by more than the skew bound (E4).
    #[must_use]
    pub fn latest(&self) -> Hlc {
        let of_parts = |parts: &[LifePart]| parts.iter().map(|part| part.part.latest.max(part.life.hlc)).max().unwrap_or(Hlc::ZERO);
        match &self.0 {
            DeltaBody::Counter(parts) => of_parts(parts),
            DeltaBody::Set(write) => write.latest(),
            DeltaBody::Map(write, _) => write.latest(),
            DeltaBody::Register(write) => write.latest(),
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

/// One write of members. It takes the dot `first` for itself and one more for each added member, all of the life `life`.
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

    /// Its last dot; `None` if there is no such number.
    pub(crate) fn last(&self) -> Option<u64> {
        self.first.checked_add(u64::try_from(self.added.len()).ok()?)
    }
}

/// The dots of a member that a removal has seen, in any life of the key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct RemovedDots<M> {
    pub(crate) life: Version,
    pub(crate) member: M,
    pub(crate) dots: VClock<Actor>,
}

/// What a write changes in a counter of a map.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct FieldPart {
    pub(crate) life: Version,
    pub(crate) name: Bytes,
    /// The writer's part, where it counted.
    pub(crate) part: Option<(Actor, ActorPart)>,
    /// What the write removed, where it did.
    pub(crate) bases: RemovalBases,
}

/// What came of applying a [`Delta`].
#[derive(Debug, Clone, PartialEq)]
pub enum Applied {
    /// The state after it.
    Changed(Typed),
    /// The state has it already.
    Covered,
    /// Something that came before it is missing here, so nothing was applied: to skip it would lose it for ever (E2). The key's state is to be pulled.
    Gap,
}
