//! A lock workload: clients compete for one lock, act while they believe that they hold it, and write with its fencing token. Some crash,
//! some are suspended, and all clocks run at different rates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use isochrone_ident::{Key, WallMicros};
use isochrone_quorum::{
    Act, Change, Envelope, Expect, Failure, FailureReason, Fence, Grant, Guard, KeyName, LockAct, LockOptions, LockRequest, Mutation,
    NotGranted, Outcome, Party, Proposal, ProposalKind, Refusal, Registers, RequestId, SessionId, Token, Verdict, acquire,
    evict_when_silent, lock_register, release, renew,
};

use crate::procedures::history::value_of;
use crate::procedures::transactions::{key, value};
use crate::procedures::world::{Rng, Site, Task, Version, WINDOW_MICROS, World};

const CLIENTS: u64 = 4;
const TTL_MICROS: u64 = 600_000;
const END: u64 = 60_000_000;
/// The maximum clock drift that the rules assume, in thousandths.
const DRIFT: u64 = 50;

fn options(mutation: Option<Mutation>) -> LockOptions {
    LockOptions { drift_per_mille: DRIFT, look_micros: 100_000, window_micros: 5 * WINDOW_MICROS, mutation }
}

fn lock() -> KeyName {
    lock_register(Key::new(Bytes::from_static(b"door")).expect("a key"))
}

/// An action that a client took while it believed that it held the lock.
#[derive(Debug, Clone, Copy)]
struct HolderAction {
    /// The true simulation time. Actions are listed in this order.
    #[allow(dead_code)] // Only shown in failure messages.
    at: u64,
    token: Token,
}

pub(crate) struct LockWorkload {
    world: World,
    options: LockOptions,
    /// The actual clock drift. Above [`DRIFT`], two clients may both believe that they hold the lock, and only fencing separates them.
    drift: u64,
    actions: Mutex<Vec<HolderAction>>,
    /// The token with which each value was written.
    written: Mutex<BTreeMap<u64, Token>>,
}

impl LockWorkload {
    pub(crate) fn new(seed: u64, drift: u64, mutation: Option<Mutation>) -> Self {
        let (world, options) = (World::new(seed, mutation), options(mutation));
        Self { world, options, drift, actions: Mutex::default(), written: Mutex::default() }
    }

