//! The council's commands and their outcomes, as plain values.

use isochrone_ident::{ClusterName, Epoch, Incarnation, NodeId, Region, Slot, StoreId, Zone};
use isochrone_placement::{Capacity, RegionWeights, SlotTable};
use serde::{Deserialize, Serialize};

/// A daemon as the council records it. `node` and `store` together are its identity (M1). The other fields come from its most recent
/// join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The daemon's id.
    pub node: NodeId,
    /// The id of its durable store: a lost disk is a new store, and so a new member (Q15).
    pub store: StoreId,
    /// Its region.
    pub region: Region,
    /// The failure domain inside the region, where it has one.
    pub zone: Option<Zone>,
    /// Where its peers reach it, `host:port`, 1 to [`Member::ADDRESS_BYTES_MAX`] bytes.
    pub address: String,
    /// Its placement weight. 100 is one share.
    pub capacity: Capacity,
    /// Its start count when it last joined (M1). It only increases.
    pub incarnation: Incarnation,
}

impl Member {
    /// The longest address, in bytes.
    pub const ADDRESS_BYTES_MAX: usize = 261;
}

/// Selects one of the cluster's two placements (P2, P6).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum SlotClass {
    /// The slots of eventual namespaces.
    Eventual,
    /// The slots of strong namespaces.
    Strong,
}

/// A council's id, chosen at random at bootstrap and never 0. It keeps separately bootstrapped councils from mixing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct CouncilId(pub u64);

/// Both tables of a placement, with the digests that the proposer computed. A node verifies the digests, and never prefers its own
/// computation to the stored table (P2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tables {
    /// The table of the eventual class.
    pub eventual: SlotTable,
    /// The table of the strong class.
    pub strong: SlotTable,
    /// [`SlotTable::digest`] of `eventual`, as computed by the proposer.
    pub eventual_digest: u64,
    /// [`SlotTable::digest`] of `strong`, as computed by the proposer.
    pub strong_digest: u64,
    /// A hash of the tables' inputs other than round trips: members, weights and width.
    pub basis: u64,
    /// The weights of the regions that the tables were computed with. Only releases up to 0.5.0 set any.
    pub weights: RegionWeights,
}

impl Tables {
    /// The tables with their digests.
    #[must_use]
    pub fn new(eventual: SlotTable, strong: SlotTable, basis: u64, weights: RegionWeights) -> Self {
        let (eventual_digest, strong_digest) = (eventual.digest(), strong.digest());
        Self { eventual, strong, eventual_digest, strong_digest, basis, weights }
    }
}

/// One change of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Bootstraps the council with one member, a cluster file and tables. It is every council's first command.
    Found {
        /// The new council's id.
        council: CouncilId,
        /// The cluster's name.
        cluster: ClusterName,
        /// The only member.
        member: Member,
        /// The cluster file.
        text: String,
        /// The number of replicas per slot, from 1 to 7.
        width: u8,
        /// The placement for the single member.
        tables: Box<Tables>,
    },
    /// A daemon joins, or reports a restart or a new address. Idempotent.
    Join(Member),
    /// Removes a member permanently. This store can never rejoin under this node id.
    Remove(NodeId),
    /// A new cluster file.
    ApplyFile {
        /// The whole file.
        text: String,
        /// The revision that the file is based on, for compare-and-set. `None` overwrites unconditionally.
        expected_revision: Option<u64>,
        /// The number of replicas per slot that the file needs, from 1 to 7.
        width: u8,
    },
    /// Installs new tables, and both classes start to move. Allowed only while no slot is moving.
    BeginEpoch {
        /// The epochs (eventual, strong) that the tables follow.
        from: (Epoch, Epoch),
        /// The tables.
        tables: Box<Tables>,
    },
    /// The data of these slots is in place at their new replicas. Idempotent.
    Moved {
        /// The class of the slots.
        class: SlotClass,
        /// The epoch that the slots leave.
        from: Epoch,
        /// Which slots, at most 4,096.
        slots: Vec<Slot>,
    },
    /// Retires a member that has been unreachable for too long. Its store can never rejoin, but its node can with a new store (E7).
    /// Idempotent.
    Retire {
        /// The member.
        node: NodeId,
        /// The store that it had when it was last seen. If it has since rejoined with another store, it is not retired.
        store: StoreId,
    },
    /// An operator declares these members permanently lost. A strong replica set that loses its majority continues with the surviving
    /// replicas and their data. Data that only the lost members had is lost (see [`isochrone_placement::ClassPlacement::without`]).
    GiveUp {
        /// The lost members. Nodes that were already removed may be listed again.
        nodes: Vec<NodeId>,
        /// The strong class's epoch.
        from: Epoch,
        /// A table of the surviving members. Strong slots without any surviving replica restart empty on these.
        strong: Box<SlotTable>,
        /// [`SlotTable::digest`] of `strong`, as computed by the proposer.
        digest: u64,
    },
}

