//! T6: what a coordinator remembers of keys spares it round trips. A recalled state was committed at some time in the past, and nothing more is assumed of it.

use std::sync::Arc;

use super::plan::TransactionReads;
use super::{Committed, Rest, TransactionAnswer, TransactionRequest};
use crate::change::unborn;
use crate::{Content, Envelope, KeyName, Registers, Revision};

/// The keys as they are recalled, if all of them are.
pub(super) fn recalled(registers: &impl Registers, keys: &[KeyName]) -> Option<TransactionReads> {
    let envelope = |(revision, content)| Arc::new(Envelope { revision, content, ..unborn(0) });
    keys.iter().map(|key| Some((key.clone(), Some(envelope(registers.recall(key)?))))).collect()
}

/// A register with its intent carried out, where that is known to have committed. `known` must have been recalled before the read began: the key then holds that very intent or a
/// revision at least as high, so no other intent can promise the same revision.
pub(super) fn with_known_commit(held: Arc<Envelope>, known: Option<(Revision, Content)>) -> Arc<Envelope> {
    match known {
        Some((revision, content))
            if revision > held.revision && held.intent.as_ref().is_some_and(|intent| intent.becomes() == revision) =>
        {
            Arc::new(Envelope { revision, content, intent: None, ..Envelope::clone(&held) })
        }
        _ => held,
    }
}

/// Whether a request needs none of its keys: it expects a revision that is known to be past, and does nothing in that case.
pub fn is_outdated(registers: &impl Registers, request: &TransactionRequest) -> bool {
    request.or_else.is_empty() && request.outdated_key(|key| Some(registers.recall(key)?.0)).is_some()
}

/// The conditions do not hold, and there is nothing to do then.
pub(super) fn refusal() -> Committed {
    Committed { answer: Arc::new(TransactionAnswer { held: false, given: Vec::new() }), is_repeat: false, rest: Rest::default() }
}
