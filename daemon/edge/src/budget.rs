//! The memory that the bodies of all requests may take together: had at once, or refused.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::lock;

use crate::auth::ClientIdentity;
use crate::meter::refused;
use crate::problem::{ApiProblem, Kind};

/// When a refused client should try again: by then some bodies are done.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Bodies up to this size find room where larger ones no longer do: a write of a few bytes does not wait for uploads.
pub(crate) const SMALL_BYTES: u64 = 64 << 10;
/// The part that is kept for them: one in 16.
const SMALL_SHARE: u64 = 16;

/// A token holds at most so many times what it leaves to the others: three quarters, the next one three quarters of the rest, and so on.
const HELD_PER_LEFT: u64 = 3;
/// The same for its small bodies, which so find room beside its own uploads.
const SMALL_HELD_PER_LEFT: u64 = 31;

/// A number of bytes that holders share. Cloning shares it.
#[derive(Debug, Clone)]
pub(crate) struct BodyBudget {
    all: Arc<BudgetAccount>,
    /// What the token holds for which this is used; `None` where nobody is asked for one.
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

    /// The same budget as that sender may use it.
    pub(crate) fn of(&self, sender: &ClientIdentity) -> Self {
        let ClientIdentity::Bearer(token) = sender else { return self.clone() };
        let mut tokens = lock(&self.all.tokens);
        if !tokens.contains_key(&token.name) {
            tokens.retain(|_, held| Arc::strong_count(held) > 1);
        }
        Self { all: Arc::clone(&self.all), own: Some(Arc::clone(tokens.entry(Arc::clone(&token.name)).or_default())) }
    }

    /// Takes so many bytes, all or none.
    pub(crate) fn hold(&self, bytes: u64) -> Result<HeldBytes, ApiProblem> {
        let mut held = HeldBytes { budget: self.clone(), bytes: 0 };
        held.hold(bytes)?;
        Ok(held)
    }

    /// Takes so many bytes more for a holder who then has `all`.
    fn take(&self, bytes: u64, all: u64) -> Result<(), ApiProblem> {
        let BudgetAccount { bytes_max, left, .. } = &*self.all;
        let (kept, held_per_left) = if all <= SMALL_BYTES { (0, SMALL_HELD_PER_LEFT) } else { (bytes_max / SMALL_SHARE, HELD_PER_LEFT) };
        let of_token = self.own.as_ref().map_or(0, |own| own.fetch_add(bytes, Ordering::Relaxed) + bytes);
        // A token's only body is not held to its share.
        let kept = if of_token > all { kept.max(of_token / held_per_left) } else { kept };
        // Whoever is alone may have everything: one body is never larger than that.
        let is_alone = |left: u64| left + all - bytes == *bytes_max;
        let take = |left: u64| left.checked_sub(bytes).filter(|after| *after >= kept || is_alone(left));
        left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).map(drop).map_err(|_| {
            self.disown(bytes);
            too_busy(*bytes_max)
        })
    }

    fn give_back(&self, bytes: u64) {
        self.disown(bytes);
        self.all.left.fetch_add(bytes, Ordering::Relaxed);
    }

    fn disown(&self, bytes: u64) {
        if let Some(own) = &self.own {
            own.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

fn too_busy(bytes_max: u64) -> ApiProblem {
    refused("body_bytes_in_flight");
    let detail = format!(
        "the bodies of all requests may take {bytes_max} bytes of memory (`limits.body_bytes_in_flight`), and they do, or those of this token take its share"
    );
    ApiProblem { retry_after: Some(RETRY_AFTER), ..Kind::TooBusy.because(detail) }
}

/// Bytes that one request holds. Dropping it gives them back.
#[derive(Debug)]
pub(crate) struct HeldBytes {
    budget: BodyBudget,
    bytes: u64,
}

impl HeldBytes {
    /// From now on holds so many bytes in all, more or fewer than before. Fewer can always be had; where more cannot, what was held stays.
    pub(crate) fn hold(&mut self, bytes: u64) -> Result<(), ApiProblem> {
        if bytes > self.bytes {
            self.budget.take(bytes - self.bytes, bytes)?;
        } else {
            self.budget.give_back(self.bytes - bytes);
        }
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.budget.give_back(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_held_is_never_more_than_the_budget_and_comes_back() {
        let budget = BodyBudget::new(100);
        let mut first = budget.hold(60).expect("fits");
        let refused = budget.hold(41).expect_err("does not fit");
        assert_eq!((refused.kind, refused.retry_after), (Kind::TooBusy, Some(RETRY_AFTER)));
        let second = budget.hold(40).expect("fits exactly");
        assert!(first.hold(61).is_err(), "what more was asked for is not there");
        first.hold(10).expect("fewer can always be had");
        drop(second);
        let all = budget.hold(90).expect("all that was given back");
        drop((first, all));
        assert_eq!(budget.all.left.load(Ordering::Relaxed), 100);
    }

    #[test]
    fn small_bodies_find_room_where_large_ones_no_longer_do() {
        let budget = BodyBudget::new(16 << 20);
        let large = budget.hold(15 << 20).expect("what is not kept for small ones");
        assert!(budget.hold(SMALL_BYTES + 1).is_err());
        let small: Vec<HeldBytes> = (0..16).map(|_| budget.hold(SMALL_BYTES).expect("its own part")).collect();
        assert!(budget.hold(1).is_err());
        drop((large, small));
        let mut alone = budget.hold(1 << 20).expect("nobody else is there");
        alone.hold(16 << 20).expect("all of it");
    }

    #[test]
    fn a_token_leaves_room_for_others_and_for_its_own_small_bodies() {
        let budget = BodyBudget::new(64 << 20);
        let of = |name: &str| {
            budget.of(&ClientIdentity::Bearer(Arc::new(crate::Token { name: name.into(), sha256: [0; 32], grants: Vec::new() })))
        };
        let fill = |name| std::iter::from_fn(|| of(name).hold(1 << 20).ok()).collect::<Vec<HeldBytes>>();
        let (first, second) = (fill("first"), fill("second"));
        assert_eq!((first.len(), second.len()), (48, 12));
        assert!(of("first").hold(100).is_ok());
        drop((first, second));
        assert_eq!(fill("second").len(), 48);
    }
}