    /// # Errors
    /// A description of the violated property.
    pub(crate) fn run(&self) -> Result<usize, String> {
        let mut tasks: Vec<Task<'_>> = (0..CLIENTS).map(|number| Box::pin(self.client(number)) as Task<'_>).collect();
        tasks.push(Box::pin(self.collector()));
        self.world.run(tasks, END);
        let versions = self.world.versions();
        self.check_fences(&versions)?;
        check_queue(&versions)?;
        let actions = self.actions.lock().expect("one thread");
        if self.drift <= DRIFT {
            check_exclusive(&actions)?;
        }
        Ok(actions.len())
    }

    fn site(&self, rng: &mut Rng) -> Site<'_> {
        Site { rate_per_mille: 1000 - self.drift + rng.below(2 * self.drift + 1), ..self.world.site() }
    }

    async fn client(&self, number: u64) {
        let mut rng = self.world.rng();
        for turn in 0..8 {
            let site = self.site(&mut rng);
            site.pause(rng.below(300_000)).await;
            let session = SessionId(site.draw());
            let party = Party { session, owner: Arc::from("somebody"), ttl_micros: TTL_MICROS };
            let until = WallMicros(site.now().0 + WINDOW_MICROS);
            let wait_micros = if rng.chance(700) { 3_000_000 } else { 0 };
            let request = LockRequest { lock: lock(), party, wait_micros, until, name: rng.chance(100).then_some(1) };
            match acquire(&site, &self.options, &request).await {
                Ok(grant) => self.hold(&site, &mut rng, session, grant, (number + 1) * 1_000 + turn * 100).await,
                // The holder may have no waiter that monitors it.
                Err(NotGranted::Held(holder)) if rng.chance(800) => {
                    evict_when_silent(&site, &self.options, &lock(), &holder.party, 0).await;
                }
                Err(_) => {}
            }
        }
    }

    async fn hold(&self, site: &Site<'_>, rng: &mut Rng, session: SessionId, mut grant: Grant, first: u64) {
        for id in first..first + rng.below(12) {
            if site.elapsed_micros() >= grant.valid_until_micros {
                // The lease has run out locally, so check whether the session still holds the lock.
                let renewed = renew(site, &self.options, &lock(), (session, TTL_MICROS), None).await;
                let Ok(Some((_, renewed))) = renewed else { break };
                grant = renewed;
                continue;
            }
            self.actions.lock().expect("one thread").push(HolderAction { at: self.world.now(), token: grant.token });
            match rng.below(10) {
                0 => return, // The client crashes.
                // The client is suspended, and does not check its clock when it resumes.
                1 => {
                    site.pause(3 * TTL_MICROS).await;
                    self.write(site, session, &mut grant, id).await;
                    return;
                }
                2..6 => self.write(site, session, &mut grant, id).await,
                _ => match renew(site, &self.options, &lock(), (session, TTL_MICROS), None).await {
                    Ok(Some((_, renewed))) => grant = renewed,
                    Ok(None) => break,
                    Err(_) => {}
                },
            }
            let pause = if rng.chance(100) { 2 * TTL_MICROS } else { TTL_MICROS / 4 };
            site.pause(rng.below(pause)).await;
        }
        // If the release fails, other clients expire the session.
        let _ = release(site, &self.options, &lock(), session).await;
    }

    /// Writes with the fencing token. Raises the token if it is not above the key's floor (L5).
    async fn write(&self, site: &Site<'_>, session: SessionId, grant: &mut Grant, id: u64) {
        for _ in 0..3 {
            self.written.lock().expect("one thread").insert(id, grant.token);
            let request = RequestId { nonce: site.draw(), print: 0, until: WallMicros(site.now().0 + WINDOW_MICROS) };
            let fence = Some(Fence { guard: Guard(Bytes::from_static(b"door")), token: grant.token });
            let act = if id.is_multiple_of(5) { Act::Delete } else { Act::Put(value(id)) };
            let change = Change { id: request, expect: Expect::Anything, fence, act };
            match site.operate(&key(0), Proposal::from(ProposalKind::Change(change))).await {
                Ok(Outcome::Written(Verdict::Refused(Refusal::BelowFloor(floor)))) => {
                    let raised = renew(site, &self.options, &lock(), (session, TTL_MICROS), Some(floor)).await;
                    let Ok(Some((_, raised))) = raised else { return };
                    assert!(raised.token.0 > floor, "the token is raised above the floor");
                    *grant = raised;
                }
                _ => return,
            }
        }
    }

    async fn collector(&self) {
        let site = self.world.site();
        loop {
            site.pause(400_000).await;
            self.world.collect_garbage();
        }
    }

    /// Checks that no write with an older token follows one with a newer token.
    fn check_fences(&self, versions: &[Version]) -> Result<(), String> {
        let written = self.written.lock().expect("one thread");
        let values = versions.iter().filter(|version| version.key == key(0)).filter_map(|version| value_of(&version.envelope.content));
        let tokens: Vec<Token> = values.filter_map(|id| written.get(&id).copied()).collect();
        if tokens.is_sorted() { Ok(()) } else { Err(format!("an older holder has written after a later one: {tokens:?}")) }
    }
}

/// Checks mutual exclusion: the actions of different holders never interleave.
fn check_exclusive(actions: &[HolderAction]) -> Result<(), String> {
    let mut over: BTreeSet<Token> = BTreeSet::new();
    for pair in actions.windows(2) {
        if pair[0].token != pair[1].token {
            over.insert(pair[0].token);
        }
        if over.contains(&pair[1].token) || pair[1].token < pair[0].token {
            return Err(format!("two clients hold the lock at once: {pair:?} of {actions:?}"));
        }
    }
    Ok(())
}

