//! The [eviction](crate::eviction) of a counter, set, map or register.

use isochrone_ident::{Hlc, Kind, Version};

use super::Typed;

impl Typed {
    pub(crate) fn eviction(kind: Kind, named: Hlc) -> Self {
        Self { floor: named, evicted: named, ..Self::empty(kind) }
    }

    pub(crate) fn was_evicted(&self) -> bool {
        self.evicted > Hlc::ZERO
    }

    pub(crate) fn evicted_through(&self) -> Option<Hlc> {
        (self.was_evicted() && self.lives.is_empty()).then_some(self.evicted)
    }

    /// Whether it has a life, or has evicted it.
    pub(crate) fn knows_life(&self, id: Version) -> bool {
        id.hlc <= self.evicted || self.lives.contains_key(&id)
    }

    /// The state as a replica has it that collected an eviction before the key began again.
    pub(crate) fn without_floor(&self) -> Self {
        if self.lives.is_empty() { self.clone() } else { Self { floor: Hlc::ZERO, evicted: Hlc::ZERO, ..self.clone() } }
    }
}
