//! The fencing tokens that requests show (L5).
//!
//! A register refuses a token once a later holder of the lock has written it. What it cannot know is whether the token was ever a holder's: that is asked of the lock itself, before the
//! write. So a token whose lease is over is refused at once, and one that somebody made up never stands in the way of those that come. The lock may change hands between that look
//! and the write; then the register's own check is what holds.

use std::sync::Arc;

use isochrone_edge::Refusal;
use isochrone_quorum::{Fence, Guard, Token};
use tokio::time::Instant;

use crate::strong::path::StrongPath;

/// What no holder's token is (L4): a register that is shown it gives an answer that it gave before, or refuses.
const NOBODYS: Token = Token(0);

/// A fence that a request shows, beside what its lock says.
#[derive(Debug)]
pub(super) struct ShownFence {
    fence: isochrone_edge::Fence,
    /// The holder's token; `None`: nobody holds the lock.
    holder: Option<Token>,
}

impl ShownFence {
    /// Why the token does not hold; `None`: it is the holder's.
    pub(super) fn stale(&self) -> Option<Refusal> {
        let (lock, token) = self.said();
        (self.holder != Some(Token(token))).then(|| Refusal::FenceStale { lock, token, newer: self.holder.map(|Token(newer)| newer) })
    }

    /// The lock's name and the token, as the request has them.
    pub(super) fn said(&self) -> (Arc<str>, u64) {
        (Arc::clone(&self.fence.lock), self.fence.token)
    }

    /// What registers are shown.
    pub(super) fn fence(&self) -> Fence {
        let token = if self.stale().is_some() { NOBODYS } else { Token(self.fence.token) };
        Fence { guard: Guard(self.fence.lock.as_bytes().to_vec().into()), token }
    }
}

impl StrongPath {
    /// Asks the lock of a fence who holds it. Whoever repeats a request by its name has to learn how that ended, whoever holds the lock now; of any other request nothing can have
    /// been applied, and a stale token ends it here.
    pub(super) async fn judge_fence(
        &self,
        fence: Option<isochrone_edge::Fence>,
        may_repeat: bool,
        deadline: Instant,
    ) -> Result<Option<ShownFence>, Refusal> {
        let Some(fence) = fence else { return Ok(None) };
        let holder = self.holder_of(&fence.lock, deadline).await?;
        let shown = ShownFence { fence, holder };
        match shown.stale() {
            Some(stale) if !may_repeat => Err(stale),
            _ => Ok(Some(shown)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn l5_only_the_holders_token_is_shown_to_a_register() {
        let shown = |token, holder: Option<u64>| ShownFence {
            fence: isochrone_edge::Fence { lock: "door".into(), token },
            holder: holder.map(Token),
        };
        let held = shown(7, Some(7));
        assert_eq!((held.stale(), held.fence().token), (None, Token(7)));
        for (token, holder) in [(6, Some(7)), (8, Some(7)), (7, None), (0, None)] {
            let stale = shown(token, holder);
            assert_eq!(stale.stale(), Some(Refusal::FenceStale { lock: "door".into(), token, newer: holder }));
            assert_eq!(stale.fence(), Fence { guard: Guard(b"door".to_vec().into()), token: NOBODYS });
        }
    }
}