/// Checks that the queue keeps its order, that its head becomes the next holder, and that each holder's token exceeds the previous one (L4,
/// L6).
fn check_queue(versions: &[Version]) -> Result<(), String> {
    let locks: Vec<&Envelope> = versions.iter().filter(|version| version.key == lock()).map(|version| &*version.envelope).collect();
    let mut last = Token(0);
    for pair in locks.windows(2) {
        let Some(now) = pair[1].lock() else { continue };
        let parties = |envelope: &Envelope| -> Vec<SessionId> {
            let lock = envelope.lock();
            lock.map(|lock| std::iter::once(&lock.holder.party).chain(&lock.line).map(|party| party.session).collect()).unwrap_or_default()
        };
        let (before, after) = (parties(pair[0]), parties(pair[1]));
        let stayed: Vec<SessionId> = before.iter().copied().filter(|session| after.contains(session)).collect();
        let is_new_holder = before.first() != after.first();
        if !after.starts_with(&stayed) {
            return Err(format!("the queue changed from {before:?} to {after:?}"));
        }
        if is_new_holder && now.holder.token <= last || now.holder.token < last {
            return Err(format!("the token changed from {last:?} to {:?}", now.holder.token));
        }
        last = now.holder.token;
    }
    Ok(())
}

/// Delivers an acquire request after its waiter has given up. Returns whether it got the lock, which must not happen.
fn late_request_after_giving_up(mutation: Option<Mutation>) -> bool {
    let world = World::without_faults(6, mutation);
    let site = world.site();
    let take = |session: u128, until: u64| Change {
        id: RequestId { nonce: session ^ 1, print: 0, until: WallMicros(site.now().0 + until) },
        expect: Expect::Anything,
        fence: None,
        act: Act::Lock(LockAct::Acquire {
            party: Party { session: SessionId(session), owner: Arc::from("late"), ttl_micros: TTL_MICROS },
            waits: true,
        }),
    };
    let late = take(8, WINDOW_MICROS);
    let task: Task<'_> = Box::pin(async {
        let leave = Act::Lock(LockAct::Leave { session: SessionId(8), ended: Vec::new(), forgo: Some(late.id) });
        for change in [Change { act: leave, ..take(9, WINDOW_MICROS) }, late.clone()] {
            site.operate(&lock(), Proposal::from(ProposalKind::Change(change))).await.expect("a quorum");
        }
    });
    assert!(world.run(vec![task], END));
    world.register(&lock()).is_some_and(|held| held.lock().is_some())
}

#[test]
fn l6_a_waiter_that_gave_up_does_not_get_the_lock_later() {
    assert!(!late_request_after_giving_up(None));
    assert!(late_request_after_giving_up(Some(Mutation::LeaveWithoutForgoing)), "the planted bug was not detected");
}

#[test]
fn l6_a_waiter_holds_the_lock_when_it_is_released_and_when_its_holder_is_dead() {
    for is_released in [true, false] {
        let world = World::without_faults(7, None);
        let (first, second) = (world.site(), world.site());
        let request = |site: &Site<'_>, session| LockRequest {
            lock: lock(),
            party: Party { session: SessionId(session), owner: Arc::from("a"), ttl_micros: TTL_MICROS },
            wait_micros: 10 * TTL_MICROS,
            until: WallMicros(site.now().0 + WINDOW_MICROS),
            name: None,
        };
        let holder: Task<'_> = Box::pin(async {
            acquire(&first, &options(None), &request(&first, 16)).await.expect("the lock is free");
            first.pause(300_000).await;
            if is_released {
                assert_eq!(release(&first, &options(None), &lock(), SessionId(16)).await, Ok(true));
                assert_eq!(release(&first, &options(None), &lock(), SessionId(16)).await, Ok(false), "the lock is already released");
            }
        });
        let waiter: Task<'_> = Box::pin(async {
            second.pause(100_000).await;
            let grant = acquire(&second, &options(None), &request(&second, 32)).await.expect("the lock becomes free in time");
            assert!(second.elapsed_micros() < grant.valid_until_micros, "the lease is valid when it is granted");
            let bound = if is_released { 500_000 } else { 2 * TTL_MICROS + 300_000 };
            assert!(world.now() < bound, "the lock was granted after {} us", world.now());
        });
        assert!(world.run(vec![holder, waiter], END));
    }
}