impl Command {
    /// The command's name in logs and metrics.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Found { .. } => "found",
            Self::Join(_) => "join",
            Self::Remove(_) => "remove",
            Self::ApplyFile { .. } => "apply_file",
            Self::BeginEpoch { .. } => "begin_epoch",
            Self::Moved { .. } => "moved",
            Self::Retire { .. } => "retire",
            Self::GiveUp { .. } => "give_up",
        }
    }
}

/// Identifies a proposal, so that a retry is not applied twice. It is unique because only one process uses an incarnation (M1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// The proposing node.
    pub node: NodeId,
    /// The proposer's incarnation.
    pub incarnation: Incarnation,
    /// A sequence number within the incarnation. The highest bit marks a removal that applies only if the member holds no slots.
    pub number: u64,
}

impl RequestId {
    /// The flag for a conditional removal. It is not a separate command, because every release must apply the log identically. A leader
    /// that does not know the flag treats the removal as unconditional.
    pub(crate) const IF_UNPLACED: u64 = 1 << 63;
}

/// A command with its request id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The request id.
    pub request: RequestId,
    /// The command.
    pub command: Command,
}

/// The result of applying a committed command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// It is part of the state from this log index on.
    Applied {
        /// The log index.
        index: u64,
    },
    /// It was rejected, and the state is unchanged.
    Refused(Refusal),
}

/// Why the council rejected a command. The state is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The council has not been bootstrapped.
    #[error("the council is not bootstrapped yet")]
    NotFounded,
    /// The council has already been bootstrapped.
    #[error("the council is already bootstrapped")]
    AlreadyFounded,
    /// The id belongs to a member with another store (M1, Q15).
    #[error("node id {0} is taken by another store: a lost disk is a new member, so remove the old one first")]
    IdTaken(NodeId),
    /// The store was permanently removed (Q15).
    #[error("node {0} with store {1} was removed from the cluster and can't come back")]
    Removed(NodeId, StoreId),
    /// The join comes from an older incarnation of the member (M1).
    #[error("node {node} has already joined with incarnation {known}, later than {given}")]
    OldIncarnation {
        /// The member.
        node: NodeId,
        /// The incarnation in the state.
        known: Incarnation,
        /// The incarnation in the command.
        given: Incarnation,
    },
    /// The address is empty or too long.
    #[error("an address must be 1 to 261 bytes long")]
    BadAddress,
    /// No member has this id.
    #[error("node {0} is not a member")]
    UnknownMember(NodeId),
    /// The last member cannot be removed.
    #[error("node {0} is the last member")]
    LastMember(NodeId),
    /// The file was changed concurrently.
    #[error("the cluster file is at revision {actual}, not {expected}")]
    RevisionConflict {
        /// The revision that the proposer read.
        expected: u64,
        /// The current revision.
        actual: u64,
    },
    /// The file exceeds the size limit.
    #[error("the cluster file has {bytes} bytes, more than {bytes_max}")]
    FileTooLarge {
        /// Its size.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// A width outside 1 to 7.
    #[error("a slot has 1 to 7 replicas, not {0}")]
    BadWidth(u8),
    /// Slots are still moving, so the next epoch cannot begin.
    #[error("slots are still moving")]
    StillMoving,
    /// The tables were computed from another epoch, or the reported moves are for a future epoch.
    #[error("the placement is not at that epoch")]
    WrongEpoch,
    /// A table does not match its digest (P2).
    #[error("the table doesn't match its digest")]
    BadDigest,
    /// A table lists a node that is not a member.
    #[error("the table names {0}, which is not a member")]
    UnknownReplica(NodeId),
    /// A table without replicas.
    #[error("the table is empty")]
    EmptyTable,
    /// The store was retired (E7). Its node may join with an empty store.
    #[error("node {0} with store {1} was away for too long and was retired: it starts over with an empty store")]
    Retired(NodeId, StoreId),
    /// The placement still lists the node because of its previous store. If it joined, its new store would be assumed to hold that data.
    /// This is temporary, so retry.
    #[error("the data of node {0}'s former store is still being placed elsewhere; it can join once that is done")]
    StillPlaced(NodeId),
    /// Without the node, a strong slot would lose its majority and could not even be moved. This clears once the data of previously
    /// removed members has been re-replicated.
    #[error(
        "without node {node}, strong slot {slot} would lose the majority of its replicas: wait until the data of previously removed \
         members is placed elsewhere; if too many of them are permanently lost, give them up with `isochrone members remove --lost`"
    )]
    StrongMajority {
        /// The node that was to be removed.
        node: NodeId,
        /// One such slot.
        slot: Slot,
    },
}
