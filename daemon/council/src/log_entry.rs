//! The payload of a log entry. The public [`Command`] is released and cannot gain variants, so the log has a type of its own.

use std::collections::BTreeMap;
use std::fmt;

use isochrone_ident::{ClusterName, Epoch, NodeId, Slot, StoreId};
use isochrone_placement::{Policy, PolicyAssignments, SlotTable};
use serde::{Deserialize, Serialize};

use crate::command::{Command, CouncilId, Member, RequestId, SlotClass, Tables};

/// A command with its request id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogProposal {
    pub(crate) request: RequestId,
    pub(crate) command: LogCommand,
}

impl fmt::Display for LogProposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.command.name())
    }
}

/// The tables of one epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EpochTables {
    pub(crate) default: Tables,
    pub(crate) policies: BTreeMap<Policy, SlotTable>,
    pub(crate) strong_policies: BTreeMap<Policy, SlotTable>,
}

impl From<Tables> for EpochTables {
    fn from(default: Tables) -> Self {
        Self { default, policies: BTreeMap::new(), strong_policies: BTreeMap::new() }
    }
}

/// The variants of [`Command`] in their order, and then those of cluster format 8.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LogCommand {
    Found {
        council: CouncilId,
        cluster: ClusterName,
        member: Member,
        text: String,
        width: u8,
        tables: Box<Tables>,
    },
    Join(Member),
    Remove(NodeId),
    ApplyFile {
        text: String,
        expected_revision: Option<u64>,
        width: u8,
    },
    BeginEpoch {
        from: (Epoch, Epoch),
        tables: Box<Tables>,
    },
    Moved {
        class: SlotClass,
        from: Epoch,
        slots: Vec<Slot>,
    },
    Retire {
        node: NodeId,
        store: StoreId,
    },
    GiveUp {
        nodes: Vec<NodeId>,
        from: Epoch,
        strong: Box<SlotTable>,
        digest: u64,
    },
    /// `ApplyFile` for a file whose namespaces have policies, or had them (P8).
    ApplyFileWithPolicies {
        text: String,
        expected_revision: u64,
        width: u8,
        assignments: Box<PolicyAssignments>,
    },
    /// `BeginEpoch` while namespaces have policies.
    BeginEpochWithPolicies {
        from: (Epoch, Epoch),
        tables: Box<EpochTables>,
    },
}

impl LogCommand {
    /// The command that begins the epoch after `from`. Without policies, it is one that release 0.5.0 can apply.
    pub(crate) fn begin_epoch(from: (Epoch, Epoch), tables: EpochTables) -> Self {
        if tables.policies.is_empty() && tables.strong_policies.is_empty() {
            Self::BeginEpoch { from, tables: Box::new(tables.default) }
        } else {
            Self::BeginEpochWithPolicies { from, tables: Box::new(tables) }
        }
    }

    /// The command's name in logs.
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::Found { .. } => "found",
            Self::Join(_) => "join",
            Self::Remove(_) => "remove",
            Self::ApplyFile { .. } | Self::ApplyFileWithPolicies { .. } => "apply_file",
            Self::BeginEpoch { .. } | Self::BeginEpochWithPolicies { .. } => "begin_epoch",
            Self::Moved { .. } => "moved",
            Self::Retire { .. } => "retire",
            Self::GiveUp { .. } => "give_up",
        }
    }
}

impl From<Command> for LogCommand {
    fn from(command: Command) -> Self {
        match command {
            Command::Found { council, cluster, member, text, width, tables } => {
                Self::Found { council, cluster, member, text, width, tables }
            }
            Command::Join(member) => Self::Join(member),
            Command::Remove(node) => Self::Remove(node),
            Command::ApplyFile { text, expected_revision, width } => Self::ApplyFile { text, expected_revision, width },
            Command::BeginEpoch { from, tables } => Self::BeginEpoch { from, tables },
            Command::Moved { class, from, slots } => Self::Moved { class, from, slots },
            Command::Retire { node, store } => Self::Retire { node, store },
            Command::GiveUp { nodes, from, strong, digest } => Self::GiveUp { nodes, from, strong, digest },
        }
    }
}