/// The waiter reached no quorum for longer than its TTL, so the next waiter evicted it. Its client was never told that it had the lock.
#[test]
fn l6_an_evicted_waiter_is_told_that_nothing_happened() {
    let world = World::without_faults(10, None);
    let (holder, waiter) = (world.site(), world.site());
    let request = |site: &Site<'_>, session| LockRequest {
        lock: lock(),
        party: Party { session: SessionId(session), owner: Arc::from("a"), ttl_micros: 10 * TTL_MICROS },
        wait_micros: 10 * TTL_MICROS,
        until: WallMicros(site.now().0 + WINDOW_MICROS),
        name: None,
    };
    let holds: Task<'_> = Box::pin(async {
        acquire(&holder, &options(None), &request(&holder, 16)).await.expect("the lock is free");
        holder.pause(300_000).await;
        let leave = Act::Lock(LockAct::Leave { session: SessionId(32), ended: Vec::new(), forgo: None });
        let id = RequestId { nonce: 7, print: 0, until: WallMicros(holder.now().0 + WINDOW_MICROS) };
        let change = Change { id, expect: Expect::Anything, fence: None, act: leave };
        holder.operate(&lock(), Proposal::from(ProposalKind::Change(change))).await.expect("a quorum");
    });
    let waits: Task<'_> = Box::pin(async {
        waiter.pause(100_000).await;
        let ended = acquire(&waiter, &options(None), &request(&waiter, 32)).await;
        assert_eq!(ended, Err(NotGranted::Failed(Failure::NothingHappened(FailureReason::NoQuorum))));
    });
    assert!(world.run(vec![holds, waits], END));
}

#[test]
fn l2_a_lease_that_has_lapsed_during_its_request_is_renewed_before_the_response() {
    let world = World::without_faults(11, None);
    let site = world.site();
    site.delay_requests(2 * TTL_MICROS);
    let party = Party { session: SessionId(48), owner: Arc::from("a"), ttl_micros: TTL_MICROS };
    let request = LockRequest { lock: lock(), party, wait_micros: 0, until: WallMicros(site.now().0 + WINDOW_MICROS), name: None };
    let acquires: Task<'_> = Box::pin(async {
        let grant = acquire(&site, &options(None), &request).await.expect("the lock is free");
        assert!(site.elapsed_micros() > TTL_MICROS && grant.valid_until_micros > site.elapsed_micros());
    });
    let heals: Task<'_> = Box::pin(async {
        site.pause(TTL_MICROS).await;
        site.delay_requests(0);
    });
    assert!(world.run(vec![acquires, heals], END));
}

#[test]
fn l1_a_retry_with_an_idempotency_key_does_not_regain_a_lost_lock() {
    let world = World::without_faults(8, None);
    let site = world.site();
    let party = Party { session: SessionId(64), owner: Arc::from("a"), ttl_micros: TTL_MICROS };
    let request = LockRequest { lock: lock(), party, wait_micros: 0, until: WallMicros(site.now().0 + WINDOW_MICROS), name: Some(1) };
    let task: Task<'_> = Box::pin(async {
        let first = acquire(&site, &options(None), &request).await.expect("the lock is free");
        let again = acquire(&site, &options(None), &request).await.expect("the session holds the lock");
        assert_eq!(first.token, again.token);
        assert_eq!(release(&site, &options(None), &lock(), SessionId(64)).await, Ok(true));
        assert_eq!(acquire(&site, &options(None), &request).await, Err(NotGranted::Ended));
        assert_eq!(renew(&site, &options(None), &lock(), (SessionId(64), TTL_MICROS), None).await, Ok(None));
    });
    assert!(world.run(vec![task], END));
    assert_eq!(world.register(&lock()).and_then(|held| held.lock().cloned()), None, "nothing is left");
}

