//! The memory budget that all request bodies share. A reservation succeeds or fails immediately, and never waits. It borrows from
//! the process's account.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::{MemoryAccount, lock};
use isochrone_listener::auth::ClientIdentity;
use isochrone_listener::meter::refused;

use crate::problem::{ApiProblem, Kind};

/// When a rejected client should retry. Some bodies will have finished by then.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Bodies up to this size may use a reserve that larger ones may not, so that large uploads cannot block small writes.
pub(crate) const SMALL_BYTES: u64 = 64 << 10;
/// That reserve is one sixteenth of the budget.
const SMALL_SHARE: u64 = 16;

/// A token may hold at most this many times what it leaves free: the first gets three quarters, the next three quarters of the rest, and so
/// on.
const HELD_TO_FREE_RATIO: u64 = 3;
/// The same ratio for small bodies, so that they fit beside the token's own large uploads.
const SMALL_HELD_TO_FREE_RATIO: u64 = 31;

/// A budget of bytes. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct BodyBudget {
    all: Arc<BudgetAccount>,
    /// The bytes held by the token that this handle belongs to. `None` if authentication is off.
    own: Option<Arc<AtomicU64>>,
}

#[derive(Debug)]
struct BudgetAccount {
    bytes_max: u64,
    left: AtomicU64,
    /// What each token holds, by its name.
    tokens: Mutex<BTreeMap<Arc<str>, Arc<AtomicU64>>>,
}

impl BodyBudget {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { all: Arc::new(BudgetAccount { bytes_max, left: AtomicU64::new(bytes_max), tokens: Mutex::default() }), own: None }
    }

    /// Returns a handle that charges `sender`'s share of the budget.
    pub(crate) fn of(&self, sender: &ClientIdentity) -> Self {
        let ClientIdentity::Bearer(token, _) = sender else { return self.clone() };
        let mut tokens = lock(&self.all.tokens);
        if !tokens.contains_key(&token.name) {
            tokens.retain(|_, held| Arc::strong_count(held) > 1);
        }
        Self { all: Arc::clone(&self.all), own: Some(Arc::clone(tokens.entry(Arc::clone(&token.name)).or_default())) }
    }

    /// Reserves `bytes`, all or nothing.
    pub(crate) fn hold(&self, bytes: u64) -> Result<HeldBytes, ApiProblem> {
        let mut held = HeldBytes { budget: self.clone(), bytes: 0 };
        held.hold(bytes)?;
        Ok(held)
    }

    /// Reserves another `bytes` for a holder whose total then is `all`.
    fn take(&self, bytes: u64, all: u64) -> Result<(), ApiProblem> {
        let BudgetAccount { bytes_max, left, .. } = &*self.all;
        let account = MemoryAccount::of_process();
        let held = bytes_max - left.load(Ordering::Relaxed);
        // The only holder must be able to complete.
        let is_only_holder = account.borrowed_bytes() + bytes <= all + SMALL_BYTES;
        let is_granted = if all <= SMALL_BYTES || is_only_holder { account.can_lend_small(bytes) } else { account.can_lend(bytes, held) };
        if !is_granted {
            return Err(too_busy(account.buffer_bytes_max().min(*bytes_max)));
        }
        let (reserve, held_to_free) =
            if all <= SMALL_BYTES { (0, SMALL_HELD_TO_FREE_RATIO) } else { (bytes_max / SMALL_SHARE, HELD_TO_FREE_RATIO) };
        let of_token = self.own.as_ref().map_or(0, |own| own.fetch_add(bytes, Ordering::Relaxed) + bytes);
        // The per-token share does not apply to a token's only body.
        let reserve = if of_token > all { reserve.max(of_token / held_to_free) } else { reserve };
        // A sole holder may use the whole budget, which no single body exceeds.
        let is_alone = |left: u64| left + all - bytes == *bytes_max;
        let take = |left: u64| left.checked_sub(bytes).filter(|after| *after >= reserve || is_alone(left));
        left.try_update(Ordering::Relaxed, Ordering::Relaxed, take).map(drop).map_err(|_| {
            self.release_token_share(bytes);
            too_busy(*bytes_max)
        })
    }

    fn release(&self, bytes: u64) {
        self.release_token_share(bytes);
        self.all.left.fetch_add(bytes, Ordering::Relaxed);
    }

    fn release_token_share(&self, bytes: u64) {
        if let Some(own) = &self.own {
            own.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

fn too_busy(bytes_max: u64) -> ApiProblem {
    refused("body_bytes_in_flight");
    let detail = format!(
        "the request bodies in flight have used up their {bytes_max} bytes of memory (`limits.body_bytes_in_flight`), or this token has used up its share"
    );
    ApiProblem { retry_after: Some(RETRY_AFTER), ..Kind::TooBusy.because(detail) }
}

/// One request's reservation. Dropping it releases the bytes.
#[derive(Debug)]
pub(crate) struct HeldBytes {
    budget: BodyBudget,
    bytes: u64,
}

impl HeldBytes {
    /// Resizes the reservation to `bytes`. Shrinking always succeeds. If growing fails, the reservation is unchanged.
    pub(crate) fn hold(&mut self, bytes: u64) -> Result<(), ApiProblem> {
        if bytes > self.bytes {
            self.budget.take(bytes - self.bytes, bytes)?;
        } else {
            self.budget.release(self.bytes - bytes);
        }
        MemoryAccount::of_process().record(self.bytes, bytes);
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
        MemoryAccount::of_process().record(self.bytes, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_never_exceed_the_budget_and_are_released() {
        let budget = BodyBudget::new(100);
        let mut first = budget.hold(60).expect("fits");
        let refused = budget.hold(41).expect_err("does not fit");
        assert_eq!((refused.kind, refused.retry_after), (Kind::TooBusy, Some(RETRY_AFTER)));
        let second = budget.hold(40).expect("fits exactly");
        assert!(first.hold(61).is_err(), "the budget has no more");
        first.hold(10).expect("shrinking always succeeds");
        drop(second);
        let all = budget.hold(90).expect("everything that was released");
        drop((first, all));
        assert_eq!(budget.all.left.load(Ordering::Relaxed), 100);
    }

    #[test]
    fn small_bodies_can_use_the_reserve_and_large_ones_cannot() {
        let budget = BodyBudget::new(16 << 20);
        let large = budget.hold(15 << 20).expect("all but the reserve for small bodies");
        assert!(budget.hold(SMALL_BYTES + 1).is_err());
        let small: Vec<HeldBytes> = (0..16).map(|_| budget.hold(SMALL_BYTES).expect("fits in the reserve")).collect();
        assert!(budget.hold(1).is_err());
        drop((large, small));
        let mut alone = budget.hold(1 << 20).expect("there is no other holder");
        alone.hold(16 << 20).expect("all of it");
    }

    #[test]
    fn a_token_leaves_memory_for_others_and_for_its_own_small_bodies() {
        let budget = BodyBudget::new(64 << 20);
        let of = |name: &str| {
            budget.of(&ClientIdentity::Bearer(Arc::new(crate::Token { name: name.into(), sha256: [0; 32], grants: Vec::new() }), None))
        };
        let fill = |name| std::iter::from_fn(|| of(name).hold(1 << 20).ok()).collect::<Vec<HeldBytes>>();
        let (first, second) = (fill("first"), fill("second"));
        assert_eq!((first.len(), second.len()), (48, 12));
        assert!(of("first").hold(100).is_ok());
        drop((first, second));
        assert_eq!(fill("second").len(), 48);
    }
}
