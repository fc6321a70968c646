//! What reads, writes, locks and transactions of strong keys work with.

use std::sync::Arc;

use crate::cluster::local::LocalNode;
use crate::cluster::sessions::SessionTokens;
use crate::strong::QuorumEngine;
use crate::strong::journal::WriteJournal;

/// Carries out commands on strong keys. It has no way to the store of eventual ones.
pub(crate) struct StrongPath {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) sessions: Arc<SessionTokens>,
    pub(crate) strong: Arc<QuorumEngine>,
    pub(crate) journal: WriteJournal,
}
