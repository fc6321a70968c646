//! The node's identity, persisted in its store (M1).

use isochrone_ident::{Epoch, Hlc, Incarnation, NodeId, StoreId, WallMicros};
use isochrone_replica::Sequence;
use isochrone_store::{Durability, FactKey, ReadError, Store, WriteError, WriteSet};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::de::DeserializeOwned;

use crate::wire;

const NODE: FactKey = FactKey::fixed("node");
const STORE: FactKey = FactKey::fixed("store");
const INCARNATION: FactKey = FactKey::fixed("incarnation");
/// Records that a strong store was created alongside this one.
const STRONG: FactKey = FactKey::fixed("strong");
/// The highest timestamp of any record written.
pub(crate) const HLC_HIGH: FactKey = FactKey::fixed("hlc");
/// The highest timestamp at or below which this node has promised to accept no write.
pub(crate) const PROMISED: FactKey = FactKey::fixed("promised");
/// The position up to which the operation log has been trimmed.
pub(crate) const TRIMMED: FactKey = FactKey::fixed("trimmed");

/// The key of the log position up to which `peer` has acknowledged everything.
pub(crate) fn cursor(peer: NodeId) -> FactKey {
    FactKey::new(format!("cursor/{peer}")).expect("a prefix plus 32 digits is well within the name limit")
}

/// The key of the time at which `peer` lapsed, that is, since when the log is not retained for it.
pub(crate) fn lapse(peer: NodeId) -> FactKey {
    FactKey::new(format!("lapse/{peer}")).expect("a prefix plus 32 digits is well within the name limit")
}

/// Why the node's identity could not be loaded from its store.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The data directory belongs to another node. Nothing was changed.
    #[error(
        "the data directory belongs to node {found}, but the certificate is for node {expected}: use the matching certificate, or another data directory"
    )]
    OtherNode {
        /// The node that owns the store.
        found: NodeId,
        /// The node named in the certificate.
        expected: NodeId,
    },
    /// The store cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The incarnation could not be persisted. The node must not send any message.
    #[error("cannot record this start in the store: {0}")]
    Write(#[from] WriteError),
    /// The strong store is missing, so the promises that this member made as an acceptor are lost (Q15).
    #[error(
        "the strong store (strong.redb) is missing or was recreated. A node that lost its disk must rejoin as a new member: remove this node with `isochrone members remove`, empty its data directory and issue a new certificate"
    )]
    StrongLost,
    /// A later release has finished its upgrade on this store.
    #[error("the data directory has cluster format {0}, which this release does not know: run the newer release again")]
    NewerFormat(u32),
    /// A stored fact cannot be decoded.
    #[error("cannot decode the store's {0}")]
    Malformed(&'static str),
}

/// The identity and progress loaded from the store at startup.
#[derive(Debug, Clone)]
pub(crate) struct StoredIdentity {
    /// The store's own id.
    pub(crate) store: StoreId,
    /// The number of this start.
    pub(crate) incarnation: Incarnation,
    /// Every new write must get a timestamp above this.
    pub(crate) last: Hlc,
    /// Every replica has the writes that this node accepted up to this time.
    pub(crate) promised: Hlc,
    /// The position up to which the operation log has been trimmed.
    pub(crate) trimmed: Sequence,
}

/// Whether a daemon has started on this store before. Call it before [`load`].
pub(crate) fn has_run(store: &Store) -> Result<bool, IdentityError> {
    Ok(read::<Incarnation>(store, &INCARNATION, "incarnation")?.is_some())
}

/// Loads the node's identity, creating it if necessary, and increments the incarnation. Returns once that is durable.
///
/// # Errors
/// [`IdentityError`]. The node must not send any message after an error.
pub(crate) async fn load(store: &Store, node: NodeId, seed: u64) -> Result<StoredIdentity, IdentityError> {
    match read::<NodeId>(store, &NODE, "node id")? {
        Some(found) if found != node => return Err(IdentityError::OtherNode { found, expected: node }),
        _ => {}
    }
    let before = read::<Incarnation>(store, &INCARNATION, "incarnation")?.unwrap_or_default();
    let store_id = match read(store, &STORE, "store id")? {
        Some(id) => id,
        // A replacement store under the same node id gets a different store id, even with the same seed.
        None => StoreId(StdRng::seed_from_u64(seed ^ 0x5703e ^ before.0.rotate_left(32)).random()),
    };
    let incarnation = Incarnation(before.0 + 1);
    let facts =
        vec![(NODE, Some(wire::encode(&node))), (STORE, Some(wire::encode(&store_id))), (INCARNATION, Some(wire::encode(&incarnation)))];
    store.commit(WriteSet { facts, durability: Durability::AtOnce, ..WriteSet::default() }).await?;
    let written: Hlc = read(store, &HLC_HIGH, "latest timestamp")?.unwrap_or_default();
    let promised: Hlc = read(store, &PROMISED, "promised timestamp")?.unwrap_or_default();
    let trimmed = read(store, &TRIMMED, "log trim position")?.unwrap_or_default();
    Ok(StoredIdentity { store: store_id, incarnation, last: written.max(promised), promised, trimmed })
}

/// Durably records that a strong store exists alongside this one. `is_new` says that it has just been created.
///
/// # Errors
/// [`IdentityError::StrongLost`] if the strong store is new although one was recorded earlier. The node must not send any message then.
pub(crate) async fn check_strong_store(store: &Store, is_new: bool) -> Result<(), IdentityError> {
    match read::<bool>(store, &STRONG, "strong store marker")? {
        Some(true) if is_new => Err(IdentityError::StrongLost),
        Some(true) => Ok(()),
        _ => {
            let facts = vec![(STRONG, Some(wire::encode(&true)))];
            store.commit(WriteSet { facts, durability: Durability::AtOnce, ..WriteSet::default() }).await?;
            Ok(())
        }
    }
}

/// Makes an empty store the successor of an earlier store of the same node (E7). The next start gets a higher incarnation (M1), and issues
/// no timestamp at or below `last`. Idempotent, and never lowers either value.
///
/// # Errors
/// [`IdentityError`].
pub(crate) async fn follow(store: &Store, incarnation: Incarnation, last: Hlc) -> Result<(), IdentityError> {
    let incarnation = incarnation.max(read(store, &INCARNATION, "incarnation")?.unwrap_or_default());
    let last = last.max(read(store, &PROMISED, "promised timestamp")?.unwrap_or_default());
    let facts = vec![(INCARNATION, Some(wire::encode(&incarnation))), (PROMISED, Some(wire::encode(&last)))];
    store.commit(WriteSet { facts, durability: Durability::AtOnce, ..WriteSet::default() }).await?;
    Ok(())
}

/// Loads the log position that `peer` had acknowledged, and the placement epoch of that acknowledgement.
pub(crate) fn load_cursor(store: &Store, peer: NodeId) -> Option<(Epoch, Sequence)> {
    read(store, &cursor(peer), "cursor").ok()?
}

/// Loads the time at which `peer` lapsed.
pub(crate) fn load_lapse(store: &Store, peer: NodeId) -> Option<WallMicros> {
    read(store, &lapse(peer), "lapse").ok()?
}

/// Reads and decodes a fact. `what` names it in the error.
pub(crate) fn read<T: DeserializeOwned>(store: &Store, key: &FactKey, what: &'static str) -> Result<Option<T>, IdentityError> {
    let Some(bytes) = store.fact(key)? else { return Ok(None) };
    wire::decode(&bytes).map(Some).map_err(|_| IdentityError::Malformed(what))
}
