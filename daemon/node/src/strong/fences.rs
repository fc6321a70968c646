//! Checks the fencing tokens of requests (L5).
//!
//! A register rejects a token once a later holder of the lock has written to it. It cannot know whether the token ever belonged to a
//! holder, so the lock itself is read before the write. An expired token is therefore rejected at once, and a made-up token cannot block
//! future holders. If the lock changes hands between that read and the write, the register's own check applies.
//!
//! A register also rejects a token at or below its floor, because it may have erased a later one. Deletes raise floors at any time, so no
//! token is high enough for good. But every revision that the lock reaches under one holder is below the next holder's token, and so can
//! stand in for this holder's. The lock is rewritten until its revision is high enough.

use std::sync::Arc;

use isochrone_command::Refusal;
use isochrone_quorum::{Fence, Guard, Token};
use tokio::time::Instant;

use crate::strong::path::StrongPath;

/// A token that no holder ever gets (L4). Given this token, a register either replays an earlier result or rejects the write.
const INVALID_TOKEN: Token = Token(0);
/// The first rewrite may use a ballot that was promised earlier, and others may lose to the lock's waiters.
const LOCK_REWRITES_MAX: usize = 8;

/// A request's fence, together with the lock's current token.
#[derive(Debug)]
pub(super) struct CheckedFence {
    fence: isochrone_command::Fence,
    /// The holder's token, or `None` if the lock is free.
    holder: Option<Token>,
    /// A later revision of the lock under the same holder.
    lifted: Option<Token>,
}

impl CheckedFence {
    /// The error for a stale token, or `None` if the token is the holder's.
    pub(super) fn stale(&self) -> Option<Refusal> {
        let (lock, token) = self.lock_and_token();
        (self.holder != Some(Token(token))).then(|| Refusal::FenceStale { lock, token, newer: self.holder.map(|Token(newer)| newer) })
    }

    /// The lock name and token that the request sent.
    pub(super) fn lock_and_token(&self) -> (Arc<str>, u64) {
        (Arc::clone(&self.fence.lock), self.fence.token)
    }

    /// The fence to pass to registers.
    pub(super) fn fence(&self) -> Fence {
        let token = if self.stale().is_some() { INVALID_TOKEN } else { self.lifted.unwrap_or(Token(self.fence.token)) };
        Fence { guard: Guard(self.fence.lock.as_bytes().to_vec().into()), token }
    }
}

impl StrongPath {
    /// Compares a fence with the lock's current holder, and fails if the token is stale.
    ///
    /// A request with an idempotency key (`may_repeat`) continues even then, because a retry must get the original result. Any other
    /// request cannot have been applied yet.
    pub(super) async fn check_fence(
        &self,
        fence: Option<isochrone_command::Fence>,
        may_repeat: bool,
        deadline: Instant,
    ) -> Result<Option<CheckedFence>, Refusal> {
        let Some(fence) = fence else { return Ok(None) };
        // Boxed, so that a write without a fence does not carry this future.
        let holder = Box::pin(self.holder_of(&fence.lock, deadline)).await?.map(|(token, _)| token);
        let shown = CheckedFence { fence, holder, lifted: None };
        match shown.stale() {
            Some(stale) if !may_repeat => Err(stale),
            _ => Ok(Some(shown)),
        }
    }

    /// If a register has rejected the current holder's token, returns a fence that it accepts. Otherwise returns the error.
    pub(super) async fn lift_fence(&self, shown: CheckedFence, refusal: Refusal, deadline: Instant) -> Result<CheckedFence, Refusal> {
        let needed = match refusal {
            _ if shown.stale().is_some() => return Err(refusal),
            Refusal::FenceBelowFloor { floor, .. } => floor.saturating_add(1),
            Refusal::FenceStale { newer: Some(newer), .. } => newer,
            _ => return Err(refusal),
        };
        for _ in 0..LOCK_REWRITES_MAX {
            match self.holder_of(&shown.fence.lock, deadline).await? {
                Some((token, revision)) if Some(token) == shown.holder => {
                    if revision.0 >= needed && Token(revision.0) > shown.fence().token {
                        return Ok(CheckedFence { lifted: Some(Token(revision.0)), ..shown });
                    } else if matches!(refusal, Refusal::FenceStale { .. }) {
                        break;
                    }
                }
                other => return Err(CheckedFence { holder: other.map(|(token, _)| token), ..shown }.stale().unwrap_or(refusal)),
            }
            self.rewrite_lock(&shown.fence.lock, needed, deadline).await?;
        }
        Err(refusal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn l5_only_the_holders_token_is_passed_to_a_register() {
        let shown = |token, holder: Option<u64>| CheckedFence {
            lifted: None,
            fence: isochrone_command::Fence { lock: "door".into(), token },
            holder: holder.map(Token),
        };
        let held = shown(7, Some(7));
        assert_eq!((held.stale(), held.fence().token), (None, Token(7)));
        for (token, holder) in [(6, Some(7)), (8, Some(7)), (7, None), (0, None)] {
            let stale = shown(token, holder);
            assert_eq!(stale.stale(), Some(Refusal::FenceStale { lock: "door".into(), token, newer: holder }));
            assert_eq!(stale.fence(), Fence { guard: Guard(b"door".to_vec().into()), token: INVALID_TOKEN });
        }
    }
}