/// L3: the holder renews while the monitor's read is in flight. Returns how long before the end of its lease it is evicted, in
/// microseconds.
fn early_eviction_micros(mutation: Option<Mutation>) -> u64 {
    let world = World::without_faults(9, None);
    let (holder, watcher) = (world.site(), world.site());
    watcher.delay_requests(190_000);
    let party = Party { session: SessionId(80), owner: Arc::from("a"), ttl_micros: TTL_MICROS };
    let until = WallMicros(holder.now().0 + WINDOW_MICROS);
    let request = LockRequest { lock: lock(), party: party.clone(), wait_micros: 0, until, name: None };
    let (valid_until, taken_at) = (Mutex::new(0), Mutex::new(0));
    let holds: Task<'_> = Box::pin(async {
        acquire(&holder, &options(None), &request).await.expect("the lock is free");
        holder.pause(400_000 - world.now()).await;
        let renewed = renew(&holder, &options(None), &lock(), (party.session, TTL_MICROS), None).await.expect("a quorum");
        *valid_until.lock().expect("one thread") = renewed.expect("the session holds the lock").1.valid_until_micros;
    });
    let watches: Task<'_> = Box::pin(async {
        watcher.pause(250_000).await;
        assert!(evict_when_silent(&watcher, &options(mutation), &lock(), &party, 3).await);
        *taken_at.lock().expect("one thread") = world.now();
    });
    assert!(world.run(vec![holds, watches], END));
    // Subtract the network delay of the last two writes.
    let (valid_until, taken_at) = (*valid_until.lock().expect("one thread"), *taken_at.lock().expect("one thread"));
    valid_until.saturating_sub(taken_at.saturating_sub(2 * 190_000))
}

#[test]
fn l3_the_timeout_runs_from_when_the_read_returned() {
    assert_eq!(early_eviction_micros(None), 0);
    assert!(early_eviction_micros(Some(Mutation::SilentSinceAsking)) > 0, "the planted bug was not detected");
}

#[test]
fn l3_a_holder_that_crashes_after_a_renewal_is_evicted_one_ttl_later() {
    let world = World::without_faults(11, None);
    let site = world.site();
    let party = Party { session: SessionId(96), owner: Arc::from("a"), ttl_micros: TTL_MICROS };
    let until = WallMicros(site.now().0 + WINDOW_MICROS);
    let request = LockRequest { lock: lock(), party: party.clone(), wait_micros: 0, until, name: None };
    let (renewed_at, free_at) = (Mutex::new(0), Mutex::new(0));
    let holds: Task<'_> = Box::pin(async {
        acquire(&site, &options(None), &request).await.expect("the lock is free");
        site.pause(TTL_MICROS / 2).await;
        renew(&site, &options(None), &lock(), (party.session, TTL_MICROS), None)
            .await
            .expect("a quorum")
            .expect("the session holds the lock");
        *renewed_at.lock().expect("one thread") = world.now();
    });
    let watches: Task<'_> = Box::pin(async {
        site.pause(50_000).await;
        assert!(evict_when_silent(&site, &options(None), &lock(), &party, u32::MAX).await);
        *free_at.lock().expect("one thread") = world.now();
    });
    assert!(world.run(vec![holds, watches], END));
    let silent = *free_at.lock().expect("one thread") - *renewed_at.lock().expect("one thread");
    assert!((TTL_MICROS..TTL_MICROS * 5 / 4).contains(&silent), "free {silent} us after the renewal");
}
