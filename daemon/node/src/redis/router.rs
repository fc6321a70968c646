//! Finds where a key is read and written.

use isochrone_command::{RedisDatabase, Refusal};
use isochrone_config::{Mode, NamespaceSpec};
use isochrone_ident::{Key, NodeId, Slot};

use super::{RedisPath, spec_of};
use crate::cluster::view::ClusterView;
use crate::options::Mutation;

/// Where a key is read and written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum KeyPlace {
    /// In this daemon's store.
    Local,
    /// At this home.
    Remote(NodeId),
    /// No replica is reachable. A read copy may serve reads, and plain writes wait in the operation log.
    Unreachable,
    /// At a quorum.
    Strong,
}

/// Finds the places of a database's keys.
#[derive(Clone, Copy)]
pub(super) struct KeyRouter<'a> {
    pub(super) path: &'a RedisPath,
    pub(super) view: &'a ClusterView,
    pub(super) database: &'a RedisDatabase,
    /// Whether another daemon has chosen this one as the home. Every key that it replicates is then local.
    pub(super) is_chosen: bool,
}

impl<'a> KeyRouter<'a> {
    pub(super) fn locate(&self, key: &[u8]) -> Result<(&'a NamespaceSpec, Slot, KeyPlace), Refusal> {
        let spec = spec_of(self.view, self.database.namespace_of(key))?;
        let slot = ClusterView::slot(&spec.name, key);
        let place = match spec.mode {
            Mode::Strong => KeyPlace::Strong,
            Mode::Eventual if self.is_chosen && self.view.reads_here(spec, slot) => KeyPlace::Local,
            Mode::Eventual => match self.path.home_of(self.view, spec, slot) {
                Some(home) if home == self.path.local.id() => KeyPlace::Local,
                Some(home) => KeyPlace::Remote(home),
                None => KeyPlace::Unreachable,
            },
        };
        Ok((spec, slot, place))
    }

    /// Whether a key that is locked at `place` still has its home there. A returning home does not wait long for batches that queue for
    /// locks at its stand-in, so they check this before they commit (C3).
    pub(super) fn is_still_at(&self, key: &Key, place: KeyPlace) -> bool {
        self.path.local.options.has_planted_bug(Mutation::CommitAtStandIn)
            || self.locate(key.as_bytes()).is_ok_and(|(.., now)| now == place)
    }
}
